//! Connections between servers: on the API's port, under an ALPN name and a CA of their own.
//!
//! A certificate names the cluster, the member and its release, and both ends check that on every connection; so an
//! address can change hands safely. Dates are not checked, as boards without a clock boot in the past. A connection carries one
//! request at a time, so a heartbeat never waits behind a large entry.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard, RwLock};
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use sampan_net::server::StreamHandler;
use sampan_net::tls::TlsError;
use sampan_net::{BoxedIo, ClientTls, Peer, ServerIdentity, Trust};
use sampan_pki::authority::is_signed_by;
use sampan_pki::certificate::pem_block;
use sampan_pki::rotation::{PEER_CA, Rotation};
use sampan_pki::{Authority, CertificateInfo, Identity, LeafSpec};
use sampan_store::raft::{CallError, MemberId, Transport};
use sampan_types::release::{self, Release, TooOld};
use sampan_util::{Shutdown, task};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::tunnel::Silences;

pub const PROTOCOL: &[u8] = b"sampan-peer/1";

/// Follows the release in the DNS name of a peer's certificate.
const RELEASE_SUFFIX: &str = ".release.sampan";
const MAX_FRAME_BYTES: usize = 16 << 20;
/// Short, because a new attempt finds a peer that is back sooner than TCP's retransmission does.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// A client reuses a connection for this long; the server waits twice as long.
const IDLE: Duration = Duration::from_secs(30);
const MAX_IDLE_CONNECTIONS: usize = 8;
/// Per peer; reached only while it does not respond.
const MAX_CALLS: usize = 64;

/// The first byte of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Service {
    Raft = 0,
    Keys = 1,
    Authorities = 2,
    Maintenance = 3,
}

/// The first byte of a request for the [`Silences`], which the network layer handles itself.
const SILENCES: u8 = 0x80;
/// The same for the Kubernetes minor that a server serves.
const MINOR: u8 = 0x81;
/// The response to any other first byte. Released versions send it too, so it must not change.
const UNKNOWN_REQUEST: &str = "unknown request; upgrade this server";

/// The first byte of a response; anything else is followed by an error message.
const OK: u8 = 0;

pub type Handler = Arc<
    dyn Fn(Service, MemberId, Bytes) -> BoxFuture<'static, Result<Bytes, String>> + Send + Sync,
>;

#[derive(Clone)]
pub struct PeerNetwork(Arc<Inner>);

struct Inner {
    authorities: RwLock<Arc<PeerAuthorities>>,
    /// Counts the changes of the CAs. No connection is reused across one.
    epoch: AtomicU64,
    /// Known only once the store is open, which needs this network first.
    own: OnceLock<OwnIdentity>,
    pools: Mutex<HashMap<MemberId, Pool>>,
    /// Never set on a member without tunnels, which reports no node.
    silences: OnceLock<watch::Receiver<Silences>>,
}

struct PeerAuthorities {
    signing: Authority,
    /// During a rotation (PEM).
    also_trusted: Option<String>,
}

impl PeerAuthorities {
    fn load(dir: &Path) -> Result<Self, sampan_pki::Error> {
        let record = Rotation::settle(dir)?;
        let other = record
            .as_ref()
            .and_then(|record| record.also_trusted(&format!("{PEER_CA}.crt")));
        Ok(Self {
            signing: authority(dir)?,
            also_trusted: other.map(str::to_owned),
        })
    }

    /// A server's certificate, which lives in memory only.
    fn issue(
        &self,
        cluster_id: &str,
        member: MemberId,
    ) -> Result<(Identity, TlsConnector), TlsError> {
        let mut spec = LeafSpec::client(&format!("{member:016x}"), &[cluster_id]);
        spec.dns_names = vec![format!("{}{RELEASE_SUFFIX}", Release::CURRENT)];
        let identity = self
            .signing
            .issue(&spec, sampan_util::clock::plausible_now())?;
        // The handshake proves that the peer has its certificate's key; `authenticate` does the rest.
        let tls = ClientTls {
            trust: Trust::Anything,
            identity: Some(identity.clone()),
        };
        Ok((identity, tls.config(&[PROTOCOL])?.into()))
    }
}

