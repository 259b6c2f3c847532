//! The running server's certificates: renewed before they expire, and reissued when its addresses change.

use std::net::{TcpStream, ToSocketAddrs};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use parking_lot::Mutex;
use sampan_apiserver::aggregation::Aggregation;
use sampan_apiserver::streams::Relay;
use sampan_cluster::renew::RenewalTask;
use sampan_config::Settings;
use sampan_net::{CertificateChecker, ServerIdentity, StreamExpiry};
use sampan_pki::kubeconfig::{Credentials, Kubeconfig, shares_authority};
use sampan_pki::rotation::Phase;
use sampan_pki::server::{ServerNames, ServerPki};
use sampan_pki::{TokenSigner, TokenVerifier, files};
use tokio::sync::watch;

use crate::node::NodeIdentity;

/// Timeout for probing the server in an existing kubeconfig.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The keys that authenticate clients and sign their tokens, shared with the API server. Clones share state.
#[derive(Clone)]
pub(crate) struct ApiKeys {
    pub(crate) client_ca: CertificateChecker,
    pub(crate) request_header_ca: CertificateChecker,
    pub(crate) token_signer: Arc<TokenSigner>,
    pub(crate) token_verifier: TokenVerifier,
    /// The CA that join tokens hash.
    pub(crate) server_ca: watch::Sender<String>,
    pub(crate) streams: StreamExpiry,
}

impl ApiKeys {
    pub(crate) fn new(pki: &ServerPki) -> anyhow::Result<Self> {
        Ok(Self {
            client_ca: CertificateChecker::new(&pki.trusted.client)?,
            request_header_ca: CertificateChecker::new(&pki.trusted.request_header)?,
            token_signer: Arc::clone(&pki.token_signer),
            token_verifier: pki.token_verifier.clone(),
            server_ca: watch::Sender::new(pki.server_ca.certificate_pem().to_owned()),
            streams: StreamExpiry::default(),
        })
    }

    fn replace(&self, pki: &ServerPki) -> anyhow::Result<()> {
        self.client_ca.replace(&pki.trusted.client)?;
        self.request_header_ca
            .replace(&pki.trusted.request_header)?;
        self.token_verifier.replace(&pki.token_verifier);
        self.token_signer.replace(&pki.token_signer);
        self.server_ca
            .send_replace(pki.server_ca.certificate_pem().to_owned());
        Ok(())
    }
}

/// The server's certificates, their consumers, and the inputs that determine their content. Clones share state.
#[derive(Clone)]
pub(crate) struct Certificates(Arc<Inner>);

struct Inner {
    settings: Settings,
    /// Locked throughout a renewal.
    node: Mutex<Option<NodeIdentity>>,
    current: watch::Sender<Arc<ServerPki>>,
    keys: ApiKeys,
    serving: Arc<ServerIdentity>,
    relay: Arc<Relay>,
    aggregation: Arc<Aggregation>,
}

impl Certificates {
    pub(crate) fn new(
        settings: &Settings,
        node: Option<&NodeIdentity>,
        (pki, keys): (&Arc<ServerPki>, &ApiKeys),
        serving: &Arc<ServerIdentity>,
        relay: &Arc<Relay>,
        aggregation: &Arc<Aggregation>,
    ) -> Self {
        Self(Arc::new(Inner {
            settings: settings.clone(),
            node: Mutex::new(node.cloned()),
            current: watch::Sender::new(Arc::clone(pki)),
            keys: keys.clone(),
            serving: Arc::clone(serving),
            relay: Arc::clone(relay),
            aggregation: Arc::clone(aggregation),
        }))
    }

    pub(crate) fn current(&self) -> Arc<ServerPki> {
        Arc::clone(&self.0.current.borrow())
    }

    pub(crate) fn serving(&self) -> Arc<ServerIdentity> {
        Arc::clone(&self.0.serving)
    }

    pub(crate) fn changes(&self) -> watch::Receiver<Arc<ServerPki>> {
        self.0.current.subscribe()
    }

    /// Updates the node's addresses; the serving certificate lists them when this returns.
    pub(crate) fn follow(&self, node: &NodeIdentity) -> anyhow::Result<()> {
        let mut known = self.0.node.lock();
        *known = Some(node.clone());
        drop(known);
        self.renew().map(|_| ())
    }

