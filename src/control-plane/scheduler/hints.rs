//! Steers the replacements of a failed node's Pods to the nodes that are known to have their images.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

const TTL: Duration = Duration::from_secs(15);

/// Shared between the scheduler and the component that evicts. A hint never overrides a filter.
#[derive(Debug, Clone, Default)]
pub struct PlacementHints(Arc<Mutex<Vec<Hint>>>);

#[derive(Debug)]
struct Hint {
    owner: String,
    node: Arc<str>,
    added: Instant,
}

impl PlacementHints {
    /// For a short while, new Pods of the controller with this UID prefer the node to all without a hint.
    pub fn add(&self, owner: &str, node: &str) {
        self.current().push(Hint {
            owner: owner.to_owned(),
            node: node.into(),
            added: Instant::now(),
        });
    }

    pub(crate) fn nodes_for(&self, owner: &str) -> Vec<Arc<str>> {
        self.current()
            .iter()
            .filter(|hint| hint.owner == owner)
            .map(|hint| hint.node.clone())
            .collect()
    }

    fn current(&self) -> MutexGuard<'_, Vec<Hint>> {
        let mut hints = self.0.lock();
        hints.retain(|hint| hint.added.elapsed() < TTL);
        hints
    }
}
