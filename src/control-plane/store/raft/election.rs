//! Elections: the timer, pre-votes, and the rules for granting a vote.
//!
//! openraft counts the votes. Its timer and leases are not used, because it gives a vote request no longer than the
//! shortest election timeout, and a disk that syncs more slowly than that could never elect a leader.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::VoteRequest;
use openraft::{Instant as _, ServerState};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::node::Node;
use super::wire::{Ballot, Request};
use super::{LogId, MemberId, Vote};
use crate::Error;

/// openraft's election timeout, which only limits how long it waits for a vote.
pub(super) const VOTE_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of times that the timeout doubles after a failed election.
const MAX_BACKOFF: u32 = 4;
/// Multiplies the timeout of a member that should not lead, so that it only wins when no other can.
const RELUCTANCE: u32 = 4;

#[derive(Default)]
pub(super) struct Elections(Mutex<Timer>);

#[derive(Default, Clone, Copy)]
struct Timer {
    /// When a leader's request last arrived, however long it then took to store.
    heard: Option<Instant>,
    /// Failed elections since then.
    failures: u32,
    /// The highest term that a peer has reported.
    term: u64,
}

impl Node {
    /// For this long after a heartbeat, no other leader is accepted.
    pub(super) fn lease(&self) -> Duration {
        self.options.timing.election.end
    }

    pub(super) fn reset_election_timer(&self) {
        let mut timer = self.elections.0.lock();
        (timer.heard, timer.failures) = (Some(Instant::now()), 0);
    }

    pub(super) fn leads(&self) -> bool {
        self.raft.server_metrics().borrow_watched().state == ServerState::Leader
    }

    /// The time since a quorum last acknowledged this member as leader.
    pub(super) fn acknowledged(&self) -> Option<Duration> {
        // openraft records an acknowledgement only when another member responds.
        if self.is_sole_voter() {
            return Some(Duration::ZERO);
        }
        let at = self.raft.metrics().borrow_watched().last_quorum_acked;
        at.map(|at| at.into_inner().elapsed())
    }

    /// A leader that can send but gets no responses periodically stops sending, so that the others can elect a new one.
    pub(super) fn is_muted(&self) -> bool {
        let since_election = self.log.vote_settles().elapsed();
        let silence = self
            .acknowledged()
            .unwrap_or(Duration::MAX)
            .min(since_election);
        let phase = 3 * self.lease().as_millis();
        let overdue = silence.checked_sub(2 * self.lease());
        overdue.is_some_and(|time| (time.as_millis() / phase).is_multiple_of(2))
    }

    fn has_leader(&self) -> bool {
        let age = match self.leads() {
            true => self.acknowledged(),
            false => self.elections.0.lock().heard.map(|at| at.elapsed()),
        };
        age.is_some_and(|age| age < self.lease())
    }

    /// Whether an election that this member voted in may still be waiting for a disk.
    fn is_electing(&self) -> bool {
        self.log.vote_settles() > Instant::now()
    }

    /// After a rollback, only the longest log of all voters may lead.
    pub(super) fn is_eligible(&self, last: Option<LogId>) -> bool {
        last >= self.findings().floor
    }

    pub(super) fn should_not_lead(&self) -> bool {
        self.hung_disk().is_some() || self.needs_fresh_copy().is_some()
    }

    fn cannot_lead(&self) -> bool {
        let declines =
            self.log.problem().is_some() || self.declines_leadership.load(Ordering::Acquire);
        (declines && self.raft.voter_ids().count() > 1)
            || self.log.overdue().is_some()
            || self.quarantine().is_some()
            || !self.is_eligible(self.position().log)
    }

    pub(super) async fn campaign_forever(&self) {
        let mut server = self.raft.server_metrics();
        let _ = server
            .wait_until(|metrics| metrics.membership_config.log_id().is_some())
            .await;
        // A sole voter need not wait for a timeout.
        let mut is_urgent = self.is_sole_voter();
        loop {
            if !std::mem::take(&mut is_urgent) {
                self.election_timeout().await;
            }
            if self.leads() {
                self.reset_election_timer();
            } else if !self.cannot_lead() && self.pre_vote().await {
                self.campaign().await;
            }
        }
    }