/// The peers' CA in a server's `tls` directory; generated if there is none.
pub fn authority(dir: &Path) -> Result<Authority, sampan_pki::Error> {
    Authority::ensure(
        dir,
        PEER_CA,
        "sampan-peer-ca",
        sampan_util::clock::plausible_now(),
    )
}

struct OwnIdentity {
    cluster_id: String,
    member: MemberId,
    connector: RwLock<TlsConnector>,
    serving: Arc<ServerIdentity>,
}

struct Pool {
    address: String,
    idle: Vec<(Instant, u64, TlsStream<TcpStream>)>,
    calls: Arc<Semaphore>,
    /// The last connection error; logged when it changes.
    problem: Option<String>,
}

impl PeerNetwork {
    pub fn open(dir: &Path) -> Result<Self, sampan_pki::Error> {
        PeerAuthorities::load(dir).map(Self::new)
    }

    fn new(authorities: PeerAuthorities) -> Self {
        Self(Arc::new(Inner {
            authorities: RwLock::new(Arc::new(authorities)),
            epoch: AtomicU64::new(0),
            own: OnceLock::new(),
            pools: Mutex::default(),
            silences: OnceLock::new(),
        }))
    }

    fn authorities(&self) -> Arc<PeerAuthorities> {
        Arc::clone(&self.0.authorities.read())
    }

    fn epoch(&self) -> u64 {
        self.0.epoch.load(Ordering::SeqCst)
    }

    /// Issues this server's certificate.
    pub fn identify(&self, cluster_id: &str, member: MemberId) -> Result<(), TlsError> {
        let (identity, connector) = self.authorities().issue(cluster_id, member)?;
        let serving = ServerIdentity::new(&identity)?;
        self.0.own.get_or_init(|| OwnIdentity {
            cluster_id: cluster_id.to_owned(),
            member,
            connector: RwLock::new(connector),
            serving,
        });
        Ok(())
    }

