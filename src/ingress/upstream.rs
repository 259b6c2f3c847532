//! Connections to endpoints.
//!
//! An HTTP/1 connection has no task of its own: the task that serves the client polls it. That saves two wake-ups across
//! threads for each request.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::task::{Context, Waker};
use std::time::Duration;

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::pki_types::ServerName;
use sampan_net::{BoxError, ClientTls, Trust};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpSocket;
use tokio_rustls::TlsConnector;

use crate::body::RequestBody;
use crate::lock;
use crate::node::SourceAddress;

const MAX_IDLE_CONNECTIONS: usize = 256;
/// Calls of [`Endpoint::sweep`] that an idle connection survives.
const MAX_IDLE_SWEEPS: u8 = 6;
/// Also the largest response header.
const MAX_BUFFER_BYTES: usize = 128 << 10;
/// gRPC servers close connections that are pinged more often.
const PING_INTERVAL: Duration = Duration::from_secs(330);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(crate) struct Protocol {
    pub(crate) tls: bool,
    pub(crate) http2: bool,
}

impl Protocol {
    /// A value of `backend-protocol`, or a Service port's `appProtocol`.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let (tls, http2) = match name.to_ascii_lowercase().as_str() {
            "http" | "kubernetes.io/ws" => (false, false),
            "https" | "kubernetes.io/wss" => (true, false),
            "h2c" | "grpc" | "kubernetes.io/h2c" => (false, true),
            "grpcs" => (true, true),
            _ => return None,
        };
        Some(Self { tls, http2 })
    }
}

/// The endpoints of one Service port.
#[derive(Default)]
pub(crate) struct Backend {
    pub(crate) endpoints: Vec<Arc<Endpoint>>,
    pub(crate) protocol: Protocol,
    pub(crate) next: AtomicUsize,
}

impl Backend {
    /// Round robin, past endpoints that have just failed and past the one that this request has tried.
    pub(crate) fn pick(&self, tried: Option<&Arc<Endpoint>>) -> Option<&Arc<Endpoint>> {
        let count = self.endpoints.len();
        let start = self
            .next
            .fetch_add(1, Ordering::Relaxed)
            .checked_rem(count)?;
        let is_tried = |one: &Arc<Endpoint>| tried.is_some_and(|tried| Arc::ptr_eq(tried, one));
        let all = self.endpoints.iter().cycle().skip(start).take(count);
        let mut others = all.filter(|one| !is_tried(one));
        let healthy = others
            .clone()
            .find(|one| !one.unreachable.load(Ordering::Relaxed));
        healthy
            .or_else(|| others.next())
            .or(self.endpoints.get(start))
    }
}

pub(crate) struct Endpoint {
    pub(crate) address: SocketAddr,
    protocol: Protocol,
    /// A connection attempt has failed since the last sweep.
    unreachable: AtomicBool,
    idle: Mutex<Vec<Http1>>,
    multiplexed: Mutex<Option<http2::SendRequest<RequestBody>>>,
}

struct Http1 {
    sender: http1::SendRequest<RequestBody>,
    /// `None` once the connection has ended.
    driver: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    idle_sweeps: u8,
}

impl Http1 {
    fn drive(&mut self, cx: &mut Context<'_>) {
        let driver = self.driver.as_mut();
        if driver.is_some_and(|driver| driver.as_mut().poll(cx).is_ready()) {
            self.driver = None;
        }
    }

    /// Whether the last exchange is complete and the endpoint has not closed the connection.
    fn is_reusable(&mut self) -> bool {
        self.drive(&mut Context::from_waker(Waker::noop()));
        self.driver.is_some() && self.sender.is_ready()
    }
}

/// An HTTP/1 connection in use. It returns to the pool when it is dropped, if it can serve another request.
pub(crate) struct Lease {
    connection: Option<Http1>,
    endpoint: Arc<Endpoint>,
}

impl Lease {
    pub(crate) fn drive(&mut self, cx: &mut Context<'_>) {
        if let Some(connection) = &mut self.connection {
            connection.drive(cx);
        }
    }

    /// After a 101, runs the connection until it has handed over its socket.
    pub(crate) fn finish_upgrade(mut self) {
        let driver = self.connection.take().and_then(|one| one.driver);
        drop(driver.map(tokio::spawn));
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let Some(mut connection) = self.connection.take() else {
            return;
        };
        if connection.is_reusable() {
            connection.idle_sweeps = 0;
            let mut idle = lock(&self.endpoint.idle);
            if idle.len() < MAX_IDLE_CONNECTIONS {
                idle.push(connection);
            }
        }
    }
}

pub(crate) struct Connection(Sender);

enum Sender {
    Http1(Http1, Arc<Endpoint>),
    Http2(http2::SendRequest<RequestBody>),
}

type Exchanged = Result<(Response<Incoming>, Option<Lease>), TrySendError<Request<RequestBody>>>;

