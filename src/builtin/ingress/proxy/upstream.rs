//! Backends, their endpoints, and the connections to them.

use std::os::fd::{AsRawFd as _, BorrowedFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use parking_lot::Mutex;
use rustix::net::sockopt::set_tcp_user_timeout;
use sampan_util::task;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::Proxy;
use super::budget::Charge;
use super::dial::{Address, BackendTls};
use super::listener::{HTTP2_BYTES, TLS_BYTES};
use crate::filters::Chain;
use crate::traffic::{Fault, Outcomes};
use crate::wire::{self, Channel, Error, Io, Receiver, Request, Sender, http1, http2};

const MAX_IDLE_CONNECTIONS: usize = 256;
/// Calls of [`Endpoint::sweep`] that an idle connection survives.
const MAX_IDLE_SWEEPS: u8 = 6;
const MAX_STREAMS: usize = 100;
const STREAM_WINDOW_BYTES: u32 = 64 << 10;
/// Room for every stream's window, so that clients who stop reading hold up no other.
const CONNECTION_WINDOW_BYTES: u32 = 4 * MAX_STREAMS as u32 * STREAM_WINDOW_BYTES;
/// What the endpoint's kernel takes even if its program does not read.
const UNREAD_BYTES: u64 = 16 << 10;
/// A machine that acknowledges nothing for this long is taken for dead.
const ACKNOWLEDGEMENT_TIMEOUT_MILLIS: u32 = 5000;
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Protocol {
    pub(crate) tls: bool,
    pub(crate) http2: bool,
}

impl Protocol {
    /// A value of `backend-protocol`, a URL's scheme, or a Service port's `appProtocol`.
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

#[derive(Debug, Clone, Copy)]
pub(crate) struct Timeouts {
    pub(crate) connect: Duration,
    /// For a pause in the request body.
    pub(crate) send: Option<Duration>,
    /// For the response header, after the last byte of the request.
    pub(crate) response: Duration,
    /// For a pause in the response body.
    pub(crate) pause: Option<Duration>,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            connect: Duration::from_secs(5),
            send: None,
            response: Duration::from_secs(300),
            pause: None,
        }
    }
}

/// The backends of a route, with their weights. Without any, its requests get 503.
#[derive(Default)]
pub(crate) struct Backends {
    pub(crate) weighted: Vec<(u32, Backend)>,
    pub(crate) next: AtomicU64,
}

impl From<Backend> for Backends {
    fn from(backend: Backend) -> Self {
        Self {
            weighted: vec![(1, backend)],
            ..Self::default()
        }
    }
}

impl Backends {
    pub(super) fn pick(&self, preferred: Option<u64>) -> Option<&Backend> {
        if let [(1.., only)] = &self.weighted[..] {
            return Some(only);
        }
        let all = self.weighted.iter();
        let mut usable = all
            .filter(|(weight, one)| *weight > 0 && (one.is_failing || !one.endpoints.is_empty()));
        let has_preferred =
            |(_, one): &&(u32, Backend)| one.endpoints.iter().any(|end| Some(end.id) == preferred);
        let total: u64 = usable.clone().map(|(weight, _)| u64::from(*weight)).sum();
        // A step that shares no factor with the total interleaves the backends.
        let turn = u128::from(self.next.fetch_add(1, Relaxed)) * 1_000_003;
        let mut point = turn.checked_rem(total.into())? as u64;
        let holds_point = |(weight, _): &&(u32, Backend)| {
            point
                .checked_sub((*weight).into())
                .map(|rest| point = rest)
                .is_none()
        };
        let chosen = usable
            .clone()
            .find(has_preferred)
            .or_else(|| usable.find(holds_point));
        chosen.map(|(_, backend)| backend)
    }
}

/// The endpoints of one Service port.
#[derive(Default)]
pub(crate) struct Backend {
    pub(crate) endpoints: Vec<Arc<Endpoint>>,
    pub(crate) timeouts: Timeouts,
    /// The endpoint's address replaces the client's `Host`.
    pub(crate) names_endpoint: bool,
    /// They run after the route's.
    pub(crate) filters: Chain,
    /// It gets its share of the requests although it has no endpoints.
    pub(crate) is_failing: bool,
    pub(crate) next: AtomicUsize,
}

