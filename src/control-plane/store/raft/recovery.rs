//! Acts on the findings of `integrity`. A member whose data cannot be trusted leaves, so that it can rejoin with new
//! files, but only once the others are known to make progress without it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;

use super::integrity::Dispute;
use super::marks::Mark;
use super::node::{Node, QUORUM_TIMEOUT, TICK};
use super::wire::{self, Request};
use super::{LogId, MemberId, repair, salvage};
use crate::{Error, Role};

const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Rounds between the log messages of a member that is still waiting.
const REMINDER_ROUNDS: u32 = 60;

/// A member's self-reported state.
#[derive(Debug, Clone, Default)]
pub(super) struct RecoveryView {
    pub(super) id: MemberId,
    pub(super) voters: BTreeSet<MemberId>,
    pub(super) position: Mark,
    pub(super) has_rolled_back: bool,
    /// A quorum has just confirmed it as leader.
    pub(super) leads: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RollbackPlan {
    Rejoin,
    /// Vote again, but only for a log that reaches this far.
    Resume(Option<LogId>),
    Wait,
}

/// Decides how a rolled-back member recovers.
pub(super) fn after_rollback(own: &RecoveryView, peers: &[RecoveryView]) -> RollbackPlan {
    let membership = |view: &RecoveryView| view.position.membership;
    let is_current = |peer: &&RecoveryView| membership(peer) >= membership(own);
    if peers.iter().filter(is_current).any(|peer| peer.leads) {
        return RollbackPlan::Rejoin;
    }
    let all = || peers.iter().chain([own]);
    let newest = all().max_by_key(|view| membership(view)).unwrap_or(own);
    let voters = || all().filter(|view| own.voters.contains(&view.id));
    let sound = voters().filter(|view| !view.has_rolled_back).count();
    let are_all_seen = voters().count() == own.voters.len();
    if newest.voters != own.voters || !are_all_seen || 2 * sound > own.voters.len() {
        return RollbackPlan::Wait;
    }
    // The intact members cannot form a quorum, and waiting recovers nothing. The longest log has all remaining data,
    // unless it is a learner's.
    let end = |view: &RecoveryView| {
        view.position
            .log
            .filter(|_| membership(view) == membership(newest))
    };
    let floor = voters().filter_map(end).max();
    match all().filter_map(end).max() == floor {
        true => RollbackPlan::Resume(floor),
        false => RollbackPlan::Wait,
    }
}

/// Whether this member's side of a fork is the one to discard.
pub(super) fn loses_fork(own: &RecoveryView, has_quorum: bool, peer: &RecoveryView) -> bool {
    let (ours, theirs) = (own.voters.len(), peer.voters.len());
    peer.leads && (theirs > ours || (theirs == ours && !has_quorum))
}

/// Compares `own` with the `hashes` of the voters that reported one. `None` if they are inconclusive.
pub(super) fn judge(own: u64, hashes: &[u64], voters: usize) -> Option<Result<(), Dispute>> {
    let is_majority = |hash: &&u64| 2 * hashes.iter().filter(|one| one == hash).count() > voters;
    match hashes.iter().find(is_majority) {
        Some(hash) if *hash == own => Some(Ok(())),
        Some(_) => Some(Err(Dispute::Outvoted)),
        None => (hashes.iter().any(|hash| *hash != own)).then_some(Err(Dispute::NoMajority)),
    }
}

impl Node {
    pub(super) async fn recover_forever(&self) {
        let mut rounds = 0;
        loop {
            let findings = self.findings().clone();
            let has_rolled_back = self.log.rollback().is_some();
            let is_disputed = findings.is_challenged
                || findings.dispute.is_some()
                || findings.mismatched.iter().any(|peer| self.is_member(*peer));
            let is_forked = findings.forked.iter().any(|peer| self.is_member(*peer))
                || (!findings.forked.is_empty() && self.raft.voter_ids().count() == 1);
            if !(has_rolled_back || is_disputed || is_forked || findings.damage.is_some()) {
                rounds = 0;
                self.integrity.changed.notified().await;
                continue;
            }
            if let Some(why) = self.quarantine() {
                self.resolve_rollback(why, rounds % REMINDER_ROUNDS == 10)
                    .await;
            } else if has_rolled_back {
                self.finish_resuming();
            }
            if is_forked {
                self.resolve_fork(&findings.forked).await;
            }
            if is_disputed {
                self.audit().await;
            }
            if let Some(reason) = self.needs_fresh_copy() {
                self.resign(reason).await;
            }
            rounds += 1;
            tokio::time::sleep(2 * TICK).await;
        }
    }

    fn own_view(&self) -> RecoveryView {
        RecoveryView {
            id: self.id,
            voters: self.raft.voter_ids().collect(),
            position: self.position(),
            has_rolled_back: self.log.rollback().is_some(),
            leads: false,
        }
    }

