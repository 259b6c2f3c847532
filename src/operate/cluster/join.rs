//! Joins a machine as a node: fetches the cluster's CA, verifies it against the token, and requests certificates.

pub mod access;
pub mod binding;
mod returning;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use parking_lot::{Mutex, MutexGuard};
use sampan_api::link::Link;
use sampan_api::user::well_known;
use sampan_client::{Client, Credentials, Error, HttpsTransport};
use sampan_net::path::ServerDialer;
use sampan_net::{ServerIdentity, Trust};
use sampan_pki::authority::is_signed_by;
use sampan_pki::certificate::certificates_from_pem;
use sampan_pki::files::{self, PUBLIC};
use sampan_pki::{Authority, CertificateInfo, Identity, JoinToken, LeafSpec};
use sampan_util::{Backoff, Shutdown, task};
use tokio::sync::Notify;

use crate::ca_rotation::node::{NodeAuthorities, is_of_cluster};
use crate::identity::{self, CertificateSpec, IdentityError, PendingRequest};
use crate::renew::RenewalTask;
use crate::servers::Servers;

const USER_AGENT: &str = concat!("sampan-agent/", env!("CARGO_PKG_VERSION"));
const AUTHORITY_FILE: &str = "server-ca.crt";
const SERVERS_FILE: &str = "servers.json";
/// Holds the reason why this machine has not joined yet; exists only while it waits.
pub(crate) const WAITING_FILE: &str = "waiting";
/// How long a component waits for its first certificate before it starts without.
const FIRST_CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(5);
/// Automatic approval takes less than this; a request that is still pending then is reported.
const APPROVAL_GRACE: Duration = Duration::from_secs(2);
/// How often a pending request is read, to notice what its watch hides: a token that is no longer valid.
const PENDING_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long a request for a certificate with addresses may be pending before one without them is requested.
const ADDRESS_APPROVAL_GRACE: Duration = Duration::from_secs(5);
const ADDRESS_RETRY: Duration = Duration::from_secs(3600);
const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));

#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("the server {server} did not answer: {source}")]
    Unreachable { server: String, source: Error },
    #[error(
        "the server {server} is not the one the token was made for (its CA has the hash {found}): \
         check --server, or copy the token again from <data-dir>/server/node-token"
    )]
    WrongCluster { server: String, found: String },
    #[error(
        "no token was given, and this machine has no valid cluster certificate: pass --token or --token-file \
         with the content of <data-dir>/server/node-token of the server"
    )]
    NoToken,
    #[error(
        "the server {server} does not accept the token: it is wrong, expired, deleted or revoked. Get another on the \
         server, with `sudo sampan token create`"
    )]
    TokenRefused { server: String },
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Pki(#[from] sampan_pki::Error),
    #[error(transparent)]
    Tls(#[from] sampan_net::tls::TlsError),
    #[error("the server answered {path} with no certificate")]
    NoAuthority { path: &'static str },
}

/// The inputs for joining a node.
#[derive(Clone)]
pub struct JoiningNode {
    pub server: String,
    /// May be absent once the node has certificates.
    pub token: Option<String>,
    pub node_name: String,
    /// The certificate directory.
    pub dir: PathBuf,
    pub link: Link,
}

/// A joined node's credentials, trusted CAs and servers.
#[derive(Clone)]
pub struct Membership {
    pub node: JoiningNode,
    /// The server CAs as they were at the start.
    pub authority_pem: String,
    pub trust: NodeAuthorities,
    pub kubelet: HttpsTransport,
    pub proxy: HttpsTransport,
    /// The kubelet's serving certificate. On the first start it is a placeholder that the cluster has not signed.
    pub serving: Arc<ServerIdentity>,
    pub servers: Servers,
    /// What a component presents until it has a certificate of its own.
    fallback: Credentials,
    /// The transports of the other components, by user name.
    components: Arc<Mutex<BTreeMap<String, HttpsTransport>>>,
    /// Held during a renewal by the pinned key, so that a return makes one request.
    returning: Arc<tokio::sync::Mutex<()>>,
}

/// A message that explains why a machine has not joined yet. `dir` is its certificate directory.
pub fn why_waiting(dir: &Path) -> Option<String> {
    files::read_optional(&dir.join(WAITING_FILE)).ok().flatten()
}

/// A hint for clock errors: boards without an RTC boot in the past. The TLS libraries report validity errors only as
/// text.
fn advice(error: &str) -> &'static str {
    match error.contains("certificate not valid yet") || error.contains("certificate expired") {
        true => "; is this machine's clock right? See `date`",
        false => "",
    }
}

/// A hint for a server that neither accepts nor refuses the connection. firewalld rejects with `EHOSTUNREACH` (113), and
/// ufw drops.
fn firewall_advice(error: &str) -> &'static str {
    if error.contains("(os error 113)") || error.contains("timed out") {
        "; if that machine is up, a firewall may block the port: run `sudo sampan check` there"
    } else {
        ""
    }
}

