//! The proxy's metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use http::StatusCode;
use parking_lot::Mutex;
use sampan_client::ObjectKey;

const CODE_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

#[derive(Default)]
pub struct IngressMetrics {
    responses: [AtomicU64; CODE_CLASSES.len()],
    micros: AtomicU64,
}

impl IngressMetrics {
    pub(crate) fn observe(&self, status: StatusCode, took: Duration) {
        let class = usize::from(status.as_u16() / 100).clamp(1, CODE_CLASSES.len());
        self.responses[class - 1].fetch_add(1, Ordering::Relaxed);
        let micros = u64::try_from(took.as_micros()).unwrap_or_default();
        self.micros.fetch_add(micros, Ordering::Relaxed);
    }

    /// By class of status code.
    pub fn responses(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let counts = self.responses.iter().map(|one| one.load(Ordering::Relaxed));
        CODE_CLASSES.into_iter().zip(counts)
    }

    /// The sum of the times until the response header.
    pub fn waited(&self) -> Duration {
        Duration::from_micros(self.micros.load(Ordering::Relaxed))
    }
}

#[derive(Default)]
pub struct Metrics {
    pub(crate) connections: AtomicU64,
    ingresses: Mutex<BTreeMap<ObjectKey, Arc<IngressMetrics>>>,
}

impl Metrics {
    pub fn open_connections(&self) -> u64 {
        self.connections.load(Ordering::Relaxed)
    }

    pub fn ingresses(&self) -> BTreeMap<ObjectKey, Arc<IngressMetrics>> {
        self.ingresses.lock().clone()
    }

    pub(crate) fn of(&self, ingress: &ObjectKey) -> Arc<IngressMetrics> {
        Arc::clone(self.ingresses.lock().entry(ingress.clone()).or_default())
    }

    /// Drops the series of Ingresses that no routing table has any more.
    pub(crate) fn prune(&self) {
        self.ingresses
            .lock()
            .retain(|_, metrics| Arc::strong_count(metrics) > 1);
    }
}
