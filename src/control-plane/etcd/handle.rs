//! The handle through which the rest of the process uses the etcd store.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use sampan_store::raft::{MemberId, MemberStatus, RemoveError};
use sampan_store::{
    Range, RangeQuery, Record, Revision, Role, Sink, SqliteOptions, Status, Store, StoreFuture,
    Term, Transaction,
};
use sampan_util::task;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};

use crate::client::Client;
use crate::election::Roster;
use crate::layout::STRIDE;
use crate::session::{AppliedState, Session};
use crate::state::State;
use crate::{Error, EtcdOptions, read, transfer};

type StoreError = sampan_store::Error;

const MAX_PENDING_WRITES: usize = 2048;
const RETRY: Duration = Duration::from_millis(100);

pub struct EtcdStore {
    session: Arc<Session>,
    /// Between `open` and `start`.
    loaded: Mutex<Option<(State, Vec<Record>)>>,
    writes: Arc<Semaphore>,
    runtime: Handle,
}

impl EtcdStore {
    /// Opens a cluster made by [`transfer::PendingCluster`]. If etcd cannot be read now, the store starts empty and
    /// refuses requests until it can: a server's node has to come up without etcd too.
    pub async fn open(options: EtcdOptions) -> Self {
        let load = async {
            let client = Client::connect_any(&options.endpoints, options.timeout).await?;
            read::load(&client, &options.cluster_id, 0).await
        };
        // The session meets the same error, and reports it.
        let loaded = load.await.ok();
        Self {
            session: Arc::new(Session::new(options)),
            loaded: Mutex::new(loaded),
            writes: Arc::new(Semaphore::new(MAX_PENDING_WRITES)),
            runtime: Handle::current(),
        }
    }

    pub fn id(&self) -> MemberId {
        self.session.options.member
    }

    /// Why this server does not serve, if so.
    pub fn problem(&self) -> Option<StoreError> {
        self.session.check_available().err()
    }

    /// Fails from a write that etcd refuses for its space quota until one succeeds. Reads work meanwhile.
    pub fn check_quota(&self) -> Result<(), Error> {
        match self.session.is_over_quota.load(Ordering::Relaxed) {
            true => Err(Error::NoSpace),
            false => Ok(()),
        }
    }

    /// The servers as of the last heartbeat; without etcd their health is unknown.
    pub fn members(&self) -> Vec<MemberStatus> {
        let mut members = self.session.election.roster().members();
        if self.problem().is_some() {
            for member in &mut members {
                (member.is_leader, member.is_responsive, member.lag) = (false, None, None);
            }
        }
        members
    }

    async fn roster(&self) -> Result<Roster, StoreError> {
        let read = |client| async move { Roster::read(&client).await };
        Ok(retry(&self.session, read).await?)
    }

    /// The servers as etcd has them now, if it can be asked.
    pub async fn current_members(&self) -> Vec<MemberStatus> {
        let roster = self.roster().await;
        roster.map_or_else(|_| self.members(), |roster| roster.members())
    }

    /// The members of etcd itself.
    pub async fn voters(&self) -> Result<Vec<crate::EtcdVoter>, StoreError> {
        let client = self.session.connection().await?;
        Ok(crate::voters::probe(&client, &self.session.options).await?)
    }

    /// The leader as etcd has it now.
    pub async fn current_leader(&self) -> Result<Option<Term>, StoreError> {
        Ok(self.roster().await?.leader())
    }

    pub async fn remove(&self, member: MemberId) -> Result<(), RemoveError> {
        let (roster, client) = (self.roster().await?, self.session.connection().await?);
        roster.remove(&client, member).await
    }

    /// This server is reached at another address from now on.
    pub fn set_address(&self, address: String) {
        self.session.election.set_address(address);
    }

    /// Gives the leader key up, and does not take it again.
    pub async fn decline_leadership(&self) {
        let session = &self.session;
        session.election.decline();
        let role = *session.role.borrow();
        if matches!(role, Role::Leader(_)) {
            session.set_role(Role::Follower);
        }
        let client = session.client.borrow().clone();
        if let Some(client) = client {
            // Otherwise the next heartbeat does it, or the lease expires.
            let _ = session.election.resign(&client).await;
        }
    }

    pub async fn forget_history(&self) -> Result<(), StoreError> {
        self.session.barrier().await?;
        self.compact(self.session.position().revision()).await
    }

    /// Stops, and gives the lease up.
    pub async fn shutdown(&self) {
        let client = self.session.client.borrow().clone();
        self.session.end(StoreError::Unavailable);
        if let Some(client) = client {
            // Otherwise it expires.
            let _ = self.session.election.leave(&client).await;
        }
    }
}

impl Drop for EtcdStore {
    fn drop(&mut self) {
        self.session.end(StoreError::Unavailable);
    }
}

/// Repeats an idempotent request while members fail.
async fn retry<T, F>(session: &Session, request: impl Fn(Client) -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let deadline = Instant::now() + session.options.timeout;
    loop {
        match request(session.connection().await?).await {
            Err(error) if error.is_transient() && Instant::now() < deadline => sleep(RETRY).await,
            result => return result,
        }
    }
}

