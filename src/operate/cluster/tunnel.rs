//! The reverse tunnel: each node connects to each server's API port, and the server reaches that node's kubelet and Pods
//! through the connection. See `docs/decisions/0180-reverse-tunnel.md`.
//!
//! 1. The node opens TLS with the ALPN name [`PROTOCOL`] and its `system:node:NAME` client certificate.
//! 2. The server sends its [`ServerId`], or [`REFUSED`].
//! 3. A node that already has a tunnel to that server, under another URL, hangs up. Otherwise it sends [`ACCEPTED`].
//! 4. HTTP/2 follows with the roles reversed: the server sends one `CONNECT` for each connection that it needs.

mod agent;
mod expiry;
mod server;
mod silence;
mod targets;
#[cfg(test)]
mod tests;
mod timing;

use std::fmt;
use std::net::SocketAddr;

use sampan_util::{Shutdown, task};

pub use agent::{Agent, LinkState};
pub use server::{PATH, TunnelList, Tunnels};
pub use silence::{Silence, Silences};
pub use targets::LocalTargets;

const PROTOCOL: &[u8] = b"sampan-tunnel/1";
/// The same for a `wan` or `metered` node, whose silence is more often its link's than its machine's: the server does not
/// monitor it, and sends no keepalives each second.
const REMOTE_PROTOCOL: &[u8] = b"sampan-tunnel-remote/1";

/// Random for each start of a server.
pub type ServerId = u128;
const REFUSED: ServerId = 0;
const ACCEPTED: u8 = 1;

const MAX_STREAMS: u32 = 1000;
const STREAM_WINDOW: u32 = 256 << 10;
/// Large enough for all streams, so that unread ones cannot stall the others.
const CONNECTION_WINDOW: u32 = MAX_STREAMS * STREAM_WINDOW;

/// What a server asks a node to connect to: the authority of a `CONNECT`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Target {
    /// By name, because the address in a Node's status may be one that the node itself cannot reach.
    Kubelet,
    Pod(SocketAddr),
}

impl Target {
    const KUBELET: &str = "kubelet";

    fn parse(authority: &str) -> Option<Self> {
        match authority {
            Self::KUBELET => Some(Self::Kubelet),
            address => address.parse().ok().map(Self::Pod),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kubelet => f.write_str(Self::KUBELET),
            Self::Pod(address) => address.fmt(f),
        }
    }
}

/// The tasks of one tunnel, which end when this is dropped. By itself hyper keeps a connection until its last stream ends.
#[derive(Default)]
struct TaskScope(Shutdown);

impl TaskScope {
    fn executor(&self) -> ScopedExecutor {
        ScopedExecutor(self.0.clone())
    }
}

impl Drop for TaskScope {
    fn drop(&mut self) {
        self.0.trigger();
    }
}

#[derive(Clone)]
struct ScopedExecutor(Shutdown);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for ScopedExecutor {
    fn execute(&self, task: F) {
        let ended = self.0.clone();
        task::spawn_plain(async move {
            tokio::select! {
                () = task => {}
                () = ended.wait() => {}
            }
        });
    }
}
