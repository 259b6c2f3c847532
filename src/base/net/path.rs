//! A node's connections to its servers, over paths that drop large packets without ICMP or forget idle connections. See
//! `docs/decisions/0180-reverse-tunnel.md`.
//!
//! Every connection starts with settings that suit most such paths. How it ends shows whether its path needs more, and
//! the next connections to that address get it.

mod history;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd as _};
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpSocket, TcpStream, lookup_host};
use tokio::sync::watch;

use self::history::{Ending, Fault, History};
use crate::liveness::{keep_alive, tcp_info};
use crate::{BoxedIo, Dialer};

/// The maximum segment size for packets of 1200 bytes, or 1220 over IPv6. Those pass a VPN inside a link with an MTU of 1280.
const MSS: libc::c_int = 1160;
/// For packets of 552 bytes, the smallest path MTU that Linux accepts.
const SMALL_MSS: libc::c_int = 512;

/// Draws a reset when the server has rebooted or its address has moved to another machine.
const KEEPALIVE: Duration = Duration::from_secs(3);
/// Leaves time for two more probes before a NAT's timeout of 60 s.
const METERED_KEEPALIVE: Duration = Duration::from_secs(45);
const SHORT_METERED_KEEPALIVE: Duration = Duration::from_secs(20);
const METERED_KEEPALIVE_RETRY: Duration = Duration::from_secs(5);
/// The kernel closes a metered connection after this long without an acknowledgement.
const METERED_TIMEOUT_MILLIS: u32 = 90_000;
/// Longer than the interval of a metered node's Lease renewals, which make pings unnecessary.
pub(crate) const METERED_PING_INTERVAL: Duration = Duration::from_secs(70);

/// The kernel's `TCP_CLOSE`: the state after a reset or a timeout.
const STATE_CLOSED: u8 = 7;

/// By server address. A path belongs to the machine, so all connections of the process share what one has found.
static HISTORIES: LazyLock<watch::Sender<BTreeMap<IpAddr, History>>> =
    LazyLock::new(watch::Sender::default);

fn update_history(server: IpAddr, update: impl FnOnce(&mut History)) {
    HISTORIES.send_modify(|all| update(all.entry(server).or_default()));
}

fn has_fault(histories: &BTreeMap<IpAddr, History>, server: IpAddr, fault: Fault) -> bool {
    let history = histories.get(&server);
    history.is_some_and(|history| history.has(fault, Instant::now()))
}

/// Limits the packets of a listener's connections in both directions, whatever program connects.
pub fn limit_packet_size(listener: &impl AsFd) {
    set_mss(listener, MSS);
}

/// Must precede the TCP handshake, in which each end announces its limit. Most paths work without one, so an error is
/// only logged.
fn set_mss(socket: &impl AsFd, mss: libc::c_int) {
    let fd = socket.as_fd().as_raw_fd();
    let value = (&raw const mss).cast();
    let length = size_of_val(&mss) as libc::socklen_t;
    // SAFETY: the pointer and the length are those of `mss`, which outlives the call.
    if unsafe { libc::setsockopt(fd, libc::SOL_TCP, libc::TCP_MAXSEG, value, length) } != 0 {
        let error = io::Error::last_os_error();
        tracing::debug!(%error, "cannot set TCP_MAXSEG");
    }
}

/// Opens a node's connections to a server.
#[derive(Debug, Clone, Copy)]
pub struct ServerDialer {
    /// Sends as few keepalives as a NAT allows.
    pub is_metered: bool,
}

impl ServerDialer {
    /// Connects to whichever of the host's addresses accepts first.
    pub async fn connect(self, host: &str, port: u16) -> io::Result<ServerStream> {
        let addresses = lookup_host((host, port)).await?.collect();
        crate::dial::race(addresses, |address| self.connect_to(address)).await
    }

    async fn connect_to(self, address: SocketAddr) -> io::Result<ServerStream> {
        let server = address.ip();
        let has_small_packets = has_fault(&HISTORIES.borrow(), server, Fault::Stalled);
        let socket = match address {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        set_mss(&socket, if has_small_packets { SMALL_MSS } else { MSS });

        let mut attempt = Attempt {
            server,
            is_answered: false,
        };
        let connected = socket.connect(address).await;
        attempt.is_answered = match &connected {
            Ok(_) => true,
            Err(error) => error.kind() == io::ErrorKind::ConnectionRefused,
        };
        let socket = connected?;

        if has_small_packets {
            tracing::info!(
                %server,
                "using small packets, since a connection stalled; the path may have a small MTU and drop ICMP"
            );
        }
        socket.set_nodelay(true)?;
        if self.is_metered {
            keep_metered_alive(&socket, server)?;
        } else {
            keep_alive(&socket, KEEPALIVE)?;
        }
        Ok(ServerStream {
            socket,
            server,
            opened_at: Instant::now(),
            has_small_packets,
        })
    }
}

/// A TCP keepalive and its response take 104 bytes; an HTTP/2 ping takes 234.
fn keep_metered_alive(socket: &TcpStream, server: IpAddr) -> io::Result<()> {
    let mut idle = METERED_KEEPALIVE;
    if has_fault(&HISTORIES.borrow(), server, Fault::Forgotten) {
        tracing::info!(%server, "sending more keepalives, since a NAT may have dropped an idle connection");
        idle = SHORT_METERED_KEEPALIVE;
    }
    sockopt::set_tcp_keepidle(socket, idle)?;
    sockopt::set_tcp_keepintvl(socket, METERED_KEEPALIVE_RETRY)?;
    sockopt::set_tcp_user_timeout(socket, METERED_TIMEOUT_MILLIS)?;
    Ok(sockopt::set_socket_keepalive(socket, true)?)
}

impl Dialer for ServerDialer {
    fn dial(&self, host: &str, port: u16) -> BoxFuture<'static, io::Result<BoxedIo>> {
        let dialer = *self;
        let host = host.to_owned();
        Box::pin(async move { Ok(Box::new(dialer.connect(&host, port).await?) as BoxedIo) })
    }

