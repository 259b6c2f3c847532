//! Opens a connection to an endpoint.

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::{Arc, OnceLock};

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use sampan_net::ClientTls;
use sampan_util::task;
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::TlsConnector;

use crate::node::SourceAddress;
use crate::wire::Io;

/// Each lookup blocks one of the threads that the store and the kubelet need too.
static LOOKUPS: Semaphore = Semaphore::const_new(8);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Address {
    /// From an EndpointSlice, which the API server has validated.
    Socket(SocketAddr),
    /// From an ExternalName Service or a URL. It must not lead to this node, except to the ingress if that is allowed.
    External {
        host: String,
        port: u16,
        may_be_ingress: bool,
    },
}

impl fmt::Display for Address {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Socket(socket) => socket.fmt(out),
            Self::External { host, port, .. } if host.contains(':') => {
                write!(out, "[{host}]:{port}")
            }
            Self::External { host, port, .. } => write!(out, "{host}:{port}"),
        }
    }
}

/// Whether the address is one where services trust any client that can reach them.
pub(crate) fn is_forbidden(ip: IpAddr) -> bool {
    let is_link_local = match ip.to_canonical() {
        IpAddr::V4(ip) => ip.is_link_local() || ip.octets()[0] == 0 || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local() || ip.is_unspecified(),
    };
    is_link_local || ip.to_canonical().is_loopback() || ip.is_multicast()
}

fn unspecified_like(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    }
}

/// The kernel sends to one of its own addresses from that same address. Nothing is sent here.
fn is_own(ip: IpAddr) -> io::Result<bool> {
    let socket = UdpSocket::bind((unspecified_like(ip), 0))?;
    socket.connect((ip, 9))?;
    Ok(socket.local_addr()?.ip() == ip || UdpSocket::bind((ip, 0)).is_ok())
}

/// `IP_BIND_ADDRESS_NO_PORT`, which applies to IPv6 sockets too.
fn defer_port_choice(socket: &TcpSocket) -> io::Result<()> {
    let (on, option): (libc::c_int, _) = (1, libc::IP_BIND_ADDRESS_NO_PORT);
    let (value, length) = ((&raw const on).cast(), size_of_val(&on) as libc::socklen_t);
    // SAFETY: pointer and length describe `on`.
    match unsafe { libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_IP, option, value, length) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

async fn connect(address: SocketAddr, source: &SourceAddress) -> io::Result<TcpStream> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    if let Some(own) = source(address.ip())? {
        // With a port chosen at `bind`, all endpoints together would share one range of ports.
        defer_port_choice(&socket)?;
        socket.bind(SocketAddr::new(own, 0))?;
    }
    let stream = socket.connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let (permit, host) = (LOOKUPS.acquire().await, host.to_owned());
    let lookup = task::spawn_blocking(move || {
        let _permit = permit;
        std::net::ToSocketAddrs::to_socket_addrs(&(host, port)).map(Vec::from_iter)
    });
    lookup.await?
}

impl Address {
    /// The check is made on the very addresses that are dialled, so a DNS answer that changes gains nothing.
    async fn targets(&self) -> io::Result<Vec<SocketAddr>> {
        let (host, port, may_be_own) = match self {
            Self::Socket(address) => return Ok(vec![*address]),
            Self::External {
                host,
                port,
                may_be_ingress,
            } => (host, *port, *may_be_ingress && matches!(port, 80 | 443)),
        };
        let (mut targets, mut refusal) = (Vec::new(), io::Error::from(ErrorKind::NotFound));
        for address in resolve(host, port).await? {
            let ip = address.ip().to_canonical();
            if is_forbidden(ip) || (!may_be_own && is_own(ip).unwrap_or(true)) {
                let why = format!("{ip} is local to this node or has no route");
                refusal = io::Error::new(ErrorKind::PermissionDenied, why);
            } else {
                targets.push(SocketAddr::new(ip, port));
            }
        }
        if targets.is_empty() {
            Err(refusal)
        } else {
            Ok(targets)
        }
    }

    pub(super) async fn connect(&self, source: &SourceAddress) -> io::Result<TcpStream> {
        let targets = self.targets().await?;
        sampan_net::dial::race(targets, |address| connect(address, source)).await
    }

    pub(super) async fn connect_udp(
        &self,
        source: &SourceAddress,
    ) -> io::Result<tokio::net::UdpSocket> {
        let address = self
            .targets()
            .await?
            .first()
            .copied()
            .ok_or(ErrorKind::NotFound)?;
        let own = source(address.ip())?.unwrap_or(unspecified_like(address.ip()));
        let socket = tokio::net::UdpSocket::bind((own, 0)).await?;
        socket.connect(address).await?;
        Ok(socket)
    }
}

/// How to speak TLS to an endpoint.
pub(crate) struct BackendTls {
    client: ClientTls,
    server_name: Option<ServerName<'static>>,
    /// For HTTP/1.1 and HTTP/2. The machine's CAs are read at first use.
    configs: [OnceLock<Option<Arc<ClientConfig>>>; 2],
}

impl BackendTls {
    pub(crate) fn new(client: ClientTls, server_name: Option<ServerName<'static>>) -> Self {
        let configs = Default::default();
        Self {
            client,
            server_name,
            configs,
        }
    }

    pub(super) async fn handshake(
        &self,
        stream: TcpStream,
        address: &Address,
        is_http2: bool,
    ) -> io::Result<Box<dyn Io>> {
        let protocol: &[u8] = if is_http2 { b"h2" } else { b"http/1.1" };
        let config = self.configs[usize::from(is_http2)]
            .get_or_init(|| self.client.config(&[protocol]).ok());
        let config = config
            .clone()
            .ok_or_else(|| io::Error::other("cannot set up TLS"))?;
        let name = match (&self.server_name, address) {
            (Some(name), _) => name.clone(),
            (None, Address::Socket(socket)) => socket.ip().into(),
            (None, Address::External { host, .. }) => {
                host.clone().try_into().map_err(io::Error::other)?
            }
        };
        let mut stream = TlsConnector::from(config).connect(name, stream).await?;
        stream
            .get_mut()
            .1
            .set_buffer_limit(Some(crate::wire::http2::SEND_BUFFER_BYTES));
        Ok(Box::new(stream))
    }
}
