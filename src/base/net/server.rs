//! Serves HTTP/1.1 and HTTP/2 on one port, over TLS or, for loopback endpoints, in plain text.
//!
//! ALPN selects the protocol; other protocols can share the port under their own names. On shutdown the server stops
//! accepting, drains the requests in flight, and then aborts the rest. Idle connections are closed too.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::{Method, Request, Response};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use sampan_util::{Backoff, Shutdown, task};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::activity::{Activity, guarded};
use crate::coalesce::coalescing;
use crate::disconnect::Disconnect;
use crate::head_timer::HeadTimer;
use crate::io::{Body, BoxedIo, empty};
use crate::linger::{self, Linger};
use crate::write_timeout::{DeadlineGuard, StreamExecutor, enforce_deadline};

pub const HTTP_PROTOCOLS: &[&[u8]] = &[b"h2", b"http/1.1"];

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const HEADER_TIMEOUT: Duration = Duration::from_secs(32);
/// Watches are streams that stay open; clients expect to have at least 250 of them.
const MAX_STREAMS: u32 = 1000;
/// The server's pings only find clients that are gone. More of them would add to the traffic of metered nodes.
const KEEP_ALIVE_INTERVAL: Duration = crate::path::METERED_PING_INTERVAL;
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_HEADER_BYTES: u32 = 1024 * 1024;
/// An idle connection costs a few kilobytes; more of them than this are an attack or a bug.
const MAX_CONNECTIONS: usize = 10_000;
/// The default idle timeout, the same as upstream's.
const IDLE: Duration = Duration::from_secs(90);
/// How long the peer may take to complete a graceful shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// The kernel does not signal when file descriptors or memory become available, so an accept that failed for lack of
/// them can only be retried after a delay.
const ACCEPT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_secs(1));

/// The other end of a connection.
#[derive(Debug)]
pub struct Peer {
    pub address: SocketAddr,
    pub local_address: SocketAddr,
    /// The client's chain, leaf first. The handshake proves possession of the key; the chain is not verified.
    pub certificates: Vec<CertificateDer<'static>>,
    /// Ends the connection. A [`StreamHandler`] that wants this guards its stream with it.
    pub disconnect: Arc<Disconnect>,
}

/// Handles HTTP requests.
pub trait Handler: Send + Sync + 'static {
    fn handle(
        &self,
        request: Request<Incoming>,
        peer: Arc<Peer>,
    ) -> BoxFuture<'static, Response<Body>>;
}

/// Takes over connections that chose its protocol in the handshake.
pub trait StreamHandler: Send + Sync + 'static {
    fn handle(&self, stream: BoxedIo, peer: Arc<Peer>) -> BoxFuture<'static, ()>;

    /// For a handler that needs the socket too.
    fn handle_tls(&self, stream: TlsStream<TcpStream>, peer: Arc<Peer>) -> BoxFuture<'static, ()> {
        self.handle(Box::new(stream), peer)
    }
}

/// A server on one port.
#[derive(Clone)]
pub struct Server {
    pub handler: Arc<dyn Handler>,
    /// `None` serves plain HTTP.
    pub tls: Option<Arc<ServerConfig>>,
    /// Protocols beside HTTP, by ALPN name; they must be in the TLS settings too.
    pub protocols: Vec<(Vec<u8>, Arc<dyn StreamHandler>)>,
    /// How long requests in flight may continue after shutdown begins.
    pub drain: Duration,
    /// How long a connection may stay idle.
    pub idle: Duration,
}

/// What a new connection speaks.
enum Protocol {
    Http(BoxedIo, Arc<Peer>),
    Other(BoxFuture<'static, ()>),
}

impl Server {
    pub fn new(handler: Arc<dyn Handler>, tls: Option<Arc<ServerConfig>>) -> Self {
        Self {
            handler,
            tls,
            protocols: Vec::new(),
            drain: Duration::from_secs(10),
            idle: IDLE,
        }
    }

