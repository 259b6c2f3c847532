//! The read barrier: waits until this member has applied everything that was committed when the read arrived.
//!
//! The leader confirms with a quorum that it still leads; no clock is trusted. Reads share a round only if they arrived
//! before it was sent.

use std::time::Duration;

use openraft::ReadPolicy;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::node::{Node, QUORUM_TIMEOUT};
use super::wire::{ReadIndex, Request};
use crate::{Error, StoreFuture, Term};

const ROUND_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(super) struct Readers {
    waiting: Mutex<Vec<oneshot::Sender<u64>>>,
    arrived: Notify,
}

impl Node {
    pub(super) fn barrier(&self) -> StoreFuture<()> {
        let (reply, read_index) = oneshot::channel();
        self.readers.waiting.lock().push(reply);
        self.readers.arrived.notify_one();
        let mut applied = self.progress.applied.subscribe();
        let caught_up = async move {
            let index = read_index.await.ok()?;
            let reached = applied.wait_for(|applied| applied.index >= Some(index));
            reached.await.ok().map(drop)
        };
        Box::pin(async move {
            let caught_up = tokio::time::timeout(QUORUM_TIMEOUT, caught_up).await;
            caught_up.ok().flatten().ok_or(Error::NoQuorum)
        })
    }

    pub(super) async fn read_forever(&self) {
        let mut leader = self.leader.subscribe();
        let mut round: Vec<oneshot::Sender<u64>> = Vec::new();
        loop {
            round.append(&mut self.readers.waiting.lock());
            round.retain(|reader| !reader.is_closed());
            if round.is_empty() {
                self.readers.arrived.notified().await;
                continue;
            }
            let term = *leader.borrow_and_update();
            let index = tokio::select! {
                biased;
                index = self.fetch_read_index(term) => index,
                _ = leader.changed() => continue,
            };
            match index {
                Some(index) => {
                    for reader in round.drain(..) {
                        let _ = reader.send(index);
                    }
                }
                None => drop(tokio::time::timeout(RETRY, leader.changed()).await),
            }
        }
    }

    async fn fetch_read_index(&self, term: Option<Term>) -> Option<u64> {
        match term?.leader {
            leader if leader == self.id => self.read_index().await,
            // On a forked leader the same index refers to different entries.
            leader if self.findings().forked.contains(&leader) => None,
            leader => {
                let response =
                    self.peers
                        .call::<ReadIndex>(leader, Request::ReadIndex(()), ROUND_TIMEOUT);
                response.await.ok()?.index
            }
        }
    }

    /// Serves a ReadIndex request on the leader.
    pub(super) async fn read_index(&self) -> Option<u64> {
        let confirmed = self.raft.get_read_log_id(ReadPolicy::ReadIndex);
        let (read, _) = tokio::time::timeout(ROUND_TIMEOUT, confirmed)
            .await
            .ok()?
            .ok()?;
        Some(read.index())
    }
}