impl Backend {
    pub(crate) fn is_http2(&self) -> bool {
        self.endpoints.first().is_some_and(|one| one.is_http2)
    }

    /// Round robin, past the endpoints that are down or that this request has tried, as long as others remain.
    pub(crate) fn pick(
        &self,
        preferred: Option<u64>,
        tried: &[u64],
        proxy: &Arc<Proxy>,
    ) -> Option<&Arc<Endpoint>> {
        if let [only] = &self.endpoints[..] {
            return Some(only);
        }
        let count = self.endpoints.len();
        let preferred = preferred.and_then(|id| self.endpoints.iter().position(|one| one.id == id));
        let start = preferred.or_else(|| self.next.fetch_add(1, Relaxed).checked_rem(count))?;
        let all = self.endpoints.iter().cycle().skip(start).take(count);
        let mut others = all.filter(|one| !tried.contains(&one.id));
        let healthy = others.clone().find(|one| one.is_up(proxy));
        healthy
            .or_else(|| others.next())
            .or(self.endpoints.get(start))
    }
}

/// Counts the timeouts on one node. Each makes all its endpoints prove that they still answer, so no request waits
/// for a dead machine twice, even while no server removes its Pods from the EndpointSlices.
#[derive(Default)]
pub(crate) struct Machine(AtomicU64);

pub(crate) struct Endpoint {
    pub(crate) address: Address,
    /// The same on every node, and it does not show the address.
    pub(crate) id: u64,
    is_http2: bool,
    tls: Option<Arc<BackendTls>>,
    machine: Arc<Machine>,
    /// The machine's count when this endpoint last answered; `u64::MAX` after a failure of its own.
    answered_at: AtomicU64,
    is_probed: AtomicBool,
    idle: Mutex<Vec<(Channel, Socket)>>,
    multiplexed: Mutex<Vec<Multiplexed>>,
    pub(crate) outcomes: Outcomes,
}

/// What belongs to an HTTP/1 connection beside its [`Channel`].
struct Socket {
    descriptor: RawFd,
    allows_stalls: bool,
    idle_sweeps: u8,
    _charges: [Charge; 2],
}

struct Multiplexed {
    connection: SendRequest<Bytes>,
    /// Each open stream holds a reference.
    streams: Arc<()>,
    idle_sweeps: u8,
}

enum HeldConnection {
    Socket(Socket),
    Stream { _stream: Arc<()>, _charge: Charge },
}

/// An exchange with an endpoint whose request head has been written.
pub(crate) struct Lease<'a> {
    pub(crate) channel: Channel,
    held: HeldConnection,
    endpoint: &'a Endpoint,
}

impl Lease<'_> {
    /// `TCP_USER_TIMEOUT` also ends a connection whose peer is alive but does not read.
    fn set_stalls(&mut self, allowed: bool) {
        if let HeldConnection::Socket(socket) = &mut self.held
            && std::mem::replace(&mut socket.allows_stalls, allowed) != allowed
        {
            // SAFETY: `self.channel` owns the socket and keeps it open.
            let descriptor = unsafe { BorrowedFd::borrow_raw(socket.descriptor) };
            let millis = if allowed {
                0
            } else {
                ACKNOWLEDGEMENT_TIMEOUT_MILLIS
            };
            let _best_effort = set_tcp_user_timeout(descriptor, millis);
        }
    }

    pub(super) fn allow_stalls(&mut self) {
        self.set_stalls(true);
    }

    /// Returns the connection to the pool if it can serve another request.
    pub(crate) fn release(mut self) {
        if let (Receiver::Http1(reader), Sender::Http1(writer), HeldConnection::Socket(mut socket)) =
            (&mut self.channel.receiver, &self.channel.sender, self.held)
            && reader.finish()
            && writer.is_reusable()
        {
            socket.idle_sweeps = 0;
            let mut idle = self.endpoint.idle.lock();
            if idle.len() < MAX_IDLE_CONNECTIONS {
                idle.push((self.channel, socket));
            }
        }
    }
}

fn is_quiet(channel: &mut Channel) -> bool {
    match &mut channel.receiver {
        Receiver::Http1(reader) => reader.is_quiet(),
        Receiver::Http2(_) => false,
    }
}

