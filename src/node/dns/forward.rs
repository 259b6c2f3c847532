//! Forwards queries for names outside the cluster to the host's resolvers.
//!
//! Queries are relayed unchanged except for a random ID, each from its own source port, to prevent
//! spoofed responses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use rand::RngExt;
use rand::seq::SliceRandom;
use sampan_util::task;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::Semaphore;

use crate::message::DnsTransport;

/// The timeout for one resolver.
pub(crate) const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for all attempts: clients give up after five seconds, and should get the failure
/// first.
const DEADLINE: Duration = Duration::from_millis(4500);
/// How long a resolver that failed is tried last.
const FAILURE_PENALTY: Duration = Duration::from_secs(10);
/// How often each resolver is tried.
const ROUNDS: usize = 2;
/// Max queries in flight; more are refused.
const CONCURRENT: usize = 1000;
/// The resolver file is checked for changes at most this often, when a query arrives.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
pub(crate) const DNS_PORT: u16 = 53;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Upstreams {
    /// The `nameserver` lines of a file such as /etc/resolv.conf; changes are followed.
    File(PathBuf),
    List(Vec<SocketAddr>),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("no upstream resolver is configured")]
    NoUpstream,
    #[error("too many concurrent upstream queries")]
    Busy,
    #[error("no resolver answered")]
    NoAnswer,
}

pub struct Forwarder {
    upstreams: Upstreams,
    own: Vec<IpAddr>,
    file: tokio::sync::Mutex<FileState>,
    /// When each resolver last failed.
    failed: Mutex<Vec<(SocketAddr, Instant)>>,
    permits: Semaphore,
}

#[derive(Debug, Default)]
struct FileState {
    checked_at: Option<Instant>,
    modified: Option<SystemTime>,
    servers: Vec<SocketAddr>,
}

impl Forwarder {
    /// `own` are addresses that would loop a query back to this server.
    pub fn new(upstreams: Upstreams, own: Vec<IpAddr>) -> Self {
        Self {
            upstreams,
            own,
            file: tokio::sync::Mutex::default(),
            failed: Mutex::default(),
            permits: Semaphore::new(CONCURRENT),
        }
    }

    /// The addresses that would loop a query back to this server.
    pub(crate) fn own_addresses(&self) -> &[IpAddr] {
        &self.own
    }

    /// Forwards the query to the host's resolvers. The reply does not have the query's ID.
    pub async fn forward(&self, query: &[u8], via: DnsTransport) -> Result<Vec<u8>, Error> {
        self.forward_to(self.servers().await, query, via).await
    }

    /// Forwards the query to the given servers.
    pub async fn forward_to(
        &self,
        mut servers: Vec<SocketAddr>,
        query: &[u8],
        via: DnsTransport,
    ) -> Result<Vec<u8>, Error> {
        if servers.is_empty() {
            return Err(Error::NoUpstream);
        }
        self.order(&mut servers);
        let Ok(_permit) = self.permits.try_acquire() else {
            return Err(Error::Busy);
        };
        let reply = tokio::time::timeout(DEADLINE, self.try_all(&servers, query, via)).await;
        reply.ok().flatten().ok_or(Error::NoAnswer)
    }

    async fn try_all(
        &self,
        servers: &[SocketAddr],
        query: &[u8],
        via: DnsTransport,
    ) -> Option<Vec<u8>> {
        for server in std::iter::repeat_n(servers, ROUNDS).flatten() {
            match tokio::time::timeout(UPSTREAM_TIMEOUT, exchange(*server, query, via)).await {
                Ok(Ok(reply)) => {
                    self.note(*server, false);
                    return Some(reply);
                }
                Ok(Err(error)) => tracing::debug!(%server, %error, "a resolver failed"),
                Err(_) => tracing::debug!(%server, "an upstream resolver timed out"),
            }
            self.note(*server, true);
        }
        None
    }

    async fn servers(&self) -> Vec<SocketAddr> {
        let mut servers = match &self.upstreams {
            Upstreams::List(servers) => servers.clone(),
            Upstreams::File(path) => self.file_servers(path).await,
        };
        servers.retain(|server| !self.own.contains(&server.ip()));
        servers
    }

    /// In random order, those that failed lately last.
    fn order(&self, servers: &mut [SocketAddr]) {
        servers.shuffle(&mut rand::rng());
        let failed = self.failed.lock();
        let mistrusted = |server: &SocketAddr| {
            failed
                .iter()
                .any(|(each, at)| each == server && at.elapsed() < FAILURE_PENALTY)
        };
        servers.sort_by_key(mistrusted);
    }

