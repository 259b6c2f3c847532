//! Cluster membership: admission, promotion, address changes, removal and leadership transfer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver as _;
use openraft::{ChangeMembers, Instant as _};

use super::node::{Node, QUORUM_TIMEOUT, TICK};
use super::wire::{self, Announce, Request, Verdict};
use super::{LogId, MemberId, Membership, Server};
use crate::sqlite::SpaceLevel;
use crate::{Error, Role};

/// A member that has not responded to the leader for this long counts as down.
const UNRESPONSIVE: Duration = Duration::from_secs(3);
/// How long to probe a member's old address before accepting a new one. Shorter than the announcer's timeout.
const ORIGINAL_TIMEOUT: Duration = Duration::from_secs(2);
/// A learner this close to the leader may be promoted.
const CAUGHT_UP_ENTRIES: u64 = 64;
/// More voters slow every write down; further servers stay learners.
const MAX_VOTERS: usize = 7;
/// A member accepts its removal after this many consecutive refused announcements: if the refusals come from an old
/// disk image, the real cluster has elected a leader by then.
const REFUSALS: u32 = 3;
/// The prefix of the refusal that a removed member gets; the same in every version.
const REMOVED: &str = "it was removed from the cluster";
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberStatus {
    pub id: MemberId,
    pub server: Server,
    pub is_voter: bool,
    pub is_leader: bool,
    /// Only the leader knows.
    pub is_responsive: Option<bool>,
    /// How many log entries it lacks; only the leader knows, and only once the member has stored any.
    pub lag: Option<u64>,
    /// Its disk hangs, or its data is corrupt or has been rolled back.
    pub has_disk_fault: bool,
}

impl MemberStatus {
    pub fn is_caught_up(&self) -> bool {
        self.is_responsive == Some(true) && self.lag.is_some_and(|lag| lag <= CAUGHT_UP_ENTRIES)
    }
}

