//! UDP routes: each client's datagrams go to one endpoint, through a socket that takes the replies.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use sampan_util::{Shutdown, task};
use socket2::{Domain, Socket, Type};
use tokio::net::UdpSocket;
use tokio::sync::mpsc;

use super::Proxy;
use super::budget::Charge;
use crate::routes::{Listener, Route};

const MAX_DATAGRAM_BYTES: usize = 65_535;
/// Of one socket. A new client then replaces the one that has been silent for longest.
const MAX_SESSIONS: usize = 512;
const MAX_QUEUED: usize = 64;
const SESSION_BYTES: usize = 4 << 10;
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Ends when it is dropped.
struct Session {
    queue: mpsc::Sender<(Vec<u8>, Charge)>,
    endpoint: u64,
    used: Instant,
}

/// On one address, so that replies come from the address that the client knows. The node need not have it yet.
pub(crate) fn bind(address: IpAddr, port: u16) -> io::Result<UdpSocket> {
    let address = SocketAddr::new(address, port);
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    match address {
        SocketAddr::V4(_) => socket.set_freebind_v4(true)?,
        SocketAddr::V6(_) => socket.set_freebind_v6(true)?,
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    UdpSocket::from_std(socket.into())
}

/// Like the network, this drops what it has no capacity for.
pub(crate) async fn serve(
    socket: UdpSocket,
    listener: Listener,
    proxy: Arc<Proxy>,
    stop: Shutdown,
) {
    let (socket, mut buffer) = (Arc::new(socket), vec![0; MAX_DATAGRAM_BYTES]);
    let mut sessions = HashMap::<SocketAddr, Session>::new();
    loop {
        let received = tokio::select! {
            () = stop.wait() => return,
            received = socket.recv_from(&mut buffer) => received,
        };
        let Ok((length, client)) = received else {
            continue;
        };
        let known = sessions.remove(&client);
        let Some((_, Some(route))) = proxy.table().stream(listener, "", client.ip()) else {
            continue;
        };

        if sessions.len() >= MAX_SESSIONS {
            let oldest = sessions.values().map(|one| one.used).min();
            sessions.retain(|_, one| Some(one.used) != oldest && !one.queue.is_closed());
        }
        let known = known.filter(|one| one.serves(&route));
        let Some(mut session) = known.or_else(|| Session::start(&route, &socket, client, &proxy))
        else {
            continue;
        };
        if let Some(charge) = proxy.budget.request_memory.take(length) {
            drop(session.queue.try_send((buffer[..length].to_vec(), charge)));
        }
        session.used = Instant::now();
        sessions.insert(client, session);
    }
}

impl Session {
    fn start(
        route: &Route,
        socket: &Arc<UdpSocket>,
        client: SocketAddr,
        proxy: &Arc<Proxy>,
    ) -> Option<Self> {
        let backend = route.backends.pick(None)?;
        let turn = backend.next.fetch_add(1, Ordering::Relaxed);
        let endpoint = &backend.endpoints[turn.checked_rem(backend.endpoints.len())?];
        let budget = &proxy.budget;
        let charges = (
            budget.backend_sockets.take(1)?,
            budget.request_memory.take(SESSION_BYTES)?,
        );

        let (queue, queued) = mpsc::channel(MAX_QUEUED);
        let (address, socket, proxy) = (
            endpoint.address.clone(),
            Arc::clone(socket),
            Arc::clone(proxy),
        );
        let session = async move {
            let _charges = charges;
            match address.connect_udp(&proxy.source).await {
                Ok(endpoint) => relay(queued, &endpoint, &socket, client).await,
                Err(error) => tracing::debug!(%address, %error, "cannot reach a UDP endpoint"),
            }
        };
        task::spawn_contained("ingress UDP session", session);
        Some(Self {
            queue,
            endpoint: endpoint.id,
            used: Instant::now(),
        })
    }

    /// A client that never pauses must still leave a Pod that is gone.
    fn serves(&self, route: &Route) -> bool {
        let backends = route.backends.weighted.iter();
        let mut endpoints = backends.flat_map(|(_, backend)| &backend.endpoints);
        !self.queue.is_closed() && endpoints.any(|one| one.id == self.endpoint)
    }
}

async fn relay(
    mut queued: mpsc::Receiver<(Vec<u8>, Charge)>,
    endpoint: &UdpSocket,
    socket: &UdpSocket,
    client: SocketAddr,
) {
    loop {
        tokio::select! {
            next = queued.recv() => match next {
                Some((datagram, _charge)) => drop(endpoint.send(&datagram).await),
                None => return,
            },
            Ok(()) = endpoint.readable() => pass_reply(endpoint, socket, client),
            () = tokio::time::sleep(IDLE_TIMEOUT) => return,
        }
    }
}

/// Not async, so that no session holds a buffer while it waits.
fn pass_reply(endpoint: &UdpSocket, socket: &UdpSocket, client: SocketAddr) {
    let mut buffer = [0; MAX_DATAGRAM_BYTES];
    if let Ok(length) = endpoint.try_recv(&mut buffer) {
        drop(socket.try_send_to(&buffer[..length], client));
    }
}
