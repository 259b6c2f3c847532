//! The server side: accepts the tunnels of nodes and dials through them.
//!
//! A tunnel is found by the node name in its certificate and never by an address, which nodes report themselves and may
//! share behind NAT.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use axum::Router;
use axum::routing::get;
use futures_util::future::BoxFuture;
use http::{Method, Request, StatusCode, Uri};
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::{Mutex, MutexGuard};
use rustls::pki_types::DnsName;
use sampan_api::link::Link;
use sampan_api::user::well_known;
use sampan_net::liveness::Heartbeat;
use sampan_net::server::StreamHandler;
use sampan_net::{Body, BoxError, BoxedIo, CertificateChecker, Dialer, Peer, TcpDialer, empty};
use sampan_pki::CertificateInfo;
use sampan_util::{Shutdown, task};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;

use super::silence::{self, Silences};
use super::timing::Timing;
use super::{
    ACCEPTED, CONNECTION_WINDOW, PROTOCOL, REFUSED, REMOTE_PROTOCOL, STREAM_WINDOW, ServerId,
    Target, TaskScope, expiry,
};

/// Serves the [`TunnelList`], behind authentication and authorization.
pub const PATH: &str = "/sampan/v1/tunnels";

const GREETING_TIMEOUT: Duration = Duration::from_secs(10);
/// Leaves half of the HTTP client's connect timeout for dialing directly.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// The nodes that have a tunnel to one server, and the address from which each came.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct TunnelList {
    pub nodes: BTreeMap<String, SocketAddr>,
}

/// The tunnels to this server, one for each node.
#[derive(Clone)]
pub struct Tunnels(Arc<Inner>);

/// Refuses a node whose certificate is revoked, and disconnects it if that happens later.
type Admit = Box<dyn Fn(&Peer) -> Result<(), &'static str> + Send + Sync>;

struct Inner {
    id: ServerId,
    client_ca: CertificateChecker,
    admit: OnceLock<Admit>,
    by_node: Mutex<BTreeMap<String, Tunnel>>,
    /// Ends the monitor of a node's latest tunnel, which outlasts that tunnel.
    monitors: Mutex<BTreeMap<String, Shutdown>>,
    silences: watch::Sender<Silences>,
    closed: Shutdown,
}

struct Tunnel {
    sender: SendRequest<Body>,
    from: SocketAddr,
    replaced: Shutdown,
}

impl Tunnels {
    /// Tunnels outlast the API server's drain, whose requests may call webhooks, and end with `closed`.
    pub fn new(client_ca: CertificateChecker, closed: Shutdown) -> Self {
        Self(Arc::new(Inner {
            id: rand::random_range(REFUSED + 1..ServerId::MAX),
            client_ca,
            admit: OnceLock::new(),
            by_node: Mutex::default(),
            monitors: Mutex::default(),
            silences: watch::Sender::default(),
            closed,
        }))
    }

    /// Only the first call has an effect.
    pub fn check_revocations(&self, admit: Admit) {
        self.0.admit.get_or_init(|| admit);
    }

    pub fn id(&self) -> ServerId {
        self.0.id
    }

    /// Adds the protocol to the API's server.
    pub fn serve(&self, server: &mut sampan_net::Server) {
        if let Some(tls) = &mut server.tls {
            // In order of preference: a remote node offers both.
            for protocol in [REMOTE_PROTOCOL, PROTOCOL] {
                Arc::make_mut(tls).alpn_protocols.push(protocol.to_vec());
                let handler = Arc::new(self.clone());
                server.protocols.push((protocol.to_vec(), handler));
            }
        }
    }

    pub fn router(&self) -> Router {
        let tunnels = self.clone();
        let list = move || async move { crate::ha::json(StatusCode::OK, &tunnels.list()) };
        Router::new().route(PATH, get(list))
    }

    pub fn list(&self) -> TunnelList {
        let all = self.by_node();
        let nodes = all.iter().map(|(node, one)| (node.clone(), one.from));
        TunnelList {
            nodes: nodes.collect(),
        }
    }

    pub fn silences(&self) -> watch::Receiver<Silences> {
        self.0.silences.subscribe()
    }