/// The etcd revision that holds the state at `revision`.
fn etcd_revision(applied: AppliedState, revision: Revision) -> Result<u64, StoreError> {
    let (oldest, current) = (applied.oldest, applied.position.revision());
    match revision {
        asked if asked > current => Err(StoreError::FutureRevision { asked, current }),
        asked if asked < oldest => Err(StoreError::Compacted { oldest }),
        asked => Ok((asked - applied.position.head.base) / STRIDE),
    }
}

impl Store for EtcdStore {
    fn start(&self, sink: Arc<dyn Sink>) -> Result<Revision, StoreError> {
        let session = &self.session;
        let loaded = self.loaded.lock().take();
        if let Some((state, records)) = loaded {
            for record in records {
                sink.record(&record.key, &record.value, record.created, record.revision);
            }
            session.loaded(&state);
            let unused = session.state.try_lock();
            *unused.map_err(|_| StoreError::Unavailable)? = state;
            session.set_role(Role::Follower);
        }
        let revision = session.position().revision();
        sink.loaded(revision);
        drop(
            self.runtime
                .spawn(task::boxed(Arc::clone(session).run(sink))),
        );
        Ok(revision)
    }

    fn transact(&self, transaction: Transaction) -> StoreFuture<Revision> {
        let Ok(permit) = Arc::clone(&self.writes).try_acquire_owned() else {
            return Box::pin(async { Err(StoreError::Overloaded) });
        };
        let session = Arc::clone(&self.session);
        // As in the other stores, a write goes on when its caller gives up.
        let write = self.runtime.spawn(task::boxed(async move {
            let _permit = permit;
            session.write(transaction).await
        }));
        Box::pin(async { write.await.unwrap_or(Err(StoreError::Unknown)) })
    }

    fn is_replicated(&self) -> bool {
        true
    }

    fn barrier(&self) -> Option<StoreFuture<()>> {
        let session = Arc::clone(&self.session);
        Some(Box::pin(async move { session.barrier().await }))
    }

    fn role(&self) -> watch::Receiver<Role> {
        self.session.role.subscribe()
    }

    fn range(&self, query: RangeQuery) -> StoreFuture<Range> {
        let session = Arc::clone(&self.session);
        Box::pin(async move {
            let applied = *session.applied.borrow();
            let at = query.revision.map(|asked| etcd_revision(applied, asked));
            let (query, at) = (&query, at.transpose()?.unwrap_or(0));
            let read = |client| async move { read::range(&client, query, at).await };
            match (retry(&session, read).await, query.revision) {
                // etcd does not say how far it has compacted.
                (Err(Error::Compacted), _) => Err(StoreError::Compacted {
                    oldest: applied.position.revision(),
                }),
                // Nor can it show half a transaction.
                (Ok(range), Some(asked)) if range.revision > asked => Err(StoreError::Compacted {
                    oldest: range.revision,
                }),
                (Ok(range), Some(revision)) => Ok(Range { revision, ..range }),
                (result, _) => Ok(result?),
            }
        })
    }

    fn compact(&self, revision: Revision) -> StoreFuture<()> {
        let session = Arc::clone(&self.session);
        Box::pin(async move {
            let applied = *session.applied.borrow();
            let revision = revision.min(applied.position.revision());
            let Ok(at) = etcd_revision(applied, revision) else {
                return Ok(());
            };
            retry(&session, |client| async move { client.compact(at).await }).await?;
            let raise = |applied: &mut AppliedState| applied.oldest = applied.oldest.max(revision);
            session.applied.send_modify(raise);
            Ok(())
        })
    }

    fn backup(&self, to: PathBuf) -> StoreFuture<()> {
        let options = self.session.options.clone();
        let copy = self.runtime.spawn_blocking(move || {
            let staged = SqliteOptions::new(to.with_added_extension("partial"));
            transfer::export(&options.endpoints, &options.cluster_id, &staged)?;
            let moved = std::fs::rename(staged.directory.join("state.db"), &to);
            let cleaned = moved.and_then(|()| std::fs::remove_dir_all(&staged.directory));
            cleaned.map_err(|error| StoreError::Io {
                what: format!("{}: {error}", to.display()),
            })
        });
        Box::pin(async { copy.await.unwrap_or(Err(StoreError::Unavailable)) })
    }

    /// etcd syncs every write before it responds.
    fn flush(&self) -> StoreFuture<()> {
        Box::pin(async { Ok(()) })
    }

    fn ended(&self) -> StoreFuture<()> {
        let mut ended = self.session.ended.subscribe();
        Box::pin(async move {
            match ended.wait_for(Option::is_some).await.as_deref() {
                Ok(None | Some(StoreError::Unavailable)) | Err(_) => Ok(()),
                Ok(Some(reason)) => Err(reason.clone()),
            }
        })
    }

    fn close(&self) {
        self.runtime.block_on(self.shutdown());
    }

    fn status(&self) -> Status {
        let applied = *self.session.applied.borrow();
        Status {
            cluster_id: self.session.options.cluster_id.clone(),
            revision: applied.position.revision(),
            compacted: applied.oldest,
            keys: applied.keys,
            size_bytes: self.session.size_bytes.load(Ordering::Relaxed),
            wal_bytes: 0,
            problem: self.session.ended.borrow().clone(),
        }
    }
}
