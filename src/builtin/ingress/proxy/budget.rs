//! The proxy's resource limits, in a process that it shares with the API server and the kubelet.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::process::{Resource, getrlimit};

const MIN_MEMORY_BYTES: usize = 64 << 20;
const MAX_MEMORY_BYTES: usize = 512 << 20;
const MAX_LARGE_HEADS_BYTES: usize = 8 << 20;
const MAX_CLIENTS: usize = 10_000;

pub(crate) struct Pool(Arc<AtomicUsize>);

/// Returns its amount to the pool when dropped.
pub(crate) struct Charge(Arc<AtomicUsize>, usize);

impl Pool {
    pub(crate) fn new(size: usize) -> Self {
        Self(Arc::new(size.into()))
    }

    pub(crate) fn take(&self, amount: usize) -> Option<Charge> {
        let take = |free: usize| free.checked_sub(amount);
        let taken = self
            .0
            .try_update(Ordering::Relaxed, Ordering::Relaxed, take);
        taken.ok().map(|_| Charge(Arc::clone(&self.0), amount))
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.0.fetch_add(self.1, Ordering::Relaxed);
    }
}

/// Separate pools, so that one kind of load cannot take what another needs. Memory is in bytes.
pub(crate) struct Budget {
    pub(crate) client_sockets: Pool,
    pub(crate) backend_sockets: Pool,
    pub(crate) client_memory: Pool,
    /// Requests in flight and connections to endpoints.
    pub(crate) request_memory: Pool,
    /// Heads that outgrow a connection's buffer.
    pub(crate) large_heads: Pool,
    /// Larger buffers and windows, and compression: a transfer works without them.
    pub(crate) optional: Pool,
}

impl Budget {
    /// An eighth of the machine's memory, and half of the process's descriptors.
    pub(crate) fn of_machine() -> Self {
        let info = rustix::system::sysinfo();
        let memory = (info.totalram as usize / 8).saturating_mul(info.mem_unit as usize);
        let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 2;
        Self::new(
            memory.clamp(MIN_MEMORY_BYTES, MAX_MEMORY_BYTES),
            usize::try_from(descriptors).unwrap_or(usize::MAX),
        )
    }

    pub(crate) fn new(memory: usize, descriptors: usize) -> Self {
        let (sixteenth, clients) = (memory / 16, MAX_CLIENTS.min(descriptors / 2));
        Self {
            client_sockets: Pool::new(clients),
            backend_sockets: Pool::new(clients),
            client_memory: Pool::new(6 * sixteenth),
            request_memory: Pool::new(7 * sixteenth),
            large_heads: Pool::new(sixteenth.min(MAX_LARGE_HEADS_BYTES)),
            optional: Pool::new(2 * sixteenth),
        }
    }
}
