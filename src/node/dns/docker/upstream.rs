//! Forwards a Docker client's queries for outside names to the servers that it has named.
//!
//! As under Docker, they leave from the Pod's own network namespace. So its NetworkPolicies and its VPN apply to them, and
//! the server sees which service asks.

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::net::{AddressFamily, SocketType};
use sampan_util::task;
use tokio::net::{TcpSocket, UdpSocket};
use tokio::sync::Semaphore;

use crate::forward::{self, DNS_PORT, Error, UPSTREAM_TIMEOUT};
use crate::message::DnsTransport;

/// Docker's own resolver, which leads back to this server.
const DOCKER_RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
/// Max queries in flight. It also ends a loop through a server that forwards to us.
const CONCURRENT: usize = 256;
const SERVER_FAILURE: u8 = 2;
const REFUSED: u8 = 5;

/// Where a client's queries for outside names go.
#[derive(Debug, Clone, Default)]
pub enum OutsideNames {
    /// To the node's resolvers.
    #[default]
    Node,
    /// Nowhere: all its networks are internal, and a name can carry data out.
    Denied,
    Own(OwnServers),
}

/// The servers that a client has named, in its order.
#[derive(Debug, Clone)]
pub struct OwnServers {
    pub addresses: Vec<IpAddr>,
    pub open_socket: SocketOpener,
}

/// Opens a non-blocking socket in the client's network namespace. It may block.
#[derive(Clone)]
pub struct SocketOpener(
    pub Arc<dyn Fn(AddressFamily, SocketType) -> io::Result<OwnedFd> + Send + Sync>,
);

impl fmt::Debug for SocketOpener {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("SocketOpener")
    }
}

/// Forwards queries for all such clients, apart from the node's forwarder so that they cannot use up its permits.
pub(crate) struct ClientForwarder {
    /// The addresses that would loop a query back to this server.
    own: Vec<IpAddr>,
    permits: Semaphore,
}

impl ClientForwarder {
    pub(crate) fn new(own: &[IpAddr]) -> Self {
        Self {
            own: [own, &[DOCKER_RESOLVER.into()]].concat(),
            permits: Semaphore::new(CONCURRENT),
        }
    }

    /// Returns the response of the first server that neither fails nor refuses. It does not have the query's ID.
    pub(crate) async fn forward(
        &self,
        servers: &OwnServers,
        query: &[u8],
        via: DnsTransport,
    ) -> Result<Vec<u8>, Error> {
        let _permit = self.permits.try_acquire().map_err(|_| Error::Busy)?;
        let mut result = Err(Error::NoAnswer);
        for address in &servers.addresses {
            if self.own.contains(address) {
                continue;
            }
            let server = SocketAddr::new(*address, DNS_PORT);
            let exchange = exchange(servers.open_socket.clone(), server, query, via);
            match tokio::time::timeout(UPSTREAM_TIMEOUT, exchange).await {
                Ok(Ok(reply)) => {
                    let code = reply.get(3).map(|flags| flags & 0xf);
                    result = Ok(reply);
                    if !matches!(code, Some(SERVER_FAILURE | REFUSED)) {
                        break;
                    }
                }
                Ok(Err(error)) => tracing::debug!(%server, %error, "a Pod's resolver failed"),
                Err(_) => tracing::debug!(%server, "a Pod's resolver timed out"),
            }
        }
        result
    }
}

async fn exchange(
    open_socket: SocketOpener,
    server: SocketAddr,
    query: &[u8],
    via: DnsTransport,
) -> io::Result<Vec<u8>> {
    let family = if server.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };
    let kind = match via {
        DnsTransport::Udp => SocketType::DGRAM,
        DnsTransport::Tcp => SocketType::STREAM,
    };
    let opened = task::spawn_blocking(move || (open_socket.0)(family, kind)).await;
    let socket = opened.map_err(io::Error::other)??;

    let query = forward::with_random_id(query)?;
    match via {
        DnsTransport::Udp => {
            let socket = UdpSocket::from_std(socket.into())?;
            forward::exchange_datagrams(socket, server, &query).await
        }
        DnsTransport::Tcp => {
            let stream = TcpSocket::from_std_stream(socket.into()).connect(server);
            forward::exchange_on_stream(stream.await?, &query).await
        }
    }
}