impl JoiningNode {
    /// Joins, or resumes the membership on disk, which needs no server. Waits for a server that is not up yet.
    pub async fn join(&self) -> Result<Membership, JoinError> {
        let servers = Servers::new(&self.server, &self.dir.join(SERVERS_FILE));
        let authority_pem = self.authority(AUTHORITY_FILE, "/cacerts").await?;
        let trust = NodeAuthorities::new(&self.dir, &authority_pem)?;
        let now = SystemTime::now();
        let kubelet_spec = identity::kubelet_client(&self.node_name);
        let kubelet_identity = match kubelet_spec.load(&self.dir, now)? {
            Some(identity) => identity,
            None => {
                let request = self.return_or_bootstrap(&trust, &kubelet_spec);
                self.or_expired(&kubelet_spec, request).await?
            }
        };
        let kubelet = self.transport(&trust, &Credentials::Certificate(kubelet_identity))?;
        let proxy_spec = identity::proxy_client();
        let proxy = match proxy_spec.load(&self.dir, now)? {
            Some(identity) => identity,
            None => {
                let client = Client::new(Arc::new(kubelet.clone()));
                let request = async { Ok(self.request_certificate(&client, &proxy_spec).await?) };
                self.or_expired(&proxy_spec, request).await?
            }
        };
        let serving = match identity::kubelet_serving(&self.node_name, &[]).load(&self.dir, now)? {
            Some(identity) => identity,
            None => self.unsigned(now)?,
        };
        servers.remember();
        self.note_answered();
        let fallback = Credentials::Certificate(proxy);
        let proxy = self.transport(&trust, &fallback)?;
        proxy.share_connection(&kubelet, well_known::KUBE_PROXY);
        Ok(Membership {
            node: self.clone(),
            proxy,
            trust,
            authority_pem,
            kubelet,
            serving: ServerIdentity::new(&serving)?,
            servers,
            fallback,
            components: Arc::default(),
            returning: Arc::default(),
        })
    }

