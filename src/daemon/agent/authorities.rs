//! Reloads the cluster's CAs on a node without restarting components, and reports the progress on its Node.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use sampan_client::{Client, Informers, Patch};
use sampan_cluster::ca_rotation::PublishedRotation;
use sampan_cluster::ca_rotation::node::NodeAuthorities;
use sampan_cluster::info::{self, ClusterInfo};
use sampan_cluster::servers::Servers;
use sampan_kubelet::volumes::token::TokenKey;
use sampan_net::CertificateChecker;
use sampan_pki::ServerPki;
use sampan_pki::rotation::Phase;
use sampan_types::keys;
use sampan_util::{Backoff, Shutdown, task};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
/// A Node that is deleted and registered again has lost its annotation.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// By then the enabled components have loaded their certificates.
const STARTUP: Duration = Duration::from_secs(30);

/// A node's source of the CAs.
#[derive(Clone)]
pub(super) enum AuthoritySource {
    OwnServer(watch::Receiver<Arc<ServerPki>>),
    Cluster { servers: Servers, cache: PathBuf },
}

/// The keys with which the kubelet verifies clients and tokens.
#[derive(Clone)]
pub(crate) struct KubeletKeys {
    pub(crate) client_ca: CertificateChecker,
    pub(crate) token_key: TokenKey,
}

struct Follower {
    node: String,
    client: Client,
    trust: NodeAuthorities,
    source: AuthoritySource,
    keys: KubeletKeys,
    started: Instant,
}

impl AuthoritySource {
    /// Follows until shutdown.
    pub(super) fn follow(
        &self,
        node: &str,
        membership: &super::Membership,
        cluster: &ClusterInfo,
        shutdown: &Shutdown,
    ) -> anyhow::Result<KubeletKeys> {
        let keys = KubeletKeys {
            client_ca: CertificateChecker::new(&cluster.client_authority)?,
            token_key: TokenKey::default(),
        };
        let follower = Follower {
            node: node.to_owned(),
            client: membership.kubelet.clone(),
            trust: membership.trust.clone(),
            source: self.clone(),
            keys: keys.clone(),
            started: Instant::now(),
        };
        let (latest, shutdown) = (watch::Sender::new(cluster.clone()), shutdown.clone());
        drop(task::spawn("follow-authorities", async move {
            tokio::select! {
                () = follower.learn(&latest, &shutdown) => {}
                () = follower.apply_each(latest.subscribe()) => {}
                () = shutdown.wait() => {}
            }
        }));
        Ok(keys)
    }
}

impl Follower {
    async fn learn(&self, latest: &watch::Sender<ClusterInfo>, shutdown: &Shutdown) {
        match self.source.clone() {
            AuthoritySource::OwnServer(mut pki) => loop {
                let current = Arc::clone(&pki.borrow_and_update());
                latest.send_modify(|info| {
                    *info = crate::ca_rotation::with_authorities(info.clone(), &current)
                });
                if pki.changed().await.is_err() {
                    return;
                }
            },
            AuthoritySource::Cluster { .. } => {
                let informers = Informers::new(self.client.clone(), shutdown.clone());
                info::follow(&informers, latest.clone());
                shutdown.wait().await;
            }
        }
    }

    async fn apply_each(&self, mut latest: watch::Receiver<ClusterInfo>) {
        loop {
            let info = latest.borrow_and_update().clone();
            let work = async {
                let mut failures = 0;
                while let Err(error) = self.apply(&info).await {
                    if failures % 12 == 8 {
                        tracing::warn!(
                            error = sampan_util::chain(&*error),
                            "cannot follow the CA rotation yet; retrying"
                        );
                    }
                    sleep(RETRY.delay(failures)).await;
                    failures += 1;
                }
                std::future::pending().await
            };
            tokio::select! {
                Ok(()) = latest.changed() => {}
                () = work => {}
            }
        }
    }

    /// Returns once there is nothing left to report.
    async fn apply(&self, info: &ClusterInfo) -> anyhow::Result<()> {
        let rotation = info.ca_rotation.as_ref();
        let signing = rotation.filter(|one| one.stage.phase >= Phase::Reissue);
        self.keys.client_ca.replace(&info.client_authority)?;
        match (&self.source, rotation) {
            (_, None) => {}
            (AuthoritySource::OwnServer(_), Some(rotation)) => self.trust.trust(rotation)?,
            (AuthoritySource::Cluster { servers, cache, .. }, Some(rotation)) => {
                self.trust
                    .trust_and_store(rotation, servers.known())
                    .await?;
                info::write_cache(cache, info);
            }
        }
        self.trust.require(rotation);
        self.keys
            .token_key
            .require(signing.map(|one| one.token_key_id.clone()));
        match rotation.filter(|one| one.stage.phase != Phase::Done) {
            Some(rotation) => self.report(rotation).await,
            None => Ok(()),
        }
    }

    async fn report(&self, rotation: &PublishedRotation) -> anyhow::Result<()> {
        let certificates = self.trust.outdated(self.started.elapsed() < STARTUP);
        let tokens = self.keys.token_key.outdated();
        anyhow::ensure!(
            certificates.is_empty() && tokens == 0,
            "the certificates {certificates:?} and {tokens} tokens of Pods are not reissued yet"
        );
        let annotations = json!({keys::CA_ROTATION: rotation.stage.to_string()});
        let patch = Patch::Merge(json!({"metadata": {"annotations": annotations}}));
        loop {
            self.client.patch::<Node>(None, &self.node, &patch).await?;
            sleep(REPORT_INTERVAL).await;
        }
    }
}
