//! The store's types, and the trait that every backend implements.

use std::any::Any;
use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use tokio::sync::watch;

use crate::Error;

/// The position in the global sequence of changes; the first change has revision 1 or more.
pub type Revision = u64;

/// Keys are paths, ordered bytewise.
pub type Key = Arc<str>;

/// Data from the writer that saves the sink from recomputing it. Optional: a change that arrives from another server
/// has none.
pub type Attachment = Arc<dyn Any + Send + Sync>;

pub type StoreFuture<T> = Pin<Box<dyn Future<Output = Result<T, Error>> + Send + 'static>>;

/// A precondition on the key of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expect {
    Any,
    Absent,
    At(Revision),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    Put(Bytes),
    Delete,
}

/// The durability that an acknowledgement guarantees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    /// The change survives a crash and a loss of power.
    Durable,
    /// The change may be lost in a crash; its revision is never used again.
    Volatile,
}

#[derive(Clone)]
pub struct Mutation {
    pub key: Key,
    pub expect: Expect,
    pub change: Change,
    pub class: Class,
    pub attachment: Option<Attachment>,
}

impl Mutation {
    pub(crate) fn size(&self) -> usize {
        match &self.change {
            Change::Put(value) => self.key.len() + value.len(),
            Change::Delete => self.key.len(),
        }
    }
}

/// A condition on a key that the transaction does not have to change.
#[derive(Debug, Clone)]
pub struct Guard {
    pub key: Key,
    /// The key has not been written after this revision.
    pub unchanged_since: Revision,
    pub must_exist: bool,
}

/// Changes to distinct keys, all or none of which happen.
#[derive(Clone)]
pub struct Transaction {
    /// Comes first, and gives the transaction its revision or its error.
    pub mutation: Mutation,
    /// If one of these or a guard does not hold, the error is [`Error::Contended`].
    pub others: Vec<Mutation>,
    pub guards: Vec<Guard>,
    /// Refused with [`Error::NotLeader`] once this term is over.
    pub term: Option<Term>,
    /// A single server may delay it briefly, to share the sync of another transaction.
    pub may_linger: bool,
}

impl Transaction {
    pub(crate) fn mutations(&self) -> impl Iterator<Item = &Mutation> {
        std::iter::once(&self.mutation).chain(&self.others)
    }
}

impl From<Mutation> for Transaction {
    fn from(mutation: Mutation) -> Self {
        Self {
            mutation,
            others: Vec::new(),
            guards: Vec::new(),
            term: None,
            may_linger: false,
        }
    }
}

/// One leader's term; later ones are greater. A single server has only the default one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Term {
    pub number: u64,
    pub leader: u64,
}

/// A server's current role in its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The server leads, and has applied everything from earlier terms.
    Leader(Term),
    Follower,
    /// The server does not serve: it has no quorum, its disk hangs, or its data is in doubt.
    NoQuorum,
}

/// A committed change, as the sink sees it.
#[derive(Clone)]
pub struct Event {
    pub revision: Revision,
    pub key: Key,
    /// `None` where the key was deleted.
    pub value: Option<Bytes>,
    /// The revision of the value that was replaced or deleted.
    pub previous: Option<Revision>,
    /// The revision at which the key was created.
    pub created: Revision,
    pub attachment: Option<Attachment>,
}

/// A key's value at some revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    pub key: Key,
    pub value: Bytes,
    pub created: Revision,
    pub revision: Revision,
}

/// Receives the whole state once and then every change, without a gap and in order.
///
/// All calls come from the writer's thread, and writers wait for them: be quick.
pub trait Sink: Send + Sync + 'static {
    /// One live key of the initial state. The value is borrowed, so it is copied only once.
    fn record(&self, key: &Key, value: &[u8], created: Revision, revision: Revision);
    /// The initial state is complete. Nothing is known about revisions before `revision`.
    fn loaded(&self, revision: Revision);
    /// One committed batch, in revision order, before its writes are acknowledged.
    fn committed(&self, batch: &[Event]);
    /// A replicated store has jumped to `revision`, and the intermediate changes are unknown. `changes` is the
    /// difference between the two states, not in revision order; it is read from a file as it is consumed.
    fn restored(&self, changes: &mut dyn Iterator<Item = Event>, revision: Revision) {
        self.committed(&changes.collect::<Vec<_>>());
        self.loaded(revision);
    }
}

/// For tools and tests that only use reads and writes.
pub struct NoSink;

impl Sink for NoSink {
    fn record(&self, _: &Key, _: &[u8], _: Revision, _: Revision) {}
    fn loaded(&self, _: Revision) {}
    fn committed(&self, _: &[Event]) {}
    fn restored(&self, _: &mut dyn Iterator<Item = Event>, _: Revision) {}
}

#[derive(Debug, Clone, Default)]
pub struct RangeQuery {
    pub prefix: String,
    /// Only keys after this one.
    pub after: Option<String>,
    /// The state at this revision instead of the newest.
    pub revision: Option<Revision>,
    pub limit: Option<usize>,
}

#[derive(Debug, Clone, Default)]
pub struct Range {
    pub records: Vec<Record>,
    pub revision: Revision,
    /// The limit was reached and there are more keys.
    pub more: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Status {
    pub cluster_id: String,
    pub revision: Revision,
    pub compacted: Revision,
    pub keys: u64,
    pub size_bytes: u64,
    pub wal_bytes: u64,
    /// The reason, if any, why writes are refused.
    pub problem: Option<Error>,
}

impl Status {
    /// Grows with every restore and reset, because each skips revisions, and otherwise once in a hundred million writes.
    pub fn timeline(&self) -> u64 {
        self.revision / crate::sqlite::RESTORE_SKIP
    }
}

pub trait Store: Send + Sync + 'static {
    /// Loads the state into `sink` and keeps feeding it. Blocks; must come before any change.
    /// Returns the newest revision.
    fn start(&self, sink: Arc<dyn Sink>) -> Result<Revision, Error>;
    /// Resolves to the revision of the change, after the sink has seen it.
    fn commit(&self, mutation: Mutation) -> StoreFuture<Revision> {
        self.transact(mutation.into())
    }
    /// As [`Store::commit`]. After a failed expectation the sink has seen what caused it.
    fn transact(&self, transaction: Transaction) -> StoreFuture<Revision>;
    /// Whether other servers write too.
    fn is_replicated(&self) -> bool {
        false
    }
    /// Ready when the sink has seen every write that any server acknowledged before the call. `None` if it always has.
    fn barrier(&self) -> Option<StoreFuture<()>> {
        None
    }
    fn role(&self) -> watch::Receiver<Role> {
        static ALONE: LazyLock<watch::Sender<Role>> =
            LazyLock::new(|| watch::Sender::new(Role::Leader(Term::default())));
        ALONE.subscribe()
    }
    /// Keys under a prefix in order, at one revision.
    fn range(&self, query: RangeQuery) -> StoreFuture<Range>;
    /// Drops history before `revision`, in slices between writes.
    fn compact(&self, revision: Revision) -> StoreFuture<()>;
    /// Writes a consistent copy of the whole store to one file.
    fn backup(&self, to: PathBuf) -> StoreFuture<()>;
    /// Resolves when every write acknowledged so far is on disk.
    fn flush(&self) -> StoreFuture<()>;
    /// Resolves when the store stops accepting writes, because it was closed or its writer failed.
    fn ended(&self) -> StoreFuture<()>;
    /// Flushes and stops; later changes are refused. Blocks.
    fn close(&self);
    fn status(&self) -> Status;
}