    fn ping_interval(&self) -> Option<Duration> {
        self.is_metered.then_some(METERED_PING_INTERVAL)
    }
}

/// An attempt to connect. Unless it was answered, it records an outage when it is dropped, as by a caller's timeout.
struct Attempt {
    server: IpAddr,
    is_answered: bool,
}

impl Drop for Attempt {
    fn drop(&mut self) {
        if !self.is_answered {
            update_history(self.server, |history| history.record_outage(Instant::now()));
        }
    }
}

/// A connection to a server. When it is dropped, it records what its end says about the path.
pub struct ServerStream {
    socket: TcpStream,
    server: IpAddr,
    opened_at: Instant,
    has_small_packets: bool,
}

impl ServerStream {
    pub fn socket(&self) -> &TcpStream {
        &self.socket
    }

    /// Resolves once a new connection would use smaller packets than this one.
    pub fn outdated(&self) -> BoxFuture<'static, ()> {
        if self.has_small_packets {
            return Box::pin(std::future::pending());
        }
        let server = self.server;
        Box::pin(async move {
            let mut histories = HISTORIES.subscribe();
            let stalled = histories.wait_for(|all| has_fault(all, server, Fault::Stalled));
            // The sender is static, so this cannot fail.
            drop(stalled.await);
        })
    }
}

impl Drop for ServerStream {
    fn drop(&mut self) {
        let Some(info) = tcp_info(self.socket.as_fd()) else {
            return;
        };
        let ending = Ending {
            age: self.opened_at.elapsed(),
            silence: Duration::from_millis(info.tcpi_last_data_recv.into()),
            retransmissions: info.tcpi_retransmits,
            is_closed: info.tcpi_state == STATE_CLOSED,
        };
        if let Some(fault) = ending.fault() {
            update_history(self.server, |history| history.record(fault, Instant::now()));
        }
    }
}

impl AsyncRead for ServerStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(cx, buf)
    }
}

impl AsyncWrite for ServerStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures_util::FutureExt as _;
    use tokio::net::TcpListener;

    use super::*;

    const METERED: ServerDialer = ServerDialer { is_metered: true };

    /// The IPv4 packets that a socket sends are at most this large, with TCP timestamps.
    fn packet_size(socket: &TcpStream) -> u32 {
        tcp_info(socket.as_fd()).unwrap().tcpi_snd_mss + 52
    }

    #[tokio::test]
    async fn a_listener_limits_the_packets_of_any_client() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        limit_packet_size(&listener);
        let client = TcpStream::connect(listener.local_addr().unwrap());
        let client = client.await.unwrap();
        let (accepted, _) = listener.accept().await.unwrap();
        assert_eq!([&client, &accepted].map(packet_size), [1200; 2]);
    }

    #[tokio::test]
    async fn a_fault_changes_the_next_connections_to_that_server() {
        // No other test dials this address.
        let listener = TcpListener::bind("127.0.0.81:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let connect = async || {
            let stream = METERED.connect_to(address).await.unwrap();
            let (accepted, _) = listener.accept().await.unwrap();
            assert_eq!(packet_size(stream.socket()), packet_size(&accepted));
            let idle = sockopt::tcp_keepidle(stream.socket()).unwrap();
            ((packet_size(&accepted), idle.as_secs()), stream)
        };
        let record = |fault| {
            update_history(address.ip(), |history| {
                history.record(fault, Instant::now())
            })
        };

        let (settings, first) = connect().await;
        assert_eq!(settings, (1200, 45));
        assert!(sockopt::socket_keepalive(first.socket()).unwrap());
        assert!(first.outdated().now_or_never().is_none());

        record(Fault::Stalled);
        first.outdated().await;
        let (settings, second) = connect().await;
        assert_eq!(settings, (552, 45));
        assert!(second.outdated().now_or_never().is_none());

        record(Fault::Forgotten);
        assert_eq!(connect().await.0, (552, 20));
    }
}
