//! Commits a transaction. It is retried only if it certainly has not been committed: a repeated create could resurrect
//! a deleted object.

use std::sync::atomic::Ordering;
use std::time::Duration;

use sampan_store::{Revision, Transaction};
use sampan_util::task;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

use crate::client::Client;
use crate::election::LEADER;
use crate::layout::{HEAD, Head};
use crate::messages::{Compare, RangeRequest, RequestOp, TxnRequest, TxnResponse};
use crate::session::{PendingWrite, Session};
use crate::{Error, state};

type StoreError = sampan_store::Error;

const RETRY: Duration = Duration::from_millis(100);

enum Outcome {
    Committed(Revision),
    /// With the head and the leader key.
    ConditionFailed(TxnResponse),
    NotSent,
}

impl Session {
    pub(crate) async fn write(&self, transaction: Transaction) -> Result<Revision, StoreError> {
        let deadline = Instant::now() + 2 * self.options.timeout;
        // The index may be behind, so a refusal counts only after a barrier.
        let mut is_current = false;
        while Instant::now() < deadline {
            let client = self.connection().await?;
            let (plan, known) = {
                let state = self.state.lock().await;
                (state.plan(&transaction), state.position.etcd_revision)
            };
            match plan {
                Err(error) if is_current => return Err(error),
                Err(_) => {}
                Ok(plan) => match self.attempt(client, &transaction, plan, deadline).await? {
                    Outcome::Committed(revision) => return Ok(revision),
                    Outcome::NotSent => sleep(RETRY).await,
                    Outcome::ConditionFailed(mut response) => {
                        let [head, leader] = [0, 1].map(|at| response.take(at).kvs.pop());
                        let term = leader.map(|kv| kv.create_revision);
                        if transaction.term.is_some_and(|own| Some(own.number) != term) {
                            return Err(StoreError::NotLeader);
                        }
                        // No server has written since, and yet a key is not as the index has it.
                        if head.is_some_and(|kv| kv.mod_revision == known) {
                            self.diverged.notify_waiters();
                            sleep(RETRY).await;
                        }
                    }
                },
            }
            self.barrier().await?;
            is_current = true;
        }
        Err(self.unreachable())
    }

    async fn attempt(
        &self,
        client: Client,
        transaction: &Transaction,
        (head, mut request): (Head, TxnRequest),
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let term = transaction.term.map(|term| term.number);
        let fence = term.map(|number| Compare::created_at(LEADER, number));
        request.compare.extend(fence);
        let reads = [HEAD, LEADER].map(|key| RequestOp::get(RangeRequest::key(key)));
        request.failure = reads.into();

        let (applied, seen) = oneshot::channel();
        let attachments = state::mutations(transaction).map(|one| one.attachment.clone());
        let pending = PendingWrite {
            attachments: attachments.collect(),
            applied,
        };
        self.pending.lock().insert(head.id, pending);
        // The watch may show the transaction although its response is lost.
        let outcome = tokio::select! {
            biased;
            Ok(revision) = seen => Ok(Outcome::Committed(revision)),
            outcome = self.send(client, head, request) => outcome,
            () = sleep_until(deadline) => Err(StoreError::Unknown),
        };
        self.pending.lock().remove(&head.id);
        if matches!(outcome, Ok(Outcome::Committed(_))) {
            self.is_over_quota.store(false, Ordering::Relaxed);
        }
        outcome
    }

    async fn send(
        &self,
        client: Client,
        head: Head,
        request: TxnRequest,
    ) -> Result<Outcome, StoreError> {
        // A task, so that the request is not cancelled whenever the watch is faster than the response.
        let response = task::spawn_plain(async move { client.bulk().txn(request).await }).await;
        let response = response.map_err(|_| StoreError::Unknown)?;
        if matches!(response, Err(Error::NoSpace)) {
            self.is_over_quota.store(true, Ordering::Relaxed);
        }
        match response {
            Ok(response) if response.succeeded => {
                let committed = response.header.revision;
                let mut applied = self.applied.subscribe();
                let seen = applied.wait_for(|applied| applied.position.etcd_revision >= committed);
                drop(seen.await);
                Ok(Outcome::Committed(head.revision(committed)))
            }
            Ok(response) => Ok(Outcome::ConditionFailed(response)),
            Err(Error::Connect(_)) => Ok(Outcome::NotSent),
            Err(error) if error.says("etcdserver: no leader") => Ok(Outcome::NotSent),
            Err(error) if error.is_refusal() => Err(error.into()),
            Err(error) => {
                tracing::debug!(%error, "etcd did not confirm a write");
                // Even the write that exceeds the quota may be applied. If so, the watch shows it before the barrier ends.
                let _ = self.barrier().await;
                Err(match error {
                    Error::NoSpace => error.into(),
                    _ => StoreError::Unknown,
                })
            }
        }
    }
}