    /// Serves until shutdown, then drains.
    pub async fn serve(self, listener: TcpListener, shutdown: Shutdown) {
        let cut = Shutdown::new();
        let places = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        let server = Arc::new(self);
        // Every connection holds a sender, so the channel closes with the last of them.
        let (open, mut all_closed) = mpsc::channel::<Infallible>(1);
        let mut failures = 0;
        loop {
            tokio::select! {
                () = shutdown.wait() => break,
                accepted = listener.accept() => match accepted {
                    Ok((stream, address)) => {
                        failures = 0;
                        let Ok(place) = Arc::clone(&places).try_acquire_owned() else {
                            tracing::warn!(%address, "refused: too many connections");
                            continue;
                        };
                        let connection = Arc::clone(&server)
                            .connection(stream, address, shutdown.clone());
                        let (cut, open) = (cut.clone(), open.clone());
                        task::spawn_plain(async move {
                            tokio::select! {
                                () = cut.wait() => {}
                                _ = task::contain("connection", connection) => {}
                            }
                            drop((place, open));
                        });
                    }
                    Err(error) if is_of_client(&error) => {}
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept connections");
                        tokio::time::sleep(ACCEPT_BACKOFF.delay(failures)).await;
                        failures += 1;
                    }
                }
            }
        }
        drop((listener, open));
        if tokio::time::timeout(server.drain, all_closed.recv())
            .await
            .is_err()
        {
            tracing::info!("closing connections still open after the shutdown timeout");
        }
        cut.trigger();
    }

    /// The handshake's state is large, so it is boxed, and freed before the connection is served.
    async fn connection(
        self: Arc<Self>,
        stream: TcpStream,
        address: SocketAddr,
        shutdown: Shutdown,
    ) {
        match Box::pin(self.negotiate(stream, address)).await {
            Some(Protocol::Http(stream, peer)) => Box::pin(self.http(stream, peer, shutdown)).await,
            Some(Protocol::Other(session)) => session.await,
            None => {}
        }
    }

    async fn negotiate(&self, stream: TcpStream, address: SocketAddr) -> Option<Protocol> {
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%address, %error, "cannot set TCP_NODELAY");
        }
        let local_address = stream.local_addr().ok()?;
        let Some(tls) = self.tls.clone() else {
            let peer = Arc::new(Peer {
                address,
                local_address,
                certificates: Vec::new(),
                disconnect: Arc::default(),
            });
            let stream = peer.disconnect.guard(stream);
            return Some(Protocol::Http(stream, peer));
        };
        let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake(stream, tls));
        match handshake.await {
            Ok(Ok(Some(stream))) => {
                let (_, session) = stream.get_ref();
                let peer = Arc::new(Peer {
                    address,
                    local_address,
                    certificates: session
                        .peer_certificates()
                        .map(<[CertificateDer<'_>]>::to_vec)
                        .unwrap_or_default(),
                    disconnect: Arc::default(),
                });
                let chosen = session.alpn_protocol().unwrap_or_default();
                let other = self.protocols.iter().find(|(name, _)| name == chosen);
                return Some(match other {
                    Some((_, handler)) => Protocol::Other(handler.handle_tls(stream, peer)),
                    None => Protocol::Http(peer.disconnect.guard(stream), peer),
                });
            }
            Ok(Ok(None)) => {}
            Ok(Err(error)) => tracing::debug!(%address, %error, "TLS handshake failed"),
            Err(_) => tracing::debug!(%address, "TLS handshake timed out"),
        }
        None
    }

    async fn http(&self, stream: BoxedIo, peer: Arc<Peer>, shutdown: Shutdown) {
        let handler = Arc::clone(&self.handler);
        let address = peer.address;
        let activity = Activity::new();
        let counted = activity.clone();
        let linger = Linger::default();
        let lingering = linger.clone();
        let head_timer = HeadTimer::default();
        let stream = linger.guard(head_timer.observe(stream));
        let builder = connection_builder(head_timer.clone());
        let service = service_fn(move |request| {
            let running = counted.begin();
            let head_only = request.method() == Method::HEAD;
            let has_body = linger::has_http1_body(&request);
            let linger = lingering.clone();
            let head_timer = head_timer.clone();
            let answer = handler.handle(request, Arc::clone(&peer));
            async move {
                let mut answer = answer.await;
                linger.before_response(has_body, answer.status()).await;
                head_timer.await_next_request();
                if head_only {
                    // HTTP/2 would send the body, and the client would reject the response.
                    *answer.body_mut() = empty();
                }
                let due = DeadlineGuard::of(&answer);
                Ok::<_, Infallible>(guarded(answer, (running, due)))
            }
        });
        let (stream, turns) = coalescing(stream);
        let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
        tokio::pin!(connection);
        let ended = tokio::select! {
            ended = enforce_deadline(turns.run(connection.as_mut())) => Some(ended),
            () = shutdown.wait() => None,
            () = activity.idle(self.idle) => None,
        };
        let ended = match ended {
            Some(ended) => ended,
            None => {
                linger.cancel();
                connection.as_mut().graceful_shutdown();
                tokio::select! {
                    ended = enforce_deadline(turns.run(connection.as_mut())) => ended,
                    // The peer did not complete the graceful shutdown.
                    () = activity.idle(SHUTDOWN_TIMEOUT) => Some(Ok(())),
                }
            }
        };
        match ended {
            Some(Ok(())) => {}
            Some(Err(error)) => tracing::debug!(%address, %error, "connection ended"),
            None => {
                tracing::debug!(%address, "connection closed: the client did not read the response")
            }
        }
    }
}

