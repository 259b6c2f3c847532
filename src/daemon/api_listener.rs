//! The sockets of the API port: one for each `--bind-address` that no wildcard covers.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

use anyhow::Context as _;
use futures_util::future::join_all;
use rustix::net::sockopt;
use sampan_config::Settings;
use sampan_net::Server;
use sampan_util::Shutdown;
use tokio::net::{TcpListener, TcpSocket};

const BACKLOG: u32 = 1024;

pub(crate) struct ApiListener(Vec<TcpListener>);

impl ApiListener {
    /// Addresses after the first may come up later, as a VPN's does.
    pub(crate) async fn bind(settings: &Settings) -> anyhow::Result<Self> {
        let given = &settings.bind_addresses;
        check_first(given)?;
        let mut listeners = Vec::new();
        for ip in socket_addresses(given) {
            let address = SocketAddr::new(ip, settings.https_listen_port);
            let listener = if ip.is_ipv6() && ip.is_unspecified() {
                // Local clients use 127.0.0.1, whatever net.ipv6.bindv6only says.
                sampan_net::listen_dual_stack(address.port())
            } else if is_local(ip) || ip.is_unspecified() {
                TcpListener::bind(address).await
            } else {
                tracing::warn!(
                    "option --bind-address={ip}: this machine does not have that address, so it is not advertised"
                );
                match bind_absent(address) {
                    Ok(listener) => Ok(listener),
                    // A kernel without IPv6.
                    Err(error) => {
                        tracing::warn!(%error, "cannot listen on {address}");
                        continue;
                    }
                }
            };
            listeners.push(listener.with_context(|| {
                format!(
                    "cannot listen on {address}; is something else there? Choose another port with --https-listen-port"
                )
            })?);
        }
        // Nodes limit their own connections, but Pods and kubectl at a remote site do not.
        listeners
            .iter()
            .for_each(sampan_net::path::limit_packet_size);
        Ok(Self(listeners))
    }

    /// Serves until shutdown, then drains.
    pub(crate) async fn serve(self, server: Server, shutdown: Shutdown) {
        let serve = |listener| server.clone().serve(listener, shutdown.clone());
        let servers: Vec<_> = self.0.into_iter().map(serve).collect();
        join_all(servers).await;
    }
}