    /// A certificate that has expired by this machine's clock may be valid by the cluster's. Either way the node has Pods to
    /// start, so it goes on with that one, and renews it while it runs.
    async fn or_expired(
        &self,
        spec: &CertificateSpec,
        request: impl Future<Output = Result<Identity, JoinError>>,
    ) -> Result<Identity, JoinError> {
        let Some(expired) = spec.load(&self.dir, SystemTime::UNIX_EPOCH)? else {
            return request.await;
        };
        let problem = match tokio::time::timeout(FIRST_CERTIFICATE_TIMEOUT, request).await {
            // The node's name may belong to another machine by now.
            Ok(decided @ (Ok(_) | Err(JoinError::Identity(IdentityError::Denied { .. })))) => {
                return decided;
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no server has renewed it yet".to_owned(),
        };
        tracing::error!(
            certificate = spec.name,
            problem,
            "the certificate has expired, or this machine's clock is ahead (see `date`); starting anyway"
        );
        Ok(expired)
    }

    /// A placeholder until the cluster has signed. A node that waited could not report its address, without which the
    /// cluster does not sign.
    fn unsigned(&self, now: SystemTime) -> Result<Identity, sampan_pki::Error> {
        let spec = LeafSpec::server(&self.node_name, vec![self.node_name.clone()], vec![]);
        Authority::create("not signed yet", now)?.issue(&spec, now)
    }

    fn transport(
        &self,
        authority: &NodeAuthorities,
        who: &Credentials,
    ) -> Result<HttpsTransport, JoinError> {
        let servers = Servers::new(&self.server, &self.dir.join(SERVERS_FILE)).known();
        self.transport_to(servers, authority.servers(), who)
    }

    fn transport_to(
        &self,
        servers: Vec<String>,
        trust: Trust,
        who: &Credentials,
    ) -> Result<HttpsTransport, JoinError> {
        let is_metered = self.link == Link::Metered;
        let dialer = Arc::new(ServerDialer { is_metered });
        HttpsTransport::with_servers(servers, trust, who, USER_AGENT, dialer)
            .map_err(|source| self.unreachable(source))
    }

    fn unreachable(&self, source: Error) -> JoinError {
        JoinError::Unreachable {
            server: self.server.clone(),
            source,
        }
    }

    /// The CA from disk, or else from the server. It is not used until it is verified against the token.
    async fn authority(&self, file: &str, path: &'static str) -> Result<String, JoinError> {
        let token = self.token.as_deref().map(JoinToken::parse).transpose()?;
        let kept = self.dir.join(file);
        let mut stored = files::read_optional(&kept)?;
        if let Some(Err(error)) = stored.as_deref().map(certificates_from_pem) {
            // Without a hash, any server could take the place of the one that this node has joined.
            if token
                .as_ref()
                .is_none_or(|token| token.authority_hash.is_none())
            {
                let remedy = "Copy server/tls/server-ca.crt from a server, or pass a token that starts with K10";
                return Err(error.in_identity(&kept, remedy).into());
            }
            tracing::warn!(path = %kept.display(), %error, "the cluster's CA certificate is damaged; fetching it again");
            stored = None;
        }
        if let Some(pem) = stored {
            if let Some(token) = &token
                && !is_of_cluster(token, &pem, &self.server, &self.dir).await
            {
                self.vouch(token, &pem)?;
            }
            return Ok(pem);
        }
        // Without a token the CA cannot be verified.
        let token = token.ok_or(JoinError::NoToken)?;
        let pem = self.fetch(path).await?;
        self.vouch(&token, &pem)?;
        if token.authority_hash.is_none() {
            tracing::warn!(
                "the token carries no hash of the cluster's CA, so the server cannot be verified on this first contact"
            );
        }
        save(&self.dir, &kept, &pem)?;
        Ok(pem)
    }

    fn vouch(&self, token: &JoinToken, pem: &str) -> Result<(), JoinError> {
        if token.trusts(pem) {
            return Ok(());
        }
        Err(JoinError::WrongCluster {
            server: self.server.clone(),
            found: sampan_pki::join::authority_hash(pem),
        })
    }

    /// Fetches the certificate at a public path. Retries with back-off while the server is unreachable, since machines
    /// boot in any order. The server is not verified, so the caller must check the result against the token.
    async fn fetch(&self, path: &'static str) -> Result<String, JoinError> {
        let servers = vec![self.server.clone()];
        let transport = self.transport_to(servers, Trust::Anything, &Credentials::Anonymous)?;
        let mut failures = 0;
        loop {
            match transport.get_path(path).await {
                Ok(body) => {
                    let pem = String::from_utf8_lossy(&body).into_owned();
                    return if pem.contains("BEGIN CERTIFICATE") {
                        Ok(pem)
                    } else {
                        Err(JoinError::NoAuthority { path })
                    };
                }
                Err(source @ Error::Api(_)) => return Err(self.unreachable(source)),
                Err(error) => {
                    self.wait(failures, &error).await;
                    failures += 1;
                }
            }
        }
    }

    async fn wait(&self, failures: u32, error: &Error) {
        if failures.is_multiple_of(10) {
            tracing::info!(server = %self.server, %error, "waiting for the server");
            let error = error.to_string();
            let why = format!(
                "waiting for the server {}: {error}{}{}",
                self.server,
                advice(&error),
                firewall_advice(&error)
            );
            self.note_waiting(&why);
        }
        tokio::time::sleep(RETRY.delay(failures)).await;
    }

    /// For `sampan check` and `sampan status`.
    fn note_waiting(&self, why: &str) {
        let path = self.dir.join(WAITING_FILE);
        if let Err(error) = files::write_atomic(&path, why.as_bytes(), PUBLIC) {
            tracing::debug!(%error, "failed to record why this machine waits");
        }
    }

    /// Removes the waiting file.
    fn note_answered(&self) {
        // The file exists only if the node had to wait.
        let _gone = std::fs::remove_file(self.dir.join(WAITING_FILE));
    }

    /// Requests a certificate. Retries while the server is unreachable, or cannot be verified because this machine's
    /// clock is wrong.
    async fn request_certificate(
        &self,
        client: &Client,
        spec: &CertificateSpec,
    ) -> Result<Identity, IdentityError> {
        let (mut failures, mut first_response) = (0, None);
        let mut may_pass = |error: &Error| {
            let Some(status) = error.status() else {
                return true;
            };
            let since = first_response.get_or_insert_with(tokio::time::Instant::now);
            is_transient(status.code, since.elapsed())
        };
        loop {
            match self.request_until_decided(client, spec, None).await {
                Err(IdentityError::Request { source, .. }) if may_pass(&source) => {
                    self.wait(failures, &source).await;
                    failures += 1;
                }
                answered => {
                    // Also reached later, by a node that has already joined.
                    self.note_answered();
                    return answered;
                }
            }
        }
    }

    /// Waits for approval without a limit. A request that is deleted meanwhile, as pending ones are after a day, is sent
    /// again.
    async fn request_until_decided(
        &self,
        client: &Client,
        spec: &CertificateSpec,
        mut earlier: Option<PendingRequest>,
    ) -> Result<Identity, IdentityError> {
        loop {
            let pending = match earlier.take() {
                Some(pending) => pending,
                None => identity::submit(client, spec, &self.dir).await?,
            };
            tokio::select! {
                issued = pending.issued(client, spec, &self.dir) => return issued,
                deleted = self.report_until_deleted(client, &pending.name) => {
                    deleted.map_err(|source| spec.request(source))?;
                }
            }
        }
    }

    /// Reports what a pending request waits for. Fails when the server stops accepting our credentials.
    async fn report_until_deleted(&self, client: &Client, name: &str) -> Result<(), Error> {
        tokio::time::sleep(APPROVAL_GRACE).await;
        let mut reported = String::new();
        loop {
            let why = match client.get::<CertificateSigningRequest>(None, name).await {
                Ok(request) => why_pending(name, &request),
                Err(error) if error.is_not_found() => return Ok(()),
                Err(error) if is_unauthorized(&error) => return Err(error),
                Err(error) => format!("waiting for the server {}: {error}", self.server),
            };
            if why != reported {
                tracing::warn!("{why}");
                self.note_waiting(&why);
                reported = why;
            }
            tokio::time::sleep(PENDING_CHECK_INTERVAL).await;
        }
    }

    fn token_client(&self, authority: &NodeAuthorities) -> Result<Client, JoinError> {
        let token = self.token.as_deref().ok_or(JoinError::NoToken)?;
        let password = JoinToken::parse(token)?.password;
        let transport = self.transport(authority, &Credentials::Token(password))?;
        Ok(Client::new(Arc::new(transport)))
    }

    /// Requests a certificate with the token: the first one, or the next one of a node that was offline for too long.
    async fn bootstrap(
        &self,
        authority: &NodeAuthorities,
        spec: &CertificateSpec,
    ) -> Result<Identity, JoinError> {
        let client = self.token_client(authority)?;
        self.request_certificate(&client, spec)
            .await
            .map_err(|error| match error {
                IdentityError::Request { source, .. } if is_unauthorized(&source) => {
                    JoinError::TokenRefused {
                        server: self.server.clone(),
                    }
                }
                other => other.into(),
            })
    }
}

impl Membership {
    /// The transport of a component's user, whose certificate is requested if missing and renewed until `shutdown`.
    ///
    /// An agent must start even if its server is down. Until the certificate is issued, the transport therefore acts as
    /// `system:kube-proxy`, whose certificate every agent has.
    pub async fn component(
        &self,
        user: &str,
        shutdown: &Shutdown,
    ) -> Result<HttpsTransport, JoinError> {
        if user == well_known::KUBE_PROXY {
            return Ok(self.proxy.clone());
        }
        let spec = identity::component_client(user);
        let (transport, is_missing) = {
            // Locked from the load on, so that a certificate that is bound meanwhile reaches this transport.
            let mut components = self.components();
            let stored = spec.load(&self.node.dir, SystemTime::now())?;
            // A component that was idle during a CA rotation still has a certificate of the old CA.
            let stored = stored.filter(|_| !self.trust.is_outdated(&spec.name));
            let is_missing = stored.is_none();
            let credentials =
                stored.map_or_else(|| self.fallback.clone(), Credentials::Certificate);
            let transport = self.node.transport(&self.trust, &credentials)?;
            transport.share_connection(&self.kubelet, user);
            components.insert(user.to_owned(), transport.clone());
            (transport, is_missing)
        };
        let issued = Arc::new(Notify::new());
        let (install, notify) = (as_client(transport.clone()), Arc::clone(&issued));
        let apply: Apply = Arc::new(move |new| install(new).inspect(|()| notify.notify_one()));
        let renewing = self
            .trust
            .run_renewals(vec![self.renewal_task(spec, apply)], shutdown.clone());
        drop(task::spawn("renew-certificate", renewing));
        let wait = tokio::time::timeout(FIRST_CERTIFICATE_TIMEOUT, issued.notified());
        if is_missing && wait.await.is_err() {
            tracing::info!(
                user,
                "no certificate yet; using that of kube-proxy meanwhile"
            );
        }
        Ok(transport)
    }

