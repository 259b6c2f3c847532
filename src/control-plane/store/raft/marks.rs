//! Marks: what each member is known to have stored. A member that holds less than its mark has been rolled back. No
//! I/O.
//!
//! The leader derives a mark from each acknowledgement, and every message carries all marks. A mark covers only what a
//! healthy disk never loses: a vote, and committed entries.

use std::collections::BTreeMap;

use super::{LeaderId, LogId, MemberId, wire};

/// Later marks are greater.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Mark {
    pub(super) vote: Option<LeaderId>,
    pub(super) log: Option<LogId>,
    /// Detects an old disk image of a sole voter, which can advance its vote and log past the mark on its own.
    pub(super) membership: Option<LogId>,
}

impl Mark {
    /// Describes what a member at `self` has lost relative to `mark`.
    pub(super) fn loss(&self, mark: &Self) -> Option<String> {
        let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
        let term = |vote: Option<LeaderId>| vote.map_or(0, |vote| vote.term);
        if self.membership < mark.membership {
            let lost = index(mark.membership);
            Some(format!("the membership change in log entry {lost}"))
        } else if self.log < mark.log {
            let (lost, left) = (index(mark.log), index(self.log));
            Some(format!("log entry {lost} (its log ends at {left})"))
        } else {
            (self.vote < mark.vote).then(|| format!("its vote in term {}", term(mark.vote)))
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Marks(BTreeMap<MemberId, Mark>);

impl Marks {
    pub(super) fn of(&self, member: MemberId) -> Mark {
        self.0.get(&member).copied().unwrap_or_default()
    }

    /// Returns whether the mark advanced.
    pub(super) fn raise(&mut self, member: MemberId, mark: Mark) -> bool {
        let is_later = mark > self.of(member);
        if is_later {
            self.0.insert(member, mark);
        }
        is_later
    }

    pub(super) fn retain(&mut self, is_member: impl Fn(MemberId) -> bool) {
        self.0.retain(|member, _| is_member(*member));
    }

    pub(super) fn encode(&self) -> Vec<wire::Mark> {
        let all = self.0.iter();
        all.map(|(member, mark)| wire::Mark::new(*member, mark))
            .collect()
    }

    pub(super) fn decode(marks: &[wire::Mark]) -> Self {
        let all = marks.iter().map(|mark| (mark.member, (*mark).into()));
        Self(all.collect())
    }
}
