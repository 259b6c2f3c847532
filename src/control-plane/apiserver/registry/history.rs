//! The recent events of one resource, and the limits that the histories of all resources share.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use sampan_store::Revision;

use super::cache::Event;

/// The memory budget for the events of all resources together.
pub(super) const BUDGET: usize = 8 << 20;
/// Exceeding the budget frees this much extra, so that not every write has to scan all resources.
const HEADROOM: usize = BUDGET / 16;
/// A watch can resume from a revision for this long, budget permitting. Bookmarks keep idle watches within it.
pub(super) const MAX_AGE: Duration = Duration::from_secs(240);
/// The newest events of a resource are exempt from the budget for a moment: watches must get to read large objects.
const PROTECTED_EVENTS: usize = 64;
const PROTECTED_AGE: Duration = Duration::from_secs(10);
/// Most watches are at most this many events behind.
const NEAR: usize = 16;

#[derive(Default)]
pub(super) struct History {
    events: VecDeque<(Instant, Arc<Event>)>,
    bytes: usize,
}

impl History {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn push(&mut self, event: Arc<Event>, now: Instant) {
        self.bytes += event.size();
        self.events.push_back((now, event));
    }

    pub(super) fn after(&self, revision: Revision) -> impl Iterator<Item = &Arc<Event>> {
        let is_seen = |(_, event): &(Instant, Arc<Event>)| event.revision <= revision;
        // A binary search costs cache misses under the resource's lock.
        let near = self.events.len().saturating_sub(NEAR);
        let start = match self.events.get(near).is_some_and(is_seen) {
            true => {
                let newest = self.events.range(near..);
                near + newest.take_while(|entry| is_seen(entry)).count()
            }
            false => self.events.partition_point(is_seen),
        };
        self.events.range(start..).map(|(_, event)| event)
    }

    /// Removes the oldest event if it is too old, or if the history is larger than `max_bytes`.
    pub(super) fn evict(&mut self, max_bytes: usize, now: Instant) -> Option<Arc<Event>> {
        let age = now.saturating_duration_since(self.events.front()?.0);
        let is_protected = self.events.len() <= PROTECTED_EVENTS && age < PROTECTED_AGE;
        if age < MAX_AGE && (self.bytes <= max_bytes || is_protected) {
            return None;
        }
        let (_, event) = self.events.pop_front()?;
        self.bytes -= event.size();
        if self.events.len() < self.events.capacity() / 4 {
            self.events.shrink_to(2 * self.events.len());
        }
        Some(event)
    }
}

/// The size to which histories of these sizes are trimmed to fit the budget. The largest are trimmed first: a burst on
/// one resource must not end the watches of the quiet ones.
pub(super) fn share(mut sizes: Vec<usize>) -> usize {
    if sizes.iter().sum::<usize>() <= BUDGET {
        return usize::MAX;
    }
    sizes.sort_unstable();
    let mut left = BUDGET - HEADROOM;
    for (index, size) in sizes.iter().enumerate() {
        let equal = left / (sizes.len() - index);
        if *size > equal {
            return equal;
        }
        left -= size;
    }
    usize::MAX
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn history(events: u64, size: usize, now: Instant) -> History {
        let mut history = History::default();
        for revision in 1..=events {
            let event = Event {
                revision,
                new: None,
                old: None,
                last: Some(Bytes::from(vec![0; size])),
                concerns_other_nodes: Default::default(),
            };
            history.push(Arc::new(event), now);
        }
        history
    }

    fn trim(history: &mut History, max_bytes: usize, now: Instant) -> usize {
        while history.evict(max_bytes, now).is_some() {}
        history.after(0).count()
    }

    #[test]
    fn only_the_largest_histories_are_cut() {
        assert_eq!(share(vec![BUDGET / 2, BUDGET / 2]), usize::MAX);
        let room = BUDGET - HEADROOM;
        assert_eq!(share(vec![BUDGET, 1_000, 0]), room - 1_000);
        assert_eq!(share(vec![BUDGET, 1_000, BUDGET]), (room - 1_000) / 2);
    }

    #[test]
    fn large_events_outlast_the_budget_only_briefly() {
        let now = Instant::now();
        let mut history = history(100, 1_000, now);
        assert_eq!(trim(&mut history, 0, now), PROTECTED_EVENTS);
        assert_eq!(trim(&mut history, 0, now + PROTECTED_AGE), 0);
    }

    #[test]
    fn old_events_go_with_their_memory() {
        let now = Instant::now();
        let mut history = history(1_000, 10, now);
        assert_eq!(trim(&mut history, usize::MAX, now + MAX_AGE / 2), 1_000);
        assert_eq!(history.after(997).count(), 3);
        assert_eq!(history.after(10).count(), 990);
        assert_eq!(trim(&mut history, usize::MAX, now + MAX_AGE), 0);
        assert!(history.bytes() == 0 && history.events.capacity() < 8);
    }
}