    /// The renewal task for these certificates.
    pub(crate) fn renewal_task(&self) -> RenewalTask {
        let own = self.clone();
        RenewalTask {
            name: "server".to_owned(),
            due: self.current().due_at().unwrap_or(SystemTime::UNIX_EPOCH),
            renew: Box::new(move || {
                let own = own.clone();
                Box::pin(async move { own.renew().map_err(|error| sampan_util::chain(&*error)) })
            }),
        }
    }

    /// Reissues and installs the certificates that are due; returns when the next one is due.
    pub(crate) fn renew(&self) -> anyhow::Result<SystemTime> {
        let node = self.0.node.lock();
        let (before, pki) = (
            self.current(),
            Arc::new(ensure(&self.0.settings, node.as_ref())?),
        );
        self.0.keys.replace(&pki)?;
        let has_retired = pki
            .stage
            .as_ref()
            .is_some_and(|stage| stage.phase >= Phase::Retire);
        if has_retired && pki.trusted != before.trusted {
            self.0.keys.streams.expire();
        }
        self.0.serving.replace(&pki.serving)?;
        let authorities = pki.kubelet_authorities(sampan_util::clock::plausible_now())?;
        self.0.relay.replace(&pki.kubelet_client, &authorities)?;
        let proxy = &pki.front_proxy_client;
        self.0.aggregation.replace_identity(proxy);
        self.0.current.send_replace(Arc::clone(&pki));
        if pki.stage.is_some() {
            sampan_cluster::token::ensure(&self.0.settings, pki.server_ca.certificate_pem())?;
        }
        write_kubeconfig(&self.0.settings, &pki)?;
        Ok(pki.due_at()?)
    }
}

/// Loads the server's PKI, and issues the certificates that are missing, due or have the wrong names.
pub(crate) fn ensure(
    settings: &Settings,
    node: Option<&NodeIdentity>,
) -> anyhow::Result<ServerPki> {
    let directory = settings.server_dir().join("tls");
    ServerPki::ensure(
        &directory,
        &names(settings, node),
        sampan_util::clock::plausible_now(),
    )
    .with_context(|| format!("cannot prepare the certificates in {}", directory.display()))
}

fn names(settings: &Settings, node: Option<&NodeIdentity>) -> ServerNames {
    let (mut dns_names, mut ips) = (Vec::new(), Vec::new());
    for name in &settings.tls_sans {
        match name.parse() {
            Ok(ip) => ips.push(ip),
            Err(_) => dns_names.push(name.clone()),
        }
    }
    ips.extend(crate::controlplane::advertised(settings, node));
    ips.extend(settings.bind_addresses.iter().copied());
    ips.extend(&settings.node_external_ips);
    ips.extend(settings.api_vip);
    ips.extend(settings.kubernetes_service_address());
    if let Some(node) = node {
        dns_names.push(node.name.clone());
        ips.extend(&node.ips);
    }
    ServerNames {
        dns_names,
        ips,
        cluster_domain: settings.cluster_domain.clone(),
        leaf_lifetime: Some(settings.certificate_lifetime),
    }
}

pub(crate) fn write_kubeconfig(settings: &Settings, pki: &ServerPki) -> anyhow::Result<()> {
    let text = Kubeconfig {
        name: "default",
        server: &settings.local_url(),
        authority_pem: &pki.trusted.server_bundle(),
        credentials: Credentials::Certificate(&pki.admin),
    }
    .render();
    let path = &settings.write_kubeconfig;
    if let Some(server) = other_cluster(path, &text, &settings.local_url()) {
        tracing::warn!(path = %path.display(), server,
            "the kubeconfig was not written: the file points to another cluster that is running; choose another path with --write-kubeconfig");
        return Ok(());
    }
    let group = crate::group::of_kubeconfig(settings)?;
    match write(path, &text, settings.write_kubeconfig_mode, group) {
        Ok(()) => Ok(()),
        // Without root the default path is not writable; the control plane works regardless.
        Err(error) if settings.disable_agent => {
            tracing::warn!(path = %path.display(), error = sampan_util::chain(&*error),
                "the kubeconfig was not written; choose another path with --write-kubeconfig");
            Ok(())
        }
        Err(error) => Err(error.context(format!("cannot write the kubeconfig {}", path.display()))),
    }
}

