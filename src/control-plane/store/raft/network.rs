//! Requests to other members: peer addresses, and openraft's network on top of the [`Transport`].

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;

use super::election::VOTE_TIMEOUT;
use super::machine::SnapshotData;
use super::marks::Mark;
use super::node::Node;
use super::wire::{self, Request, Stamp};
use super::{CallError, LogId, MemberId, Server, Transport, Types, Vote};

/// openraft's own limit is one heartbeat interval, which a large entry or a slow disk exceeds.
pub(super) const RPC_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(super) struct Peers {
    transport: Arc<dyn Transport>,
    addresses: Arc<Mutex<BTreeMap<MemberId, Address>>>,
    /// Set when the member starts; it stamps and checks every message.
    node: Arc<OnceLock<Weak<Node>>>,
    /// A follower's reverted log has been reported.
    is_reverted: Arc<AtomicBool>,
}

struct Address {
    recorded: String,
    /// The address that the member has announced since. Used immediately, as the quorum to record it may depend on it.
    announced: Option<String>,
}

impl Peers {
    pub(super) fn new(transport: Arc<dyn Transport>) -> Self {
        Self {
            transport,
            addresses: Arc::default(),
            node: Arc::default(),
            is_reverted: Arc::default(),
        }
    }

    pub(super) fn attach(&self, node: &Arc<Node>) {
        self.node.get_or_init(|| Arc::downgrade(node));
    }

    fn node(&self) -> Result<Arc<Node>, CallError> {
        let node = self.node.get().and_then(Weak::upgrade);
        node.ok_or_else(|| CallError::NotSent("this member does not run".to_owned()))
    }

    /// Adds the address of a peer that this member's own membership may lack.
    pub(super) fn learn(&self, member: MemberId, address: &str) {
        self.addresses
            .lock()
            .entry(member)
            .or_insert_with(|| Address {
                recorded: address.to_owned(),
                announced: None,
            });
    }

    pub(super) fn ids(&self) -> Vec<MemberId> {
        self.addresses.lock().keys().copied().collect()
    }

    pub(super) fn address(&self, member: MemberId) -> Option<String> {
        let addresses = self.addresses.lock();
        let address = addresses.get(&member)?;
        Some(
            address
                .announced
                .as_ref()
                .unwrap_or(&address.recorded)
                .clone(),
        )
    }

    pub(super) fn record(&self, member: MemberId, server: &Server) {
        let mut addresses = self.addresses.lock();
        if addresses
            .get(&member)
            .is_none_or(|known| known.recorded != server.address)
        {
            let address = Address {
                recorded: server.address.clone(),
                announced: None,
            };
            addresses.insert(member, address);
        }
    }

    pub(super) fn retain(&self, is_member: impl Fn(&MemberId) -> bool) {
        self.addresses.lock().retain(|id, _| is_member(id));
    }

    pub(super) fn announced(&self, member: MemberId, server: &Server) {
        let mut addresses = self.addresses.lock();
        // Also accept a member that joined while this one was down; it may be the leader by now.
        let known = addresses.entry(member).or_insert_with(|| Address {
            recorded: server.address.clone(),
            announced: None,
        });
        known.announced = Some(server.address.clone());
    }

    /// Adopts an address reported by a third member, but only if `member` responds there: the report may be stale, and
    /// nothing would correct it.
    pub(super) async fn try_address(&self, member: MemberId, server: &Server, timeout: Duration) {
        if self.address(member).as_ref() == Some(&server.address) {
            return;
        }
        if self.probe(member, &server.address, timeout).await.is_some() {
            self.announced(member, server);
        }
    }

    /// Finds out which member responds at `contact`, and adopts the address that it advertises. `contact` itself may
    /// belong to a load balancer, and lead to another member the next time.
    pub(super) async fn locate(&self, own: MemberId, contact: &str, timeout: Duration) {
        for member in self.ids().into_iter().filter(|id| *id != own) {
            if let Some(wire::Trailer { stamp: Some(stamp) }) =
                self.probe(member, contact, timeout).await
            {
                let server = Server {
                    address: stamp.address,
                    ..Server::default()
                };
                return self.try_address(member, &server, timeout).await;
            }
        }
    }

    async fn probe(
        &self,
        member: MemberId,
        address: &str,
        timeout: Duration,
    ) -> Option<wire::Trailer> {
        let request = wire::encode(&wire::Envelope {
            request: Some(Request::Report(())),
            stamp: None,
        });
        let response = self.transport.call(member, address, request, timeout);
        wire::decode(response.await.ok()?).ok()
    }

    pub(super) async fn call<R: prost::Message + Default>(
        &self,
        member: MemberId,
        request: Request,
        timeout: Duration,
    ) -> Result<R, CallError> {
        Ok(self.exchange(member, request, timeout).await?.0)
    }

    /// As [`Peers::call`], with the response's stamp.
    pub(super) async fn exchange<R: prost::Message + Default>(
        &self,
        member: MemberId,
        request: Request,
        timeout: Duration,
    ) -> Result<(R, Stamp), CallError> {
        let (node, is_consensus) = (self.node()?, request.is_consensus());
        let quarantine = || node.quarantine().filter(|_| is_consensus);
        if let Some(why) = quarantine() {
            return Err(CallError::NotSent(why));
        }
        let unknown =
            || CallError::NotSent(format!("the address of member {member:016x} is not known"));
        let address = self.address(member).ok_or_else(unknown)?;
        let request = wire::encode(&wire::Envelope {
            request: Some(request),
            stamp: Some(node.stamp(member)),
        });
        let response = self
            .transport
            .call(member, &address, request, timeout)
            .await?;
        let malformed = |error: crate::Error| CallError::Failed(error.to_string());
        let wire::Trailer { stamp } = wire::decode(response.clone()).map_err(malformed)?;
        let stamp = stamp.ok_or_else(|| malformed(wire::malformed("the response has no stamp")))?;
        node.inspect(member, &stamp, false);
        if let Some(reason) = &stamp.refusal {
            return Err(CallError::NotSent(reason.clone()));
        }
        if is_consensus && let Some(why) = quarantine().or_else(|| node.distrust(member, &stamp)) {
            return Err(CallError::Failed(why));
        }
        Ok((wire::decode(response).map_err(malformed)?, stamp))
    }
}

