//! [`RaftStore`], the public handle of a Raft member.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::machine::Machine;
use super::node::Node;
use super::wire::{self, Request};
use super::{MemberId, MemberStatus, RaftOptions, RemoveError, Transport, directory};
use crate::sqlite::{Durability, SpaceLevel};
use crate::{
    Error, Expect, Range, RangeQuery, Record, Revision, Role, Sink, SqliteOptions, Status, Store,
    StoreFuture, Term, Transaction,
};

const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of each shutdown step, so that a stalled disk cannot block shutdown forever.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

pub struct RaftStore {
    node: Arc<Node>,
    runtime: Handle,
}

impl RaftStore {
    /// Opens a directory created by [`bootstrap`](super::bootstrap) or [`prepare_join`](super::prepare_join). The
    /// member participates in the cluster after [`Store::start`].
    pub async fn open(options: RaftOptions, transport: Arc<dyn Transport>) -> Result<Self, Error> {
        Ok(Self {
            node: Arc::new(Node::open(options, transport).await?),
            runtime: Handle::current(),
        })
    }

    pub fn id(&self) -> MemberId {
        self.node.id
    }

    /// The leader as far as this member knows.
    pub fn leader(&self) -> Option<Term> {
        *self.node.leader.borrow()
    }

    /// Whether this member has ever received the cluster's data.
    pub fn has_joined(&self) -> bool {
        self.node.progress.applied.borrow().index.is_some()
    }

    /// Serves a request that the transport has verified to come from `member`.
    pub fn handle(&self, member: MemberId, request: Bytes) -> StoreFuture<Bytes> {
        // Boxed here, or the caller's crate would compile this hot path, and that one is optimised for size.
        let node = Arc::clone(&self.node);
        Box::pin(async move { node.handle(member, request).await })
    }

    /// The members as this one sees them; only a leader knows their health.
    pub fn members(&self) -> Vec<MemberStatus> {
        self.node.members()
    }

    /// The members as the leader sees them, or as this member does if the leader is unreachable.
    pub async fn members_from_leader(&self) -> Vec<MemberStatus> {
        if let Some(leader) = self.node.remote_leader()
            && let Ok(wire::Report { members, .. }) = self
                .node
                .peers
                .call(leader, Request::Report(()), REPORT_TIMEOUT)
                .await
        {
            return members.into_iter().map(Into::into).collect();
        }
        self.members()
    }

    pub async fn remove(&self, member: MemberId) -> Result<(), RemoveError> {
        self.node.remove(member).await
    }

    /// Sets the address that this member advertises to its peers.
    pub fn set_address(&self, address: String) {
        self.node.server.lock().address = address;
    }

    /// The error, if any, that stops this member from writing or trusting its files.
    pub fn disk_problem(&self) -> Option<Error> {
        let node = &self.node;
        (node.unfit_to_copy())
            .or_else(|| node.log.problem())
            .or_else(|| node.progress.health.problem())
    }

    /// The records of a store that ended with [`Error::Superseded`] which this member lacks or has with other content.
    /// `None` if that store cannot have had writes of its own. Blocks.
    pub fn lost_records(&self, superseded: &SqliteOptions) -> Result<Option<Vec<Record>>, Error> {
        let sums = self
            .node
            .machine
            .run_here(|machine| Ok(machine.replica.live_sums()))?;
        directory::lost_records(superseded, &sums)
    }