    /// Follows a CA rotation.
    pub fn reload(&self, dir: &Path) -> Result<(), TlsError> {
        let next = Arc::new(PeerAuthorities::load(dir)?);
        *self.0.authorities.write() = Arc::clone(&next);
        if let Some(own) = self.0.own.get() {
            let (identity, connector) = next.issue(&own.cluster_id, own.member)?;
            own.serving.replace(&identity)?;
            *own.connector.write() = connector;
        }
        self.0.epoch.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    /// Whether a peer CA has signed this certificate.
    pub fn trusts(&self, leaf: &[u8]) -> bool {
        let (leaf, all) = (pem_block("CERTIFICATE", leaf), self.authorities());
        is_signed_by(&leaf, all.signing.certificate_pem())
            || all
                .also_trusted
                .as_ref()
                .is_some_and(|other| is_signed_by(&leaf, other))
    }

    /// Adds the protocol to the API's server. Its connections outlast that server's drain, which needs them, and end with
    /// `closed`.
    pub fn serve(&self, server: &mut sampan_net::Server, handler: Handler, closed: Shutdown) {
        let (Some(own), Some(tls)) = (self.0.own.get(), &mut server.tls) else {
            return;
        };
        let config: &mut ServerConfig = Arc::make_mut(tls);
        config.alpn_protocols.push(PROTOCOL.to_vec());
        config.cert_resolver = Arc::new(ByProtocol {
            peer: Arc::clone(&own.serving),
            other: Arc::clone(&config.cert_resolver),
        });
        let network = self.clone();
        server.protocols.push((
            PROTOCOL.to_vec(),
            Arc::new(Listener {
                network,
                handler,
                closed,
            }),
        ));
    }

    fn authenticate(&self, chain: &[CertificateDer<'_>]) -> Option<MemberId> {
        let leaf = chain.first()?;
        let info = CertificateInfo::from_der(leaf).ok()?;
        let is_ours =
            self.trusts(leaf) && info.organizations == [self.0.own.get()?.cluster_id.as_str()];
        MemberId::from_str_radix(&info.common_name, 16)
            .ok()
            .filter(|_| is_ours)
    }

    pub fn report_silences(&self, silences: watch::Receiver<Silences>) {
        self.0.silences.get_or_init(|| silences);
    }

    fn own_silences(&self) -> Result<Bytes, String> {
        let all = self.0.silences.get().map(|all| all.borrow().clone());
        let encoded = serde_json::to_vec(&all.unwrap_or_default());
        encoded.map(Bytes::from).map_err(|error| error.to_string())
    }

    /// Another server's [`Silences`], as JSON.
    pub fn silences(
        &self,
        to: (MemberId, &str),
        limit: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        self.exchange(SILENCES, to, Bytes::new(), limit)
    }

    /// The Kubernetes minor that another server serves; `None` if it does not respond.
    pub async fn kubernetes_minor(&self, to: (MemberId, &str), limit: Duration) -> Option<u32> {
        let minor = self.exchange(MINOR, to, Bytes::new(), limit).await.ok()?;
        str::from_utf8(&minor).ok()?.parse().ok()
    }

    pub fn request(
        &self,
        service: Service,
        to: (MemberId, &str),
        request: Bytes,
        limit: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        self.exchange(service as u8, to, request, limit)
    }

    fn exchange(
        &self,
        kind: u8,
        (member, address): (MemberId, &str),
        request: Bytes,
        limit: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let (network, address) = (self.clone(), address.to_owned());
        let call = async move {
            let calls = network.with_pool(member, &address, |pool| Arc::clone(&pool.calls));
            let _permit = calls
                .try_acquire()
                .map_err(|_| CallError::NotSent("it does not respond".to_owned()))?;
            let epoch = network.epoch();
            let mut stream = network.connection(member, &address).await?;
            let exchange = async {
                write_frame(&mut stream, kind, &request).await?;
                read_frame(&mut stream).await
            };
            let response = timeout(limit, exchange)
                .await
                .unwrap_or_else(|late| Err(late.into()));
            network.with_pool(member, &address, |pool| match &response {
                Ok(_) if pool.idle.len() < MAX_IDLE_CONNECTIONS => {
                    pool.idle.push((Instant::now(), epoch, stream))
                }
                Ok(_) => {}
                // The others are likely to be dead too.
                Err(_) => pool.idle.clear(),
            });
            match response.map_err(|error| CallError::Failed(error.to_string()))? {
                (OK, response) => Ok(response),
                (_, message) => Err(CallError::Failed(
                    String::from_utf8_lossy(&message).into_owned(),
                )),
            }
        };
        Box::pin(FinishOnDrop(Some(Box::pin(call))))
    }

    fn with_pool<T>(
        &self,
        member: MemberId,
        address: &str,
        work: impl FnOnce(&mut Pool) -> T,
    ) -> T {
        let mut pools: MutexGuard<'_, _> = self.0.pools.lock();
        let pool = pools.entry(member).or_insert_with(|| Pool {
            address: String::new(),
            idle: Vec::new(),
            calls: Arc::new(Semaphore::new(MAX_CALLS)),
            problem: None,
        });
        if pool.address != address {
            address.clone_into(&mut pool.address);
            pool.idle.clear();
        }
        work(pool)
    }

    async fn connection(
        &self,
        member: MemberId,
        address: &str,
    ) -> Result<TlsStream<TcpStream>, CallError> {
        while let Some((since, epoch, mut stream)) =
            self.with_pool(member, address, |pool| pool.idle.pop())
        {
            // An idle connection has nothing to read, unless it has been closed.
            let is_current = since.elapsed() < IDLE && epoch == self.epoch();
            if is_current && stream.read(&mut [0]).now_or_never().is_none() {
                return Ok(stream);
            }
        }
        let connected = self
            .connect(member, address)
            .await
            .map_err(|error| error.to_string());
        let problem = connected.as_ref().err().cloned();
        match (
            self.with_pool(member, address, |pool| {
                std::mem::replace(&mut pool.problem, problem.clone())
            }),
            problem,
        ) {
            (None, Some(error)) => {
                tracing::warn!(address, error, "cannot connect to another server")
            }
            (Some(_), None) => tracing::info!(address, "connected to the server again"),
            _ => {}
        }
        connected.map_err(CallError::NotSent)
    }

    async fn connect(&self, member: MemberId, address: &str) -> io::Result<TlsStream<TcpStream>> {
        let own = self.0.own.get().ok_or(io::ErrorKind::NotConnected)?;
        let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await??;
        stream.set_nodelay(true)?;
        let name = ServerName::from(stream.peer_addr()?.ip());
        let connector = own.connector.read().clone();
        let stream = timeout(HANDSHAKE_TIMEOUT, connector.connect(name, stream)).await??;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        match self.authenticate(chain) {
            Some(found) if found == member => {
                check_release(chain).map_err(io::Error::other)?;
                Ok(stream)
            }
            Some(_) => Err(io::Error::other(
                "another member of the cluster has this address now",
            )),
            None => Err(io::Error::other(
                "it belongs to another cluster, or the cluster has been reset",
            )),
        }
    }
}

/// Refuses a peer that is below the version floor.
fn check_release(chain: &[CertificateDer<'_>]) -> Result<(), TooOld> {
    /// The last release whose certificate names none. Earlier ones speak the same protocol, and cannot be told from it.
    const UNNAMED: Release = Release::new(0, 8);

    let named = || {
        let info = CertificateInfo::from_der(chain.first()?).ok()?;
        Release::parse(info.dns_names.first()?.strip_suffix(RELEASE_SUFFIX)?)
    };
    release::admit(named().unwrap_or(UNNAMED))
}

impl Transport for PeerNetwork {
    fn call(
        &self,
        member: MemberId,
        address: &str,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        self.request(Service::Raft, (member, address), request, timeout)
    }
}

/// Finishes a call in the background when its caller gives up, as a heartbeat soon does. Otherwise no handshake would
/// ever complete on a slow board.
struct FinishOnDrop<T: Send + 'static>(Option<BoxFuture<'static, T>>);

impl<T: Send> Future for FinishOnDrop<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let Some(future) = &mut self.0 else {
            return Poll::Pending;
        };
        let output = ready!(future.poll_unpin(context));
        self.0 = None;
        Poll::Ready(output)
    }
}

