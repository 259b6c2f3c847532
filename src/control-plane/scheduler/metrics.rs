//! Scheduler metrics, under upstream's names (`pkg/scheduler/metrics`).

use std::sync::Arc;
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use sampan_util::metrics::family::{self, Family};
use sampan_util::metrics::series::{Counter, Histogram};

use crate::queue::Pending;

/// Bucket bounds of the attempt duration, in seconds.
const TIMES: &[f64] = &[
    0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096,
    8.192, 16.384,
];
/// Bucket bounds of the number of preemption victims.
const VICTIMS: &[f64; 7] = &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0];

/// Outlives a restart of the scheduler.
pub struct Metrics {
    pending: Mutex<Pending>,
    attempts: Counter,
    times: Histogram,
    victims: family::Histogram<7>,
}

/// One scheduling attempt, from the decision to the binding.
pub(crate) struct Attempt {
    metrics: Arc<Metrics>,
    profile: String,
    begun: Instant,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Outcome {
    Scheduled,
    Unschedulable,
    Error,
}

impl Default for Metrics {
    fn default() -> Self {
        Self {
            pending: Mutex::default(),
            attempts: Counter::new(
                "scheduler_schedule_attempts_total",
                "[STABLE] Number of attempts to schedule pods, by result.",
            ),
            times: Histogram::new(
                "scheduler_scheduling_attempt_duration_seconds",
                "[STABLE] Scheduling attempt latency in seconds, including binding.",
                TIMES,
            ),
            victims: family::Histogram::new(VICTIMS),
        }
    }
}

impl Metrics {
    fn pending(&self) -> MutexGuard<'_, Pending> {
        self.pending.lock()
    }

    pub(crate) fn set_pending(&self, pending: Pending) {
        *self.pending() = pending;
    }

    pub(crate) fn begin(self: &Arc<Self>, profile: &str) -> Attempt {
        Attempt {
            metrics: Arc::clone(self),
            profile: profile.to_owned(),
            begun: Instant::now(),
        }
    }

    pub(crate) fn preempted(&self, victims: usize) {
        self.victims.observe_count(victims as u64);
    }

    /// Appends all families in the Prometheus text format.
    pub fn render(&self, out: &mut String) {
        let pending = *self.pending();
        let help = "[STABLE] Number of pending pods, by queue.";
        let mut family = Family::new(out, "scheduler_pending_pods", "gauge", help);
        for (queue, count) in [
            ("active", pending.active),
            ("backoff", pending.backing_off),
            ("gated", pending.gated),
            ("unschedulable", pending.refused),
        ] {
            family.series(&format!("queue=\"{queue}\""), count);
        }
        self.attempts.render(out);
        self.times.render(out);
        let help = "[STABLE] Number of selected preemption victims.";
        Family::new(out, "scheduler_preemption_victims", "histogram", help)
            .histogram("", &self.victims);
    }
}

impl Attempt {
    pub(crate) fn end(self, outcome: Outcome) {
        let result = match outcome {
            Outcome::Scheduled => "scheduled",
            Outcome::Unschedulable => "unschedulable",
            Outcome::Error => "error",
        };
        let labels = [("profile", self.profile.as_str()), ("result", result)];
        self.metrics.attempts.count(&labels);
        self.metrics.times.observe(&labels, self.begun.elapsed());
    }
}