impl RaftNetworkFactory<Types> for Peers {
    type Network = Link;

    async fn new_client(&mut self, member: MemberId, server: &Server) -> Link {
        if self.address(member).is_none() {
            self.record(member, server);
        }
        let peers = self.clone();
        Link {
            peers,
            member,
            failed_installs: 0,
        }
    }
}

pub(super) struct Link {
    peers: Peers,
    pub(super) member: MemberId,
    /// Consecutive snapshots whose last chunk was not confirmed.
    pub(super) failed_installs: u32,
}

impl Link {
    pub(super) async fn call<R: prost::Message + Default>(
        &self,
        request: Request,
        timeout: Duration,
    ) -> Result<R, Unreachable<Types>> {
        let response = self.peers.call(self.member, request, timeout).await;
        response.map_err(|error| Unreachable::new(&error))
    }

    fn node(&self) -> Result<Arc<Node>, Unreachable<Types>> {
        self.peers.node().map_err(|error| Unreachable::new(&error))
    }

    /// Raises two marks: the follower holds the leader's log up to `stored`, and the leader holds what it has synced.
    fn mark(&self, node: &Node, vote: Vote, stored: Option<LogId>, committed: Option<LogId>) {
        let membership = node.progress.applied.borrow().membership;
        for (member, stored) in [(self.member, stored), (node.id, node.log.synced())] {
            let log = stored.min(committed);
            if log.is_some() && Some(vote.leader_id) == node.log.position().vote {
                let mark = Mark {
                    vote: Some(vote.leader_id),
                    log,
                    membership: membership.filter(|id| Some(*id) <= log),
                };
                node.log.raise_mark(member, mark);
            }
        }
    }

    /// Hides from openraft a conflict on an entry that the follower has acknowledged, unless it is recovering from a
    /// rollback.
    async fn check_conflict(
        &self,
        node: &Node,
        denied: Option<LogId>,
        stamp: &Stamp,
    ) -> Result<(), Unreachable<Types>> {
        if stamp.has_rolled_back {
            let trigger = node.raft.trigger();
            let _ = trigger.allow_next_revert(&self.member, true).await;
            return Ok(());
        }
        let metrics = node.raft.data_metrics();
        let matched = (metrics.borrow_watched().replication.as_ref())
            .and_then(|all| *all.get(&self.member)?);
        if denied > matched {
            return Ok(());
        }
        // The follower has not noticed its loss, which openraft would take for a bug.
        if !self.peers.is_reverted.swap(true, Ordering::Relaxed) {
            tracing::error!(
                address = self.peers.address(self.member),
                "a server has lost entries that it had acknowledged, and gets no more until it joins again"
            );
        }
        Err(Unreachable::new(&CallError::Failed(
            "its log has reverted".to_owned(),
        )))
    }
}

impl RaftNetworkV2<Types> for Link {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let node = self.node()?;
        if node.is_muted() {
            let error = CallError::NotSent("no quorum responds".to_owned());
            return Err(Unreachable::new(&error).into());
        }
        let append = wire::Append {
            vote: request.vote.into(),
            previous: request.prev_log_id.map(Into::into),
            entries: request.entries.iter().map(Into::into).collect(),
            committed: request.leader_commit.map(Into::into),
        };
        let last = append.last();
        let response = self
            .peers
            .exchange(self.member, Request::Append(append), RPC_TIMEOUT);
        let (response, stamp): (wire::Appended, _) =
            response.await.map_err(|error| Unreachable::new(&error))?;
        Ok(match (response.higher_vote, response.conflict) {
            (Some(vote), _) => Err(AppendError::HigherVote(vote.into())),
            (None, true) => {
                self.check_conflict(&node, request.prev_log_id, &stamp)
                    .await?;
                let log_id = request.prev_log_id.ok_or_else(|| {
                    Unreachable::new(&CallError::Failed(
                        "it reports a conflict with the start of the log".to_owned(),
                    ))
                })?;
                Err(AppendError::Conflict { log_id, hint: None })
            }
            (None, false) => {
                self.mark(&node, request.vote, last, request.leader_commit);
                Ok(last)
            }
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let ballot = wire::Ballot {
            vote: request.vote.into(),
            last: request.last_log_id.map(Into::into),
            is_transfer: request.leadership_transfer_from.is_some(),
            granted: false,
        };
        let ballot: wire::Ballot = self.call(Request::Vote(ballot), VOTE_TIMEOUT).await?;
        let last = ballot.last.map(Into::into);
        Ok(VoteResponse::new(
            Vote::from(ballot.vote),
            last,
            ballot.granted,
        ))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        _: SnapshotOf<Types, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let send = async {
            // Probe first: openraft retries an unreachable member every second, which should not cost a read of the
            // state.
            self.call::<wire::Report>(Request::Report(()), RPC_TIMEOUT)
                .await?;
            let node = self.node()?;
            self.send_snapshot(&node, vote).await
        };
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            sent = send => sent,
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let request = Request::Transfer(wire::Transfer {
            vote: (*request.from_leader()).into(),
            to: *request.to_node_id(),
            last: request.last_log_id().map(|id| (*id).into()),
        });
        Ok(Ok(self.call(request, RPC_TIMEOUT).await?))
    }
}