/// `IP_FREEBIND`: the socket accepts connections once the machine has the address.
fn bind_absent(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    // It applies to IPv6 sockets too.
    sockopt::set_ip_freebind(&socket, true)?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

fn is_local(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

/// Whether a socket bound to `bound` accepts connections to `ip`. The IPv6 wildcard is dual-stack.
fn covers(bound: IpAddr, ip: IpAddr) -> bool {
    bound == ip || (bound.is_unspecified() && (bound.is_ipv6() || ip.is_ipv4()))
}

/// Linux refuses to bind a port twice for one address, also through a wildcard.
fn socket_addresses(given: &[IpAddr]) -> Vec<IpAddr> {
    let mut sockets: Vec<IpAddr> = Vec::new();
    for &ip in given {
        if !sockets.iter().any(|&bound| covers(bound, ip)) {
            sockets.retain(|&bound| !covers(ip, bound));
            sockets.push(ip);
        }
    }
    if sockets.is_empty() {
        sockets.push(Ipv4Addr::UNSPECIFIED.into());
    }
    sockets
}

/// The bind addresses that clients can connect to now.
pub(crate) fn reachable(given: &[IpAddr]) -> impl Iterator<Item = IpAddr> {
    let is_reachable = |ip: &IpAddr| given.first() == Some(ip) || is_local(*ip);
    given.iter().copied().filter(is_reachable)
}

/// The bind address for other servers: a loopback one only if there is no other, and none for a wildcard.
pub(crate) fn for_peers(given: &[IpAddr]) -> Option<IpAddr> {
    let best = reachable(given).min_by_key(IpAddr::is_loopback);
    best.filter(|ip| !ip.is_unspecified())
}

/// The first address must exist, since local clients use it.
pub(crate) fn check_first(given: &[IpAddr]) -> anyhow::Result<()> {
    match given
        .first()
        .filter(|ip| !ip.is_unspecified() && !is_local(**ip))
    {
        Some(ip) => anyhow::bail!(
            "option --bind-address={ip}: this machine does not have that address, and the first one must exist"
        ),
        None => Ok(()),
    }
}

/// The endpoints among `advertised` that no socket covers. Only the first address family becomes endpoints.
fn unbound(given: &[IpAddr], advertised: &[IpAddr]) -> Vec<IpAddr> {
    let sockets = socket_addresses(given);
    let family = advertised.first().map(IpAddr::is_ipv4);
    let is_unbound = |ip: &IpAddr| {
        Some(ip.is_ipv4()) == family && !sockets.iter().any(|&bound| covers(bound, *ip))
    };
    advertised.iter().copied().filter(is_unbound).collect()
}

/// Binding such an address would open what the user has closed. One that is not local may be forwarded here by NAT.
pub(crate) fn warn_if_unbound(settings: &Settings, advertised: &[IpAddr]) {
    let unbound = unbound(&settings.bind_addresses, advertised);
    for ip in unbound.into_iter().filter(|ip| is_local(*ip)) {
        tracing::warn!(
            "the API server is advertised at {ip} but does not listen there, so Pods and other nodes cannot reach it; add {ip} to --bind-address"
        );
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn ips(text: &str) -> Vec<IpAddr> {
        let words = text.split_whitespace();
        words.map(|word| word.parse().unwrap()).collect()
    }

    #[test]
    fn the_first_address_must_exist() {
        assert!(check_first(&ips("127.0.0.1 203.0.113.77")).is_ok());
        assert!(check_first(&ips("0.0.0.0")).is_ok());
        assert!(check_first(&ips("203.0.113.77 127.0.0.1")).is_err());
    }

    #[test]
    fn peers_get_loopback_only_as_a_last_resort() {
        for (given, expected) in [
            ("203.0.113.77 127.0.0.1", "203.0.113.77"),
            ("127.0.0.2 127.0.0.3 203.0.113.77", "127.0.0.2"),
            ("127.0.0.1 0.0.0.0", ""),
            ("", ""),
        ] {
            assert_eq!(for_peers(&ips(given)), expected.parse().ok(), "{given}");
        }
    }

    #[test]
    fn each_address_is_covered_by_exactly_one_socket() {
        for (given, expected) in [
            ("", "0.0.0.0"),
            ("192.0.2.1 fd00::1 192.0.2.1", "192.0.2.1 fd00::1"),
            ("192.0.2.1 fd00::1 0.0.0.0", "fd00::1 0.0.0.0"),
            ("0.0.0.0 :: 192.0.2.1", "::"),
            (":: 0.0.0.0", "::"),
        ] {
            assert_eq!(socket_addresses(&ips(given)), ips(expected), "{given}");
        }
    }

    #[test]
    fn endpoints_without_a_socket_are_found() {
        for (given, advertised, expected) in [
            ("0.0.0.0", "192.0.2.1 fd00::1", ""),
            ("0.0.0.0", "fd00::1", "fd00::1"),
            ("127.0.0.1", "192.0.2.1", "192.0.2.1"),
            ("127.0.0.1 192.0.2.1", "192.0.2.1", ""),
        ] {
            let found = unbound(&ips(given), &ips(advertised));
            assert_eq!(found, ips(expected), "{given}");
        }
    }

    #[tokio::test]
    async fn every_address_is_bound_and_an_absent_one_is_not_advertised() {
        let settings = Settings {
            bind_addresses: ips("127.0.0.2 127.0.0.3 203.0.113.77"),
            https_listen_port: 0,
            ..Settings::default()
        };
        let ApiListener(listeners) = ApiListener::bind(&settings).await.unwrap();
        let bound = listeners.iter().map(|one| one.local_addr().unwrap().ip());
        assert_eq!(Vec::from_iter(bound), settings.bind_addresses);
        let advertised = Vec::from_iter(reachable(&settings.bind_addresses));
        assert_eq!(advertised, ips("127.0.0.2 127.0.0.3"));
    }
}
