//! An idle leader briefly delays node heartbeats, so that those of all nodes share one sync on every member.
//!
//! Only latency changes: a response still means that a majority has synced the write.

use std::time::Duration;

use tokio::time::Instant;

use crate::{Change, Class, Expect, Transaction};

/// Covers the differences between synchronised clocks, and between the nodes' speeds.
pub(super) const LINGER: Duration = Duration::from_millis(100);
/// A member sends one batch at a time, so a busy log must never linger.
const IDLE_AFTER: Duration = Duration::from_secs(1);

/// Whether this write may be delayed: it updates a volatile key and nothing else.
pub(super) fn may_linger(transaction: &Transaction) -> bool {
    let mutation = &transaction.mutation;
    mutation.class == Class::Volatile
        && matches!(mutation.expect, Expect::At(_))
        && matches!(mutation.change, Change::Put(_))
        && transaction.others.is_empty()
}

pub(super) struct Linger<T> {
    held: Vec<T>,
    last_append: Instant,
}

impl<T> Linger<T> {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            held: Vec::new(),
            last_append: now,
        }
    }

    /// Returns the proposal if it must be appended immediately.
    pub(super) fn offer(&mut self, proposal: T, may_linger: bool, now: Instant) -> Option<T> {
        if may_linger && (self.is_holding() || now >= self.last_append + IDLE_AFTER) {
            self.held.push(proposal);
            return None;
        }
        self.last_append = now;
        Some(proposal)
    }

    pub(super) fn is_holding(&self) -> bool {
        !self.held.is_empty()
    }

    pub(super) fn release(&mut self, now: Instant) -> Vec<T> {
        self.last_append = now;
        std::mem::take(&mut self.held)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_heartbeats_wait_and_only_in_an_idle_log() {
        let start = Instant::now();
        let (mut linger, idle) = (Linger::new(start), start + IDLE_AFTER);
        assert_eq!(linger.offer("busy", true, start), Some("busy"));
        assert_eq!(linger.offer("a", true, idle), None);
        assert_eq!(linger.offer("urgent", false, idle), Some("urgent"));
        assert_eq!(linger.offer("b", true, idle), None);
        assert_eq!(linger.release(idle + LINGER), ["a", "b"]);
        assert_eq!(linger.offer("next", true, idle + LINGER), Some("next"));
    }
}
