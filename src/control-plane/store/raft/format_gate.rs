//! Decides when a member switches to log format 2. An upgrade that is rolled back after a crash must find format 1, so
//! the switch waits until every member has passed its upgrade's health gate.

use std::collections::BTreeSet;

use super::MemberId;
use super::node::Node;
use super::wire::Stamp;

#[derive(Default)]
pub(super) struct FormatGate {
    /// The members that run a version with the journal, and not on trial.
    passed: BTreeSet<MemberId>,
    /// Only a leader hears from every member, so the others follow its switch.
    has_peer_switched: bool,
}

impl FormatGate {
    pub(super) fn observe(&mut self, peer: MemberId, stamp: &Stamp) {
        match stamp.has_passed_gate {
            true => self.passed.insert(peer),
            false => self.passed.remove(&peer),
        };
        self.has_peer_switched |= stamp.uses_journal;
    }

    pub(super) fn has_passed(&self, member: MemberId) -> bool {
        self.passed.contains(&member)
    }

    /// A member that is joining knows no members yet.
    fn is_open(&self, own: MemberId, members: &BTreeSet<MemberId>) -> bool {
        self.has_passed(own)
            && (self.has_peer_switched || (!members.is_empty() && members.is_subset(&self.passed)))
    }
}

impl Node {
    pub(super) fn switch_log_format_if_due(&self) {
        let has_passed = self.format_gate.lock().has_passed(self.id);
        if has_passed && self.log.may_use_journal() {
            return;
        }
        // A marker that cannot be examined may exist, and the switch would prevent a rollback.
        let mut marker = self.options.trial_marker.iter();
        if !has_passed && marker.any(|path| sampan_util::disk::exists(path).unwrap_or(true)) {
            return;
        }

        let members = self.membership().nodes().map(|(id, _)| *id).collect();
        let mut gate = self.format_gate.lock();
        gate.passed.insert(self.id);
        if gate.is_open(self.id, &members) {
            self.log.allow_journal();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_switch_waits_for_every_member_and_always_for_this_one() {
        for (passed, has_peer_switched, members, expected) in [
            (&[1, 2, 3][..], false, &[1, 2, 3][..], true),
            (&[1, 2], false, &[1, 2, 3], false),
            (&[1, 2], true, &[1, 2, 3], true),
            (&[2, 3], true, &[1, 2, 3], false),
            (&[1], false, &[], false),
        ] {
            let gate = FormatGate {
                passed: passed.iter().copied().collect(),
                has_peer_switched,
            };
            assert_eq!(
                gate.is_open(1, &members.iter().copied().collect()),
                expected,
                "{passed:?} of {members:?}"
            );
        }
    }
}
