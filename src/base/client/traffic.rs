//! Counts what this process exchanges with its servers, by cause. A remote node reports the counts for `sampan status`.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// An estimate of what HTTP/2, TLS, TCP and IP add to a packet, with its acknowledgement.
const PACKET_OVERHEAD: usize = 135;
/// The payload of a full packet, roughly. Large transfers acknowledge only every second one.
const PACKET_PAYLOAD: usize = 1400;

static BYTES: [AtomicU64; Cause::ALL.len()] = [const { AtomicU64::new(0) }; Cause::ALL.len()];

/// What traffic between a node and its servers is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// The node's Lease and status.
    Heartbeats,
    /// The node's Pods, their events, and what they mount.
    Pods,
    /// Services, routes, other nodes and all else that the cluster shares.
    Cluster,
    Policies,
    /// What the servers request through the tunnel.
    Tunnel,
    /// Images and executables that come from a server.
    Downloads,
}

impl Cause {
    pub const ALL: [Self; 6] = [
        Self::Heartbeats,
        Self::Pods,
        Self::Cluster,
        Self::Policies,
        Self::Tunnel,
        Self::Downloads,
    ];

    /// The name under which the count is stored.
    pub fn key(self) -> &'static str {
        match self {
            Self::Heartbeats => "heartbeats",
            Self::Pods => "pods",
            Self::Cluster => "cluster",
            Self::Policies => "policies",
            Self::Tunnel => "tunnel",
            Self::Downloads => "downloads",
        }
    }

    pub fn title(self) -> &'static str {
        match self {
            Self::Heartbeats => "heartbeats",
            Self::Pods => "its Pods' state",
            Self::Cluster => "Services, routes and nodes",
            Self::Policies => "network policies",
            Self::Tunnel => "metrics, logs and exec",
            Self::Downloads => "images and upgrades from servers",
        }
    }

    /// The cause of a request with this path and query.
    pub(crate) fn of(url: &str) -> Self {
        let (path, query) = url.split_once('?').unwrap_or((url, ""));
        let segments = Vec::from_iter(path.split('/').skip(1));
        let (["api", _, rest @ ..] | ["apis", _, _, rest @ ..]) = &segments[..] else {
            return Self::Downloads;
        };
        let target = match rest {
            ["namespaces", _, target @ ..] if !target.is_empty() => target,
            target => target,
        };
        match target {
            ["leases", ..] | ["nodes", _, ..] => Self::Heartbeats,
            ["pods"] if !query.contains("fieldSelector=") => Self::Policies,
            ["networkpolicies", ..] => Self::Policies,
            [resource, ..] if OF_PODS.contains(resource) => Self::Pods,
            _ => Self::Cluster,
        }
    }

    /// Counts a payload that is sent or received at once.
    pub(crate) fn count(self, payload: usize) {
        let bytes = payload + payload.div_ceil(PACKET_PAYLOAD) * PACKET_OVERHEAD;
        BYTES[self as usize].fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// The bytes since the last call.
    pub fn take(self) -> u64 {
        BYTES[self as usize].swap(0, Ordering::Relaxed)
    }
}

const OF_PODS: [&str; 7] = [
    "configmaps",
    "events",
    "persistentvolumeclaims",
    "persistentvolumes",
    "pods",
    "secrets",
    "serviceaccounts",
];

/// A stream whose bytes count as [`Cause::Tunnel`].
pub struct TunnelStream<T>(pub T);

impl<T: AsyncRead + Unpin> AsyncRead for TunnelStream<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.0).poll_read(context, buffer))?;
        Cause::Tunnel.count(buffer.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for TunnelStream<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.0).poll_write(context, bytes))?;
        Cause::Tunnel.count(written);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_counts_for_what_it_is_about() {
        let lease = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/a";
        for (url, expected) in [
            (lease, Cause::Heartbeats),
            ("/api/v1/nodes/a/status?nodeView=gzip", Cause::Heartbeats),
            ("/api/v1/nodes?watch=true", Cause::Cluster),
            ("/api/v1/namespaces?watch=true", Cause::Cluster),
            ("/apis/discovery.k8s.io/v1/endpointslices", Cause::Cluster),
            ("/api/v1/pods?fieldSelector=spec.nodeName%3Da", Cause::Pods),
            ("/api/v1/namespaces/leases/pods/p/status", Cause::Pods),
            ("/api/v1/pods?watch=true", Cause::Policies),
            ("/v1-sampan/images?next=/api/v1/pods", Cause::Downloads),
        ] {
            assert_eq!(Cause::of(url), expected, "{url}");
        }
    }
}