/// Whether an accept failed because the client disconnected, which does not affect the next one.
fn is_of_client(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset
    )
}

fn connection_builder(head_timer: HeadTimer) -> auto::Builder<StreamExecutor> {
    let mut builder = auto::Builder::new(StreamExecutor);
    builder
        .http1()
        .timer(head_timer)
        .header_read_timeout(HEADER_TIMEOUT);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(MAX_STREAMS)
        .max_header_list_size(MAX_HEADER_BYTES)
        .keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT);
    builder
}

/// The TLS stream; `None` if the client sent plain HTTP and got an error response.
async fn handshake(
    mut stream: TcpStream,
    tls: Arc<ServerConfig>,
) -> io::Result<Option<TlsStream<TcpStream>>> {
    let mut first = [0];
    if stream.peek(&mut first).await? == 1 && first[0].is_ascii_uppercase() {
        stream.write_all(PLAIN_HTTP_ANSWER).await?;
        stream.shutdown().await?;
        return Ok(None);
    }
    TlsAcceptor::from(tls).accept(stream).await.map(Some)
}

const PLAIN_HTTP_ANSWER: &[u8] =
    b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::SystemTime;

    use http::{StatusCode, Version, header};
    use http_body_util::BodyExt as _;
    use sampan_pki::{Authority, LeafSpec};
    use tokio::io::{AsyncReadExt as _, DuplexStream};

    use super::*;
    use crate::client::{ClientConfig, HttpClient, upgraded};
    use crate::dial::TcpDialer;
    use crate::io::full;
    use crate::tls::{ClientTls, ServerIdentity, Trust, server_config};

    /// Responds with the number of client certificates; `/echo` upgrades to an echo stream. `/huge` has a short write
    /// deadline, and its body holds a clone of the `Arc`. Only `/read` reads the request's body.
    struct Echo(Arc<()>);

    const HUGE: usize = 64 << 20;

    impl Handler for Echo {
        fn handle(
            &self,
            request: Request<Incoming>,
            peer: Arc<Peer>,
        ) -> BoxFuture<'static, Response<Body>> {
            let held = Arc::clone(&self.0);
            Box::pin(async move {
                if request.uri().path() == "/huge" {
                    let body = crate::holding(full(vec![0; HUGE]), held);
                    let mut answer = Response::new(body);
                    let soon = tokio::time::Instant::now() + Duration::from_millis(300);
                    answer.extensions_mut().insert(crate::WriteDeadline(soon));
                    return answer;
                }
                if request.uri().path() == "/read" {
                    let body = request.into_body().collect().await.unwrap();
                    return Response::new(full(body.to_bytes()));
                }
                if request.uri().path() == "/large" {
                    return Response::new(full(vec![0; 4 << 20]));
                }
                if request.uri().path() != "/echo" {
                    return Response::new(full(peer.certificates.len().to_string()));
                }
                tokio::spawn(async move {
                    let stream = hyper::upgrade::on(request).await.unwrap();
                    let (mut read, mut write) = tokio::io::split(TokioIo::new(stream));
                    tokio::io::copy(&mut read, &mut write).await.unwrap();
                    write.shutdown().await.unwrap();
                });
                Response::builder()
                    .status(StatusCode::SWITCHING_PROTOCOLS)
                    .header(header::UPGRADE, "echo")
                    .header(header::CONNECTION, "Upgrade")
                    .body(empty())
                    .unwrap()
            })
        }
    }

    /// Opens a connection in memory, and sends `request`.
    async fn connect_with(request: &str) -> DuplexStream {
        let (mut client, stream) = tokio::io::duplex(4096);
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let peer = Arc::new(Peer {
            address,
            local_address: address,
            certificates: Vec::new(),
            disconnect: Arc::default(),
        });
        let server = Server::new(Arc::new(Echo(Arc::default())), None);
        tokio::spawn(async move { server.http(Box::new(stream), peer, Shutdown::new()).await });
        client.write_all(request.as_bytes()).await.unwrap();
        client
    }

    async fn read_response(client: &mut DuplexStream) -> String {
        let mut response = Vec::with_capacity(4096);
        client.read_buf(&mut response).await.unwrap();
        String::from_utf8(response).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_to_an_unread_body_announces_the_close_and_the_upload_can_finish() {
        for framing in ["content-length: 100000", "transfer-encoding: chunked"] {
            let mut client = connect_with(&format!("POST / HTTP/1.1\r\n{framing}\r\n\r\n")).await;
            let response = read_response(&mut client).await;
            assert!(response.contains("connection: close\r\n"), "{response}");

            tokio::time::sleep(Duration::from_secs(1)).await;
            client.write_all(&vec![b'1'; 99_000]).await.unwrap();
            assert_eq!(read_response(&mut client).await, "");

            tokio::time::sleep(Duration::from_secs(2)).await;
            assert!(client.write_all(b"1").await.is_err(), "it lingers forever");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_http1_connection_stays_open_for_the_idle_timeout() {
        let request = "POST /read HTTP/1.1\r\ncontent-length: 2\r\n\r\nok";
        let mut client = connect_with(request).await;
        let first = read_response(&mut client).await;
        assert!(first.ends_with("ok") && !first.contains("close"), "{first}");

        tokio::time::sleep(IDLE - Duration::from_secs(1)).await;
        client.write_all(request.as_bytes()).await.unwrap();
        assert!(read_response(&mut client).await.ends_with("ok"));

        let since = tokio::time::Instant::now();
        assert_eq!(read_response(&mut client).await, "");
        assert_eq!(since.elapsed().as_secs(), IDLE.as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn the_timeout_of_a_request_head_starts_at_its_first_byte() {
        let mut client = connect_with("GET / HTTP/1.1\r\n\r\n").await;
        read_response(&mut client).await;
        tokio::time::sleep(HEADER_TIMEOUT + Duration::from_secs(1)).await;

        let since = tokio::time::Instant::now();
        client.write_all(b"GET / HTTP/1.1\r\nslow: ").await.unwrap();
        while client.write_all(b"a").await.is_ok() {
            tokio::time::sleep(Duration::from_secs(7)).await;
        }
        assert_eq!(since.elapsed().as_secs(), 35);
    }

    #[tokio::test]
    async fn http2_upgrade_plain_http_and_drain() {
        let now = SystemTime::now();
        let authority = Authority::create("ca", now).unwrap();
        let spec = LeafSpec::server("s", vec![], vec!["127.0.0.1".parse().unwrap()]);
        let identity = ServerIdentity::new(&authority.issue(&spec, now).unwrap()).unwrap();
        let tls = server_config(identity, HTTP_PROTOCOLS).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let shutdown = Shutdown::new();
        let held = Arc::new(());
        let mut server = Server::new(Arc::new(Echo(Arc::clone(&held))), Some(tls));
        server.idle = Duration::from_millis(200);
        let running = tokio::spawn(server.serve(listener, shutdown.clone()));

        let client = HttpClient::new(&ClientConfig {
            tls: ClientTls {
                trust: Trust::Authorities(authority.certificate_pem().to_owned()),
                identity: Some(authority.issue(&LeafSpec::client("a", &[]), now).unwrap()),
            },
            dialer: Arc::new(TcpDialer),
            http2: true,
        })
        .unwrap();
        let request = |path: &str| Request::get(format!("https://{address}{path}"));
        let answer = client
            .send(request("/").body(empty()).unwrap())
            .await
            .unwrap();
        assert_eq!(answer.version(), Version::HTTP_2);
        let text = answer.into_body().collect().await.unwrap().to_bytes();
        assert_eq!(text, "1");
        let head = Request::head(format!("https://{address}/"));
        let answer = client.send(head.body(empty()).unwrap()).await.unwrap();
        let text = answer.into_body().collect().await.unwrap().to_bytes();
        assert_eq!(text, "");

        // An unread response does not block others on its connection.
        let unread = client
            .send(request("/large").body(empty()).unwrap())
            .await
            .unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
        let beside = client.send(request("/").body(empty()).unwrap());
        let beside = tokio::time::timeout(Duration::from_secs(5), beside).await;
        let beside = beside.unwrap().unwrap().into_body().collect().await;
        assert_eq!(beside.unwrap().to_bytes(), "1");
        drop(unread);

        let upgrade = request("/echo")
            .header(header::UPGRADE, "echo")
            .header(header::CONNECTION, "Upgrade")
            .body(empty())
            .unwrap();
        let answer = client.send_upgradable(upgrade).await.unwrap();
        assert_eq!(answer.status(), StatusCode::SWITCHING_PROTOCOLS);
        let mut stream = upgraded(answer).await.unwrap();
        stream.write_all(b"ping").await.unwrap();
        stream.shutdown().await.unwrap();
        let mut back = String::new();
        stream.read_to_string(&mut back).await.unwrap();
        assert_eq!(back, "ping");

        let mut plain = TcpStream::connect(address).await.unwrap();
        plain.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
        let mut text = String::new();
        plain.read_to_string(&mut text).await.unwrap();
        assert!(text.contains("Client sent an HTTP request to an HTTPS server."));

        // An idle connection, before and after its first request.
        let tls = ClientTls {
            trust: Trust::Authorities(authority.certificate_pem().to_owned()),
            identity: None,
        };
        let connect = async || {
            let config = tls.config(&[b"http/1.1"]).unwrap();
            let stream = TcpStream::connect(address).await.unwrap();
            let name = rustls::pki_types::ServerName::try_from("127.0.0.1").unwrap();
            let connector = tokio_rustls::TlsConnector::from(config);
            connector.connect(name, stream).await.unwrap()
        };
        for first in ["", "GET / HTTP/1.1\r\nhost: a\r\n\r\n"] {
            let mut stream = connect().await;
            stream.write_all(first.as_bytes()).await.unwrap();
            let mut answer = Vec::new();
            let ended = stream.read_to_end(&mut answer);
            let ended = tokio::time::timeout(Duration::from_secs(5), ended).await;
            assert!(ended.is_ok(), "an idle connection stays open");
            assert_eq!(answer.is_empty(), first.is_empty());
        }

        // A response that is not read in time is dropped: its stream or its connection ends.
        let let_go = async || {
            let until = tokio::time::Instant::now() + Duration::from_secs(5);
            while Arc::strong_count(&held) > 2 && tokio::time::Instant::now() < until {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            Arc::strong_count(&held) == 2
        };
        let unread = client.send(request("/huge").body(empty()).unwrap());
        let unread = unread.await.unwrap();
        assert!(let_go().await);
        assert!(unread.into_body().collect().await.is_err());
        let mut stream = connect().await;
        let asked = b"GET /huge HTTP/1.1\r\nhost: a\r\n\r\n";
        stream.write_all(asked).await.unwrap();
        stream.read_u8().await.unwrap();
        assert!(let_go().await);
        let mut rest = Vec::new();
        stream.read_to_end(&mut rest).await.ok();
        assert!(rest.len() < HUGE);

        shutdown.trigger();
        tokio::time::timeout(Duration::from_secs(5), running)
            .await
            .unwrap()
            .unwrap();
    }
}