    /// Every transport that talks to the cluster's servers.
    pub fn transports(&self) -> Vec<HttpsTransport> {
        let mut all = vec![self.kubelet.clone(), self.proxy.clone()];
        all.extend(self.components().values().cloned());
        all
    }

    fn components(&self) -> MutexGuard<'_, BTreeMap<String, HttpsTransport>> {
        self.components.lock()
    }

    /// The renewal tasks of the node's certificates, for these addresses.
    pub fn renewals(&self, ips: &[IpAddr]) -> Vec<RenewalTask> {
        let node = &self.node.node_name;
        let (kubelet, proxy) = (self.kubelet.clone(), self.proxy.clone());
        let serving = Arc::clone(&self.serving);
        let as_server: Apply = Arc::new(move |identity| {
            let replaced = serving.replace(identity);
            replaced.map_err(|error| error.to_string())
        });
        vec![
            self.renewal_task(identity::kubelet_client(node), as_client(kubelet)),
            self.renewal_task(identity::proxy_client(), as_client(proxy)),
            self.renewal_task(identity::kubelet_serving(node, ips), as_server),
        ]
    }

    /// The identity on disk, unless it has expired or was signed while the cluster's clock was ahead.
    fn load_current(&self, spec: &CertificateSpec) -> Option<Identity> {
        let now = SystemTime::now();
        let identity = spec.load(&self.node.dir, now).ok()??;
        let info = CertificateInfo::from_pem(&identity.certificate_pem).ok()?;
        (!info.is_from_future(now)).then_some(identity)
    }

