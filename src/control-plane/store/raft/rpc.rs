//! Handlers for requests from other members.

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest};
use parking_lot::Mutex;

use super::node::Node;
use super::wire::{self, Request, Stamp, encode};
use super::{LogId, MemberId, Vote};
use crate::Error;

/// The current leader, and the last entry that this member has acknowledged to it.
#[derive(Default)]
pub(super) struct Acknowledged(Mutex<Option<(Vote, Option<LogId>)>>);

fn stopped<E>(_: E) -> Error {
    Error::Unavailable
}

impl Node {
    pub(super) async fn handle(&self, from: MemberId, request: Bytes) -> Result<Bytes, Error> {
        let wire::Envelope { request, stamp } = wire::decode(request)?;
        let request =
            request.ok_or_else(|| wire::malformed("unknown request; upgrade this server"))?;
        let leader = match &request {
            Request::Append(wire::Append { vote, .. })
            | Request::Snapshot(wire::SnapshotChunk { vote, .. }) => Some(vote.leader_id()),
            _ => None,
        };
        let is_leader = leader.is_some() && leader >= self.log.position().vote;
        let refusal = match &stamp {
            Some(stamp) => {
                self.inspect(from, stamp, is_leader);
                self.refusal(from, &request, stamp)
            }
            None if matches!(request, Request::Report(())) => None,
            None => return Err(wire::malformed("the request has no stamp")),
        };
        let response = match &refusal {
            None => {
                if is_leader {
                    self.reset_election_timer();
                }
                self.dispatch(from, request).await?
            }
            Some(_) => Bytes::new(),
        };
        let stamp = Some(Stamp {
            refusal,
            ..self.stamp(from)
        });
        // Concatenated messages decode as one.
        Ok([response, encode(&wire::Trailer { stamp })].concat().into())
    }

    fn refusal(&self, from: MemberId, request: &Request, stamp: &Stamp) -> Option<String> {
        if matches!(request, Request::Report(())) {
            return None;
        }
        if let Some(why) = self.quarantine() {
            return Some(format!("its disk has gone back in time: {why}"));
        }
        if !request.is_consensus() {
            return None;
        }
        // Requests would only pile up behind the disk.
        let hung = self.log.overdue().map(|error| error.to_string());
        hung.or_else(|| self.distrust(from, stamp)).or_else(|| {
            let Request::Append(append) = request else {
                return None;
            };
            let ids = append.entries.iter().map(|entry| entry.id);
            let ids = ids.chain(append.previous).chain(append.committed);
            self.would_rewrite(append.vote.into(), ids.map(Into::into))
                .then(|| {
                    self.found_fork(from);
                    "the leader lacks entries that this server has applied".to_owned()
                })
        })
    }

    async fn dispatch(&self, from: MemberId, request: Request) -> Result<Bytes, Error> {
        Ok(match request {
            Request::Append(request) => encode(&self.append(request).await?),
            Request::Vote(ballot) => encode(&self.on_vote(ballot).await?),
            Request::PreVote(ballot) => encode(&self.on_pre_vote(ballot)),
            Request::Transfer(wire::Transfer { vote, to, last }) => {
                if to == self.id {
                    tracing::info!(reason = "the leader hands over", "starting an election");
                }
                let request = TransferLeaderRequest::new(vote.into(), to, last.map(Into::into));
                let result = self.raft.handle_transfer_leader(request).await;
                result.map_err(stopped)?.map_err(|error| Error::Io {
                    what: error.to_string(),
                })?;
                Bytes::new()
            }
            Request::Snapshot(chunk) => encode(&self.receive_snapshot(chunk).await?),
            Request::Announce(announcement) => {
                encode(&self.on_announcement(from, announcement).await?)
            }
            Request::Report(()) => encode(&self.report()),
            Request::Hash(id) => encode(&self.hash_at(id.into()).await),
            // A removed member must not continue to serve.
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
        })
    }

    async fn append(&self, request: wire::Append) -> Result<wire::Appended, Error> {
        let (vote, last) = (Vote::from(request.vote), request.last());
        let is_heartbeat = request.entries.is_empty();
        let entries = request.entries.into_iter().map(TryInto::try_into);
        let request = AppendEntriesRequest {
            vote,
            prev_log_id: request.previous.map(Into::into),
            entries: entries.collect::<Result<_, _>>()?,
            leader_commit: request.committed.map(Into::into),
        };
        // openraft responds to a heartbeat only when all earlier entries are synced, and the leader waits one interval.
        // Repeating an earlier acknowledgement to the same leader promises nothing new, if no later vote has been
        // stored since.
        let repeat = async {
            if is_heartbeat {
                tokio::time::sleep(self.options.timing.heartbeat / 4).await;
                let known = *self.acknowledged.0.lock();
                if known.is_some_and(|(leader, known)| leader == vote && known >= last)
                    && self.log.vote() == Some(vote.into())
                {
                    return Ok(Ok(last));
                }
            }
            std::future::pending().await
        };
        let result = tokio::select! {
            biased;
            result = self.raft.append_entries(request) => result,
            result = repeat => result,
        };
        let mut response = wire::Appended::default();
        match result.map_err(stopped)? {
            Ok(_) => {
                let mut known = self.acknowledged.0.lock();
                if known.is_none_or(|(leader, known)| {
                    (leader.leader_id, known) < (vote.leader_id, last)
                }) {
                    *known = Some((vote, last));
                }
                drop(known);
                self.heard_from_leader();
            }
            Err(AppendError::Conflict { .. }) => response.conflict = true,
            Err(AppendError::HigherVote(vote)) => response.higher_vote = Some(vote.into()),
        }
        Ok(response)
    }
}
