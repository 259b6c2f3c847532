//! Accepts client connections, and limits their number and idle time.

use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::{Method, StatusCode};
use rustix::net::sockopt;
use rustls::ProtocolVersion;
use sampan_util::{Shutdown, task};
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use super::budget::Charge;
use super::transfer::CLIENT_WRITE_TIMEOUT;
use super::windows::{FIRST_CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES, Windows};
use super::{Proxy, forward, stream};
use crate::filters::Reply;
use crate::routes::Listener;
use crate::wire::{self, Channel, Chunk, Error, Io, Receiver, Sender, http1, http2};

const MAX_STREAMS: u32 = 250;
/// The overhead of unread DATA frames, which flow control does not count.
const SMALL_FRAMES_BYTES: usize = 512 << 10;
/// What a connection is charged: its task and buffers, and those of TLS and of HTTP/2 with one unfinished header.
const CONNECTION_BYTES: usize = 6 << 10;
pub(super) const TLS_BYTES: usize = 24 << 10;
pub(super) const HTTP2_BYTES: usize = 24 << 10;
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n";
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// From the first byte of a request's head, or from the start of the connection.
const HEAD_TIMEOUT: Duration = Duration::from_secs(20);
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Closing on unread data sends a reset, which can destroy the response on its way.
const LINGER: Duration = Duration::from_secs(5);
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
const ADMISSION_ATTEMPTS: usize = 5;
const EVICTION_PAUSE: Duration = Duration::from_millis(1);

/// One client connection.
pub(crate) struct Peer {
    pub(crate) proxy: Arc<Proxy>,
    pub(crate) listener: Listener,
    pub(crate) address: IpAddr,
    pub(super) address_text: String,
    pub(crate) is_tls13: bool,
    /// From the TLS handshake.
    pub(crate) server_name: Option<String>,
    _charges: [Charge; 2],
}

impl Peer {
    /// `None` if the budget is spent.
    pub(crate) fn new(proxy: &Arc<Proxy>, listener: Listener, address: IpAddr) -> Option<Self> {
        let bytes = CONNECTION_BYTES + if listener.is_tls { TLS_BYTES } else { 0 };
        let budget = &proxy.budget;
        let _charges = [
            budget.client_sockets.take(1)?,
            budget.client_memory.take(bytes)?,
        ];
        proxy.metrics.connections.fetch_add(1, Ordering::Relaxed);
        let address = address.to_canonical();
        Some(Self {
            proxy: Arc::clone(proxy),
            listener,
            address,
            address_text: address.to_string(),
            is_tls13: false,
            server_name: None,
            _charges,
        })
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        let connections = &self.proxy.metrics.connections;
        connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Makes room by closing connections that wait for a request, so that idle clients cannot lock out others.
async fn admit<T>(proxy: &Proxy, mut take: impl FnMut() -> Option<T>) -> Option<T> {
    for attempt in 1..=ADMISSION_ATTEMPTS {
        if let Some(taken) = take() {
            return Some(taken);
        }
        (0..attempt).for_each(|_| proxy.evict.notify_one());
        sleep(EVICTION_PAUSE).await;
    }
    take()
}

/// Accepts until `stop`. Open connections then finish their requests.
pub(crate) async fn accept(
    socket: TcpListener,
    listener: Listener,
    tls: Option<TlsAcceptor>,
    proxy: Arc<Proxy>,
    stop: Shutdown,
) {
    loop {
        let (stream, from) = tokio::select! {
            () = stop.wait() => return,
            accepted = socket.accept() => match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::debug!(%error, "cannot accept a connection");
                    sleep(ACCEPT_RETRY).await;
                    continue;
                }
            },
        };
        let peer = admit(&proxy, || Peer::new(&proxy, listener, from.ip())).await;
        let Some(peer) = peer.filter(|_| configure(&stream).is_ok()) else {
            continue;
        };
        let (tls, stop) = (tls.clone(), stop.child());
        let connection = async move {
            if let Some((stream, peer)) = Box::pin(open(tls, stream, peer)).await {
                serve(stream, peer, stop).await;
            }
        };
        task::spawn_contained("ingress connection", connection);
    }
}

