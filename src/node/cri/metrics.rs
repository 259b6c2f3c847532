//! Counts and times the calls to the runtime, under the names of upstream's kubelet.

use std::time::Duration;

use sampan_util::metrics::series::{Counter, Histogram};

const SECONDS: &[f64] = &[
    0.005, 0.0125, 0.03125, 0.08, 0.2, 0.5, 1.2, 3.0, 7.6, 19.0, 48.0, 120.0, 300.0, 750.0,
];

static CALLS: Counter = Counter::new(
    "kubelet_runtime_operations_total",
    "Calls to the container runtime.",
);
static ERRORS: Counter = Counter::new(
    "kubelet_runtime_operations_errors_total",
    "Calls to the container runtime that failed.",
);
static DURATIONS: Histogram = Histogram::new(
    "kubelet_runtime_operations_duration_seconds",
    "Duration of calls to the container runtime.",
    SECONDS,
);

pub(crate) fn observe(method: &str, took: Duration, has_failed: bool) {
    let operation = method.replace("pod_sandbox", "podsandbox");
    let labels = [("operation_type", operation.as_str())];
    CALLS.count(&labels);
    DURATIONS.observe(&labels, took);
    if has_failed {
        ERRORS.count(&labels);
    }
}

pub fn render(out: &mut String) {
    CALLS.render(out);
    ERRORS.render(out);
    DURATIONS.render(out);
}
