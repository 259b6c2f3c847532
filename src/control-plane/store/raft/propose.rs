//! The write path: this member's transactions go to the leader in batches, and complete when this member applies them.
//!
//! A batch is bound to one leader's term. It is resent only when it is certainly not in the log: the leader refused it,
//! or an entry of a later leader has been applied without it. Anything else could apply a write twice.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::linger::{self, LINGER, Linger};
use super::node::Node;
use super::wire::{self, Proposal, Propose, Proposed, Request};
use super::{CallError, Types, Vote};
use crate::sqlite::SpaceLevel;
use crate::{Error, Key, Revision, StoreFuture, Term, Transaction};

const MAX_QUEUED: usize = 8_192;
const BATCH_TRANSACTIONS: usize = 1_024;
const BATCH_BYTES: usize = 1 << 20;
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause before a refused batch is sent to the same leader again.
const RETRY: Duration = Duration::from_millis(50);

struct Write {
    transaction: Transaction,
    reply: oneshot::Sender<Result<Revision, Error>>,
    /// Cleared by whichever comes first, sending or the timeout; that decides whether the outcome is known.
    is_queued: Arc<AtomicBool>,
}

pub(super) struct InFlight {
    term: Term,
    writes: Vec<Write>,
    /// Dropped when the batch is resolved, which unblocks the next batch.
    _resolved: oneshot::Sender<()>,
}

impl InFlight {
    pub(super) fn transactions(&self) -> impl Iterator<Item = &Transaction> {
        self.writes.iter().map(|write| &write.transaction)
    }

    pub(super) fn respond(self, results: impl IntoIterator<Item = Result<Revision, Error>>) {
        for (write, result) in self.writes.into_iter().zip(results) {
            let _ = write.reply.send(result);
        }
    }
}

/// A proposal that the leader has accepted, and its responder.
type AcceptedProposal = (Propose, ProgressResponder<Types, ClientWriteResult<Types>>);

pub(super) struct Proposals {
    /// Distinguishes this process from any other with the same member id.
    pub(super) origin: u64,
    state: Mutex<State>,
    queued: Notify,
    linger: Mutex<Linger<AcceptedProposal>>,
    held: Notify,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Write>,
    in_flight: BTreeMap<u64, InFlight>,
    next_sequence: u64,
    applied_term: Term,
}

impl Default for Proposals {
    fn default() -> Self {
        Self {
            origin: rand::random(),
            state: Mutex::default(),
            queued: Notify::new(),
            linger: Mutex::new(Linger::new(Instant::now())),
            held: Notify::new(),
        }
    }
}

impl Proposals {
    pub(super) fn submit(&self, transaction: Transaction) -> StoreFuture<Revision> {
        let (reply, response) = oneshot::channel();
        let is_queued = Arc::new(AtomicBool::new(true));
        let mut state = self.state.lock();
        if state.queue.len() >= MAX_QUEUED {
            state.queue.retain(|write| !write.reply.is_closed());
        }
        if state.queue.len() >= MAX_QUEUED {
            return Box::pin(async { Err(Error::Overloaded) });
        }
        state.queue.push_back(Write {
            transaction,
            reply,
            is_queued: Arc::clone(&is_queued),
        });
        drop(state);
        self.queued.notify_one();
        Box::pin(async move {
            match tokio::time::timeout(WRITE_TIMEOUT, response).await {
                Ok(Ok(result)) => result,
                _ if is_queued.swap(false, Ordering::AcqRel) => Err(Error::NoQuorum),
                _ => Err(Error::Unknown),
            }
        })
    }

    /// Takes the in-flight batch of a log entry, if this process proposed it.
    pub(super) fn claim(&self, proposal: &Proposal) -> Option<InFlight> {
        let is_own = proposal.origin == self.origin;
        is_own.then(|| self.state.lock().in_flight.remove(&proposal.sequence))?
    }