impl Connection {
    pub(crate) async fn send(self, request: Request<RequestBody>) -> Exchanged {
        match self.0 {
            Sender::Http2(mut sender) => Ok((sender.try_send_request(request).await?, None)),
            Sender::Http1(mut connection, endpoint) => {
                let mut response = pin!(connection.sender.try_send_request(request));
                let response = poll_fn(|cx| {
                    connection.drive(cx);
                    response.as_mut().poll(cx)
                });
                let response = response.await?;
                let connection = Some(connection);
                Ok((
                    response,
                    Some(Lease {
                        connection,
                        endpoint,
                    }),
                ))
            }
        }
    }
}

/// `IP_BIND_ADDRESS_NO_PORT`, which applies to IPv6 sockets too.
fn defer_port_choice(socket: &TcpSocket) -> std::io::Result<()> {
    let (on, option): (libc::c_int, _) = (1, libc::IP_BIND_ADDRESS_NO_PORT);
    let (value, length) = ((&raw const on).cast(), size_of_val(&on) as libc::socklen_t);
    // SAFETY: pointer and length describe `on`.
    match unsafe { libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_IP, option, value, length) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}

impl Endpoint {
    pub(crate) fn new(address: SocketAddr, protocol: Protocol) -> Arc<Self> {
        Arc::new(Self {
            address,
            protocol,
            unreachable: AtomicBool::new(false),
            idle: Mutex::default(),
            multiplexed: Mutex::default(),
        })
    }

    /// Closes connections that have been idle for long, and gives an unreachable endpoint another chance.
    pub(crate) fn sweep(&self) {
        self.unreachable.store(false, Ordering::Relaxed);
        lock(&self.idle).retain_mut(|connection| {
            connection.idle_sweeps += 1;
            connection.idle_sweeps <= MAX_IDLE_SWEEPS && connection.is_reusable()
        });
    }

    pub(crate) fn pooled(self: &Arc<Self>) -> Option<Connection> {
        if self.protocol.http2 {
            let open = lock(&self.multiplexed)
                .clone()
                .filter(|one| !one.is_closed());
            return open.map(Sender::Http2).map(Connection);
        }
        loop {
            let mut connection = lock(&self.idle).pop()?;
            if connection.is_reusable() {
                return Some(Connection(Sender::Http1(connection, Arc::clone(self))));
            }
        }
    }

    pub(crate) async fn connect(
        self: &Arc<Self>,
        source: &SourceAddress,
        timeout: Duration,
    ) -> Result<Connection, BoxError> {
        let connected = tokio::time::timeout(timeout, self.dial(source)).await;
        let connected = connected.unwrap_or_else(|_| Err("connect timed out".into()));
        self.unreachable
            .store(connected.is_err(), Ordering::Relaxed);
        connected.map(Connection)
    }

    async fn dial(self: &Arc<Self>, source: &SourceAddress) -> Result<Sender, BoxError> {
        let socket = match self.address {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        if let Some(address) = source(self.address.ip())? {
            // With a port chosen at `bind`, all endpoints together would share one range of ports.
            defer_port_choice(&socket)?;
            socket.bind(SocketAddr::new(address, 0))?;
        }
        let stream = socket.connect(self.address).await?;
        stream.set_nodelay(true)?;
        if !self.protocol.tls {
            return self.handshake(stream).await;
        }
        // Pods have self-signed certificates that name no Pod IP, so there is nothing to verify them against.
        static CONNECTORS: LazyLock<[Option<TlsConnector>; 2]> = LazyLock::new(|| {
            let (trust, identity) = (Trust::Anything, None);
            let tls = ClientTls { trust, identity };
            ["http/1.1", "h2"].map(|alpn| tls.config(&[alpn.as_bytes()]).ok().map(Into::into))
        });
        let connector = CONNECTORS[usize::from(self.protocol.http2)].as_ref();
        let connector = connector.ok_or("cannot set up TLS")?;
        let name = ServerName::from(self.address.ip());
        self.handshake(connector.connect(name, stream).await?).await
    }

    async fn handshake<T>(self: &Arc<Self>, io: T) -> Result<Sender, BoxError>
    where
        T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let io = TokioIo::new(io);
        if self.protocol.http2 {
            let mut builder = http2::Builder::new(TokioExecutor::new());
            builder
                .timer(TokioTimer::new())
                .keep_alive_interval(PING_INTERVAL);
            let (sender, connection) = builder.handshake(io).await?;
            drop(tokio::spawn(connection));
            *lock(&self.multiplexed) = Some(sender.clone());
            return Ok(Sender::Http2(sender));
        }
        let mut builder = http1::Builder::new();
        builder
            .title_case_headers(true)
            .max_buf_size(MAX_BUFFER_BYTES);
        let (sender, connection) = builder.handshake(io).await?;
        // An error also reaches the request or the body that it concerns.
        let driver = async move { drop(connection.with_upgrades().await) };
        let connection = Http1 {
            sender,
            driver: Some(Box::pin(driver)),
            idle_sweeps: 0,
        };
        Ok(Sender::Http1(connection, Arc::clone(self)))
    }
}