    fn renewal_task(&self, spec: CertificateSpec, apply: Apply) -> RenewalTask {
        let known = self.load_current(&spec);
        // A serving certificate from the server CA, which once signed for kubelets too, would let the node impersonate
        // the API server.
        let known = known.filter(|identity| {
            let is_server = spec.usages.contains(&identity::SERVER_AUTH);
            !is_server || !is_signed_by(&identity.certificate_pem, &self.authority_pem)
        });
        let membership = self.clone();
        RenewalTask {
            name: spec.name.clone(),
            due: known.map_or(SystemTime::UNIX_EPOCH, |identity| spec.due_at(&identity)),
            renew: Box::new(move || {
                let (membership, spec) = (membership.clone(), spec.clone());
                let apply = Arc::clone(&apply);
                Box::pin(async move { membership.renew_and_apply(&spec, &apply).await })
            }),
        }
    }

    /// Returns when the certificate is due next.
    ///
    /// The cluster signs no address that another node has too, as nodes behind different NATs may. The API server needs
    /// only the node's name, so a certificate without addresses is used meanwhile.
    async fn renew_and_apply(
        &self,
        spec: &CertificateSpec,
        apply: &Apply,
    ) -> Result<SystemTime, String> {
        let install = |spec: &CertificateSpec, renewed: Result<Identity, JoinError>| {
            let identity = renewed.map_err(|error| error.to_string())?;
            apply(&identity)?;
            Ok(spec.due_at(&identity))
        };
        let mut full = std::pin::pin!(self.renew(spec));
        if spec.subject.ips.is_empty() {
            return install(spec, full.await);
        }
        if let Ok(renewed) = tokio::time::timeout(ADDRESS_APPROVAL_GRACE, &mut full).await {
            return install(spec, renewed);
        }
        let mut by_name = spec.clone();
        by_name.subject.ips.clear();
        let stand_in = install(&by_name, self.renew(&by_name).await);
        install(spec, full.await).or_else(|error: String| {
            let due = stand_in?;
            tracing::info!(
                error,
                "the kubelet's certificate has no addresses; does another node have the same?"
            );
            Ok(due.min(SystemTime::now() + ADDRESS_RETRY))
        })
    }