/// Prepares a connection for HTTP. `None` also when a TLS or TCP route has served it.
async fn open(
    tls: Option<TlsAcceptor>,
    socket: TcpStream,
    mut peer: Peer,
) -> Option<(Box<dyn Io>, Peer)> {
    if peer.proxy.table().mixed_ports.contains(&peer.listener.port) {
        peer.listener.is_tls = tls.is_some() && stream::speaks_tls(&socket, &peer).await;
    }
    let has_streams = peer.proxy.table().virtual_hosts.has_streams(peer.listener);
    match (tls.filter(|_| peer.listener.is_tls), has_streams) {
        (None, false) => Some((Box::new(socket), peer)),
        (None, true) => Some((Box::pin(stream::divert_plain(socket, &peer)).await?, peer)),
        (Some(tls), false) => Box::pin(handshake(tls, socket, peer)).await,
        (Some(tls), true) => {
            let replayed = Box::pin(stream::divert(socket, &tls, &peer)).await?;
            Box::pin(handshake(tls, replayed, peer)).await
        }
    }
}

async fn handshake(
    tls: TlsAcceptor,
    stream: impl Io + 'static,
    mut peer: Peer,
) -> Option<(Box<dyn Io>, Peer)> {
    let mut stream = tokio::select! {
        stream = timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)) => stream.ok()?.ok()?,
        () = peer.proxy.evict.notified() => return None,
    };
    let session = stream.get_mut().1;
    session.set_buffer_limit(Some(http2::SEND_BUFFER_BYTES));
    peer.is_tls13 = session.protocol_version() == Some(ProtocolVersion::TLSv1_3);
    peer.server_name = session.server_name().map(str::to_owned);
    Some((Box::new(stream), peer))
}

pub(super) fn configure(stream: &TcpStream) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, CLIENT_WRITE_TIMEOUT / 2)?;
    let millis = CLIENT_WRITE_TIMEOUT.as_millis() as u32;
    Ok(sockopt::set_tcp_user_timeout(stream, millis)?)
}

pub(crate) async fn serve(io: Box<dyn Io>, peer: Peer, stop: Shutdown) {
    let mut client = http1::channel(io, &peer.proxy.budget);
    let (mut idle_timeout, mut stopped) = (HEAD_TIMEOUT, pin!(stop.wait()));
    let mut may_be_http2 = true;
    loop {
        let Channel {
            receiver: Receiver::Http1(reader),
            sender: Sender::Http1(writer),
        } = &mut client
        else {
            return;
        };
        let next = async {
            if reader.buffered().is_empty() {
                timeout(idle_timeout, reader.fill())
                    .await
                    .ok()?
                    .ok()
                    .filter(|count| *count > 0)?;
            }
            timeout(HEAD_TIMEOUT, reader.request()).await.ok()
        };
        let request = tokio::select! {
            biased;
            request = next => request,
            () = &mut stopped => None,
            () = peer.proxy.evict.notified() => None,
        };
        writer.answer(reader);
        match request {
            None | Some(Err(Error::Closed | Error::Io(_))) => return,
            Some(Ok(request)) => {
                // Boxed, so that an idle connection does not hold the state of a request.
                Box::pin(forward::serve(request, &mut client, &peer)).await;
            }
            Some(Err(_)) if may_be_http2 && reader.buffered().starts_with(HTTP2_PREFACE) => {
                return Box::pin(serve_http2(client, peer, stop.clone())).await;
            }
            Some(Err(error)) => {
                let reply = Reply::new(match error {
                    Error::TooLarge => StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
                    Error::Overloaded => StatusCode::SERVICE_UNAVAILABLE,
                    _ => StatusCode::BAD_REQUEST,
                });
                Box::pin(forward::send(reply, &Method::GET, &mut client.sender, true)).await;
            }
        }
        let Channel {
            receiver: Receiver::Http1(reader),
            sender: Sender::Http1(writer),
        } = &mut client
        else {
            return;
        };
        if !(reader.finish() && writer.is_reusable()) || stop.is_triggered() {
            if writer.is_complete() {
                let linger = async {
                    writer.shut_down().await;
                    reader.drain().await;
                };
                tokio::select! {
                    _ = timeout(LINGER, linger) => {}
                    () = peer.proxy.evict.notified() => {}
                }
            }
            return;
        }
        (idle_timeout, may_be_http2) = (IDLE_TIMEOUT, false);
    }
}

