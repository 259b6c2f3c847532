//! Accepts client connections, and bounds how many there are and how long they may do nothing.

use std::convert::Infallible;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use http::HeaderValue;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use rustix::net::sockopt;
use sampan_util::{Shutdown, task};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use crate::forward::{self, Proxy};

const MAX_CONNECTIONS: u64 = 10_000;
const MAX_HEADER_BYTES: u32 = 64 << 10;
const MAX_STREAMS: u32 = 250;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection that completes no request header in one interval is asked to close, and dropped after the next.
const IDLE_INTERVAL: Duration = Duration::from_secs(20);
/// For a client that has vanished or has stopped reading.
const WRITE_TIMEOUT: Duration = Duration::from_secs(120);
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// One client connection. Every request in flight holds a reference.
pub(crate) struct Peer {
    pub(crate) proxy: Arc<Proxy>,
    pub(crate) address: HeaderValue,
    pub(crate) is_tls: bool,
    was_used: AtomicBool,
}

impl Peer {
    pub(crate) fn new(proxy: &Arc<Proxy>, address: IpAddr, is_tls: bool) -> Arc<Self> {
        proxy.metrics.connections.fetch_add(1, Ordering::Relaxed);
        let address = HeaderValue::try_from(address.to_canonical().to_string());
        Arc::new(Self {
            proxy: Arc::clone(proxy),
            address: address.unwrap_or(HeaderValue::from_static("unknown")),
            is_tls,
            was_used: AtomicBool::new(false),
        })
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.proxy
            .metrics
            .connections
            .fetch_sub(1, Ordering::Relaxed);
    }
}

/// Accepts until `stop`. Open connections then finish their requests.
pub(crate) async fn accept(
    listener: TcpListener,
    tls: Option<TlsAcceptor>,
    proxy: Arc<Proxy>,
    stop: Shutdown,
) {
    loop {
        let (stream, from) = tokio::select! {
            () = stop.wait() => return,
            accepted = listener.accept() => match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::debug!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY).await;
                    continue;
                }
            },
        };
        if proxy.metrics.open_connections() >= MAX_CONNECTIONS || configure(&stream).is_err() {
            continue;
        }
        let (peer, stop) = (Peer::new(&proxy, from.ip(), tls.is_some()), stop.child());
        match tls.clone() {
            None => spawn(serve(stream, peer, stop)),
            Some(tls) => spawn(async move {
                let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.accept(stream));
                if let Ok(Ok(stream)) = handshake.await {
                    serve(stream, peer, stop).await;
                }
            }),
        }
    }
}

fn spawn(connection: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(task::contain("ingress connection", Box::pin(connection)));
}

fn configure(stream: &TcpStream) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, WRITE_TIMEOUT / 2)?;
    Ok(sockopt::set_tcp_user_timeout(
        stream,
        WRITE_TIMEOUT.as_millis() as u32,
    )?)
}

pub(crate) async fn serve<T>(io: T, peer: Arc<Peer>, stop: Shutdown)
where
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .title_case_headers(true)
        .max_buf_size(MAX_HEADER_BYTES as usize);
    builder
        .http2()
        .max_concurrent_streams(MAX_STREAMS)
        .max_header_list_size(MAX_HEADER_BYTES);
    let service = service_fn(|request| {
        peer.was_used.store(true, Ordering::Relaxed);
        forward::serve(request, Arc::clone(&peer)).map(Ok::<_, Infallible>)
    });
    let mut connection = pin!(builder.serve_connection_with_upgrades(TokioIo::new(io), service));
    let is_idle = || !peer.was_used.swap(false, Ordering::Relaxed) && Arc::strong_count(&peer) == 1;
    let idle = || async {
        loop {
            tokio::time::sleep(IDLE_INTERVAL).await;
            if is_idle() {
                return;
            }
        }
    };
    tokio::select! {
        biased;
        _ = connection.as_mut() => return,
        () = idle() => {}
        () = stop.wait() => {}
    }
    connection.as_mut().graceful_shutdown();
    tokio::select! {
        _ = connection => {}
        () = idle() => {}
    }
}