/// The running server in the kubeconfig at `path`, if it belongs to another cluster than the kubeconfig `text`.
#[expect(
    clippy::disallowed_methods,
    reason = "a kubeconfig that cannot be read serves no client"
)]
fn other_cluster(path: &Path, text: &str, own_url: &str) -> Option<String> {
    let there = std::fs::read_to_string(path).ok()?;
    let mut servers = other_servers(&there, text).filter(|server| *server != own_url);
    servers.find(|server| answers(server)).map(str::to_owned)
}

/// The servers of a kubeconfig that does not share a CA with `own`.
fn other_servers<'a>(text: &'a str, own: &str) -> impl Iterator<Item = &'a str> {
    fn values<'a>(text: &'a str, key: &'static str) -> impl Iterator<Item = &'a str> {
        let fields = text.lines().filter_map(|line| line.split_once(':'));
        let wanted = fields.filter(move |(name, _)| name.trim_start_matches(['-', ' ']) == key);
        wanted.map(|(_, value)| value.trim().trim_matches(['"', '\'']))
    }
    const AUTHORITY: &str = "certificate-authority-data";
    let is_own = values(text, AUTHORITY)
        .any(|one| values(own, AUTHORITY).any(|own| shares_authority(own, one)));
    values(text, "server").filter(move |_| !is_own)
}

/// Whether the URL's host accepts TCP connections.
fn answers(url: &str) -> bool {
    let Ok(url) = url.parse::<http::Uri>() else {
        return false;
    };
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    let addresses = (host, url.port_u16().unwrap_or(443)).to_socket_addrs();
    let mut addresses = addresses.into_iter().flatten();
    addresses.any(|address| TcpStream::connect_timeout(&address, PROBE_TIMEOUT).is_ok())
}

/// Whether the root cause is a full or read-only disk.
pub(crate) fn is_disk_full(error: &anyhow::Error) -> bool {
    let mut causes = error.chain();
    causes.any(|cause| {
        let cause = cause.downcast_ref::<std::io::Error>();
        cause.is_some_and(sampan_util::file::is_disk_full)
    })
}

fn write(path: &Path, text: &str, mode: u32, group: Option<u32>) -> anyhow::Result<()> {
    if let Some(folder) = path.parent() {
        std::fs::create_dir_all(folder).context("cannot create its directory")?;
    }
    files::write_atomic(path, text.as_bytes(), mode)?;
    match group {
        Some(_) => std::os::unix::fs::chown(path, None, group).context("cannot set its group"),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::io::Write as _;

    #[test]
    fn the_kubeconfig_of_another_cluster_stays_while_that_runs() {
        let folder = std::env::temp_dir().join(format!("sampan-others-{}", std::process::id()));
        let at = |name: &str, port| Settings {
            data_dir: folder.join(name),
            write_kubeconfig: folder.join("kubeconfig"),
            write_kubeconfig_mode: 0o600,
            https_listen_port: port,
            ..Settings::default()
        };
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let first = at("first", listener.local_addr().unwrap().port());
        let second = at("second", 1);
        let write = |settings: &Settings| {
            write_kubeconfig(settings, &ensure(settings, None).unwrap()).unwrap();
            std::fs::read_to_string(&settings.write_kubeconfig).unwrap()
        };
        let written = write(&first);
        assert!(written.contains(&first.local_url()));
        assert_eq!(write(&second), written);
        // The same cluster at another port, and back.
        let elsewhere = Settings {
            https_listen_port: 2,
            ..first.clone()
        };
        assert!(write(&elsewhere).contains(&elsewhere.local_url()));
        assert!(write(&first).contains(&first.local_url()));
        drop(listener);
        assert!(write(&second).contains(&second.local_url()));
        std::fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn a_full_disk_is_seen_through_all_layers() {
        let mut full = std::fs::File::options()
            .write(true)
            .open("/dev/full")
            .unwrap();
        let source = full.write_all(b"x").unwrap_err();
        let path = "/dev/full".into();
        let error = anyhow::Error::from(sampan_pki::Error::Write { path, source });
        assert!(is_disk_full(&error.context("cannot write the kubeconfig")));
        let folder = std::fs::write("/proc", "x").unwrap_err();
        assert!(!is_disk_full(&folder.into()));
    }
}