impl Endpoint {
    pub(crate) fn new(
        address: Address,
        is_http2: bool,
        tls: Option<Arc<BackendTls>>,
        machine: Arc<Machine>,
    ) -> Self {
        let digest = ring::digest::digest(&ring::digest::SHA256, address.to_string().as_bytes());
        Self {
            id: digest.as_ref()[..8]
                .iter()
                .fold(0, |id, byte| id << 8 | u64::from(*byte)),
            address,
            is_http2,
            tls,
            answered_at: machine.0.load(Relaxed).into(),
            machine,
            is_probed: AtomicBool::new(false),
            idle: Mutex::default(),
            multiplexed: Mutex::default(),
            outcomes: Outcomes::default(),
        }
    }

    fn set_up(&self) {
        self.answered_at
            .store(self.machine.0.load(Relaxed), Relaxed);
    }

    /// An endpoint in doubt is probed in the background, so that no request has to wait for it.
    fn is_up(self: &Arc<Self>, proxy: &Arc<Proxy>) -> bool {
        let is_up = self.answered_at.load(Relaxed) == self.machine.0.load(Relaxed);
        if !is_up && !self.is_probed.swap(true, Relaxed) {
            let (endpoint, proxy) = (Arc::clone(self), Arc::clone(proxy));
            task::spawn_plain(async move {
                match timeout(PROBE_TIMEOUT, endpoint.address.connect(&proxy.source)).await {
                    Ok(Ok(_)) => endpoint.set_up(),
                    _ => sleep(PROBE_INTERVAL).await,
                }
                endpoint.is_probed.store(false, Relaxed);
            });
        }
        is_up
    }

    pub(crate) fn note(&self, error: &Error) {
        if error.is_unreachable() {
            self.machine.0.fetch_add(1, Relaxed);
            self.idle.lock().clear();
        }
    }

    /// What an error of [`Self::open`] means.
    pub(super) fn fault_of(&self, error: &Error) -> Fault {
        use std::io::ErrorKind::{ConnectionRefused, ConnectionReset, InvalidData, UnexpectedEof};
        match error {
            Error::Overloaded => Fault::Overloaded,
            Error::Io(error) => match error.kind() {
                ConnectionRefused => Fault::Refused,
                InvalidData | UnexpectedEof | ConnectionReset if self.tls.is_some() => {
                    Fault::Handshake
                }
                _ => Fault::Unreachable,
            },
            _ => Fault::NotHttp,
        }
    }

    /// Closes connections that have been idle for long.
    pub(crate) fn sweep(&self) {
        self.idle.lock().retain_mut(|(channel, socket)| {
            socket.idle_sweeps += 1;
            socket.idle_sweeps <= MAX_IDLE_SWEEPS && is_quiet(channel)
        });
        self.multiplexed.lock().retain_mut(|one| {
            one.idle_sweeps = if Arc::strong_count(&one.streams) == 1 {
                one.idle_sweeps + 1
            } else {
                0
            };
            one.idle_sweeps <= MAX_IDLE_SWEEPS
        });
    }

