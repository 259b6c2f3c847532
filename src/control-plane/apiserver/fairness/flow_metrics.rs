//! Per-FlowSchema metrics.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use sampan_util::metrics::family::{Family, Histogram, escape};

/// Upper bounds, in seconds, of how long requests wait and run.
const SECONDS: &[f64; 13] = &[
    0.0, 0.005, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 15.0, 30.0,
];

pub const REASONS: [&str; 3] = ["concurrency-limit", "queue-full", "time-out"];

/// The metrics of one schema.
pub struct FlowMetrics {
    dispatched: AtomicU64,
    rejected: [AtomicU64; REASONS.len()],
    running: AtomicU64,
    running_seats: AtomicU64,
    waiting: AtomicU64,
    waiting_seats: AtomicU64,
    /// Wait times of dispatched and of rejected requests.
    waits: [Histogram<13>; 2],
    runs: Histogram<13>,
}

impl Default for FlowMetrics {
    fn default() -> Self {
        Self {
            dispatched: AtomicU64::new(0),
            rejected: Default::default(),
            running: AtomicU64::new(0),
            running_seats: AtomicU64::new(0),
            waiting: AtomicU64::new(0),
            waiting_seats: AtomicU64::new(0),
            waits: [Histogram::new(SECONDS), Histogram::new(SECONDS)],
            runs: Histogram::new(SECONDS),
        }
    }
}

fn add(counter: &AtomicU64, count: usize) {
    counter.fetch_add(count as u64, Ordering::Relaxed);
}

fn remove(counter: &AtomicU64, count: usize) {
    counter.fetch_sub(count as u64, Ordering::Relaxed);
}

fn read(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

impl FlowMetrics {
    pub(super) fn began(&self, seats: usize) {
        add(&self.dispatched, 1);
        add(&self.running, 1);
        add(&self.running_seats, seats);
    }

    pub(super) fn ended(&self, seats: usize, took: Duration) {
        remove(&self.running, 1);
        remove(&self.running_seats, seats);
        self.runs.observe(took);
    }

    pub(super) fn waits(&self, seats: usize) {
        add(&self.waiting, 1);
        add(&self.waiting_seats, seats);
    }

    pub(super) fn waits_no_more(&self, seats: usize) {
        remove(&self.waiting, 1);
        remove(&self.waiting_seats, seats);
    }

    pub(super) fn waited(&self, took: Duration, came: bool) {
        self.waits[usize::from(!came)].observe(took);
    }

    pub(super) fn refused(&self, why: &str) {
        let reason = REASONS.iter().position(|reason| *reason == why);
        if let Some(reason) = reason {
            add(&self.rejected[reason], 1);
        }
    }
}

/// A metric that has one series per schema.
struct FlowMetricSpec {
    name: &'static str,
    kind: &'static str,
    help: &'static str,
    of: fn(&FlowMetrics) -> &AtomicU64,
}

const METRICS: &[FlowMetricSpec] = &[
    FlowMetricSpec {
        name: "apiserver_flowcontrol_dispatched_requests_total",
        kind: "counter",
        help: "Requests dispatched.",
        of: |flow| &flow.dispatched,
    },
    FlowMetricSpec {
        name: "apiserver_flowcontrol_current_executing_requests",
        kind: "gauge",
        help: "Requests executing; a watch counts while it starts.",
        of: |flow| &flow.running,
    },
    FlowMetricSpec {
        name: "apiserver_flowcontrol_current_executing_seats",
        kind: "gauge",
        help: "Seats occupied by executing requests.",
        of: |flow| &flow.running_seats,
    },
    FlowMetricSpec {
        name: "apiserver_flowcontrol_current_inqueue_requests",
        kind: "gauge",
        help: "Requests in queues.",
        of: |flow| &flow.waiting,
    },
    FlowMetricSpec {
        name: "apiserver_flowcontrol_current_inqueue_seats",
        kind: "gauge",
        help: "Seats requested by queued requests.",
        of: |flow| &flow.waiting_seats,
    },
];

/// Writes the metrics of `flows`, each given with the names of its level and schema.
pub(super) fn render(flows: &[(&str, &str, &FlowMetrics)], out: &mut String) {
    let labels: Vec<String> = flows
        .iter()
        .map(|(level, schema, _)| {
            let (level, schema) = (escape(level), escape(schema));
            format!("flow_schema=\"{schema}\",priority_level=\"{level}\"")
        })
        .collect();
    let all = || labels.iter().zip(flows.iter().map(|(.., flow)| *flow));
    for figure in METRICS {
        let mut family = Family::new(out, figure.name, figure.kind, figure.help);
        for (labels, flow) in all() {
            family.series(labels, read((figure.of)(flow)));
        }
    }
    let name = "apiserver_flowcontrol_rejected_requests_total";
    let mut family = Family::new(out, name, "counter", "Requests rejected.");
    for (labels, flow) in all() {
        for (reason, count) in REASONS.iter().zip(&flow.rejected) {
            if read(count) > 0 {
                family.series(&format!("{labels},reason=\"{reason}\""), read(count));
            }
        }
    }
    let name = "apiserver_flowcontrol_request_wait_duration_seconds";
    let mut family = Family::new(
        out,
        name,
        "histogram",
        "Time that requests spent in a queue, in seconds.",
    );
    for (labels, flow) in all() {
        for (came, waits) in ["true", "false"].iter().zip(&flow.waits) {
            if waits.count() > 0 {
                family.histogram(&format!("execute=\"{came}\",{labels}"), waits);
            }
        }
    }
    let name = "apiserver_flowcontrol_request_execution_seconds";
    let mut family = Family::new(
        out,
        name,
        "histogram",
        "Execution time of requests in seconds.",
    );
    for (labels, flow) in all().filter(|(_, flow)| flow.runs.count() > 0) {
        family.histogram(labels, &flow.runs);
    }
}