    /// An entry of `term` was applied: batches of earlier terms that have not appeared never will.
    pub(super) fn supersede(&self, term: Term) {
        self.state.lock().applied_term = term;
        self.requeue(|_, batch| batch.term < term);
    }

    /// Drops all batches in flight; their writers get [`Error::Unknown`].
    pub(super) fn abandon(&self) {
        self.state.lock().in_flight.clear();
    }

    pub(super) fn close(&self) {
        self.abandon();
        self.linger.lock().release(Instant::now());
        for write in self.state.lock().queue.drain(..) {
            let _ = write.reply.send(Err(Error::Unavailable));
        }
    }

    fn requeue(&self, is_lost: impl Fn(u64, &InFlight) -> bool) {
        let state = &mut *self.state.lock();
        let lost = state
            .in_flight
            .extract_if(.., |sequence, batch| is_lost(*sequence, batch));
        for write in lost.flat_map(|(_, batch)| batch.writes) {
            write.is_queued.store(true, Ordering::Release);
            state.queue.push_front(write);
        }
        self.queued.notify_one();
    }

    /// Takes the next batch for the leader of `term`, and refuses the writes that must not go to it.
    fn next_batch(
        &self,
        term: Term,
        space: SpaceLevel,
    ) -> Option<(Propose, oneshot::Receiver<()>)> {
        let state = &mut *self.state.lock();
        if term < state.applied_term {
            return None;
        }
        let (mut writes, mut bytes) = (Vec::new(), 0);
        while writes.len() < BATCH_TRANSACTIONS
            && bytes < BATCH_BYTES
            && let Some(write) = state.queue.pop_front()
        {
            let transaction = &write.transaction;
            if write.reply.is_closed() || !write.is_queued.swap(false, Ordering::AcqRel) {
                continue;
            }
            if transaction.term.is_some_and(|fence| fence != term) {
                let _ = write.reply.send(Err(Error::NotLeader));
            } else if !space.admits(
                &transaction.mutation,
                transaction.mutation.expect != crate::Expect::Absent,
            ) {
                let _ = write.reply.send(Err(Error::NoSpace));
            } else {
                bytes += transaction
                    .mutations()
                    .map(crate::Mutation::size)
                    .sum::<usize>();
                writes.push(write);
            }
        }
        if writes.is_empty() {
            return None;
        }
        // A batch that was lost in transit is never resolved while the leader stays the same.
        state
            .in_flight
            .retain(|_, batch| batch.writes.iter().any(|write| !write.reply.is_closed()));
        state.next_sequence += 1;
        let (resolve, resolved) = oneshot::channel();
        let batch = InFlight {
            term,
            writes,
            _resolved: resolve,
        };
        let request = Propose {
            leader: Vote::new_committed(term.number, term.leader).into(),
            proposal: Proposal::new(self.origin, state.next_sequence, batch.transactions()),
            space: space as u32,
            may_linger: batch.transactions().all(linger::may_linger),
        };
        state.in_flight.insert(state.next_sequence, batch);
        Some((request, resolved))
    }
}

