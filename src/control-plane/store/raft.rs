//! The store on embedded Raft (openraft): every member holds the whole state and accepts reads and writes.
//!
//! A write is forwarded to the leader as a transaction and acknowledged when this member has applied it (`propose`). A
//! read is served locally after a read barrier (`barrier`). The synced log is in `raft.db` and `raft.journal` (`log`),
//! the applied state in `state.db` (`machine`). openraft's types stay inside this module; `wire` defines what is
//! stored and sent. Every message is checked for signs of a bad disk (`integrity`, `recovery`), and a damaged log
//! is read for all that is left of it (`salvage`, `repair`). The reasons are in docs/decisions/0160-embedded-raft.md,
//! 0195-bad-disks.md and 0335-damaged-raft-log.md.

mod barrier;
mod directory;
mod election;
mod format_gate;
mod handle;
mod history;
mod integrity;
mod journal;
mod linger;
mod log;
mod log_file;
mod loss;
mod machine;
mod marks;
mod membership;
mod network;
mod node;
mod progress_file;
mod propose;
mod rebase;
mod recovery;
mod repair;
mod rpc;
mod salvage;
mod scrub;
mod snapshot;
#[cfg(test)]
mod tests;
mod wire;
mod worker;

use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;

pub use directory::{DirectoryContents, bootstrap, inspect, prepare_join, reset};
pub use handle::RaftStore;
pub use loss::{LostWrites, WithheldWrite};
pub use membership::{MemberStatus, RemoveError};
pub use repair::UnappliedLog;

use crate::SqliteOptions;

/// Random, never 0, and never reused: a member that loses its files joins again under a new one.
pub type MemberId = u64;

openraft::declare_raft_types!(
    pub(crate) Types: D = wire::Proposal, R = (), Node = Server
);

type Raft = openraft::Raft<Types, machine::StateMachine>;
type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, MemberId>;
type Entry = openraft::Entry<LeaderId, openraft::EntryPayload<wire::Proposal, Membership>>;
type LogId = openraft::LogId<LeaderId>;
type Vote = openraft::Vote<LeaderId>;
type Membership = openraft::Membership<MemberId, Server>;
type Position = openraft::SnapshotMeta<LeaderId, Membership>;

/// A member's entry in the cluster membership.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Server {
    pub name: String,
    /// The address that the transport connects to.
    pub address: String,
    /// A witness votes and stores like any member, but serves no clients, so it transfers leadership away.
    pub is_witness: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timing {
    pub heartbeat: Duration,
    pub election: Range<Duration>,
}

impl Timing {
    pub const FAST: Self = Self::millis(150, 450..750);
    /// For links or disks that can take longer than a fast heartbeat to respond.
    pub const SLOW: Self = Self::millis(250, 1_000..2_000);

    pub const fn millis(heartbeat: u64, election: Range<u64>) -> Self {
        Self {
            heartbeat: Duration::from_millis(heartbeat),
            election: Duration::from_millis(election.start)..Duration::from_millis(election.end),
        }
    }
}

/// Where disk I/O runs.
#[derive(Debug, Clone)]
pub enum DiskIo {
    Threads,
    /// On the runtime, each operation after the current delay: for simulation with a paused clock.
    Simulated(tokio::sync::watch::Receiver<Duration>),
}

#[derive(Debug, Clone)]
pub struct RaftOptions {
    pub files: SqliteOptions,
    pub server: Server,
    /// The members that a joining member requests admission from.
    pub seeds: Vec<(MemberId, Server)>,
    /// Where to look for another member when none responds at its known address.
    pub contact: Option<String>,
    /// The id that this server had before it lost its files.
    pub replaces: Option<MemberId>,
    pub timing: Timing,
    /// The log is purged after this many entries, down to a fifth of it.
    pub snapshot_entries: u64,
    pub disk_io: DiskIo,
    /// A file that exists while an upgrade to this executable may still be rolled back.
    pub trial_marker: Option<PathBuf>,
    /// Disabled only by tests that prove that their checker detects stale reads.
    pub read_barrier: bool,
}

impl RaftOptions {
    pub fn new(files: SqliteOptions, server: Server) -> Self {
        Self {
            files,
            server,
            seeds: Vec::new(),
            contact: None,
            replaces: None,
            timing: Timing::FAST,
            snapshot_entries: 2_500,
            disk_io: DiskIo::Threads,
            trial_marker: None,
            read_barrier: true,
        }
    }
}

/// Carries a request to another member's [`RaftStore::handle`]. It must verify that the other end is that member, and
/// must deliver a request at most once.
pub trait Transport: Send + Sync + 'static {
    fn call(
        &self,
        member: MemberId,
        address: &str,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>>;
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The request certainly did not arrive.
    #[error("{0}")]
    NotSent(String),
    /// The request may have been executed.
    #[error("{0}")]
    Failed(String),
}