impl<T: Send> Drop for FinishOnDrop<T> {
    fn drop(&mut self) {
        if let (Some(future), Ok(runtime)) = (self.0.take(), tokio::runtime::Handle::try_current())
        {
            drop(runtime.spawn(task::boxed(future)));
        }
    }
}

#[derive(Debug)]
struct ByProtocol {
    peer: Arc<ServerIdentity>,
    other: Arc<dyn ResolvesServerCert>,
}

impl ResolvesServerCert for ByProtocol {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        match hello
            .alpn()
            .is_some_and(|mut offered| offered.any(|name| name == PROTOCOL))
        {
            true => self.peer.resolve(hello),
            false => self.other.resolve(hello),
        }
    }
}

struct Listener {
    network: PeerNetwork,
    handler: Handler,
    closed: Shutdown,
}

impl StreamHandler for Listener {
    fn handle(&self, stream: BoxedIo, peer: Arc<Peer>) -> BoxFuture<'static, ()> {
        let epoch = self.network.epoch();
        match self.network.authenticate(&peer.certificates) {
            Some(member) => {
                let (handler, closed) = (Arc::clone(&self.handler), self.closed.clone());
                let network = self.network.clone();
                drop(task::spawn("peer connection", async move {
                    tokio::select! {
                        ended = respond(stream, (member, &peer, epoch), handler, network) => tracing::debug!(?ended, "a peer connection ended"),
                        () = closed.wait() => {}
                    }
                }));
            }
            None => {
                tracing::debug!(address = %peer.address, "refused a peer connection from outside the cluster")
            }
        }
        Box::pin(async {})
    }
}

