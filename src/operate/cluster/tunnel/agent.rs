//! The node side: maintains one tunnel to each server and connects their streams to local targets.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use http::{Method, Request, Response, StatusCode, Uri};
use hyper::body::Incoming;
use hyper::rt::Executor as _;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use rustls::pki_types::ServerName;
use sampan_api::link::Link;
use sampan_client::traffic::TunnelStream;
use sampan_net::liveness::{Heartbeat, SilenceMonitor};
use sampan_net::path::ServerDialer;
use sampan_net::{Body, BoxError, BoxedIo, ClientTls, Dialer as _, TcpDialer, Trust, empty, relay};
use sampan_pki::Identity;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_rustls::TlsConnector;

use super::timing::Timing;
use super::{
    ACCEPTED, CONNECTION_WINDOW, LocalTargets, MAX_STREAMS, PROTOCOL, REFUSED, REMOTE_PROTOCOL,
    STREAM_WINDOW, ScopedExecutor, ServerId, Target, TaskScope,
};

/// A tunnel that lasted this long resets the backoff.
const STABLE: Duration = Duration::from_secs(5);
/// After this long the node turns to another server.
const SILENT_AFTER: Duration = Duration::from_secs(4);

/// The tunnel state of one server URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkState {
    Connected(ServerId),
    /// Another URL leads to the same server and carries the tunnel.
    Shared(ServerId),
    /// The tunnel is open, but the server's machine does not answer.
    Silent(ServerId),
    /// The server's machine did not answer the last attempt to connect.
    Unreachable(String),
    Down(String),
}

impl LinkState {
    /// Whether the machine behind this URL does not answer. `links` are all of the node's.
    pub fn is_silent(&self, links: &BTreeMap<String, Self>) -> bool {
        match self {
            Self::Silent(_) | Self::Unreachable(_) => true,
            Self::Shared(id) => links.values().any(|link| *link == Self::Silent(*id)),
            Self::Connected(_) | Self::Down(_) => false,
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Unreachable(String);

struct Connection {
    id: ServerId,
    stream: BoxedIo,
    /// `None` on a metered link.
    monitor: Option<SilenceMonitor>,
    /// Resolves once a new connection would use smaller packets.
    outdated: BoxFuture<'static, ()>,
}

impl fmt::Display for LinkState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Connected(_) | Self::Shared(_) => f.write_str("connected"),
            Self::Silent(_) => f.write_str("not connected: the server does not answer"),
            Self::Down(why) | Self::Unreachable(why) => write!(f, "not connected: {why}"),
        }
    }
}

pub struct Agent {
    pub server_ca: Trust,
    /// The node's client certificate. Called for each connection, as certificates are renewed.
    pub identity: Box<dyn Fn() -> Result<Identity, BoxError> + Send + Sync>,
    /// The server in this process, which needs no tunnel.
    pub own_server: Option<ServerId>,
    pub targets: Arc<LocalTargets>,
    pub link: Link,
    /// By server URL.
    pub links: watch::Sender<BTreeMap<String, LinkState>>,
}

impl Agent {
    /// Keeps tunnels to the URLs in `servers` until dropped. A tunnel to a URL that is no longer listed stays while it works.
    pub async fn run(&self, mut servers: watch::Receiver<BTreeSet<String>>) -> Infallible {
        let wanted = servers.clone();
        let (mut urls, mut running) = (BTreeSet::new(), FuturesUnordered::new());
        loop {
            for url in servers.borrow_and_update().iter() {
                if urls.insert(url.clone()) {
                    running.push(self.keep(url.clone(), wanted.clone()));
                }
            }
            tokio::select! {
                Ok(()) = servers.changed() => {}
                Some(url) = running.next() => {
                    urls.remove(&url);
                    self.links.send_if_modified(|links| links.remove(&url).is_some());
                }
                else => std::future::pending::<!>().await,
            }
        }
    }

