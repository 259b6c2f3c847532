//! Dialers, which open the connection to a host: plain TCP here, a tunnel in other crates.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::net::{TcpStream, lookup_host};

use crate::io::BoxedIo;

/// The head start of each attempt over the next, as RFC 8305 recommends.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Opens byte streams. The reverse tunnel of a cluster's nodes is another implementation.
pub trait Dialer: Send + Sync + 'static {
    /// `host` is a name or an address (an IPv6 one without brackets).
    fn dial(&self, host: &str, port: u16) -> BoxFuture<'static, io::Result<BoxedIo>>;

    /// The name that the server's certificate must have, if that is not the host.
    fn server_name(&self) -> Option<&str> {
        None
    }

    /// How long an HTTP/2 connection may be silent before it sends a ping, if not the client's default.
    fn ping_interval(&self) -> Option<Duration> {
        None
    }
}

/// Plain TCP, with the host's routes and resolver.
#[derive(Debug, Clone, Copy, Default)]
pub struct TcpDialer;

impl Dialer for TcpDialer {
    fn dial(&self, host: &str, port: u16) -> BoxFuture<'static, io::Result<BoxedIo>> {
        let host = host.to_owned();
        Box::pin(async move {
            let stream = connect(&host, port).await?;
            stream.set_nodelay(true)?;
            Ok(Box::new(stream) as BoxedIo)
        })
    }
}

/// Connects to whichever of the host's addresses accepts first; see [`race`].
pub async fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    let addresses = lookup_host((host, port)).await?.collect();
    race(addresses, TcpStream::connect).await
}

/// Returns the first connection that `connect` opens to one of the addresses ("Happy Eyeballs", RFC 8305).
///
/// Many home routers announce IPv6 and then drop it. So the attempts alternate between the families, and each begins
/// when the one before has failed or had a head start. If all fail, a refusal is reported before any other error,
/// since it comes from the host itself.
pub async fn race<T, F>(
    addresses: Vec<SocketAddr>,
    mut connect: impl FnMut(SocketAddr) -> F,
) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    if let [only] = addresses[..] {
        return connect(only).await;
    }

    let mut waiting = alternate_families(addresses);
    let mut attempts = FuturesUnordered::new();
    let mut failure = io::Error::new(ErrorKind::NotFound, "the host has no address");
    loop {
        attempts.extend(waiting.pop_front().map(&mut connect));
        tokio::select! {
            biased;
            ended = attempts.next() => match ended {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(_)) if failure.kind() == ErrorKind::ConnectionRefused => {}
                Some(Err(error)) => failure = error,
                None => return Err(failure),
            },
            () = tokio::time::sleep(ATTEMPT_DELAY), if !waiting.is_empty() => {}
        }
    }
}

/// Begins with the resolver's first choice, and keeps its order within each family.
fn alternate_families(addresses: Vec<SocketAddr>) -> VecDeque<SocketAddr> {
    let prefers_ipv6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let (preferred, mut others): (VecDeque<_>, VecDeque<_>) = addresses
        .into_iter()
        .partition(|address| address.is_ipv6() == prefers_ipv6);

    let mut ordered = VecDeque::new();
    for address in preferred {
        ordered.push_back(address);
        ordered.extend(others.pop_front());
    }
    ordered.append(&mut others);
    ordered
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tokio::time::{Instant, sleep};

    use super::*;

    const SILENT: u16 = 1;
    const REFUSES: u16 = 2;
    const UNREACHABLE: u16 = 3;
    const ACCEPTS: u16 = 4;
    const ACCEPTS_LATE: u16 = 5;

    fn v4(port: u16) -> SocketAddr {
        ([192, 0, 2, 1], port).into()
    }

    fn v6(port: u16) -> SocketAddr {
        ([0x2001, 0xdb8, 0, 0, 0, 0, 0, 1], port).into()
    }

    /// The port says how an address behaves. Returns the winner, and the milliseconds on the paused clock.
    async fn run(addresses: &[SocketAddr]) -> (Result<SocketAddr, ErrorKind>, u128) {
        let start = Instant::now();
        let raced = race(addresses.to_vec(), |address| async move {
            match address.port() {
                SILENT => std::future::pending().await,
                REFUSES => return Err(ErrorKind::ConnectionRefused.into()),
                UNREACHABLE => return Err(ErrorKind::NetworkUnreachable.into()),
                ACCEPTS_LATE => sleep(Duration::from_secs(3)).await,
                _ => {}
            }
            Ok(address)
        });
        let result = raced.await.map_err(|error| error.kind());
        (result, start.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn a_dead_family_costs_one_head_start_however_many_addresses_it_has() {
        let dead_ipv6 = [v6(SILENT), v6(SILENT), v6(SILENT), v4(ACCEPTS)];
        assert_eq!(run(&dead_ipv6).await, (Ok(v4(ACCEPTS)), 250));
        let dead_ipv4 = [v4(SILENT), v4(SILENT), v6(ACCEPTS)];
        assert_eq!(run(&dead_ipv4).await, (Ok(v6(ACCEPTS)), 250));
        let no_route = [v6(UNREACHABLE), v4(REFUSES), v4(ACCEPTS)];
        assert_eq!(run(&no_route).await, (Ok(v4(ACCEPTS)), 0));
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_choice_wins_if_it_works_and_a_slow_one_is_not_given_up() {
        assert_eq!(run(&[v6(ACCEPTS), v4(ACCEPTS)]).await, (Ok(v6(ACCEPTS)), 0));
        let slow = [v6(ACCEPTS_LATE), v4(REFUSES), v4(SILENT)];
        assert_eq!(run(&slow).await, (Ok(v6(ACCEPTS_LATE)), 3000));
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_is_reported_before_a_missing_route() {
        let refused = (Err(ErrorKind::ConnectionRefused), 0);
        assert_eq!(run(&[v4(REFUSES), v6(UNREACHABLE)]).await, refused);
        assert_eq!(run(&[v6(UNREACHABLE), v4(REFUSES)]).await, refused);
        assert_eq!(run(&[]).await, (Err(ErrorKind::NotFound), 0));
    }
}