    /// Renews as the node itself. If its own certificate has expired, renews that one by its pinned key, or else with the
    /// token. Those are valid for no other.
    async fn renew(&self, spec: &CertificateSpec) -> Result<Identity, JoinError> {
        let client = Client::new(Arc::new(self.kubelet.clone()));
        let newcomer = &self.node;
        let renewed = if spec.keeps_key && self.load_current(spec).is_none() {
            self.renew_by_key().await
        } else {
            identity::request(&client, spec, &newcomer.dir).await
        };
        match renewed {
            Err(IdentityError::Request { source, .. })
                if is_unauthorized(&source) && newcomer.token.is_some() && spec.keeps_key =>
            {
                newcomer.bootstrap(&self.trust, spec).await
            }
            other => Ok(other?),
        }
    }
}

/// Installs a new identity.
type Apply = Arc<dyn Fn(&Identity) -> Result<(), String> + Send + Sync>;

fn as_client(transport: HttpsTransport) -> Apply {
    Arc::new(move |identity| {
        let credentials = Credentials::Certificate(identity.clone());
        let replaced = transport.replace_credentials(&credentials);
        replaced.map_err(|error| error.to_string())
    })
}

fn why_pending(name: &str, request: &CertificateSigningRequest) -> String {
    let mut conditions = request
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    match conditions.any(|condition| condition.type_ == "Approved") {
        true => sampan_reasons::status::AWAITS_SIGNATURE.format([&name]),
        false => sampan_reasons::status::AWAITS_APPROVAL.format([&name, &name]),
    }
}

/// A new server serves requests before it has created its roles, and a server without a quorum cannot write.
fn is_transient(code: u16, since_first_response: Duration) -> bool {
    match code {
        403 => since_first_response < Duration::from_secs(30),
        429 | 500.. => true,
        _ => false,
    }
}

fn is_unauthorized(error: &Error) -> bool {
    error.status().is_some_and(|status| status.code == 401)
}

