//! Each node's last heartbeat, by a monotonic clock.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::pods;

/// How long a node's last write may take to arrive.
const IN_FLIGHT: Duration = Duration::from_secs(3);
/// Leases are renewed every 10 or 20 s, so nodes that were cut off at once differ by this much, and live ones are not older.
const LEASE_SPREAD: Duration = Duration::from_secs(24);
/// Pods that are replaced early then leave at the same time as upstream's.
const MASS_SILENCE_DELAY: Duration = Duration::from_secs(330);

#[derive(Clone, Default)]
pub(super) struct Heartbeats(Arc<Mutex<HashMap<String, Beats>>>);

#[derive(Clone, Copy)]
struct Beats {
    /// A node seen for the first time counts from then.
    last: Instant,
    /// The last write that this controller saw happen.
    last_write: Option<Instant>,
}

impl Heartbeats {
    fn table(&self) -> MutexGuard<'_, HashMap<String, Beats>> {
        self.0.lock()
    }

    pub(super) fn beat(&self, node: &str) {
        let (last, last_write) = (Instant::now(), Some(Instant::now()));
        self.table()
            .insert(node.to_owned(), Beats { last, last_write });
    }

    pub(super) fn first_seen(&self, node: &str) {
        let (last, last_write) = (Instant::now(), None);
        let mut table = self.table();
        table
            .entry(node.to_owned())
            .or_insert(Beats { last, last_write })
            .last = last;
    }

    pub(super) fn forget(&self, node: &str) {
        self.table().remove(node);
    }

    pub(super) fn last(&self, node: &str, now: Timestamp) -> Timestamp {
        let (last, last_write) = (Instant::now(), None);
        let mut table = self.table();
        let beats = table
            .entry(node.to_owned())
            .or_insert(Beats { last, last_write });
        pods::dated(beats.last, now)
    }

    /// Whether the node has written since its machine was reported lost; it then has another route to a server.
    pub(super) fn contradict(&self, node: &str, last_heard: Instant) -> bool {
        let last_write = self.table().get(node).and_then(|beats| beats.last_write);
        last_write.is_some_and(|at| at > last_heard + IN_FLIGHT)
    }

    /// The remaining eviction delay, if more nodes stopped reporting together with this one than are still live.
    pub(super) fn eviction_delay(&self, node: &str) -> Option<Duration> {
        let (table, now) = (self.table(), Instant::now());
        let silence = |beats: &Beats| now.saturating_duration_since(beats.last);
        let own = silence(table.get(node)?);
        let delay = MASS_SILENCE_DELAY
            .checked_sub(own)
            .filter(|_| own > LEASE_SPREAD)?;
        let (live, silent): (Vec<_>, Vec<_>) = table
            .values()
            .map(silence)
            .partition(|one| *one <= LEASE_SPREAD);
        let together = silent
            .iter()
            .filter(|one| one.abs_diff(own) <= LEASE_SPREAD);
        (together.count() > live.len()).then_some(delay)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_later_write_contradicts_a_lost_machine() {
        let (beats, last_heard) = (Heartbeats::default(), Instant::now());
        beats.beat("a");
        advance(Duration::from_secs(6)).await;
        // As after a change of leader.
        beats.first_seen("a");
        assert!(!beats.contradict("a", last_heard));
        beats.beat("a");
        assert!(beats.contradict("a", last_heard));
    }

    #[tokio::test(start_paused = true)]
    async fn eviction_waits_while_most_nodes_are_silent() {
        let beats = Heartbeats::default();
        ["a", "b", "c"].iter().for_each(|node| beats.beat(node));
        advance(Duration::from_secs(50)).await;
        beats.beat("a");
        assert_eq!(beats.eviction_delay("a"), None);
        assert_eq!(beats.eviction_delay("b"), Some(Duration::from_secs(280)));
        beats.beat("c");
        assert_eq!(beats.eviction_delay("b"), None);
    }
}