    /// Replaces a quorum timeout with its actual cause.
    fn explained<T: Send + 'static>(
        &self,
        wait: impl FnOnce(&Node) -> StoreFuture<T>,
    ) -> StoreFuture<T> {
        let node = Arc::clone(&self.node);
        let wait = node.check_available().map(|()| wait(&node));
        Box::pin(async move {
            wait?.await.map_err(|error| match error {
                Error::NoQuorum => node.explain_timeout(),
                error => error,
            })
        })
    }

    /// Transfers leadership if possible and stops campaigning. The member continues to vote.
    pub async fn decline_leadership(&self) {
        self.node.declines_leadership.store(true, Ordering::Release);
        self.node.hand_over(SpaceLevel::Out).await;
    }

    /// Drops all history, from the state and from the log.
    pub async fn forget_history(&self) -> Result<(), Error> {
        let applied = *self.node.progress.applied.borrow();
        self.compact(applied.revision).await?;
        self.node
            .purge_log(applied.index.unwrap_or_default())
            .await?;
        self.node.log.remove_journal().await
    }

    /// Stops the member and closes its files.
    pub async fn shutdown(&self) {
        let node = &self.node;
        node.end(Error::Unavailable);
        // A member that was never started has to run in order to stop.
        node.raft.run();
        let _ = tokio::time::timeout(STOP_TIMEOUT / 5, node.raft.shutdown()).await;
        let close = async {
            // First, because a downgrade depends on it.
            node.log.close().await;
            // A failure has been logged, and the log has what the state lacks.
            let _ = self.flush().await;
            node.machine.close().await;
        };
        if tokio::time::timeout(STOP_TIMEOUT, close).await.is_err() {
            tracing::warn!("the disk does not respond; the store was not closed cleanly");
        }
    }

    /// Runs `read` once everything applied so far is in the file.
    fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Machine) -> Result<T, Error> + Send + 'static,
    ) -> StoreFuture<T> {
        let node = Arc::clone(&self.node);
        let read = node.machine.run(|machine| {
            machine.write(Durability::Deferred)?;
            read(machine)
        });
        Box::pin(async move { read.await.inspect_err(|error| node.found_damage(error)) })
    }
}

impl Store for RaftStore {
    fn start(&self, sink: Arc<dyn Sink>) -> Result<Revision, Error> {
        let revision = self.node.machine.run_here(|machine| {
            machine.sink = sink;
            machine.replica.feed(&*machine.sink)
        })?;
        let _context = self.runtime.enter();
        self.node.run();
        Ok(revision)
    }

    fn transact(&self, transaction: Transaction) -> StoreFuture<Revision> {
        let mutation = &transaction.mutation;
        let created = (mutation.expect == Expect::Absent).then(|| mutation.key.clone());
        let written = self.explained(|node| node.progress.proposals.submit(transaction));
        let Some(key) = created else {
            return written;
        };
        let node = Arc::clone(&self.node);
        Box::pin(async move {
            match written.await {
                Err(Error::NoSpace) => Err(node.explain_refused_create(key).await),
                result => result,
            }
        })
    }

    fn is_replicated(&self) -> bool {
        true
    }

    fn barrier(&self) -> Option<StoreFuture<()>> {
        (self.node.options.read_barrier).then(|| self.explained(Node::barrier))
    }

    fn role(&self) -> watch::Receiver<Role> {
        self.node.role.subscribe()
    }

    fn range(&self, query: RangeQuery) -> StoreFuture<Range> {
        self.read(move |machine| machine.replica.range(&query))
    }

    fn compact(&self, revision: Revision) -> StoreFuture<()> {
        Box::pin(self.node.machine.run(move |machine| {
            machine.replica.compact(revision)?;
            machine.write_anyway(Durability::Deferred)
        }))
    }

    fn backup(&self, to: PathBuf) -> StoreFuture<()> {
        self.read(move |machine| machine.replica.copy_to(&to))
    }

    fn flush(&self) -> StoreFuture<()> {
        Box::pin(
            self.node
                .machine
                .run(|machine| machine.write(Durability::Synced)),
        )
    }

    fn ended(&self) -> StoreFuture<()> {
        let mut ended = self.node.ended.subscribe();
        Box::pin(async move {
            match ended.wait_for(Option::is_some).await.as_deref() {
                Ok(None | Some(Error::Unavailable)) | Err(_) => Ok(()),
                Ok(Some(reason)) => Err(reason.clone()),
            }
        })
    }

    fn close(&self) {
        self.runtime.block_on(self.shutdown());
    }

    fn status(&self) -> Status {
        let applied = *self.node.progress.applied.borrow();
        let directory = &self.node.options.files.directory;
        let size =
            |name: &str| std::fs::metadata(directory.join(name)).map_or(0, |meta| meta.len());
        Status {
            cluster_id: self.node.cluster_id.clone(),
            revision: applied.revision,
            compacted: applied.compacted,
            keys: applied.keys,
            size_bytes: size("state.db") + size("raft.db"),
            wal_bytes: size("state.db-wal") + size("raft.db-wal") + size("raft.journal"),
            problem: self.node.ended.borrow().clone(),
        }
    }
}