fn save(dir: &Path, path: &Path, pem: &str) -> Result<(), JoinError> {
    files::create_private_dir(dir)?;
    files::write_atomic(path, pem.as_bytes(), PUBLIC)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn newcomer(name: &str, token: Option<String>) -> JoiningNode {
        let dir = std::env::temp_dir().join(format!("sampan-join-{name}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&dir);
        JoiningNode {
            link: Link::Lan,
            // Nothing listens there.
            server: "https://127.0.0.1:9".to_owned(),
            token,
            node_name: "n".to_owned(),
            dir,
        }
    }

    #[test]
    fn a_server_that_is_starting_is_asked_again() {
        let (early, late) = (Duration::from_secs(1), Duration::from_secs(60));
        assert!(is_transient(403, early) && is_transient(503, late));
        assert!(!is_transient(403, late) && !is_transient(401, early));
    }

    #[tokio::test(start_paused = true)]
    async fn a_firewall_is_suspected_unless_the_server_refuses() {
        let node = newcomer("firewall", None);
        std::fs::create_dir_all(&node.dir).unwrap();
        for (cause, is_suspected) in [
            (std::io::Error::from_raw_os_error(113), true),
            (std::io::ErrorKind::TimedOut.into(), true),
            (std::io::Error::from_raw_os_error(111), false),
        ] {
            node.wait(0, &Error::Unreachable(cause.to_string())).await;
            let why = std::fs::read_to_string(node.dir.join(WAITING_FILE)).unwrap();
            assert_eq!(why.contains("firewall"), is_suspected, "{why}");
        }
        std::fs::remove_dir_all(&node.dir).unwrap();
    }

    #[tokio::test]
    async fn nothing_is_believed_without_a_token() {
        let newcomer = newcomer("none", None);
        let joined = tokio::time::timeout(Duration::from_secs(5), newcomer.join());
        let refused = joined.await.unwrap().err().unwrap();
        assert!(matches!(refused, JoinError::NoToken), "{refused}");
        assert!(!newcomer.dir.join(AUTHORITY_FILE).exists());
    }

    #[tokio::test]
    async fn a_clock_beyond_its_certificates_stops_no_node_that_has_joined() {
        let newcomer = newcomer("ahead", None);
        let long_ago = SystemTime::now() - 2 * sampan_pki::authority::LEAF_LIFETIME;
        let authority = Authority::create("ca", long_ago).unwrap();
        let dir = &newcomer.dir;
        save(dir, &dir.join(AUTHORITY_FILE), authority.certificate_pem()).unwrap();
        for (file, user, groups) in [
            ("client-kubelet", "system:node:n", &[well_known::NODES][..]),
            ("client-kube-proxy", well_known::KUBE_PROXY, &[]),
        ] {
            let spec = LeafSpec::client(user, groups);
            authority.ensure_leaf(dir, file, &spec, long_ago).unwrap();
        }
        let membership = newcomer.join().await.unwrap();
        assert_eq!(why_waiting(dir), None);
        assert_eq!(membership.renewals(&[])[0].due, SystemTime::UNIX_EPOCH);
        std::fs::remove_dir_all(dir).unwrap();
    }

    #[tokio::test]
    async fn why_a_machine_waits_is_told_until_somebody_answers() {
        let newcomer = newcomer("waits", None);
        let error = Error::Malformed("certificate not valid yet".to_owned());
        newcomer.wait(0, &error).await;
        let why = why_waiting(&newcomer.dir).unwrap();
        assert!(why.contains("clock"), "{why}");
        newcomer.note_answered();
        assert_eq!(why_waiting(&newcomer.dir), None);
        std::fs::remove_dir_all(&newcomer.dir).unwrap();
    }

    #[tokio::test]
    async fn the_token_is_held_against_what_was_kept_too() {
        let [own, other] = ["own", "other"].map(|name| {
            let authority = Authority::create(name, SystemTime::now()).unwrap();
            authority.certificate_pem().to_owned()
        });
        let token = JoinToken::new(&own, "node", "x").format();
        let mut newcomer = newcomer("kept", Some(token));
        let path = newcomer.dir.join(AUTHORITY_FILE);
        save(&newcomer.dir, &path, &other).unwrap();
        let refused = newcomer.join().await.err().unwrap();
        assert!(
            matches!(refused, JoinError::WrongCluster { .. }),
            "{refused}"
        );
        save(&newcomer.dir, &path, &own).unwrap();
        let kept = newcomer.authority(AUTHORITY_FILE, "/cacerts").await;
        assert_eq!(kept.unwrap(), own);

        // A bare password cannot verify a CA that is fetched again.
        newcomer.token = Some("x".to_owned());
        save(&newcomer.dir, &path, &own[..own.len() / 2]).unwrap();
        let refused = newcomer.join().await.err().unwrap().to_string();
        assert!(refused.starts_with(path.to_str().unwrap()), "{refused}");
        std::fs::remove_dir_all(&newcomer.dir).unwrap();
    }
}
