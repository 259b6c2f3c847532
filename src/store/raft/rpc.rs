//! Requests from other members.

use bytes::Bytes;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, TransferLeaderRequest, VoteRequest, VoteResponse,
};

use super::machine::SnapshotData;
use super::node::Node;
use super::wire::{self, Request, encode};
use super::{MemberId, Types, lock};
use crate::sqlite::State;
use crate::{Error, Record};

/// The chunks of a snapshot that have arrived.
pub(super) struct IncomingSnapshot {
    position: wire::Position,
    records: Vec<Record>,
}

fn stopped<E>(_: E) -> Error {
    Error::Unavailable
}

impl Node {
    pub(super) async fn handle(&self, from: MemberId, request: Bytes) -> Result<Bytes, Error> {
        let request = wire::decode::<wire::Envelope>(request)?.request;
        Ok(
            match request.ok_or_else(|| wire::malformed("unknown request; upgrade this server"))? {
                Request::Append(request) => encode(&self.append(request).await?),
                Request::Vote(ballot) => cast(self.raft.vote(ask(ballot)).await.map_err(stopped)?),
                Request::PreVote(ballot) => {
                    cast(self.raft.pre_vote(ask(ballot)).await.map_err(stopped)?)
                }
                Request::Transfer(wire::Transfer { vote, to, last }) => {
                    let request = TransferLeaderRequest::new(vote.into(), to, last.map(Into::into));
                    let result = self
                        .raft
                        .handle_transfer_leader(request)
                        .await
                        .map_err(stopped)?;
                    result.map_err(|error| Error::Io {
                        what: error.to_string(),
                    })?;
                    Bytes::new()
                }
                Request::Snapshot(chunk) => encode(&self.receive_snapshot(chunk).await?),
                Request::Announce(announcement) => {
                    encode(&self.on_announcement(from, announcement).await?)
                }
                Request::Report(()) => encode(&self.report()),
                // A removed member must not go on serving.
                Request::Propose(_) | Request::ReadIndex(()) | Request::Remove(_)
                    if !self.is_member(from) =>
                {
                    return Err(Error::NoQuorum);
                }
                Request::Propose(request) => encode(&self.append_proposal(request).await?),
                Request::ReadIndex(()) => encode(&wire::ReadIndex {
                    index: self.read_index().await,
                }),
                Request::Remove(member) => encode(&self.remove_as_leader(member).await?),
            },
        )
    }

    async fn append(&self, request: wire::Append) -> Result<wire::Appended, Error> {
        let entries = request.entries.into_iter().map(TryInto::try_into);
        let request = AppendEntriesRequest {
            vote: request.vote.into(),
            prev_log_id: request.previous.map(Into::into),
            entries: entries.collect::<Result<_, _>>()?,
            leader_commit: request.committed.map(Into::into),
        };
        let mut response = wire::Appended::default();
        match self.raft.append_entries(request).await.map_err(stopped)? {
            AppendEntriesResponse::Success => self.heard_from_leader(),
            AppendEntriesResponse::Conflict => response.conflict = true,
            AppendEntriesResponse::HigherVote(vote) => response.higher_vote = Some(vote.into()),
            // Only a network that splits requests produces this.
            AppendEntriesResponse::PartialSuccess(_) => return Err(Error::Unknown),
        }
        Ok(response)
    }

    async fn receive_snapshot(&self, chunk: wire::SnapshotChunk) -> Result<wire::Vote, Error> {
        let complete = {
            let mut incoming = lock(&self.incoming);
            let earlier = incoming
                .take()
                .filter(|one| chunk.offset > 0 && one.position == chunk.position);
            let mut records = earlier.map(|one| one.records).unwrap_or_default();
            if records.len() as u64 != chunk.offset {
                return Err(wire::malformed("a snapshot chunk is out of order"));
            }
            records.extend(chunk.records.into_iter().map(|record| Record {
                key: record.key.into(),
                value: record.value,
                created: record.created,
                revision: record.revision,
            }));
            if (records.len() as u64) < chunk.total {
                let position = chunk.position;
                *incoming = Some(IncomingSnapshot { position, records });
                return Ok(chunk.vote);
            }
            records
        };
        let snapshot = openraft::Snapshot {
            meta: chunk.position.try_into()?,
            snapshot: SnapshotData::Received(State {
                revision: chunk.revision,
                records: complete,
            }),
        };
        let response = self
            .raft
            .install_full_snapshot(chunk.vote.into(), snapshot)
            .await;
        Ok(response.map_err(stopped)?.vote.into())
    }
}

fn ask(ballot: wire::Ballot) -> VoteRequest<Types> {
    VoteRequest {
        vote: ballot.vote.into(),
        last_log_id: ballot.last.map(Into::into),
        leadership_transfer: ballot.is_transfer,
    }
}

fn cast(response: VoteResponse<Types>) -> Bytes {
    encode(&wire::Ballot {
        vote: response.vote.into(),
        last: response.last_log_id.map(Into::into),
        is_transfer: false,
        granted: response.vote_granted,
    })
}