async fn respond(
    mut stream: BoxedIo,
    (member, peer, mut checked_in): (MemberId, &Peer, u64),
    handler: Handler,
    network: PeerNetwork,
) -> io::Result<()> {
    let admitted = check_release(&peer.certificates);
    loop {
        let (kind, request) = timeout(2 * IDLE, read_frame(&mut stream)).await??;
        let epoch = network.epoch();
        if std::mem::replace(&mut checked_in, epoch) != epoch
            && network.authenticate(&peer.certificates).is_none()
        {
            return Err(io::Error::other("the peer's CA has been retired"));
        }
        if let Err(refusal) = admitted {
            let message = refusal.to_string();
            return timeout(IDLE, write_frame(&mut stream, !OK, message.as_bytes())).await?;
        }
        let response = match [
            Service::Raft,
            Service::Keys,
            Service::Authorities,
            Service::Maintenance,
        ]
        .into_iter()
        .find(|one| *one as u8 == kind)
        {
            Some(service) => handler(service, member, request).await,
            None if kind == SILENCES => network.own_silences(),
            None if kind == MINOR => Ok(sampan_api::kubernetes_version!(minor).to_string().into()),
            None => Err(UNKNOWN_REQUEST.to_owned()),
        };
        let (kind, payload) = match &response {
            Ok(response) => (OK, &response[..]),
            Err(message) => (!OK, message.as_bytes()),
        };
        timeout(IDLE, write_frame(&mut stream, kind, payload)).await??;
    }
}

async fn write_frame(
    stream: &mut (impl AsyncWrite + Unpin),
    kind: u8,
    payload: &[u8],
) -> io::Result<()> {
    let length = u32::try_from(payload.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&[kind][..], &length.to_be_bytes(), payload].concat())
        .await?;
    stream.flush().await
}

async fn read_frame(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<(u8, Bytes)> {
    let (kind, length) = (stream.read_u8().await?, stream.read_u32().await? as usize);
    if length > MAX_FRAME_BYTES {
        return Err(io::Error::other(format!(
            "a frame of {length} bytes exceeds the limit"
        )));
    }
    let mut payload = vec![0; length];
    stream.read_exact(&mut payload).await?;
    Ok((kind, payload.into()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::SystemTime;

    use sampan_pki::certificate::certificates_from_pem;

    use super::*;

    #[test]
    fn a_peer_needs_our_ca_and_cluster_id_but_no_right_clock() {
        let authority = || Authority::create("peer-ca", SystemTime::now()).unwrap();
        let (foreign, rotating) = (authority(), authority());
        let network = PeerNetwork::new(PeerAuthorities {
            signing: authority(),
            also_trusted: Some(rotating.certificate_pem().to_owned()),
        });
        network.identify("ours", 1).unwrap();
        let member = |authority: &Authority, cluster: &str, issued| {
            let identity = authority
                .issue(&LeafSpec::client("2a", &[cluster]), issued)
                .unwrap();
            network.authenticate(&certificates_from_pem(&identity.certificate_pem).unwrap())
        };
        let (own, now) = (&network.authorities().signing, SystemTime::now());
        assert_eq!(member(&rotating, "ours", now), Some(42));
        assert_eq!(member(own, "ours", now), Some(42));
        assert_eq!(
            member(own, "ours", now + Duration::from_secs(3 * 365 * 86_400)),
            Some(42)
        );
        assert_eq!(member(own, "before-the-reset", now), None);
        assert_eq!(member(&foreign, "ours", now), None);
        assert_eq!(network.authenticate(&[]), None);
    }

    #[test]
    fn a_peer_names_its_release_and_is_refused_below_the_floor() {
        let authorities = PeerAuthorities {
            signing: Authority::create("peer-ca", SystemTime::now()).unwrap(),
            also_trusted: None,
        };
        let (own, _) = authorities.issue("ours", 1).unwrap();
        let names = CertificateInfo::from_pem(&own.certificate_pem)
            .unwrap()
            .dns_names;
        assert_eq!(names, [format!("{}.release.sampan", Release::CURRENT)]);

        let mut spec = LeafSpec::client("2a", &["ours"]);
        spec.dns_names = vec!["0.7.release.sampan".to_owned()];
        let old = authorities.signing.issue(&spec, SystemTime::now()).unwrap();
        let check = |identity: &Identity| {
            check_release(&certificates_from_pem(&identity.certificate_pem).unwrap())
        };
        assert_eq!(check(&own), Ok(()));
        assert_eq!(check(&old), Err(TooOld(Release::new(0, 7))));
    }

    #[tokio::test]
    async fn an_oversized_frame_is_refused_before_it_is_read() {
        let error = read_frame(&mut &[0, 0x7f, 0, 0, 0][..]).await.unwrap_err();
        assert!(error.to_string().contains("exceeds the limit"), "{error}");
    }
}