    async fn views(&self, peers: impl IntoIterator<Item = MemberId>) -> Vec<RecoveryView> {
        let view = async |id: MemberId| {
            let report = self.peers.exchange(id, Request::Report(()), CALL_TIMEOUT);
            let (report, stamp): (wire::Report, _) = report.await.ok()?;
            let read = self.peers.call(id, Request::ReadIndex(()), CALL_TIMEOUT);
            let voters = report.members.iter().filter(|one| one.is_voter);
            Some(RecoveryView {
                id,
                voters: voters.map(|one| one.member.id).collect(),
                position: stamp.position.into(),
                has_rolled_back: stamp.has_rolled_back,
                leads: matches!(read.await, Ok(wire::ReadIndex { index: Some(_) })),
            })
        };
        let others = peers.into_iter().filter(|id| *id != self.id);
        let views = join_all(others.map(view)).await;
        views.into_iter().flatten().collect()
    }

    async fn resolve_rollback(&self, why: String, reminds: bool) {
        let peers = self.views(self.peers.ids()).await;
        let own = self.own_view();
        match after_rollback(&own, &peers) {
            RollbackPlan::Rejoin => {
                // A clone of a running server's disk is behind too, and must not replace that server.
                if let Err(refusal) = self.announce().await {
                    return self.end(refusal);
                }
                // A sole voter has accepted writes on its own.
                let has_lost_writes = own.voters.len() == 1 || !self.findings().forked.is_empty();
                let reason = format!("its disk has gone back in time: {why}");
                self.supersede(reason, has_lost_writes).await;
            }
            RollbackPlan::Resume(_) if self.awaits_learner(&own, &peers) => {
                if reminds {
                    tracing::error!(why, "this server waits for one that has no vote");
                }
            }
            RollbackPlan::Resume(floor) => {
                self.record_loss(floor, why.clone()).await;
                tracing::error!(
                    why,
                    "no majority of the servers has an intact disk; continuing with the longest log among them. The last \
                     acknowledged writes may be lost"
                );
                let mut findings = self.findings();
                (findings.has_resumed, findings.floor) = (true, floor);
            }
            RollbackPlan::Wait if reminds => tracing::error!(
                why,
                "this server's disk has gone back in time, so it waits for the other servers. If they are gone for good or \
                 have no vote, run `sampan server --cluster-reset` on the one with the newest data"
            ),
            RollbackPlan::Wait => {}
        }
    }

    /// Whether this is a sole voter with a damaged log, and a server that may have the lost entries has not responded.
    fn awaits_learner(&self, own: &RecoveryView, peers: &[RecoveryView]) -> bool {
        let membership = self.membership();
        let mut unseen = membership.nodes().filter(|(id, server)| {
            **id != self.id && !server.is_witness && !peers.iter().any(|peer| peer.id == **id)
        });
        own.voters.len() == 1
            && unseen.next().is_some()
            && sampan_util::disk::exists(&salvage::path(&self.options.files)).unwrap_or(true)
    }

    /// Saves what this member has or knows of beyond the log that the voters continue with.
    async fn record_loss(&self, floor: Option<LogId>, why: String) {
        let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
        let (files, committed) = (self.options.files.clone(), self.log.mark(self.id).log);
        let recorded = self.machine.run(move |machine| {
            repair::give_up_after(&files, machine.member, index(floor), index(committed), why)
        });
        if let Err(error) = recorded.await {
            tracing::error!(%error, "cannot record the lost writes");
        }
    }

    /// Clears the rollback of a resumed member once it holds all remaining data.
    fn finish_resuming(&self) {
        let (own, floor) = (self.position(), self.findings().floor);
        if *self.role.borrow() != Role::NoQuorum
            && self.progress.applied.borrow().id >= floor
            && own.loss(&self.log.mark(self.id)).is_none()
        {
            self.log.set_rollback(None);
            let mut findings = self.findings();
            (findings.has_resumed, findings.floor) = (false, None);
        }
    }

    async fn resolve_fork(&self, forked: &BTreeSet<MemberId>) {
        let peers = self.views(forked.iter().copied()).await;
        let (own, has_quorum) = (self.own_view(), *self.role.borrow() != Role::NoQuorum);
        if peers.iter().any(|peer| loses_fork(&own, has_quorum, peer)) {
            let reason = "it has acknowledged writes that the majority of the servers has lost";
            self.supersede(reason.to_owned(), true).await;
        }
    }

    /// Compares this member's state with the voters' at one entry.
    async fn audit(&self) {
        self.findings().is_challenged = false;
        let Some((at, own)) = self.progress.history.lock().last() else {
            return;
        };
        let ask = async |voter: MemberId| {
            let request = Request::Hash(at.into());
            let response = match voter == self.id {
                true => Ok(wire::Hash { hash: Some(own) }),
                false => self.peers.call(voter, request, CALL_TIMEOUT).await,
            };
            Some((voter, response.ok()?.hash?))
        };
        let answers = join_all(self.raft.voter_ids().map(ask)).await;
        let voters = answers.len();
        let answers: BTreeMap<MemberId, u64> = answers.into_iter().flatten().collect();
        let hashes: Vec<u64> = answers.values().copied().collect();
        let Some(verdict) = judge(own, &hashes, voters) else {
            return;
        };
        let before = std::mem::replace(&mut self.findings().dispute, verdict.err());
        match verdict {
            Err(dispute) if before != Some(dispute) => {
                let reason = dispute.reason();
                tracing::error!(
                    entry = at.index,
                    "this server stops serving, because {reason}"
                );
            }
            Ok(()) if before.is_some() => tracing::info!("a majority confirms this server's data"),
            _ => {}
        }
        self.publish_role();
    }

