//! Detects whether another machine's kernel responds, regardless of its processes. See
//! `docs/decisions/0200-node-failover.md`.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use rustix::net::sockopt;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until, timeout};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The kernel closes a connection after this long without a response; the protocols above it time out sooner.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// One missed heartbeat.
const SUSPECT_AFTER: Duration = Duration::from_secs(2);
/// Each probe is a new connection, because retransmissions back off: after a gap of 3 s the next may come 3 s later.
const PROBE_INTERVAL: Duration = Duration::from_millis(400);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// A check that is this late shows that this process was not running.
const STALL: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeResponse {
    Accepted,
    /// Nothing listens on the port, but the kernel is running.
    Refused,
}

/// Opens a connection and closes it again.
pub async fn probe(address: SocketAddr) -> Option<ProbeResponse> {
    match timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(_)) => Some(ProbeResponse::Accepted),
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
            Some(ProbeResponse::Refused)
        }
        Ok(Err(_)) | Err(_) => None,
    }
}

pub(crate) fn keep_alive(stream: &TcpStream, interval: Duration) -> io::Result<()> {
    sockopt::set_tcp_keepidle(stream, interval)?;
    sockopt::set_tcp_keepintvl(stream, interval)?;
    sockopt::set_tcp_keepcnt(stream, KEEPALIVE_TIMEOUT.div_duration_f32(interval) as u32)?;
    Ok(sockopt::set_socket_keepalive(stream, true)?)
}

/// TCP keepalives on a connection: they pass firewalls and NAT, and wake no process. It keeps the connection open.
#[derive(Debug)]
pub struct Heartbeat(OwnedFd);

impl Heartbeat {
    pub fn start(stream: &TcpStream) -> io::Result<Self> {
        keep_alive(stream, HEARTBEAT_INTERVAL)?;
        Ok(Self(stream.as_fd().try_clone_to_owned()?))
    }

    /// When the peer last sent data or an acknowledgement.
    fn last_heard(&self) -> Option<Instant> {
        // A failed query must not count as silence.
        let Some(info) = tcp_info(self.0.as_fd()) else {
            return Some(Instant::now());
        };
        let millis = info.tcpi_last_ack_recv.min(info.tcpi_last_data_recv);
        Instant::now().checked_sub(Duration::from_millis(millis.into()))
    }
}

/// The kernel's estimate of a connection's round-trip time. Unlike a timer, it does not depend on when this process ran.
pub fn round_trip(stream: &TcpStream) -> Option<Duration> {
    let micros = tcp_info(stream.as_fd())?.tcpi_rtt;
    Some(Duration::from_micros(micros.into()))
}

pub(crate) fn tcp_info(socket: BorrowedFd<'_>) -> Option<libc::tcp_info> {
    // SAFETY: `tcp_info` consists of integers, so all zeros is a valid value.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = size_of_val(&info) as libc::socklen_t;
    let fd = socket.as_raw_fd();
    let value = (&raw mut info).cast();
    // SAFETY: the pointer and the length are those of `info`, which outlives the call.
    let result =
        unsafe { libc::getsockopt(fd, libc::SOL_TCP, libc::TCP_INFO, value, &raw mut length) };
    (result == 0).then_some(info)
}

/// Tracks how long a machine has been silent: by a connection's heartbeat, and by probes while that is missing.
pub struct SilenceMonitor {
    heartbeat: Option<Heartbeat>,
    address: SocketAddr,
    probes: FuturesUnordered<BoxFuture<'static, Option<ProbeResponse>>>,
    answers_probes: bool,
    heard: Instant,
    checked: Instant,
}

impl SilenceMonitor {
    /// The process at the other end of the connection listens at `address`.
    pub fn new(heartbeat: Heartbeat, address: SocketAddr) -> Self {
        let probes = FuturesUnordered::new();
        probes.push(Box::pin(probe(address)) as BoxFuture<'static, _>);
        Self {
            heartbeat: Some(heartbeat),
            address,
            probes,
            answers_probes: false,
            heard: Instant::now(),
            checked: Instant::now(),
        }
    }

    /// Whether any probe has had a response. If not, a firewall may be dropping them.
    pub fn answers_probes(&self) -> bool {
        self.answers_probes
    }

    /// From now on only probes count.
    pub fn connection_closed(&mut self) {
        self.read_heartbeat();
        self.heartbeat = None;
    }

    fn read_heartbeat(&mut self) {
        if let Some(heard) = self.heartbeat.as_ref().and_then(Heartbeat::last_heard) {
            self.heard = self.heard.max(heard);
        }
    }

    /// Waits for the next check, and returns for how long the machine has been silent. Cancel safe.
    pub async fn check(&mut self) -> Duration {
        let due = (self.heard + SUSPECT_AFTER).max(self.checked + PROBE_INTERVAL);
        loop {
            tokio::select! {
                biased;
                Some(answer) = self.probes.next() => {
                    self.answers_probes |= answer.is_some();
                    // While the process is connected it listens, so a refusal comes from a router in between.
                    if answer.is_some_and(|one| one == ProbeResponse::Accepted || self.heartbeat.is_none()) {
                        self.heard = Instant::now();
                        return Duration::ZERO;
                    }
                }
                () = sleep_until(due) => break,
            }
        }
        self.read_heartbeat();
        self.checked = Instant::now();
        if self.checked > due + STALL {
            self.heard = self.checked;
        }
        let silence = self.checked.saturating_duration_since(self.heard);
        if silence >= SUSPECT_AFTER {
            self.probes.push(Box::pin(probe(self.address)));
        }
        silence
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tokio::net::TcpListener;

    use super::*;

    async fn longest_silence(monitor: &mut SilenceMonitor, checks: usize) -> Duration {
        let mut longest = Duration::ZERO;
        for _ in 0..checks {
            longest = longest.max(monitor.check().await);
        }
        longest
    }

    #[tokio::test]
    async fn a_kernel_is_heard_while_its_process_is_idle_and_after_it_has_ended() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stream = TcpStream::connect(address).await.unwrap();
        let _idle = listener.accept().await.unwrap();
        drop(listener);
        let mut monitor = SilenceMonitor::new(Heartbeat::start(&stream).unwrap(), address);
        // Probes are refused, which does not count yet: only the keepalives are heard.
        assert!(longest_silence(&mut monitor, 4).await < SUSPECT_AFTER + PROBE_INTERVAL);
        assert!(monitor.answers_probes());
        monitor.connection_closed();
        assert!(monitor.check().await < SUSPECT_AFTER + STALL + PROBE_INTERVAL);
        while monitor.check().await != Duration::ZERO {}
    }

    #[tokio::test]
    async fn the_time_in_which_this_process_stalled_is_no_silence() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stream = TcpStream::connect(address).await.unwrap();
        let mut monitor = SilenceMonitor::new(Heartbeat::start(&stream).unwrap(), address);
        monitor.connection_closed();
        monitor.probes.clear();
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(30)).await;
        assert_eq!(monitor.check().await, Duration::ZERO);
    }
}