    /// Records the silence of a node's machine, in place of the monitor of its previous tunnel.
    fn monitor(&self, node: String, from: SocketAddr, heartbeat: Heartbeat, ended: Shutdown) {
        let (tunnels, replaced) = (self.clone(), self.0.closed.child());
        if let Some(old) = self.monitors().insert(node.clone(), replaced.clone()) {
            old.trigger();
        }
        drop(task::spawn("tunnel monitor", async move {
            let table = &tunnels.0.silences;
            silence::record(table, (&node, from), heartbeat, ended, replaced.clone()).await;
            let mut all = tunnels.monitors();
            if !replaced.is_triggered() {
                all.remove(&node);
            }
        }));
    }

    /// A node that has become remote is no longer monitored.
    fn stop_monitor(&self, node: &str) {
        if let Some(old) = self.monitors().remove(node) {
            old.trigger();
        }
        let silences = &self.0.silences;
        silences.send_if_modified(|all| all.remove(node).is_some());
    }

    fn monitors(&self) -> MutexGuard<'_, BTreeMap<String, Shutdown>> {
        self.0.monitors.lock()
    }

    /// Connects to the kubelet of `node`. The host and port matter only without a tunnel.
    pub fn kubelet_dialer(&self, node: &str) -> Arc<dyn Dialer> {
        self.dialer(node, true)
    }

    /// Connects to Pods that run on `node`.
    pub fn pod_dialer(&self, node: &str) -> Arc<dyn Dialer> {
        self.dialer(node, false)
    }

    fn dialer(&self, node: &str, is_for_kubelet: bool) -> Arc<dyn Dialer> {
        Arc::new(NodeDialer {
            tunnels: self.clone(),
            node: node.to_owned(),
            is_for_kubelet,
        })
    }

    fn by_node(&self) -> MutexGuard<'_, BTreeMap<String, Tunnel>> {
        self.0.by_node.lock()
    }

    /// The node's name, and how long its certificate stays valid.
    fn authenticate(&self, peer: &Peer) -> Result<(String, Duration), BoxError> {
        let (now, chain) = (SystemTime::now(), &peer.certificates);
        self.0.client_ca.check(chain, now)?;
        let info = CertificateInfo::from_der(chain.first().ok_or("no certificate")?)?;
        let is_node = info.organizations.iter().any(|o| o == well_known::NODES);
        let node = info.common_name.strip_prefix(well_known::NODE_USER_PREFIX);
        let node = node
            .filter(|name| is_node && !name.is_empty())
            .ok_or("the certificate is not a node's")?;
        if let Some(admit) = self.0.admit.get() {
            admit(peer)?;
        }
        let validity = info.not_after.duration_since(now).unwrap_or_default();
        Ok((node.to_owned(), validity))
    }

    async fn accept(
        &self,
        mut stream: BoxedIo,
        heartbeat: Option<Heartbeat>,
        link: Link,
        peer: &Peer,
    ) -> Result<(), BoxError> {
        let authenticated = self.authenticate(peer);
        let greeting = async {
            let id = authenticated.as_ref().map_or(REFUSED, |_| self.0.id);
            stream.write_u128(id).await?;
            stream.flush().await?;
            stream.read_u8().await
        };
        let reply = timeout(GREETING_TIMEOUT, greeting).await;
        let (node, validity) = authenticated?;
        if reply?? != ACCEPTED {
            return Err("unexpected reply to the greeting".into());
        }
        let (stream, traffic) = expiry::observe(stream);
        let tasks = TaskScope::default();
        let ping = Timing::of(link).server_ping;
        let (sender, connection) = Builder::new(tasks.executor())
            .timer(TokioTimer::new())
            .keep_alive_interval(ping.interval)
            .keep_alive_timeout(ping.timeout)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .handshake(TokioIo::new(stream))
            .await?;
        let (from, replaced) = (peer.address, Shutdown::new());
        let tunnel = Tunnel {
            sender,
            from,
            replaced: replaced.clone(),
        };
        {
            // Under the lock, so that the old tunnel cannot remove the new one.
            let mut all = self.by_node();
            if let Some(old) = all.insert(node.clone(), tunnel) {
                old.replaced.trigger();
            }
        }
        tracing::info!(node, %from, "tunnel connected");
        if let Some(heartbeat) = heartbeat {
            self.monitor(node.clone(), from, heartbeat, tasks.0.clone());
        } else {
            self.stop_monitor(&node);
        }
        tokio::select! {
            _ = connection => {}
            () = expiry::wait(validity, traffic) => {}
            () = replaced.wait() => {}
            () = self.0.closed.wait() => {}
        }
        let mut all = self.by_node();
        if !replaced.is_triggered() {
            all.remove(&node);
            tracing::info!(node, %from, "tunnel closed");
        }
        Ok(())
    }

    fn start(
        &self,
        stream: BoxedIo,
        heartbeat: Option<Heartbeat>,
        link: Link,
        peer: Arc<Peer>,
    ) -> BoxFuture<'static, ()> {
        let (tunnels, stream) = (self.clone(), peer.disconnect.guard(stream));
        Box::pin(async move {
            // A node's tunnel is detached, or the server's drain would wait for it. Other clients stay within the server's
            // connection limit.
            let is_node = tunnels.authenticate(&peer).is_ok();
            let accept = async move {
                if let Err(error) = tunnels.accept(stream, heartbeat, link, &peer).await {
                    tracing::debug!(from = %peer.address, %error, "no tunnel was established");
                }
            };
            match is_node {
                true => drop(task::spawn("tunnel", accept)),
                false => accept.await,
            }
        })
    }
}

