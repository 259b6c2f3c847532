//! Checks every message between members for rollbacks, forked logs and state mismatches. `recovery` acts on the
//! findings; docs/decisions/0195-bad-disks.md has the reasons.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::marks::Mark;
use super::node::Node;
use super::wire::{Request, Stamp};
use super::{LogId, MemberId, Vote};
use crate::Error;

/// A member that heard from a quorum this recently is in the majority, regardless of a returning peer's marks.
const IN_QUORUM: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Integrity {
    pub(super) findings: Mutex<Findings>,
    pub(super) changed: Notify,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Findings {
    /// This member was rolled back and participates again, but votes only for a log that reaches `floor`.
    pub(super) has_resumed: bool,
    pub(super) floor: Option<LogId>,
    /// Peers that have committed different entries than this member. Only new files resolve a fork.
    pub(super) forked: BTreeSet<MemberId>,
    /// Peers whose state differed from this member's at the same entry.
    pub(super) mismatched: BTreeSet<MemberId>,
    /// Peers whose last message reported a bad disk.
    pub(super) faulty: BTreeSet<MemberId>,
    /// A peer has found a mismatch with this member.
    pub(super) is_challenged: bool,
    pub(super) dispute: Option<Dispute>,
    /// A file fails its checksums; the state in memory is intact.
    pub(super) damage: Option<Error>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Dispute {
    /// A majority of the voters shares another state.
    Outvoted,
    NoMajority,
}

impl Dispute {
    pub(super) fn reason(self) -> &'static str {
        match self {
            Self::Outvoted => "its data differs from that of the majority of the servers",
            Self::NoMajority => {
                "the servers' data differs and no version has a majority. Start all servers; if this persists, run \
                 `sampan restore FILE`, or `sampan server --cluster-reset` on the server whose data is right"
            }
        }
    }
}

impl Request {
    /// Whether this is an election or replication request, as opposed to a status query.
    pub(super) fn is_consensus(&self) -> bool {
        matches!(
            self,
            Self::Append(_)
                | Self::Vote(_)
                | Self::PreVote(_)
                | Self::Transfer(_)
                | Self::Snapshot(_)
                | Self::Propose(_)
        )
    }
}

impl Node {
    pub(super) fn findings(&self) -> parking_lot::MutexGuard<'_, Findings> {
        self.integrity.findings.lock()
    }

    /// This member's current vote, last entry and membership.
    pub(super) fn position(&self) -> Mark {
        let (stored, applied) = (self.log.position(), *self.progress.applied.borrow());
        Mark {
            vote: stored.vote,
            log: stored.log.max(applied.id),
            membership: stored.membership.max(applied.membership),
        }
    }

    /// The reason, if any, why this member neither votes nor stores entries.
    pub(super) fn quarantine(&self) -> Option<String> {
        let rollback = self.log.rollback()?;
        (!self.findings().has_resumed).then_some(rollback)
    }

    /// The reason, if any, why this member must not serve.
    pub(super) fn unfit_to_serve(&self) -> Option<Error> {
        let dispute = self.findings().dispute;
        let reason = match self.quarantine() {
            Some(why) => format!("its disk has gone back in time: {why}"),
            None if self.hung_disk().is_some() => return self.hung_disk(),
            None => dispute?.reason().to_owned(),
        };
        Some(Error::Inconsistent { reason })
    }

    /// The reason, if any, why this member must not send a snapshot.
    pub(super) fn unfit_to_copy(&self) -> Option<Error> {
        let damage = self.findings().damage.clone();
        damage.or_else(|| self.unfit_to_serve())
    }

    pub(super) fn hung_disk(&self) -> Option<Error> {
        self.log
            .overdue()
            .or_else(|| self.machine.overdue("state.db"))
    }

    pub(super) fn found_damage(&self, error: &Error) {
        if matches!(error, Error::Corrupt { .. })
            && self.findings().damage.replace(error.clone()).is_none()
        {
            tracing::error!(%error, "this server takes a fresh copy as soon as the others can spare it; if there are none, \
                a restart rebuilds a damaged log; for a damaged state.db, save recent changes with `kubectl get -o yaml` while it runs, \
                and use `sampan restore FILE`");
            self.integrity.changed.notify_one();
        }
    }

    pub(super) fn stamp(&self, to: MemberId) -> Stamp {
        let (applied, hash) = self.progress.history.lock().last().unzip();
        let is_unfit = self.should_not_lead();
        let has_rolled_back = self.log.rollback().is_some();
        let position = super::wire::Mark::new(self.id, &self.position());
        let marks = self.log.marks().encode();
        let address = self.server.lock().address.clone();
        let uses_journal = self.log.may_use_journal();
        let findings = self.findings();
        Stamp {
            position,
            marks,
            applied: applied.map(Into::into),
            hash: hash.unwrap_or_default(),
            is_forked: findings.forked.contains(&to),
            is_mismatched: findings.mismatched.contains(&to),
            has_rolled_back,
            is_unfit,
            address,
            refusal: None,
            has_passed_gate: true,
            uses_journal,
        }
    }

    /// Processes the stamp of a request or a response. `is_leader` is true if the peer leads in a current term.
    pub(super) fn inspect(&self, peer: MemberId, stamp: &Stamp, is_leader: bool) {
        match stamp.is_unfit || stamp.has_rolled_back {
            true => self.findings().faulty.insert(peer),
            false => self.findings().faulty.remove(&peer),
        };
        self.compare_states(peer, stamp);
        for mark in &stamp.marks {
            if mark.member == self.id {
                self.check_own_mark(peer, stamp, (*mark).into(), is_leader);
            } else if self.is_member(mark.member) {
                self.log.raise_mark(mark.member, (*mark).into());
            }
        }
    }

    fn compare_states(&self, peer: MemberId, stamp: &Stamp) {
        let Some(applied) = stamp.applied.map(LogId::from) else {
            return;
        };
        let history = self.progress.history.lock();
        let (contradicts, hash) = (history.contradicts(applied), history.hash_at(applied));
        drop(history);
        if contradicts || stamp.is_forked {
            self.peers.learn(peer, &stamp.address);
            return self.found_fork(peer);
        }
        let mut findings = self.findings();
        let is_news = match hash {
            Some(hash) if hash != stamp.hash => findings.mismatched.insert(peer),
            Some(_) => findings.mismatched.remove(&peer),
            None => false,
        };
        if is_news | (stamp.is_mismatched && !std::mem::replace(&mut findings.is_challenged, true))
        {
            self.integrity.changed.notify_one();
        }
    }

    pub(super) fn found_fork(&self, peer: MemberId) {
        if self.findings().forked.insert(peer) {
            tracing::error!(
                peer = self.peers.address(peer),
                "this server and another have acknowledged different writes, because a disk went back in time while a \
                 second server was down; the majority's version stays, and the other is saved in a file"
            );
            self.integrity.changed.notify_one();
        }
    }

    fn check_own_mark(&self, peer: MemberId, stamp: &Stamp, mark: Mark, is_leader: bool) {
        let own = self.position();
        let Some(loss) = own.loss(&mark) else {
            return self.log.raise_mark(self.id, mark);
        };
        // If a majority has progressed without noticing the loss, the returning peer has to yield.
        let is_in_majority = !is_leader
            && self.raft.voter_ids().count() > 1
            && self.silence().is_some_and(|time| time < IN_QUORUM);
        if is_in_majority {
            return;
        }
        self.peers.learn(peer, &stamp.address);
        let why = format!(
            "the server at {} knows that it had stored {loss}",
            stamp.address
        );
        if self.log.set_rollback(Some(why.clone())) {
            tracing::error!(
                why,
                "this server's disk has gone back in time; it neither votes nor serves"
            );
            self.publish_role();
            self.integrity.changed.notify_one();
        }
    }

    /// The reason, if any, to reject this peer's consensus messages.
    pub(super) fn distrust(&self, peer: MemberId, stamp: &Stamp) -> Option<String> {
        if self.findings().forked.contains(&peer) {
            return Some("the two servers' logs have forked".to_owned());
        }
        // A peer that has detected its own rollback sends nothing harmful.
        if stamp.has_rolled_back {
            return None;
        }
        let position = Mark::from(stamp.position);
        // A message that was merely delayed is refused too, which is harmless.
        let loss = position.loss(&self.log.mark(peer))?;
        Some(format!("a server lacks {loss}"))
    }

    /// Whether a leader's entries would replace some that this member has applied.
    pub(super) fn would_rewrite(&self, vote: Vote, mut ids: impl Iterator<Item = LogId>) -> bool {
        let is_current = Some(vote.leader_id) >= self.log.position().vote;
        let history = self.progress.history.lock();
        is_current && ids.any(|id| history.contradicts(id))
    }
}