    /// Returns the URL once it is neither connected nor wanted.
    async fn keep(&self, url: String, mut wanted: watch::Receiver<BTreeSet<String>>) -> String {
        let mut failures = 0;
        while wanted.borrow().contains(&url) {
            let started = Instant::now();
            let down = match self.connect(&url).await {
                Ok(Connection { id, .. }) if Some(id) == self.own_server => {
                    self.links
                        .send_if_modified(|all| all.remove(&url).is_some());
                    // The address may be another server's when it is listed again.
                    if wanted.wait_for(|all| !all.contains(&url)).await.is_err() {
                        std::future::pending::<()>().await;
                    }
                    break;
                }
                Ok(connection) => self.use_connection(&url, connection).await,
                Err(error) if error.is::<Unreachable>() => {
                    LinkState::Unreachable(error.to_string())
                }
                Err(error) => LinkState::Down(sampan_util::chain(&*error)),
            };
            self.links.send_if_modified(|links| {
                let before = links.insert(url.clone(), down.clone());
                if let LinkState::Down(why) | LinkState::Unreachable(why) = &down
                    && !matches!(before, Some(LinkState::Down(_) | LinkState::Unreachable(_)))
                {
                    tracing::info!(server = url, error = why, "no tunnel; retrying");
                }
                before != Some(down)
            });
            if started.elapsed() >= STABLE {
                failures = 0;
            }
            self.wait_for_retry(failures).await;
            failures = failures.saturating_add(1);
        }
        url
    }

    /// Waits longer while another URL has a tunnel.
    async fn wait_for_retry(&self, failures: u32) {
        let timing = Timing::of(self.link);
        let spare_until = Instant::now() + timing.spare_retry.delay(failures);
        sleep(timing.retry.delay(failures)).await;
        if self.link.is_remote() {
            let is_connected = |link: &LinkState| matches!(link, LinkState::Connected(_));
            let mut links = self.links.subscribe();
            let none_left = links.wait_for(|all| !all.values().any(is_connected));
            drop(timeout_at(spare_until, none_left).await);
        }
    }