    async fn election_timeout(&self) {
        let (started, timeout) = (Instant::now(), self.options.timing.election.clone());
        let factor = if self.should_not_lead() {
            RELUCTANCE
        } else {
            1
        };
        let timeout = rand::random_range(timeout) * factor;
        loop {
            let timer = *self.elections.0.lock();
            let leased = timer.heard.map_or(started, |at| at + self.lease());
            let quiet = started.max(leased).max(self.log.vote_settles());
            let due = quiet + timeout * (1 << timer.failures.min(MAX_BACKOFF));
            if due <= Instant::now() {
                return;
            }
            // Contact from a leader resets the backoff, which moves the deadline closer.
            tokio::time::sleep_until(due.min(Instant::now() + self.lease() + timeout)).await;
        }
    }

    /// Whether a quorum would vote for this member. The pre-vote stops a member that cannot win from deposing a leader.
    async fn pre_vote(&self) -> bool {
        let metrics = self.raft.server_metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        // A member whose removal is not committed may have the only log that can win.
        let committed = metrics.committed_membership_config.membership();
        if !membership
            .voter_ids()
            .chain(committed.voter_ids())
            .any(|id| id == self.id)
        {
            return false;
        }
        let term = metrics
            .vote
            .leader_id
            .term
            .max(self.elections.0.lock().term);
        let ballot = Ballot {
            vote: Vote::new(term + 1, self.id).into(),
            last: self.position().log.map(Into::into),
            ..Ballot::default()
        };
        let ask = async |voter: MemberId| {
            let request = Request::PreVote(ballot);
            (
                voter,
                self.peers
                    .call::<Ballot>(voter, request, self.lease())
                    .await,
            )
        };
        let others = membership.voter_ids().filter(|id| *id != self.id);
        let mut responses: FuturesUnordered<_> = others.map(ask).collect();
        let mut granted = BTreeSet::from([self.id]);
        let is_quorum = |granted: &BTreeSet<MemberId>| {
            let mut sets = membership.get_joint_config().iter();
            sets.all(|voters| 2 * voters.intersection(granted).count() > voters.len())
        };
        while !is_quorum(&granted) {
            match responses.next().await {
                Some((voter, Ok(response))) => {
                    let mut timer = self.elections.0.lock();
                    timer.term = timer.term.max(response.vote.term);
                    granted.extend(response.granted.then_some(voter));
                }
                Some((_, Err(_))) => {}
                None => return false,
            }
        }
        !self.has_leader() && !self.is_electing()
    }

    async fn campaign(&self) {
        let timer = *self.elections.0.lock();
        let reason = match (timer.failures, timer.heard) {
            (0, None) => "no leader since this server started".to_owned(),
            (0, Some(at)) => format!("no heartbeat from the leader for {:.1?}", at.elapsed()),
            (failures, _) => format!("{failures} election(s) brought no leader; backing off"),
        };
        tracing::info!(reason, "starting an election");
        self.elections.0.lock().failures += 1;
        let _ = self.raft.trigger().elect(false).await;
    }

    fn own_ballot(&self, granted: bool) -> Ballot {
        Ballot {
            vote: self.log.vote().unwrap_or_default(),
            last: self.position().log.map(Into::into),
            is_transfer: false,
            granted,
        }
    }

    pub(super) fn on_pre_vote(&self, ballot: Ballot) -> Ballot {
        let (own, last) = (self.position(), ballot.last.map(LogId::from));
        self.own_ballot(
            !self.has_leader()
                && !self.is_electing()
                && last >= own.log
                && self.is_eligible(last)
                && Some(ballot.vote.leader_id()) >= own.vote,
        )
    }

    pub(super) async fn on_vote(&self, ballot: Ballot) -> Result<Ballot, Error> {
        let last = ballot.last.map(LogId::from);
        if (self.has_leader() && !ballot.is_transfer) || !self.is_eligible(last) {
            return Ok(self.own_ballot(false));
        }
        let own = self.raft.with_raft_state(|state| *state.vote_ref()).await;
        let request = VoteRequest {
            vote: ballot.vote.into(),
            last_log_id: last,
            // Skips openraft's lease, which is as long as `VOTE_TIMEOUT`.
            leadership_transfer_from: Some(own.map_err(|_| Error::Unavailable)?),
        };
        let response = self.raft.vote(request).await;
        let response = response.map_err(|_| Error::Unavailable)?;
        if response.vote_granted {
            // Gives the candidate time to announce its victory.
            self.elections.0.lock().failures += 1;
        }
        Ok(Ballot {
            vote: response.vote.into(),
            last: response.last_log_id.map(Into::into),
            is_transfer: false,
            granted: response.vote_granted,
        })
    }
}
