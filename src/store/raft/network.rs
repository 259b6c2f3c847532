//! Requests to other members: where they are, and openraft's network on top of the [`Transport`].

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use openraft::{RaftNetworkFactory, RaftNetworkV2};

use super::machine::SnapshotData;
use super::wire::{self, Request};
use super::{CallError, MemberId, Server, Transport, Types, Vote, lock};

/// openraft's own limit is one heartbeat interval, which a large entry or a slow disk exceeds.
const RPC_TIMEOUT: Duration = Duration::from_secs(5);
/// The response to a snapshot's last chunk comes after the installation.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(300);
const CHUNK_BYTES: usize = 1 << 20;

#[derive(Clone)]
pub(super) struct Peers {
    transport: Arc<dyn Transport>,
    addresses: Arc<Mutex<BTreeMap<MemberId, Address>>>,
}

struct Address {
    recorded: String,
    /// What the member itself said since. It counts at once, as a quorum to record it may depend on it.
    announced: Option<String>,
}

impl Peers {
    pub(super) fn new(transport: Arc<dyn Transport>) -> Self {
        Self {
            transport,
            addresses: Arc::default(),
        }
    }

    pub(super) fn ids(&self) -> Vec<MemberId> {
        lock(&self.addresses).keys().copied().collect()
    }

    pub(super) fn address(&self, member: MemberId) -> Option<String> {
        let addresses = lock(&self.addresses);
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
        let mut addresses = lock(&self.addresses);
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
        lock(&self.addresses).retain(|id, _| is_member(id));
    }

    pub(super) fn announced(&self, member: MemberId, server: &Server) {
        let mut addresses = lock(&self.addresses);
        // Also from a member that joined while this one was away, and may be the leader by now.
        let known = addresses.entry(member).or_insert_with(|| Address {
            recorded: server.address.clone(),
            announced: None,
        });
        known.announced = Some(server.address.clone());
    }

    pub(super) async fn call<R: prost::Message + Default>(
        &self,
        member: MemberId,
        request: Request,
        timeout: Duration,
    ) -> Result<R, CallError> {
        let unknown =
            || CallError::NotSent(format!("the address of member {member:016x} is not known"));
        let address = self.address(member).ok_or_else(unknown)?;
        let request = wire::encode(&wire::Envelope {
            request: Some(request),
        });
        let response = self
            .transport
            .call(member, &address, request, timeout)
            .await?;
        wire::decode(response).map_err(|error| CallError::Failed(error.to_string()))
    }
}

impl RaftNetworkFactory<Types> for Peers {
    type Network = Link;

    async fn new_client(&mut self, member: MemberId, server: &Server) -> Link {
        if self.address(member).is_none() {
            self.record(member, server);
        }
        let peers = self.clone();
        Link { peers, member }
    }
}

pub(super) struct Link {
    peers: Peers,
    member: MemberId,
}

impl Link {
    async fn call<R: prost::Message + Default>(
        &self,
        request: Request,
        timeout: Duration,
    ) -> Result<R, Unreachable<Types>> {
        let response = self.peers.call(self.member, request, timeout).await;
        response.map_err(|error| Unreachable::new(&error))
    }

    async fn ballot(
        &self,
        kind: fn(wire::Ballot) -> Request,
        request: VoteRequest<Types>,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let ballot = wire::Ballot {
            vote: request.vote.into(),
            last: request.last_log_id.map(Into::into),
            is_transfer: request.leadership_transfer,
            granted: false,
        };
        let ballot: wire::Ballot = self.call(kind(ballot), RPC_TIMEOUT).await?;
        let last = ballot.last.map(Into::into);
        Ok(VoteResponse::new(
            Vote::from(ballot.vote),
            last,
            ballot.granted,
        ))
    }

    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: SnapshotOf<Types, SnapshotData>,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let loaded = snapshot.snapshot.load(snapshot.meta).await;
        let (position, state) = loaded.map_err(|error| Unreachable::new(&error))?;
        if position
            .last_log_id
            .is_some_and(|id| id.leader_id > vote.leader_id)
        {
            return Err(ReplicationClosed::new("the state is from a later leader").into());
        }
        let mut chunk = wire::SnapshotChunk {
            vote: vote.into(),
            position: wire::Position::new(self.member, &position),
            revision: state.revision,
            offset: 0,
            total: state.records.len() as u64,
            records: Vec::new(),
        };
        let mut records = state.records.into_iter();
        loop {
            let (mut request, mut bytes) = (chunk.clone(), 0);
            while bytes < CHUNK_BYTES
                && let Some(record) = records.next()
            {
                bytes += record.key.len() + record.value.len();
                request.records.push(wire::Record {
                    key: record.key.to_string(),
                    value: record.value,
                    created: record.created,
                    revision: record.revision,
                });
            }
            chunk.offset += request.records.len() as u64;
            // The installation takes longer the more records there are.
            let timeout = match chunk.offset == chunk.total {
                true => (RPC_TIMEOUT * 2 + Duration::from_millis(chunk.total)).min(INSTALL_TIMEOUT),
                false => RPC_TIMEOUT * 2,
            };
            let response: wire::Vote = self.call(Request::Snapshot(request), timeout).await?;
            if chunk.offset == chunk.total {
                return Ok(SnapshotResponse::new(response.into()));
            }
        }
    }
}

impl RaftNetworkV2<Types> for Link {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<Types>, RPCError<Types>> {
        let request = Request::Append(wire::Append {
            vote: request.vote.into(),
            previous: request.prev_log_id.map(Into::into),
            entries: request.entries.iter().map(Into::into).collect(),
            committed: request.leader_commit.map(Into::into),
        });
        let response: wire::Appended = self.call(request, RPC_TIMEOUT).await?;
        Ok(match (response.higher_vote, response.conflict) {
            (Some(vote), _) => AppendEntriesResponse::HigherVote(vote.into()),
            (None, true) => AppendEntriesResponse::Conflict,
            (None, false) => AppendEntriesResponse::Success,
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.ballot(Request::Vote, request).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.ballot(Request::PreVote, request).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<Types, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let send = async {
            // openraft retries an absent member every second, and the state is not worth reading for that.
            self.call::<wire::Report>(Request::Report(()), RPC_TIMEOUT)
                .await?;
            self.send_snapshot(vote, snapshot).await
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
