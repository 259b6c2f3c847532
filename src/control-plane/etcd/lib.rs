//! The [store](sampan_store::Store) on an external etcd, which several servers may share.
//!
//! A server follows all keys through one watch (`session`) and keeps an index of their revisions (`state`). A write is
//! checked against that index, and sent on the condition that the keys are still as the index has them (`write`). Each
//! server holds a lease, and one of them the leader key (`election`). `layout` defines what is stored, and [`transfer`]
//! moves a whole cluster in and out. The reasons are in docs/decisions/0290-external-etcd.md.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod client;
mod election;
mod error;
mod handle;
mod layout;
mod marker;
mod messages;
mod read;
mod session;
mod state;
pub mod transfer;
mod voters;
mod write;

use std::time::Duration;

use sampan_store::raft::{MemberId, Server};

pub use client::Endpoints;
pub use error::Error;
pub use handle::EtcdStore;
pub use layout::clock_revision;
pub use marker::Marker;
pub use voters::EtcdVoter;

#[derive(Debug, Clone)]
pub struct EtcdOptions {
    pub endpoints: Endpoints,
    /// The cluster that etcd must hold.
    pub cluster_id: String,
    pub member: MemberId,
    pub server: Server,
    /// Without contact for this long the server stops serving. The other timeouts are multiples of it.
    pub timeout: Duration,
    /// How long a dead leader stays in office.
    pub lease_ttl: Duration,
    /// The leader retains at least this much history.
    pub compaction_interval: Duration,
}

const TIMEOUT: Duration = Duration::from_secs(5);
/// For a page of values, a batch of an import or a compaction, in units of the timeout.
const BULK: u32 = 6;

impl EtcdOptions {
    pub fn new(marker: &Marker, server: Server) -> Self {
        Self {
            endpoints: marker.endpoints.clone(),
            cluster_id: marker.cluster_id.clone(),
            member: marker.member,
            server,
            timeout: TIMEOUT,
            lease_ttl: Duration::from_secs(8),
            compaction_interval: Duration::from_secs(300),
        }
    }
}