impl StreamHandler for Tunnels {
    fn handle(&self, stream: BoxedIo, peer: Arc<Peer>) -> BoxFuture<'static, ()> {
        self.start(stream, None, Link::Lan, peer)
    }

    fn handle_tls(&self, stream: TlsStream<TcpStream>, peer: Arc<Peer>) -> BoxFuture<'static, ()> {
        let (socket, session) = stream.get_ref();
        if session.alpn_protocol() == Some(REMOTE_PROTOCOL) {
            return self.start(Box::new(stream), None, Link::Wan, peer);
        }
        let heartbeat = Heartbeat::start(socket).ok();
        self.start(Box::new(stream), heartbeat, Link::Lan, peer)
    }
}

/// Dials through a node's tunnel; directly if there is none, it does not respond, or the node refuses the target.
struct NodeDialer {
    tunnels: Tunnels,
    node: String,
    is_for_kubelet: bool,
}

impl Dialer for NodeDialer {
    /// Also without a tunnel, so that another node at the same address cannot pass for this one. A node name that is no DNS
    /// name for TLS, such as `1`, leaves only the address.
    fn server_name(&self) -> Option<&str> {
        let node = self.node.as_str();
        (self.is_for_kubelet && DnsName::try_from(node).is_ok()).then_some(node)
    }

    fn dial(&self, host: &str, port: u16) -> BoxFuture<'static, io::Result<BoxedIo>> {
        let direct = TcpDialer.dial(host, port);
        let tunnels = self.tunnels.by_node();
        let sender = tunnels.get(&self.node).map(|one| one.sender.clone());
        let target = match self.is_for_kubelet {
            true => Some(Target::Kubelet),
            false => host
                .parse()
                .ok()
                .map(|ip| Target::Pod(SocketAddr::new(ip, port))),
        };
        let (Some(sender), Some(target)) = (sender, target) else {
            return direct;
        };
        let node = self.node.clone();
        Box::pin(async move {
            let why = match open(sender, target).await {
                Ok(stream) => return Ok(stream),
                Err(error @ OpenError::Unreachable) => {
                    return Err(io::Error::other(format!("node {node}: {error}")));
                }
                Err(error) => error,
            };
            tracing::debug!(node, %target, %why, "dialing directly");
            direct.await.map_err(|error| {
                io::Error::new(error.kind(), format!("{error} (node {node}: {why})"))
            })
        })
    }
}

#[derive(Debug, thiserror::Error)]
enum OpenError {
    #[error(
        "its tunnel leads only to its kubelet, its Pods and the declared ports of host-network Pods"
    )]
    Refused,
    #[error("{}", sampan_reasons::api_server::TUNNEL_REFUSED)]
    Unreachable,
    #[error("no response through its tunnel")]
    Timeout,
    #[error("its tunnel failed: {0}")]
    Http(#[from] hyper::Error),
}

async fn open(mut sender: SendRequest<Body>, target: Target) -> Result<BoxedIo, OpenError> {
    let mut request = Request::new(empty());
    *request.method_mut() = Method::CONNECT;
    *request.uri_mut() = Uri::try_from(target.to_string()).map_err(|_| OpenError::Refused)?;
    let response = timeout(OPEN_TIMEOUT, sender.send_request(request)).await;
    let response = response.map_err(|_| OpenError::Timeout)??;
    match response.status() {
        StatusCode::OK => Ok(Box::new(TokioIo::new(hyper::upgrade::on(response).await?))),
        StatusCode::BAD_GATEWAY => Err(OpenError::Unreachable),
        _ => Err(OpenError::Refused),
    }
}