impl Node {
    /// Sends one batch at a time, so that writes that arrive meanwhile share the next entry.
    pub(super) async fn propose_forever(&self) {
        let proposals = &self.progress.proposals;
        let mut leader = self.leader.subscribe();
        // The level of free space in the leader's last refusal; it applies to the retry only.
        let mut leader_space = SpaceLevel::Enough;
        loop {
            let space = self
                .log
                .space()
                .max(std::mem::replace(&mut leader_space, SpaceLevel::Enough));
            let term = *leader.borrow_and_update();
            let batch = term.and_then(|term| proposals.next_batch(term, space));
            let Some((request, mut resolved)) = batch else {
                tokio::select! {
                    biased;
                    () = proposals.queued.notified() => {}
                    _ = leader.changed() => {}
                }
                continue;
            };
            let sequence = request.proposal.sequence;
            let response = tokio::select! {
                biased;
                _ = &mut resolved => continue,
                response = self.send_proposal(request) => response,
            };
            match response {
                Ok(Proposed { refused: false, .. }) => {
                    drop(tokio::time::timeout(WRITE_TIMEOUT, resolved).await)
                }
                Err(CallError::Failed(error)) => {
                    tracing::debug!(error, "the outcome of a proposal is not known yet")
                }
                Ok(Proposed { refused: true, .. }) | Err(CallError::NotSent(_)) => {
                    proposals.requeue(|one, _| one == sequence);
                    leader_space = response.map_or(SpaceLevel::Enough, |refusal| {
                        SpaceLevel::from_level(refusal.space)
                    });
                    if leader_space <= space {
                        let _ = tokio::time::timeout(RETRY, leader.changed()).await;
                    }
                }
            }
        }
    }

    /// A create of an existing key needs no space, and callers that only ensure an object rely on its usual error.
    pub(super) async fn explain_refused_create(&self, key: Key) -> Error {
        if let Err(error) = self.barrier().await {
            return error;
        }
        let existing = self
            .machine
            .run(move |machine| Ok(machine.replica.revision_of(&key)));
        match existing.await {
            Ok(Some(revision)) => Error::KeyExists { revision },
            Ok(None) | Err(_) => Error::NoSpace,
        }
    }

    async fn send_proposal(&self, request: Propose) -> Result<Proposed, CallError> {
        match request.leader.leader {
            leader if leader == self.id => {
                let response = self.append_proposal(request).await;
                response.map_err(|error| CallError::Failed(error.to_string()))
            }
            leader => {
                self.peers
                    .call(leader, Request::Propose(request), WRITE_TIMEOUT)
                    .await
            }
        }
    }

    /// Serves a proposal on the leader.
    pub(super) async fn append_proposal(&self, request: Propose) -> Result<Proposed, Error> {
        let space = self.log.space() as u32;
        // A write that a partitioned leader appends has an unknown outcome; a refused one can go to the next leader.
        let is_cut_off = self.acknowledged().is_none_or(|age| age > self.lease());
        if space > request.space || is_cut_off {
            return Ok(Proposed {
                refused: true,
                space,
            });
        }
        let (responder, result) = ProgressResponder::complete_only();
        let (proposals, may_linger) = (&self.progress.proposals, request.may_linger);
        let urgent =
            proposals
                .linger
                .lock()
                .offer((request, responder), may_linger, Instant::now());
        match urgent {
            Some(accepted) => self.append_accepted(accepted).await?,
            None => proposals.held.notify_one(),
        }
        match result.await {
            Ok(Ok(_)) => Ok(wire::Proposed::default()),
            // Only this error guarantees that the entry was not appended.
            Ok(Err(ClientWriteError::ForwardToLeader(_))) => Ok(Proposed {
                refused: true,
                space,
            }),
            Ok(Err(_)) | Err(_) => Err(Error::Unknown),
        }
    }

    async fn append_accepted(&self, (request, responder): AcceptedProposal) -> Result<(), Error> {
        let leader = Vote::from(request.leader).leader_id;
        let write = self.raft.write(request.proposal).with_leader(leader);
        let queued = write.responder(responder).await;
        queued.map_err(|_| Error::Unavailable)
    }

    /// Appends the proposals that have lingered. openraft stores and replicates queued proposals as one batch.
    pub(super) async fn release_forever(&self) {
        let proposals = &self.progress.proposals;
        loop {
            while !proposals.linger.lock().is_holding() {
                proposals.held.notified().await;
            }
            tokio::time::sleep(LINGER).await;
            let held = proposals.linger.lock().release(Instant::now());
            for accepted in held {
                // The proposer learns of a failure from its dropped responder.
                let _ = self.append_accepted(accepted).await;
            }
        }
    }
}