async fn serve_http2(client: Channel, peer: Peer, stop: Shutdown) {
    let (Receiver::Http1(reader), Sender::Http1(writer)) = (client.receiver, client.sender) else {
        return;
    };
    let (proxy, peer) = (Arc::clone(&peer.proxy), Arc::new(peer));
    let bytes = HTTP2_BYTES + wire::MAX_HEAD_BYTES;
    let Some(_charge) = admit(&proxy, || proxy.budget.client_memory.take(bytes)).await else {
        return;
    };
    let (read, (io, write)) = (
        std::io::Cursor::new(reader.buffered().to_vec()),
        http1::into_halves(reader, writer),
    );
    let handshake = h2::server::Builder::new()
        .max_concurrent_streams(MAX_STREAMS)
        .data_frame_budget(SMALL_FRAMES_BYTES)
        .max_header_list_size(wire::MAX_HEAD_BYTES as u32)
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(FIRST_CONNECTION_WINDOW_BYTES)
        .max_send_buffer_size(http2::SEND_BUFFER_BYTES)
        .handshake(tokio::io::join(read.chain(io), write));
    let Ok(Ok(mut connection)) = timeout(HANDSHAKE_TIMEOUT, handshake).await else {
        return;
    };
    let (mut streams, mut is_closing, mut idle_timeout) = (JoinSet::new(), false, HEAD_TIMEOUT);
    let (mut stopped, mut windows) = (pin!(stop.wait()), Windows::new());
    loop {
        let is_idle = streams.is_empty();
        let next = poll_fn(|cx| {
            let polled = connection.poll_accept(cx);
            if windows.announce(&mut connection) {
                cx.waker().wake_by_ref();
            }
            polled
        });
        tokio::select! {
            accepted = next => {
                let Some(Ok((request, respond))) = accepted else { return };
                let (request, mut client) = http2::accept(request, respond);
                if request.framing.has_body {
                    let others = streams.len().min(MAX_STREAMS as usize) as u32;
                    connection.set_target_window_size(windows.admit(&request, others, &proxy.budget.optional));
                }
                let peer = Arc::clone(&peer);
                let stream = async move {
                    forward::serve(request, &mut client, &peer).await;
                    drop(timeout(LINGER, discard_upload(client)).await);
                };
                streams.spawn(task::contain("ingress stream", Box::pin(stream)));
                idle_timeout = IDLE_TIMEOUT;
                continue;
            }
            Some(_) = streams.join_next() => continue,
            () = proxy.evict.notified(), if is_idle => return,
            () = sleep(if is_closing { LINGER } else { idle_timeout }), if is_idle => {}
            () = &mut stopped, if !is_closing => {}
        }
        if std::mem::replace(&mut is_closing, true) {
            return;
        }
        connection.graceful_shutdown();
    }
}

/// A stream that is reset right after an early response makes curl lose that response.
async fn discard_upload(mut client: Channel) {
    if matches!(client.sender, Sender::Http2(http2::Writer::Done)) {
        while let Ok(Chunk::Data(_)) = client.receiver.next().await {}
    }
}
