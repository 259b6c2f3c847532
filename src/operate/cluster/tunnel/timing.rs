//! The timers of a tunnel, by the kind of link.

use std::time::Duration;

use sampan_api::link::Link;
use sampan_util::Backoff;

#[derive(Clone, Copy)]
pub(super) struct Timing {
    pub(super) connect_timeout: Duration,
    pub(super) handshake_timeout: Duration,
    pub(super) retry: Backoff,
    /// Used while another URL has a tunnel: a server's private address may never be reachable from this site.
    pub(super) spare_retry: Backoff,
    /// The node's pings keep NAT state alive, and draw a reset from a server or a NAT that has forgotten the connection.
    pub(super) node_ping: Ping,
    /// The server's only find nodes that are gone: one that reconnects replaces its old tunnel.
    pub(super) server_ping: Ping,
}

#[derive(Clone, Copy)]
pub(super) struct Ping {
    pub(super) interval: Duration,
    pub(super) timeout: Duration,
}

const fn ping(interval_seconds: u64, timeout_seconds: u64) -> Ping {
    Ping {
        interval: Duration::from_secs(interval_seconds),
        timeout: Duration::from_secs(timeout_seconds),
    }
}

const fn retry_within(max_millis: u64) -> Backoff {
    Backoff::new(
        Duration::from_millis(100),
        Duration::from_millis(max_millis),
    )
}

/// A server that is back is found within 5 s: a new attempt finds it sooner than TCP's retransmission does. The TCP keepalives
/// of each second do most of the pings' work.
const LAN: Timing = Timing {
    connect_timeout: Duration::from_secs(3),
    handshake_timeout: Duration::from_secs(10),
    retry: retry_within(1500),
    spare_retry: retry_within(1500),
    node_ping: ping(10, 10),
    server_ping: ping(15, 15),
};

/// The timeouts leave time for a queue that a transfer has filled.
const WAN: Timing = Timing {
    connect_timeout: Duration::from_secs(10),
    handshake_timeout: Duration::from_secs(30),
    retry: retry_within(3000),
    spare_retry: retry_within(30_000),
    node_ping: ping(10, 30),
    server_ping: ping(120, 60),
};

/// TCP keepalives do the pings' work, for less than half the bytes.
const METERED: Timing = Timing {
    retry: retry_within(10_000),
    spare_retry: retry_within(600_000),
    node_ping: ping(600, 60),
    ..WAN
};

impl Timing {
    pub(super) fn of(link: Link) -> Self {
        match link {
            Link::Lan => LAN,
            Link::Wan => WAN,
            Link::Metered => METERED,
        }
    }
}
