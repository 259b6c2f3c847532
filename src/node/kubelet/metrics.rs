//! What the kubelet counts and times as it works, under upstream's names. [`crate::server::metrics`] serves it.

use std::sync::atomic::{AtomicU64, Ordering};

use sampan_util::metrics::family::{Family, Histogram};
use sampan_util::metrics::series::Counter;

pub(crate) static POD_STARTS: Histogram<14> = Histogram::new(&[
    0.5, 1.0, 2.0, 3.0, 5.0, 10.0, 20.0, 30.0, 60.0, 120.0, 300.0, 600.0, 1800.0, 3600.0,
]);

pub(crate) static RELISTS: Histogram<11> = Histogram::new(&[
    0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
]);

pub(crate) static EVICTIONS: Counter = Counter::new(
    "kubelet_evictions",
    "Pods evicted for node pressure, by signal.",
);

static USER_NAMESPACES: AtomicU64 = AtomicU64::new(0);
static USER_NAMESPACE_ERRORS: AtomicU64 = AtomicU64::new(0);

pub(crate) fn count_user_namespace(has_started: bool) {
    USER_NAMESPACES.fetch_add(1, Ordering::Relaxed);
    USER_NAMESPACE_ERRORS.fetch_add(u64::from(!has_started), Ordering::Relaxed);
}

pub(crate) fn render(out: &mut String) {
    let help = "Time from first seeing a Pod until it runs.";
    Family::new(out, "kubelet_pod_start_duration_seconds", "histogram", help)
        .histogram("", &POD_STARTS);

    let name = "kubelet_pleg_relist_duration_seconds";
    let help = "Time to list the runtime's sandboxes and containers.";
    Family::new(out, name, "histogram", help).histogram("", &RELISTS);

    let name = "kubelet_started_user_namespaced_pods_total";
    let help = "Attempts to start a Pod in a user namespace.";
    Family::new(out, name, "counter", help).series("", USER_NAMESPACES.load(Ordering::Relaxed));

    let name = "kubelet_started_user_namespaced_pods_errors_total";
    let help = "Failed attempts to start a Pod in a user namespace.";
    Family::new(out, name, "counter", help)
        .series("", USER_NAMESPACE_ERRORS.load(Ordering::Relaxed));

    EVICTIONS.render(out);
    sampan_cri::metrics::render(out);
}
