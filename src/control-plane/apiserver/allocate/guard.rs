//! Prevents two servers from allocating the same node port.
//!
//! Unlike an address, a port has no IPAddress-like object. So every write that allocates one also rewrites a shared
//! key, conditional on no other write having done so since the ports were last seen to be free.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use sampan_api::Status;
use sampan_store::{Change, Class, Expect, Guard, Key, Mutation, Transaction};

use super::Pools;
use crate::registry::hooks::Rider;
use crate::registry::server::Core;

/// Outside `/registry/`, so that the cache ignores it.
const KEY: &str = "/guards/node-ports";

pub(super) struct NodePorts {
    pub(super) core: Arc<Core>,
    pub(super) pools: Arc<Mutex<Pools>>,
    pub(super) ports: Vec<u16>,
}

impl Rider for NodePorts {
    fn lock(&self) -> Arc<tokio::sync::Mutex<()>> {
        self.pools.lock().port_turn.clone()
    }

    fn attach(&self, transaction: &mut Transaction) -> Result<bool, Status> {
        let key = Key::from(KEY);
        // Read first: the pools have seen every Service up to this revision.
        transaction.guards.push(Guard {
            key: key.clone(),
            unchanged_since: self.core.cache.revision(),
            must_exist: false,
        });
        transaction.others.push(Mutation {
            key,
            expect: Expect::Any,
            change: Change::Put(Bytes::from_static(b"{}")),
            class: Class::Durable,
            attachment: None,
        });
        let pools = self.pools.lock();
        Ok(!self.ports.iter().any(|port| pools.ports.is_stored(*port)))
    }
}