    /// Serves the hash request of [`Node::audit`].
    pub(super) async fn hash_at(&self, id: LogId) -> wire::Hash {
        let mut applied = self.progress.applied.subscribe();
        let reached = applied.wait_for(|applied| applied.index >= Some(id.index));
        let _ = tokio::time::timeout(CALL_TIMEOUT / 2, async { reached.await.map(drop) }).await;
        wire::Hash {
            hash: self.progress.history.lock().hash_at(id),
        }
    }

    pub(super) fn needs_fresh_copy(&self) -> Option<String> {
        let findings = self.findings();
        let outvoted = findings.dispute.filter(|one| *one == Dispute::Outvoted);
        let outvoted = outvoted.map(|dispute| dispute.reason().to_owned());
        outvoted.or_else(|| findings.damage.as_ref().map(Error::to_string))
    }

    /// Requests this member's removal. Its log is intact, so it votes until a healthy leader has removed it without
    /// losing the quorum.
    async fn resign(&self, reason: String) {
        let Some(leader) = self.remote_leader() else {
            return;
        };
        let report = self
            .peers
            .exchange(leader, Request::Report(()), CALL_TIMEOUT);
        let report: Result<(wire::Report, _), _> = report.await;
        if !report.is_ok_and(|(_, stamp)| !stamp.is_unfit) {
            return;
        }
        let removal = Request::Remove(self.id);
        let verdict = self.peers.call(leader, removal, QUORUM_TIMEOUT).await;
        if verdict.is_ok_and(|verdict: wire::Verdict| verdict.refusal.is_none()) {
            self.supersede(reason, false).await;
        }
    }

    /// Stops this member permanently. The verdict is persisted, as the next start could not always derive it again.
    pub(super) async fn supersede(&self, reason: String, has_lost_writes: bool) {
        let others = self.peers.ids().into_iter().filter(|id| *id != self.id);
        let verdict = wire::Superseded {
            reason,
            servers: others.filter_map(|id| self.peers.address(id)).collect(),
            has_lost_writes: has_lost_writes || self.findings().dispute.is_some(),
        };
        let stored = self.log.supersede(verdict.clone());
        let _ = tokio::time::timeout(QUORUM_TIMEOUT, stored).await;
        self.end(verdict.into());
    }
}

impl From<wire::Superseded> for Error {
    fn from(
        wire::Superseded {
            reason, servers, ..
        }: wire::Superseded,
    ) -> Self {
        Self::Superseded { reason, servers }
    }
}

#[cfg(test)]
mod tests {
    use super::super::LeaderId;
    use super::*;

    fn entry(index: u64) -> Option<LogId> {
        let leader = LeaderId {
            term: 2,
            node_id: 0,
        };
        Some(LogId::new(leader, index))
    }

    /// Of three voters. `r`: rolled back, `s`: sound, `L`: leads, `-`: down; then its last entry.
    fn plan(members: [(char, u64); 3]) -> RollbackPlan {
        let view = |(id, (kind, last)): (u64, (char, u64))| {
            let position = Mark {
                vote: None,
                log: entry(last),
                membership: entry(1),
            };
            (kind != '-').then(|| RecoveryView {
                id,
                voters: (0..3).collect(),
                position,
                has_rolled_back: kind == 'r',
                leads: kind == 'L',
            })
        };
        let views: Vec<RecoveryView> = (0..).zip(members).filter_map(view).collect();
        after_rollback(&views[0], &views[1..])
    }

    #[test]
    fn a_rolled_back_member_votes_again_only_if_nothing_else_can_help() {
        for (members, expected) in [
            ([('r', 5), ('L', 9), ('s', 9)], RollbackPlan::Rejoin),
            ([('r', 5), ('s', 9), ('s', 7)], RollbackPlan::Wait),
            ([('r', 5), ('s', 7), ('-', 9)], RollbackPlan::Wait),
            ([('r', 5), ('r', 7), ('-', 9)], RollbackPlan::Wait),
            (
                [('r', 5), ('r', 7), ('s', 9)],
                RollbackPlan::Resume(entry(9)),
            ),
            (
                [('r', 8), ('r', 7), ('r', 6)],
                RollbackPlan::Resume(entry(8)),
            ),
        ] {
            assert_eq!(plan(members), expected, "{members:?}");
        }
    }

    #[test]
    fn only_a_majority_decides_between_states() {
        for (hashes, expected) in [
            (&[1, 1, 2][..], Some(Ok(()))),
            (&[1, 2, 2], Some(Err(Dispute::Outvoted))),
            (&[1, 2, 3], Some(Err(Dispute::NoMajority))),
            (&[1, 2], Some(Err(Dispute::NoMajority))),
            (&[1], None),
        ] {
            assert_eq!(judge(1, hashes, 3), expected, "{hashes:?}");
        }
    }
}
