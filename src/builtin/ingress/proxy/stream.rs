//! TLS and TCP routes: reads the server name of a connection if it has one, and copies the connection to a backend.

use std::io::Cursor;
use std::sync::Arc;
use std::time::Duration;

use rustls::server::Acceptor;
use tokio::io::{AsyncReadExt as _, copy_bidirectional};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use super::listener::{self, HANDSHAKE_TIMEOUT, Peer};
use crate::routes::{Listener, Route};
use crate::virtual_hosts::Mode;
use crate::wire::Io;

const MAX_HELLO_BYTES: usize = 16 << 10;
/// The two buffers of the copy.
const STREAM_BYTES: usize = 16 << 10;
const MAX_ATTEMPTS: usize = 3;
const TLS_HANDSHAKE_RECORD: u8 = 0x16;
/// A client that is silent for this long waits for its server to speak first.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(2);

/// The server name, which is empty if the client sent none, and all that was read to learn it.
async fn read_hello(stream: &mut TcpStream) -> Option<(String, Vec<u8>)> {
    let (mut acceptor, mut read) = (Acceptor::default(), Vec::with_capacity(2048));
    while read.len() < MAX_HELLO_BYTES {
        let start = read.len();
        stream
            .read_buf(&mut read)
            .await
            .ok()
            .filter(|count| *count > 0)?;
        let mut rest = &read[start..];
        while !rest.is_empty() {
            acceptor.read_tls(&mut rest).ok()?;
            if let Some(accepted) = acceptor.accept().ok()? {
                let hello = accepted.client_hello();
                let name = hello.server_name().unwrap_or_default();
                return Some((name.trim_end_matches('.').to_ascii_lowercase(), read));
            }
        }
    }
    None
}

async fn in_time<T>(peer: &Peer, step: impl Future<Output = Option<T>>) -> Option<T> {
    tokio::select! {
        result = timeout(HANDSHAKE_TIMEOUT, step) => result.ok()?,
        () = peer.proxy.evict.notified() => None,
    }
}

/// On a mixed port. Only if that has routes of both kinds does it wait for the client.
pub(super) async fn speaks_tls(stream: &TcpStream, peer: &Peer) -> bool {
    let [has_plain, has_tls] = [false, true].map(|is_tls| {
        let (table, listener) = (
            peer.proxy.table(),
            Listener::tcp(peer.listener.port, is_tls),
        );
        table.has_routes(listener) || table.virtual_hosts.listeners().any(|one| *one == listener)
    });
    let mut first = [0];
    if has_plain && has_tls {
        drop(timeout(FIRST_BYTE_TIMEOUT, stream.peek(&mut first)).await);
    }
    !has_plain || first == [TLS_HANDSHAKE_RECORD]
}

/// Serves a connection without TLS that belongs to a TCP route. One for HTTP is returned.
pub(super) async fn divert_plain(stream: TcpStream, peer: &Peer) -> Option<Box<dyn Io>> {
    let (_, route) = peer.proxy.table().stream(peer.listener, "", peer.address)?;
    match route {
        Some(route) => copy(Box::new(stream), route, peer).await.and(None),
        None => Some(Box::new(stream)),
    }
}

/// Serves a connection that belongs to a TLS route. One for HTTPS is returned as if nothing had been read.
pub(super) async fn divert(
    mut stream: TcpStream,
    tls: &TlsAcceptor,
    peer: &Peer,
) -> Option<Box<dyn Io>> {
    let (name, hello) = in_time(peer, read_hello(&mut stream)).await?;
    let (mode, route) = peer
        .proxy
        .table()
        .stream(peer.listener, &name, peer.address)?;
    let (read, write) = stream.into_split();
    let mut client: Box<dyn Io> = Box::new(tokio::io::join(Cursor::new(hello).chain(read), write));
    let Some(route) = route else {
        return Some(client);
    };
    if mode == Mode::Terminate {
        // We do not know which protocol the backend speaks.
        let mut config = rustls::ServerConfig::clone(tls.config());
        config.alpn_protocols.clear();
        let handshake = TlsAcceptor::from(Arc::new(config)).accept(client);
        client = Box::new(in_time(peer, async { handshake.await.ok() }).await?);
    }
    copy(client, route, peer).await.and(None)
}

async fn copy(mut client: Box<dyn Io>, route: Arc<Route>, peer: &Peer) -> Option<(u64, u64)> {
    let budget = &peer.proxy.budget;
    let _charges = (
        budget.backend_sockets.take(1)?,
        budget.request_memory.take(STREAM_BYTES)?,
    );
    let mut endpoint = connect(&route, peer).await?;
    drop(route);
    copy_bidirectional(&mut client, &mut endpoint).await.ok()
}

async fn connect(route: &Route, peer: &Peer) -> Option<TcpStream> {
    let backend = route.backends.pick(None)?;
    let (limit, mut tried): (Duration, _) = (backend.timeouts.connect, Vec::new());
    for _ in 0..MAX_ATTEMPTS.min(backend.endpoints.len()) {
        let endpoint = backend.pick(None, &tried, &peer.proxy)?;
        match endpoint.connect_plain(&peer.proxy, limit).await {
            Ok(stream) => return listener::configure(&stream).ok().map(|()| stream),
            Err(_) => tried.push(endpoint.id),
        }
    }
    None
}