    /// The servers listed in the file. Concurrent callers wait for a reload in progress.
    async fn file_servers(&self, path: &Path) -> Vec<SocketAddr> {
        let mut state = self.file.lock().await;
        if state
            .checked_at
            .is_some_and(|at| at.elapsed() < RELOAD_INTERVAL)
        {
            return state.servers.clone();
        }
        state.checked_at = Some(Instant::now());
        let modified = tokio::fs::metadata(path)
            .await
            .and_then(|metadata| metadata.modified())
            .ok();
        // Reread an unchanged file that had no usable server: an interface that it names may exist
        // now.
        if modified.is_some() && modified == state.modified && !state.servers.is_empty() {
            return state.servers.clone();
        }
        let named = path.to_owned();
        let read = task::spawn_blocking(move || sampan_util::file::read_bytes(&named)).await;
        match read.unwrap_or_else(|panicked| Err(std::io::Error::other(panicked))) {
            Ok(text) => {
                state.servers = parse_resolv_conf(&text);
                state.modified = modified;
            }
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot read the list of resolvers")
            }
        }
        state.servers.clone()
    }

    fn note(&self, server: SocketAddr, failed: bool) {
        let mut all = self.failed.lock();
        all.retain(|(each, at)| *each != server && at.elapsed() < FAILURE_PENALTY);
        if failed {
            all.push((server, Instant::now()));
        }
    }
}

/// Whether a resolver works: it answers a query for the root's name servers, and not with a server failure, as a local
/// stub does whose own upstream is dead.
pub async fn probe(server: SocketAddr) -> bool {
    const ROOT_NS: [u8; 17] = [0, 0, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 1];
    const SERVER_FAILURE: u8 = 2;
    let reply = tokio::time::timeout(
        UPSTREAM_TIMEOUT,
        exchange(server, &ROOT_NS, DnsTransport::Udp),
    )
    .await;
    matches!(reply, Ok(Ok(reply)) if reply.get(3).is_some_and(|flags| flags & 0xf != SERVER_FAILURE))
}

pub fn parse_resolv_conf(content: &[u8]) -> Vec<SocketAddr> {
    let servers = sampan_util::resolv_conf::ResolvConf::parse(content).servers;
    servers
        .iter()
        .filter_map(|text| parse_server(text))
        .collect()
}

/// An address, perhaps with the number or name of its interface. Like glibc, it ends at a comment.
fn parse_server(text: &str) -> Option<SocketAddr> {
    let text = text.split(['#', ';']).next()?;
    match text.split_once('%') {
        None => Some(SocketAddr::new(text.parse().ok()?, DNS_PORT)),
        Some((address, scope)) => {
            let (address, scope) = (
                address.parse().ok()?,
                scope.parse().ok().or_else(|| interface_index(scope))?,
            );
            Some(std::net::SocketAddrV6::new(address, DNS_PORT, 0, scope).into())
        }
    }
}

fn interface_index(name: &str) -> Option<u32> {
    let socket = std::os::unix::net::UnixDatagram::unbound().ok()?;
    rustix::net::netdevice::name_to_index(socket, name).ok()
}

pub(crate) fn with_random_id(query: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut query = query.to_vec();
    let id: [u8; 2] = rand::rng().random();
    match query.get_mut(..2) {
        Some(place) => place.copy_from_slice(&id),
        None => return Err(std::io::ErrorKind::InvalidInput.into()),
    }
    Ok(query)
}

async fn exchange(server: SocketAddr, query: &[u8], via: DnsTransport) -> std::io::Result<Vec<u8>> {
    let query = with_random_id(query)?;
    let any: IpAddr = if server.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    match via {
        DnsTransport::Udp => {
            exchange_datagrams(UdpSocket::bind((any, 0)).await?, server, &query).await
        }
        DnsTransport::Tcp => exchange_on_stream(TcpStream::connect(server).await?, &query).await,
    }
}

pub(crate) async fn exchange_datagrams(
    socket: UdpSocket,
    server: SocketAddr,
    query: &[u8],
) -> std::io::Result<Vec<u8>> {
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut buffer = vec![0; usize::from(u16::MAX)];
    loop {
        let length = socket.recv(&mut buffer).await?;
        // Ignore anything else on this port: it may be a spoofing attempt.
        if is_response_to(&buffer[..length], query) {
            buffer.truncate(length);
            buffer.shrink_to_fit();
            return Ok(buffer);
        }
    }
}

