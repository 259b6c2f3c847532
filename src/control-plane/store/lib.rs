//! A revisioned key-value log with watch. It stores bytes and has no dependency on Kubernetes.
//!
//! One global [`Revision`] numbers every change. A change states the revision it expects ([`Expect`]), so concurrent
//! writers cannot silently overwrite each other. A single writer commits all queued changes as one transaction (group
//! commit: one fsync for all of them), passes them in revision order to the [`Sink`], and only then acknowledges them.
//! A reader of the sink's state therefore sees every acknowledged write.
//!
//! Two classes of changes share the sequence. [`Class::Durable`] is on disk before it is acknowledged.
//! [`Class::Volatile`] is applied in memory immediately and flushed lazily; it costs no fsync of its own. So that a
//! crash never reuses a revision that a client has seen, the store reserves a *durable ceiling* ahead of the sequence
//! and continues above it after an unclean shutdown.
//!
//! That describes a single server ([`sqlite`]). With several ([`raft`]) every change is durable, and a reader that
//! needs to see the writes of other servers waits for [`Store::barrier`].
//!
//! Invariant: callers do not depend on how a backend stores its data, and this crate never parses a value.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod error;
pub mod raft;
pub mod sqlite;
mod types;

pub use error::Error;
pub use sqlite::{SqliteOptions, SqliteStore};
pub use types::{
    Attachment, Change, Class, Event, Expect, Guard, Key, Mutation, NoSink, Range, RangeQuery,
    Record, Revision, Role, Sink, Status, Store, StoreFuture, Term, Transaction,
};
