//! The data path. A request passes `listener` → `forward` (`call`, the route's filters) → `transfer` → `upstream`.
//! The connection of a TLS or TCP route passes `listener` → `stream`, and UDP passes `datagram`.

pub(crate) mod budget;
pub(crate) mod call;
pub(crate) mod datagram;
pub(crate) mod dial;
mod forward;
pub(crate) mod listener;
mod stream;
mod transfer;
pub(crate) mod upstream;
mod windows;

use std::sync::Arc;

use parking_lot::RwLock;
use tokio::sync::Notify;

use self::budget::Budget;
use crate::metrics::Metrics;
use crate::node::SourceAddress;
use crate::routes::Table;

pub(crate) struct Proxy {
    table: RwLock<Arc<Table>>,
    pub(crate) metrics: Arc<Metrics>,
    source: SourceAddress,
    budget: Arc<Budget>,
    /// Closes the connection that has waited longest for a request.
    evict: Notify,
}

impl Proxy {
    pub(crate) fn new(metrics: Arc<Metrics>, source: SourceAddress, budget: Budget) -> Arc<Self> {
        Arc::new(Self {
            table: RwLock::default(),
            metrics,
            source,
            budget: Arc::new(budget),
            evict: Notify::new(),
        })
    }

    pub(crate) fn table(&self) -> Arc<Table> {
        Arc::clone(&self.table.read())
    }

    /// Requests in flight finish on the route that they began with.
    pub(crate) fn replace(&self, table: Table) {
        *self.table.write() = Arc::new(table);
    }
}