    /// After an error nothing of the request has been sent.
    pub(crate) async fn open(
        &self,
        request: &Request,
        proxy: &Proxy,
        connect_timeout: Duration,
        is_pooled: bool,
    ) -> Result<Lease<'_>, Error> {
        if self.is_http2 {
            // Boxed, because the state of a handshake would make every request's future kilobytes larger.
            return Box::pin(self.open_stream(request, proxy, connect_timeout, is_pooled)).await;
        }
        let mut pooled = std::iter::from_fn(|| self.idle.lock().pop()).take_while(|_| is_pooled);
        let (channel, socket) = match pooled.find_map(|mut one| is_quiet(&mut one.0).then_some(one))
        {
            Some(pooled) => pooled,
            None => {
                let (io, socket) = Box::pin(self.connect(proxy, connect_timeout)).await?;
                (http1::channel(io, &proxy.budget), socket)
            }
        };
        let (held, endpoint) = (HeldConnection::Socket(socket), self);
        let mut lease = Lease {
            channel,
            held,
            endpoint,
        };
        let framing = request.framing;
        lease.set_stalls(
            framing.has_body && framing.length.is_none_or(|length| length > UNREAD_BYTES),
        );
        if let Sender::Http1(writer) = &mut lease.channel.sender {
            writer.request(request);
        }
        Ok(lease)
    }

    async fn connect(
        &self,
        proxy: &Proxy,
        limit: Duration,
    ) -> Result<(Box<dyn Io>, Socket), Error> {
        let bytes = 2 * http1::BUFFER_BYTES
            + self.tls.as_ref().map_or(0, |_| TLS_BYTES)
            + if self.is_http2 { HTTP2_BYTES } else { 0 };
        let charges = proxy
            .budget
            .backend_sockets
            .take(1)
            .zip(proxy.budget.request_memory.take(bytes));
        let _charges = charges.ok_or(Error::Overloaded)?.into();
        let connect = async {
            let stream = self.address.connect(&proxy.source).await?;
            set_tcp_user_timeout(&stream, ACKNOWLEDGEMENT_TIMEOUT_MILLIS)?;
            let descriptor = stream.as_raw_fd();
            let io: Box<dyn Io> = match &self.tls {
                Some(tls) => tls.handshake(stream, &self.address, self.is_http2).await?,
                None => Box::new(stream),
            };
            Ok((
                io,
                Socket {
                    descriptor,
                    allows_stalls: false,
                    idle_sweeps: 0,
                    _charges,
                },
            ))
        };
        self.attempt(limit, connect).await
    }

    /// For a stream that is copied as it is.
    pub(super) async fn connect_plain(
        &self,
        proxy: &Proxy,
        limit: Duration,
    ) -> Result<TcpStream, Error> {
        self.attempt(limit, self.address.connect(&proxy.source))
            .await
    }

    /// Records whether the endpoint could be reached.
    async fn attempt<T>(
        &self,
        limit: Duration,
        connect: impl Future<Output = std::io::Result<T>>,
    ) -> Result<T, Error> {
        let connected = timeout(limit, connect)
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()));
        let connected = connected.map_err(Error::Io);
        match &connected {
            Ok(_) => self.set_up(),
            Err(error) => {
                self.note(error);
                self.answered_at.store(u64::MAX, Relaxed);
            }
        }
        connected
    }

    /// A connection whose streams are all taken is passed over, so a request never queues behind slow ones.
    fn free_connection(&self) -> Option<(SendRequest<Bytes>, Arc<()>)> {
        let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
        let mut all = self.multiplexed.lock();
        all.retain_mut(|one| {
            one.connection
                .poll_ready(&mut cx)
                .map(|ready| ready.is_ok())
                != false.into()
        });
        let has_room = |one: &&mut Multiplexed| {
            Arc::strong_count(&one.streams)
                <= one.connection.current_max_send_streams().min(MAX_STREAMS)
        };
        let free = all.iter_mut().find(has_room)?;
        free.idle_sweeps = 0;
        Some((free.connection.clone(), Arc::clone(&free.streams)))
    }

    async fn open_stream(
        &self,
        request: &Request,
        proxy: &Proxy,
        limit: Duration,
        is_pooled: bool,
    ) -> Result<Lease<'_>, Error> {
        let bytes = STREAM_WINDOW_BYTES as usize + http2::SEND_BUFFER_BYTES;
        let _charge = proxy
            .budget
            .request_memory
            .take(bytes)
            .ok_or(Error::Overloaded)?;
        let (mut connection, _stream) = match self.free_connection().filter(|_| is_pooled) {
            Some(free) => free,
            None => {
                let (io, socket) = self.connect(proxy, limit).await?;
                let handshake = h2::client::Builder::new()
                    .enable_push(false)
                    .initial_max_send_streams(1)
                    .max_header_list_size(wire::MAX_HEAD_BYTES as u32)
                    .initial_window_size(STREAM_WINDOW_BYTES)
                    .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
                    .max_send_buffer_size(http2::SEND_BUFFER_BYTES)
                    .handshake(io);
                let (connection, driver) = handshake.await?;
                task::spawn_plain(async move {
                    let _socket = socket;
                    drop(driver.await);
                });
                let streams = Arc::new(());
                self.multiplexed.lock().push(Multiplexed {
                    connection: connection.clone(),
                    streams: Arc::clone(&streams),
                    idle_sweeps: 0,
                });
                (connection, streams)
            }
        };
        Ok(Lease {
            channel: http2::open(&mut connection, request, self.tls.is_some())?,
            held: HeldConnection::Stream { _stream, _charge },
            endpoint: self,
        })
    }
}
