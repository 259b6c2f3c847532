//! A summary of the applied log and state hashes, for comparison with other members. No I/O.

use std::collections::VecDeque;

use super::LogId;

/// A member that has missed more elections than this takes a snapshot without a check for a fork.
const MAX_TERMS: usize = 128;
/// Peers that are further behind are compared when they have caught up.
const MAX_HASHES: usize = 256;

#[derive(Debug, Clone, Default)]
pub(super) struct History {
    /// The first entry of each recent term. Stored and sent with the state.
    terms: Vec<LogId>,
    /// The state's hash after each recent entry.
    hashes: VecDeque<(LogId, u64)>,
}

impl History {
    /// `terms` is empty for a state that an older version wrote.
    pub(super) fn new(terms: Vec<LogId>, applied: Option<LogId>, hash: u64) -> Self {
        let mut history = Self {
            terms,
            hashes: VecDeque::new(),
        };
        if let Some(applied) = applied {
            history.push(applied, hash);
        }
        history
    }

    pub(super) fn push(&mut self, id: LogId, hash: u64) {
        if self.terms.last().map(|start| start.leader_id) != Some(id.leader_id) {
            self.terms.push(id);
            self.terms
                .drain(..self.terms.len().saturating_sub(MAX_TERMS));
        }
        if self.hashes.len() == MAX_HASHES {
            self.hashes.pop_front();
        }
        self.hashes.push_back((id, hash));
    }

    pub(super) fn terms(&self) -> &[LogId] {
        &self.terms
    }

    pub(super) fn last(&self) -> Option<(LogId, u64)> {
        self.hashes.back().copied()
    }

    pub(super) fn hash_at(&self, id: LogId) -> Option<u64> {
        let mut newest_first = self.hashes.iter().rev();
        newest_first
            .find(|(at, _)| *at == id)
            .map(|(_, hash)| *hash)
    }

    /// Whether `id` conflicts with the entries applied here, so that no log can hold both.
    pub(super) fn contradicts(&self, id: LogId) -> bool {
        let Some((last, _)) = self.last() else {
            return false;
        };
        if id.index > last.index {
            return id.leader_id < last.leader_id;
        }
        match self.terms.iter().rfind(|start| start.index <= id.index) {
            Some(start) => start.leader_id != id.leader_id,
            None => self.terms.first().is_some_and(|oldest| id > *oldest),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::LeaderId;
    use super::*;

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(LeaderId { term, node_id: 1 }, index)
    }

    #[test]
    fn only_ids_off_the_applied_path_contradict_it() {
        let mut history = History::new(Vec::new(), Some(id(3, 10)), 0);
        for (term, index) in [(3, 11), (5, 12), (5, 13)] {
            history.push(id(term, index), index);
        }
        for (term, index) in [(1, 2), (3, 9), (3, 11), (5, 12), (5, 14), (6, 14)] {
            assert!(!history.contradicts(id(term, index)), "{term}/{index}");
        }
        for (term, index) in [(4, 9), (2, 10), (4, 11), (3, 12), (4, 12), (6, 13), (4, 20)] {
            assert!(history.contradicts(id(term, index)), "{term}/{index}");
        }
        assert_eq!(history.hash_at(id(5, 12)), Some(12));
        assert_eq!(history.hash_at(id(4, 12)), None);
    }
}