impl From<wire::MemberReport> for MemberStatus {
    fn from(report: wire::MemberReport) -> Self {
        let (id, server) = report.member.into_parts();
        Self {
            id,
            server,
            is_voter: report.is_voter,
            is_leader: report.is_leader,
            is_responsive: report.is_responsive,
            lag: report.lag,
            has_disk_fault: report.has_disk_fault,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RemoveError {
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    Store(#[from] Error),
}

/// The learners to promote. The number of voters stays odd, as an even one tolerates no more failures than the odd one
/// below it, and has one more member that can fail.
pub(super) fn promotions(members: &[MemberStatus]) -> BTreeSet<MemberId> {
    let voters = members.iter().filter(|one| one.is_voter).count();
    let ready = members
        .iter()
        .filter(|one| !one.is_voter && one.is_caught_up());
    let mut ready: Vec<&MemberStatus> = ready.collect();
    ready.sort_by_key(|one| one.server.is_witness);
    let most = (voters + ready.len()).min(MAX_VOTERS);
    let odd = most - usize::from(most.is_multiple_of(2) && most > 0);
    let promoted = ready.into_iter().take(odd.saturating_sub(voters));
    promoted.map(|one| one.id).collect()
}

/// Why removing `member` would leave the cluster without a quorum.
pub(super) fn removal_refusal(members: &[MemberStatus], member: MemberId) -> Option<String> {
    let others = members
        .iter()
        .filter(|one| one.is_voter && one.id != member);
    let (up, down): (Vec<_>, Vec<_>) = others.partition(|one| one.is_responsive == Some(true));
    if up.iter().chain(&down).all(|one| one.server.is_witness) {
        return Some(
            "it is the only server that votes; to go back to a single server, use --cluster-reset"
                .to_owned(),
        );
    }
    let names: Vec<&str> = down.iter().map(|one| one.server.name.as_str()).collect();
    (up.len() <= down.len()).then(|| {
        format!(
            "the remaining servers would have no quorum while {} is down; remove that one first",
            names.join(", ")
        )
    })
}

fn removal_notice() -> String {
    format!(
        "{REMOVED}. To join as a new member, run `sampan member rejoin`, which moves its store aside, and start again"
    )
}

impl Node {
    pub(super) fn membership(&self) -> Membership {
        self.raft
            .server_metrics()
            .borrow_watched()
            .membership_config
            .membership()
            .clone()
    }

    pub(super) fn is_member(&self, member: MemberId) -> bool {
        let metrics = self.raft.server_metrics();
        metrics
            .borrow_watched()
            .membership_config
            .get_node(&member)
            .is_some()
    }

    /// The members as this one sees them.
    pub(super) fn report(&self) -> wire::Report {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let has_quorum = *self.role.borrow() != Role::NoQuorum;
        let members = membership.nodes().map(|(id, server)| {
            let heard = |times: &BTreeMap<
                _,
                Option<openraft::type_config::alias::SerdeInstantOf<super::Types>>,
            >| {
                let at = times.get(id).copied().flatten();
                *id == self.id || at.is_some_and(|at| at.into_inner().elapsed() < UNRESPONSIVE)
            };
            let stored = metrics.replication.as_ref().and_then(|all| *all.get(id)?);
            wire::MemberReport {
                member: wire::Member::new(*id, server),
                is_voter: membership.voter_ids().any(|voter| voter == *id),
                is_leader: has_quorum && metrics.current_leader == Some(*id),
                has_disk_fault: match *id == self.id {
                    true => self.unfit_to_copy().is_some(),
                    false => self.findings().faulty.contains(id),
                },
                is_responsive: metrics.heartbeat.as_ref().map(heard),
                lag: metrics
                    .last_log_index
                    .zip(stored)
                    .map(|(last, stored)| last.saturating_sub(stored.index)),
            }
        });
        wire::Report {
            members: members.collect(),
            space: self.log.space() as u32,
            process: self.progress.proposals.origin,
        }
    }

    pub(super) fn members(&self) -> Vec<MemberStatus> {
        self.report().members.into_iter().map(Into::into).collect()
    }

    pub(super) fn remote_leader(&self) -> Option<MemberId> {
        self.leader
            .borrow()
            .map(|term| term.leader)
            .filter(|id| *id != self.id)
    }

    /// Announces this member's address while it is partitioned or its membership entry is out of date.
    pub(super) async fn announce_forever(&self) {
        let mut refusals = 0;
        loop {
            let server = self.server.lock().clone();
            let is_recorded = self.membership().get_node(&self.id) == Some(&server);
            let mut is_removed = false;
            if !is_recorded || self.silence().is_none_or(|time| time > UNRESPONSIVE / 2) {
                match self.announce().await {
                    Ok(removed) => is_removed = removed,
                    Err(refusal) => return self.end(refusal),
                }
            }
            refusals = if is_removed { refusals + 1 } else { 0 };
            if refusals >= REFUSALS {
                return match self.needs_fresh_copy() {
                    // This member requested its own removal.
                    Some(reason) => self.supersede(reason, false).await,
                    None => self.end(Error::NotMember {
                        reason: removal_notice(),
                    }),
                };
            }
            tokio::time::sleep(2 * TICK).await;
        }
    }

    /// Sends one announcement to all members. Returns whether any of them reports this member as removed.
    pub(super) async fn announce(&self) -> Result<bool, Error> {
        let announcement = Announce {
            member: wire::Member::new(self.id, &self.server.lock()),
            is_joining: self.progress.applied.borrow().index.is_none(),
            replaces: self.options.replaces,
            process: self.progress.proposals.origin,
        };
        let send = async |member: MemberId| -> Option<Verdict> {
            let announcement = announcement.clone();
            if member == self.id {
                return self.on_announcement(member, announcement).await.ok();
            }
            let request = Request::Announce(announcement);
            self.peers.call(member, request, UNRESPONSIVE).await.ok()
        };
        let members = self.peers.ids();
        let verdicts = join_all(members.iter().copied().map(send)).await;

        let is_alone = (members.iter().zip(&verdicts))
            .all(|(id, verdict)| *id == self.id || verdict.is_none());
        if is_alone && let Some(contact) = &self.options.contact {
            self.peers.locate(self.id, contact, UNRESPONSIVE).await;
        }

        let mut is_removed = false;
        for verdict in verdicts.into_iter().flatten() {
            match verdict.refusal {
                Some(reason) if reason.starts_with(REMOVED) => {
                    is_removed |= verdict.removed_in.map(Into::into) > self.membership_id();
                }
                Some(reason) => return Err(Error::NotMember { reason }),
                None => {}
            }
            if let Some((leader, server)) = verdict.leader.map(wire::Member::into_parts) {
                self.peers.try_address(leader, &server, UNRESPONSIVE).await;
            }
        }
        Ok(is_removed)
    }

    /// The log id of this member's current membership, unless that entry already removes it.
    fn membership_id(&self) -> Option<LogId> {
        let metrics = self.raft.server_metrics().borrow_watched().clone();
        let membership = &metrics.membership_config;
        membership.get_node(&self.id).and(*membership.log_id())
    }

    pub(super) async fn on_announcement(
        &self,
        from: MemberId,
        announcement: Announce,
    ) -> Result<Verdict, Error> {
        let (_, server) = announcement.member.into_parts();
        if self
            .peers
            .address(from)
            .is_some_and(|known| known != server.address)
        {
            let report = self
                .peers
                .call::<wire::Report>(from, Request::Report(()), ORIGINAL_TIMEOUT)
                .await;
            // Two servers that vote under one id could each break the other's promises.
            if report.is_ok_and(|report| report.process != announcement.process) {
                let reason = "its data directory is a copy of a running server's. Run `sampan uninstall`, move the copy aside, and join again";
                return Ok(Verdict {
                    refusal: Some(reason.to_owned()),
                    ..Verdict::default()
                });
            }
        }
        self.peers.announced(from, &server);
        let leader = self.leader.borrow().map(|term| term.leader);
        if leader != Some(self.id) {
            let located = |id| {
                let server = Server {
                    address: self.peers.address(id)?,
                    ..Server::default()
                };
                Some(wire::Member::new(id, &server))
            };
            return Ok(Verdict {
                leader: leader.and_then(located),
                ..Verdict::default()
            });
        }
        let _ = self.raft.trigger().reset_backoff([from]).await;
        if self.membership().get_node(&from) == Some(&server) {
            return Ok(Verdict::default());
        }
        let _alone = self.changing.lock().await;
        // A deposed leader must not reject a member.
        self.read_index().await.ok_or_else(|| self.quorum_error())?;
        let membership = self.membership();
        let refuse = |reason: String| {
            Ok(Verdict {
                refusal: Some(reason),
                ..Verdict::default()
            })
        };
        let is_member = membership.get_node(&from).is_some();
        if !is_member && !announcement.is_joining {
            let metrics = self.raft.server_metrics();
            let removed_in = *metrics.borrow_watched().membership_config.log_id();
            return Ok(Verdict {
                refusal: Some(removal_notice()),
                removed_in: removed_in.map(Into::into),
                leader: None,
            });
        }
        let others = membership
            .nodes()
            .filter(|(id, _)| **id != from && Some(**id) != announcement.replaces);
        if let Some((_, other)) = others
            .into_iter()
            .find(|(_, other)| other.name == server.name)
        {
            let name = &other.name;
            return refuse(format!(
                "the cluster already has a server named {name}. Give this one another --node-name; or, if that server is \
                 dead and this one replaces it, run `sampan member remove {name}` on another server"
            ));
        }
        if let Some(old) = announcement
            .replaces
            .filter(|old| !is_member && membership.get_node(old).is_some())
        {
            self.drop_member(old).await?;
        }
        tracing::info!(
            name = server.name,
            address = server.address,
            is_new = !is_member,
            "recording a server"
        );
        self.change(
            ChangeMembers::SetNodes(BTreeMap::from([(from, server)])),
            true,
        )
        .await?;
        Ok(Verdict::default())
    }

    pub(super) async fn remove_as_leader(&self, member: MemberId) -> Result<Verdict, Error> {
        let _alone = self.changing.lock().await;
        self.read_index().await.ok_or_else(|| self.quorum_error())?;
        let refusal = removal_refusal(&self.members(), member);
        if refusal.is_none() {
            self.drop_member(member).await?;
        }
        Ok(Verdict {
            refusal,
            ..Verdict::default()
        })
    }

    async fn drop_member(&self, member: MemberId) -> Result<(), Error> {
        let ids = BTreeSet::from([member]);
        let change = match self.raft.voter_ids().any(|voter| voter == member) {
            true => ChangeMembers::RemoveVoters(ids),
            false => ChangeMembers::RemoveNodes(ids),
        };
        self.change(change, false).await
    }

    async fn change(
        &self,
        change: ChangeMembers<MemberId, Server>,
        retain: bool,
    ) -> Result<(), Error> {
        match tokio::time::timeout(CHANGE_TIMEOUT, self.raft.change_membership(change, retain))
            .await
        {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => {
                tracing::debug!(%error, "a membership change failed");
                Err(Error::Unknown)
            }
            Err(_) => Err(Error::Unknown),
        }
    }

    /// The leader promotes learners, and finishes a change that its predecessor began.
    pub(super) async fn manage_members(&self) {
        let mut role = self.role.subscribe();
        while role
            .wait_for(|role| matches!(role, Role::Leader(_)))
            .await
            .is_ok()
        {
            let alone = self.changing.lock().await;
            let membership = self.membership();
            let forked = self.findings().forked.clone();
            self.peers
                .retain(|id| membership.get_node(id).is_some() || forked.contains(id));
            let is_unfinished = membership.get_joint_config().len() > 1;
            let promoted = match is_unfinished {
                true => BTreeSet::new(),
                false => promotions(&self.members()),
            };
            let count = promoted.len();
            if (is_unfinished || count > 0)
                && self
                    .change(ChangeMembers::AddVoterIds(promoted), true)
                    .await
                    .is_ok()
            {
                tracing::info!(
                    promoted = count,
                    voters = self.raft.voter_ids().count(),
                    "the voters have changed"
                );
            }
            drop(alone);
            tokio::time::sleep(TICK).await;
        }
    }

    /// If this member leads, transfers leadership to an up-to-date voter that has at least `needed` space.
    pub(super) async fn hand_over(&self, needed: SpaceLevel) {
        let members = self.members().into_iter();
        let candidates = members.filter(|one| {
            one.is_voter && one.id != self.id && one.is_caught_up() && !one.server.is_witness
        });
        let probe = async |candidate: MemberStatus| {
            let report = self.peers.exchange(candidate.id, Request::Report(()), TICK);
            let (report, stamp): (wire::Report, _) = report.await.ok()?;
            (!stamp.is_unfit).then_some((SpaceLevel::from_level(report.space), candidate))
        };
        let willing = join_all(candidates.map(probe)).await.into_iter().flatten();
        let best = willing
            .filter(|(space, _)| *space <= needed)
            .min_by_key(|(space, one)| (*space, one.lag));
        let Some((_, successor)) = best else {
            return;
        };
        tracing::info!(to = successor.server.name, "handing leadership over");
        let mut leader = self.leader.subscribe();
        let _ = self.raft.trigger().transfer_leader(successor.id).await;
        let replaced = leader.wait_for(|term| term.is_some_and(|term| term.leader != self.id));
        let _ = tokio::time::timeout(HAND_OVER_TIMEOUT, replaced).await;
    }

    /// Transfers leadership from a witness as soon as a server has caught up. A witness must campaign, or a cluster in
    /// which it alone has the newest entry would stay without a leader.
    pub(super) async fn pass_leadership_on(&self) {
        let mut role = self.role.subscribe();
        while role
            .wait_for(|role| matches!(role, Role::Leader(_)))
            .await
            .is_ok()
        {
            self.hand_over(SpaceLevel::Out).await;
            tokio::time::sleep(self.options.timing.heartbeat).await;
        }
    }

    pub(super) async fn remove(&self, member: MemberId) -> Result<(), RemoveError> {
        self.barrier().await?;
        let verdict = match self.remote_leader() {
            None => self.remove_as_leader(member).await?,
            Some(leader) => {
                let response = self.peers.call(
                    leader,
                    Request::Remove(member),
                    CHANGE_TIMEOUT + QUORUM_TIMEOUT,
                );
                response.await.map_err(|_| Error::Unknown)?
            }
        };
        verdict
            .refusal
            .map_or(Ok(()), |reason| Err(RemoveError::Refused(reason)))
    }
}
