//! The journal of every change made to the host, each with its inverse.
//!
//! A component records a change outside the data directory (a sysctl, a link, a route, an nf_tables table, a mount, a
//! cgroup, a file) before making it. [`Journal::undo_all`] reverts all recorded changes, newest first, and touches
//! nothing else. The journal is an append-only file of JSON lines. A line is written before its change is made, so a
//! crash leaves at worst an entry for a change that never happened, and undoing that is a no-op.
//!
//! Network changes are undone through [`NetworkUndo`], which a crate with a netlink client implements.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod change;
pub mod journal;
pub mod line;
pub mod memory;
pub mod mounts;
pub mod programs;
pub mod sysctl;
pub mod undo;

pub use change::Change;
pub use journal::{Entry, EntryId, Journal};
pub use undo::{NetworkUndo, UndoOutcome, UndoResult, preview, unmount};

/// An error of the journal, or of a change made through it.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot {what} the host journal {path}: {source}")]
    Journal {
        what: &'static str,
        path: String,
        source: std::io::Error,
    },
    #[error("cannot set {key} to {value:?}: {source}")]
    Sysctl {
        key: String,
        value: String,
        source: std::io::Error,
    },
}