pub(crate) async fn exchange_on_stream(
    mut stream: TcpStream,
    query: &[u8],
) -> std::io::Result<Vec<u8>> {
    write_framed(&mut stream, query).await?;
    let reply = read_framed(&mut stream).await?;
    if is_response_to(&reply, query) {
        Ok(reply)
    } else {
        Err(std::io::ErrorKind::InvalidData.into())
    }
}

/// A response with the id and the question of the query.
fn is_response_to(reply: &[u8], query: &[u8]) -> bool {
    const HEADER: usize = 12;
    let is_response = reply.get(2).is_some_and(|flags| flags & 0x80 != 0);
    let same_id = reply.get(..2) == query.get(..2);
    let question = |bytes: &[u8]| {
        let body = bytes.get(HEADER..)?;
        let mut at = 0;
        while let Some(length) = body
            .get(at)
            .map(|length| usize::from(*length))
            .filter(|length| *length > 0)
        {
            at += 1 + length;
        }
        Some(body.get(..at + 5)?.to_ascii_lowercase())
    };
    // A server that cannot read the query may leave the question out.
    let no_question = reply.get(4..6) == Some(&[0, 0]);
    is_response && same_id && (no_question || question(reply) == question(query))
}

pub(crate) async fn write_framed(
    stream: &mut (impl AsyncWriteExt + Unpin),
    message: &[u8],
) -> std::io::Result<()> {
    let length = u16::try_from(message.len()).map_err(|_| std::io::ErrorKind::InvalidInput)?;
    let mut framed = Vec::with_capacity(message.len() + 2);
    framed.extend(length.to_be_bytes());
    framed.extend(message);
    stream.write_all(&framed).await
}

pub(crate) async fn read_framed(
    stream: &mut (impl AsyncReadExt + Unpin),
) -> std::io::Result<Vec<u8>> {
    let length = stream.read_u16().await?;
    let mut message = vec![0; usize::from(length)];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn resolvers_of_a_file() {
        let text = "# comment\nsearch home\nnameserver 192.168.1.1\n nameserver\tfe80::1%3\nnameserver nonsense\noptions edns0\n";
        let servers = parse_resolv_conf(text.as_bytes());
        assert_eq!(servers.len(), 2);
        assert_eq!(servers[0], "192.168.1.1:53".parse().unwrap());
        assert_eq!(servers[1].to_string(), "[fe80::1%3]:53");
    }

    #[tokio::test]
    async fn we_never_ask_ourselves() {
        let list = vec![
            "10.43.0.10:53".parse().unwrap(),
            "9.9.9.9:53".parse().unwrap(),
        ];
        let forwarder = Forwarder::new(Upstreams::List(list), vec!["10.43.0.10".parse().unwrap()]);
        assert_eq!(forwarder.servers().await, ["9.9.9.9:53".parse().unwrap()]);
    }

    #[test]
    fn only_the_answer_to_the_question_counts() {
        let query = b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x03www\x00\x00\x01\x00\x01";
        let mut reply = query.to_vec();
        assert!(!is_response_to(&reply, query), "not a response");
        reply[2] |= 0x80;
        assert!(is_response_to(&reply, query));
        reply[13] = b'W';
        assert!(is_response_to(&reply, query), "case does not matter");
        reply[13] = b'v';
        assert!(!is_response_to(&reply, query));
        reply[13] = b'w';
        reply[0] = 0;
        assert!(!is_response_to(&reply, query));
    }

    #[tokio::test]
    async fn a_silent_resolver_is_passed_over() {
        let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let talking = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let (dead, alive) = (silent.local_addr().unwrap(), talking.local_addr().unwrap());
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            loop {
                let (length, from) = talking.recv_from(&mut buffer).await.unwrap();
                let mut reply = buffer[..length].to_vec();
                reply[2] |= 0x80;
                talking.send_to(&reply, from).await.unwrap();
            }
        });
        let forwarder = Forwarder::new(Upstreams::List(vec![dead, alive]), vec![]);
        forwarder.note(alive, true);
        let query = b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x03www\x00\x00\x01\x00\x01";
        assert!(forwarder.forward(query, DnsTransport::Udp).await.is_ok());
        let mut servers = forwarder.servers().await;
        forwarder.order(&mut servers);
        assert_eq!(servers, [alive, dead], "what failed comes last");
    }

    #[test]
    fn odd_lines_of_resolv_conf_void_no_others() {
        let text = b"# B\xfcro\nnameserver fe80::53%lo\nnameserver fe80::1%nosuch\nnameserver 192.0.2.1#router\n";
        let servers: Vec<String> = parse_resolv_conf(text)
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(servers, ["[fe80::53%1]:53", "192.0.2.1:53"]);
    }
}