    async fn connect(&self, url: &str) -> Result<Connection, BoxError> {
        let url: Uri = url.parse()?;
        let host = url.host().ok_or("the URL has no host")?;
        let host = host.trim_matches(['[', ']']);
        let timing = Timing::of(self.link);
        let is_metered = self.link == Link::Metered;
        let dial = ServerDialer { is_metered }.connect(host, url.port_u16().unwrap_or(443));
        let stream = match timeout(timing.connect_timeout, dial).await {
            Err(_) => return Err(Unreachable("the connection timed out".to_owned()).into()),
            Ok(Err(error)) if error.kind() == std::io::ErrorKind::HostUnreachable => {
                return Err(Unreachable(error.to_string()).into());
            }
            Ok(stream) => stream?,
        };
        let outdated = stream.outdated();
        let mut protocols = vec![PROTOCOL];
        protocols.extend(self.link.is_remote().then_some(REMOTE_PROTOCOL));
        let monitor = if is_metered {
            None
        } else {
            Some(SilenceMonitor::new(
                Heartbeat::start(stream.socket())?,
                stream.socket().peer_addr()?,
            ))
        };
        let tls = ClientTls {
            trust: self.server_ca.clone(),
            identity: Some((self.identity)()?),
        };
        let connector = TlsConnector::from(tls.config(&protocols)?);
        let name = ServerName::try_from(host.to_owned())?;
        let handshake = async {
            let mut stream = connector.connect(name, stream).await?;
            Ok((stream.read_u128().await?, stream))
        };
        let greeted: Result<std::io::Result<_>, _> =
            timeout(timing.handshake_timeout, handshake).await;
        match greeted.map_err(|_| "the handshake timed out")? {
            Ok((REFUSED, _)) => Err("the server does not accept this node's certificate; if the node was revoked, install it again with a new token".into()),
            Ok((id, stream)) => Ok(Connection {
                id,
                stream: Box::new(stream),
                monitor,
                outdated,
            }),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns why this URL no longer has a tunnel.
    async fn use_connection(&self, url: &str, connection: Connection) -> LinkState {
        let Connection {
            id,
            stream,
            monitor,
            outdated,
        } = connection;
        let (connected, silent) = (LinkState::Connected(id), LinkState::Silent(id));
        let is_in = |links: &BTreeMap<_, _>| {
            links
                .values()
                .any(|link| *link == connected || *link == silent)
        };
        let mut why = "the connection was closed".to_owned();
        let mut is_shared = false;
        self.links.send_modify(|links| {
            is_shared = is_in(links);
            let state = match is_shared {
                true => LinkState::Shared(id),
                false => connected.clone(),
            };
            links.insert(url.to_owned(), state);
        });
        if is_shared {
            drop((stream, monitor));
            // The sender lives in `self`.
            drop(self.links.subscribe().wait_for(|all| !is_in(all)).await);
        } else {
            tracing::info!(server = url, "tunnel connected");
            let served = tokio::select! {
                served = self.serve(stream, outdated) => served,
                never = self.report_silence(url, id, monitor) => match never {},
            };
            if let Err(error) = served {
                why = sampan_util::chain(&*error);
            }
        }
        match self.links.borrow().get(url) == Some(&silent) {
            true => LinkState::Unreachable(why),
            false => LinkState::Down(why),
        }
    }

    async fn report_silence(
        &self,
        url: &str,
        id: ServerId,
        monitor: Option<SilenceMonitor>,
    ) -> Infallible {
        let Some(mut monitor) = monitor else {
            std::future::pending::<!>().await;
        };
        loop {
            let state = match monitor.check().await >= SILENT_AFTER {
                true => LinkState::Silent(id),
                false => LinkState::Connected(id),
            };
            self.links.send_if_modified(|links| {
                links.insert(url.to_owned(), state.clone()) != Some(state)
            });
        }
    }

    async fn serve(
        &self,
        mut stream: BoxedIo,
        outdated: BoxFuture<'static, ()>,
    ) -> Result<(), BoxError> {
        stream.write_u8(ACCEPTED).await?;
        stream.flush().await?;
        let tasks = TaskScope::default();
        let (targets, executor) = (Arc::clone(&self.targets), tasks.executor());
        // Each stream holds a receiver, so the channel is closed while there is none.
        let streams = watch::Sender::new(());
        let open_streams = streams.clone();
        let service = service_fn(move |request| {
            let (targets, executor) = (Arc::clone(&targets), executor.clone());
            let in_use = open_streams.subscribe();
            async move {
                let mut response = Response::<Body>::new(empty());
                *response.status_mut() = join(request, &targets, &executor, in_use).await;
                Ok::<_, Infallible>(response)
            }
        });
        let ping = Timing::of(self.link).node_ping;
        let connection = Builder::new(tasks.executor())
            .timer(TokioTimer::new())
            .keep_alive_interval(ping.interval)
            .keep_alive_timeout(ping.timeout)
            .max_concurrent_streams(MAX_STREAMS)
            .max_send_buf_size(STREAM_WINDOW as usize)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .serve_connection(TokioIo::new(stream), service);

        // A remote tunnel would take minutes to notice a stall of its own, so it reconnects when that interrupts nothing.
        let replaceable = async {
            outdated.await;
            streams.closed().await;
        };
        tokio::select! {
            served = connection => Ok(served?),
            () = replaceable, if self.link.is_remote() => Err("the path needs smaller packets".into()),
        }
    }
}

/// Joins the stream of a `CONNECT` to its target, if that is allowed.
async fn join(
    request: Request<Incoming>,
    targets: &LocalTargets,
    executor: &ScopedExecutor,
    in_use: watch::Receiver<()>,
) -> StatusCode {
    let authority = request.uri().authority();
    let target = authority.and_then(|authority| Target::parse(authority.as_str()));
    let Some(target) = target.filter(|_| request.method() == Method::CONNECT) else {
        return StatusCode::BAD_REQUEST;
    };
    let Some(address) = targets.resolve(target).await else {
        tracing::debug!(%target, "refused a tunnel target that is not on this node");
        return StatusCode::FORBIDDEN;
    };
    let dial = TcpDialer.dial(&address.ip().to_string(), address.port());
    let local = match dial.await {
        Ok(local) => TunnelStream(local),
        Err(error) => {
            tracing::debug!(%target, %error, "failed to connect to a tunnel target");
            return StatusCode::BAD_GATEWAY;
        }
    };
    let upgrade = hyper::upgrade::on(request);
    executor.execute(async move {
        if let Ok(stream) = upgrade.await {
            relay::relay(TokioIo::new(stream), local).await;
        }
        drop(in_use);
    });
    StatusCode::OK
}
