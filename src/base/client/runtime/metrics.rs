//! Work queue and reconcile metrics of every controller, under upstream's names, in the Prometheus text format.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use sampan_util::metrics::family;

use crate::QueueMetrics;

/// Cheap to clone; outlives a restart of the controllers.
#[derive(Clone, Default)]
pub struct Metrics(Arc<Mutex<BTreeMap<&'static str, Counters>>>);

type Source = Box<dyn Fn() -> QueueMetrics + Send>;

#[derive(Default)]
struct Counters {
    results: BTreeMap<&'static str, u64>,
    worked: Duration,
    /// Start times of the reconciles in progress.
    running: Vec<Instant>,
    /// The source of the queue's metrics.
    queue: Option<Source>,
}

/// A metric family: name, type, help, and its value for one controller.
struct Family(
    &'static str,
    &'static str,
    &'static str,
    fn(&Counters, &QueueMetrics) -> f64,
);

#[allow(clippy::cast_precision_loss)]
const FAMILIES: &[Family] = &[
    Family(
        "workqueue_adds_total",
        "counter",
        "Total number of adds handled by workqueue",
        |_, queue| queue.adds as f64,
    ),
    Family(
        "workqueue_depth",
        "gauge",
        "Current depth of workqueue",
        |_, queue| queue.depth as f64,
    ),
    Family(
        "workqueue_longest_running_processor_seconds",
        "gauge",
        "How many seconds has the longest running processor for workqueue been running.",
        |counters, _| counters.ages().fold(0.0, f64::max),
    ),
    Family(
        "workqueue_queue_duration_seconds_count",
        "counter",
        "Total number of items taken from the workqueue.",
        |_, queue| queue.handed_out as f64,
    ),
    Family(
        "workqueue_queue_duration_seconds_sum",
        "counter",
        "How long in seconds an item stays in workqueue before being requested.",
        |_, queue| queue.waited.as_secs_f64(),
    ),
    Family(
        "workqueue_retries_total",
        "counter",
        "Total number of retries handled by workqueue",
        |_, queue| queue.retries as f64,
    ),
    Family(
        "workqueue_unfinished_work_seconds",
        "gauge",
        "How many seconds of work has been done that is in progress and hasn't been observed by work_duration.",
        |counters, _| counters.ages().fold(0.0, std::ops::Add::add),
    ),
    Family(
        "workqueue_work_duration_seconds_count",
        "counter",
        "How many items were processed.",
        |counters, _| counters.results.values().sum::<u64>() as f64,
    ),
    Family(
        "workqueue_work_duration_seconds_sum",
        "counter",
        "How long in seconds processing an item from workqueue takes.",
        |counters, _| counters.worked.as_secs_f64(),
    ),
];

const RECONCILES: &str = "controller_runtime_reconcile_total";

impl Counters {
    fn ages(&self) -> impl Iterator<Item = f64> {
        self.running
            .iter()
            .map(|since| since.elapsed().as_secs_f64())
    }
}

/// A reconcile in progress. One that is cancelled, as when its server stops leading, is dropped without a result.
pub(crate) struct Measured<'a> {
    metrics: &'a Metrics,
    name: &'static str,
    begun: Instant,
}

impl Measured<'_> {
    pub(crate) fn end(self, result: &'static str) {
        let mut all = self.metrics.all();
        let counters = all.entry(self.name).or_default();
        *counters.results.entry(result).or_default() += 1;
        counters.worked += self.begun.elapsed();
    }
}

impl Drop for Measured<'_> {
    fn drop(&mut self) {
        let mut all = self.metrics.all();
        let running = &mut all.entry(self.name).or_default().running;
        if let Some(index) = running.iter().position(|at| *at == self.begun) {
            running.swap_remove(index);
        }
    }
}

impl Metrics {
    /// Those that the process serves. The controllers of all components share them, since a page may list a family only once.
    pub fn of_process() -> &'static Self {
        static METRICS: LazyLock<Metrics> = LazyLock::new(Metrics::default);
        &METRICS
    }

    /// Registers the source of a queue's metrics; a restarted controller has a new queue.
    pub(crate) fn follow(
        &self,
        name: &'static str,
        queue: impl Fn() -> QueueMetrics + Send + 'static,
    ) {
        self.all().entry(name).or_default().queue = Some(Box::new(queue));
    }

    pub(crate) fn begin(&self, name: &'static str) -> Measured<'_> {
        let begun = Instant::now();
        self.all().entry(name).or_default().running.push(begun);
        Measured {
            metrics: self,
            name,
            begun,
        }
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<&'static str, Counters>> {
        self.0.lock()
    }

    /// Appends these metrics to a `/metrics` response.
    pub fn render(&self, out: &mut String) {
        let all = self.all();
        let figures: Vec<(&&str, &Counters, QueueMetrics)> = all
            .iter()
            .map(|(name, counters)| {
                let figures = counters.queue.as_ref().map(|queue| queue());
                (name, counters, figures.unwrap_or_default())
            })
            .collect();
        for Family(name, kind, help, value) in FAMILIES {
            let mut family = family::Family::new(out, name, kind, help);
            for (name, counters, queue) in &figures {
                family.series(&format!("name=\"{name}\""), value(counters, queue));
            }
        }
        let help = "Total number of reconciliations per controller";
        let mut family = family::Family::new(out, RECONCILES, "counter", help);
        for (name, counters, _) in &figures {
            for (result, count) in &counters.results {
                family.series(&format!("controller=\"{name}\",result=\"{result}\""), count);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_have_upstreams_names() {
        let metrics = Metrics::default();
        metrics.follow("deployment-controller", || QueueMetrics {
            adds: 3,
            depth: 1,
            ..QueueMetrics::default()
        });
        metrics.begin("deployment-controller").end("success");
        // As when a reconcile is cancelled.
        drop(metrics.begin("deployment-controller"));
        let mut text = String::new();
        metrics.render(&mut text);
        for line in [
            "workqueue_adds_total{name=\"deployment-controller\"} 3",
            "workqueue_depth{name=\"deployment-controller\"} 1",
            "workqueue_work_duration_seconds_count{name=\"deployment-controller\"} 1",
            "workqueue_unfinished_work_seconds{name=\"deployment-controller\"} 0",
            "controller_runtime_reconcile_total{controller=\"deployment-controller\",result=\"success\"} 1",
        ] {
            assert!(text.lines().any(|one| one == line), "no {line} in\n{text}");
        }
    }
}
