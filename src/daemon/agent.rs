//! A node: runs the node components of the [component table](crate::components).
//!
//! An agent and the node of a server run the same components; they differ only in how they reach the API. The components
//! run in rounds: a new round starts when the node's addresses or the server's settings for nodes change. The container
//! runtime and all containers keep running across rounds.

mod authorities;
mod former_addresses;
pub(crate) mod membership;
mod offline;
pub(crate) mod offline_store;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::Context;
use futures_util::future::BoxFuture;
use ipnet::IpNet;
use sampan_api::link::Link;
use sampan_client::{Client, Informers};
use sampan_cluster::info::{self, ClusterInfo};
use sampan_cluster::join::JoiningNode;
use sampan_config::Settings;
use sampan_data_dir::CLUSTER_FILE;
use sampan_host::Journal;
use sampan_kubelet::runtime::images::Imported;
use sampan_network::Network;
use sampan_network::cni::server::FormerAddressLookup;
use sampan_util::inotify::FileWatcher;
use sampan_util::{ComponentSupervisor, Shutdown};
use tokio::sync::{Notify, SetOnce, watch};

use self::authorities::{AuthoritySource, KubeletKeys};
use self::membership::Membership;
use self::offline::CachingTransport;
use self::offline_store::OfflineStore;
use crate::addresses::AddressWatcher;
use crate::components::{self, Disabled, Host, SharedRuntime};
use crate::controlplane::ControlPlane;
use crate::node::NodeIdentity;
use crate::{notify, parts};

/// How long the components of a round may take to stop.
const ROUND_END_TIMEOUT: Duration = Duration::from_secs(5);
const DEFAULT_RESOLV_CONF: &str = "/etc/resolv.conf";

/// What the node components of one round share.
pub(crate) struct NodeHost {
    pub(crate) settings: Settings,
    pub(crate) identity: NodeIdentity,
    pub(crate) cluster: ClusterInfo,
    pub(crate) disabled: Disabled,
    pub(crate) membership: Arc<Membership>,
    pub(crate) kubelet_keys: KubeletKeys,
    pub(crate) journal: Journal,
    pub(crate) parts: ComponentSupervisor,
    pub(crate) watcher: FileWatcher,
    pub(crate) runtime: Arc<SharedRuntime>,
    /// The images that came from archives.
    pub(crate) imported: watch::Sender<Imported>,
    /// Never set if the pod network is disabled.
    pub(crate) network: SetOnce<Network>,
    pub(crate) network_health: sampan_network::Health,
    pub(crate) local_nodes: sampan_client::site::LocalNodes,
    pub(crate) network_policy: sampan_network::policy::Enforcer,
    pub(crate) ingress_metrics: Arc<sampan_ingress::metrics::Metrics>,
    /// What a remote node's uplink has carried this month, once that is known.
    pub(crate) monthly_bytes: watch::Sender<Option<u64>>,
    /// Makes the kubelet update the Node's status now.
    pub(crate) readiness_changed: Arc<Notify>,
    /// In this or an earlier round.
    pub(crate) kubelet_has_run: Arc<AtomicBool>,
    pub(crate) process_shutdown: Shutdown,
    offline: Option<Arc<OfflineStore>>,
    round: Shutdown,
}

impl NodeHost {
    pub(crate) fn has_offline_cache(&self) -> bool {
        self.offline.is_some()
    }

    /// `None` without an offline cache. Pods then start only with a server, which publishes their new addresses.
    pub(crate) fn former_addresses(&self) -> Option<FormerAddressLookup> {
        let store = self.offline.clone()?;
        Some(Box::new(move |uid| {
            former_addresses::find(&store.own_pods(), uid)
        }))
    }

    pub(crate) fn cluster_cidrs(&self) -> anyhow::Result<Vec<IpNet>> {
        parse_cidrs(&self.cluster.cluster_cidrs)
    }

    pub(crate) fn service_cidrs(&self) -> anyhow::Result<Vec<IpNet>> {
        parse_cidrs(&self.cluster.service_cidrs)
    }

    pub(crate) fn cluster_dns(&self) -> Vec<IpAddr> {
        let addresses = self.cluster.cluster_dns.iter();
        addresses.filter_map(|text| text.parse().ok()).collect()
    }

    pub(crate) fn resolv_conf(&self) -> PathBuf {
        let given = self.settings.resolv_conf.clone();
        given.unwrap_or_else(|| PathBuf::from(DEFAULT_RESOLV_CONF))
    }

    /// A client that bypasses the offline cache, for a component that serves nothing and must not act on old state.
    pub(crate) async fn uncached_client(&self, user: Option<String>) -> anyhow::Result<Client> {
        match user {
            None => Ok(self.membership.kubelet.clone()),
            Some(user) => self.membership.client(&user, &self.round).await,
        }
    }
}

impl Host for NodeHost {
    fn settings(&self) -> &Settings {
        &self.settings
    }

    fn parts(&self) -> &ComponentSupervisor {
        &self.parts
    }

    fn plane(&self) -> Option<&ControlPlane> {
        None
    }

    fn client(&self, user: Option<String>) -> BoxFuture<'_, anyhow::Result<Client>> {
        Box::pin(async move {
            let is_kubelet = user.is_none();
            let client = self.uncached_client(user).await?;
            Ok(match &self.offline {
                Some(store) => CachingTransport::wrap(&client, store, is_kubelet),
                None => client,
            })
        })
    }
}

fn parse_cidrs(texts: &[String]) -> anyhow::Result<Vec<IpNet>> {
    let parse = |text: &String| text.parse().with_context(|| format!("invalid CIDR {text}"));
    texts.iter().map(parse).collect()
}

pub(crate) fn link_of(settings: &Settings) -> Link {
    Link::from_label(Some(settings.link.name()))
}

/// The one journal of this process.
pub(crate) fn open_journal(settings: &Settings) -> anyhow::Result<Journal> {
    let agent_dir = settings.agent_dir();
    sampan_pki::files::create_private_dir(&agent_dir)?;
    Ok(Journal::open(agent_dir.join("host-journal"))?)
}

/// Runs a node that joins a remote server.
pub(crate) async fn run(
    settings: Settings,
    node: NodeIdentity,
    shutdown: Shutdown,
) -> anyhow::Result<()> {
    let parts = ComponentSupervisor::default();
    parts::follow(&parts, &settings.data_dir, &shutdown)?;
    let newcomer = JoiningNode {
        server: settings
            .server
            .clone()
            .context("an agent needs --server, the URL of a server to join")?,
        token: sampan_cluster::token::given(&settings)?,
        node_name: node.name.clone(),
        dir: settings.agent_dir().join("tls"),
        link: link_of(&settings),
    };
    let joined = tokio::select! {
        joined = newcomer.join() => joined?,
        () = shutdown.wait() => return Ok(()),
    };
    crate::data_location::record_held(&settings.data_dir);
    let cache = settings.agent_dir().join(CLUSTER_FILE);
    let authorities = AuthoritySource::Cluster {
        servers: joined.servers.clone(),
        cache: cache.clone(),
    };
    let membership = Membership::remote(joined);
    let cluster = tokio::select! {
        learned = info::learn(&membership.kubelet, &cache) => learned?,
        () = shutdown.wait() => return Ok(()),
    };
    tracing::info!(server = %newcomer.server, node = %node.name, "joined");
    parts::record_failures(&parts, membership.kubelet.clone(), Some(&node.name));
    notify::notify("READY=1");
    let rounds = Rounds {
        journal: open_journal(&settings)?,
        settings: &settings,
        membership: Arc::new(membership),
        authorities,
        cluster_cache: Some(cache),
        offline: offline_store(&settings, true, &shutdown)?,
        parts,
    };
    rounds.run(node, cluster, shutdown).await
}

/// Starts writing the offline cache, or deletes it if it is disabled or not needed.
fn offline_store(
    settings: &Settings,
    can_lose_api: bool,
    shutdown: &Shutdown,
) -> anyhow::Result<Option<Arc<OfflineStore>>> {
    let mut kubelet = sampan_kubelet::Settings::new("", settings.agent_dir());
    sampan_kubelet::arguments::apply(&mut kubelet, &settings.kubelet_args)?;
    let root = settings.agent_dir().join(offline_store::DIRECTORY);
    if !kubelet.offline_cache || !can_lose_api {
        if let Err(error) = std::fs::remove_dir_all(&root)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(path = %root.display(), %error, "cannot delete the offline cache");
        }
        return Ok(None);
    }
    let store = OfflineStore::new(root);
    sampan_util::task::spawn("offline-cache", Arc::clone(&store).run(shutdown.clone()));
    Ok(Some(store))
}

/// Runs the node of a server, in the same process.
pub(crate) async fn run_beside(
    settings: &Settings,
    plane: &Arc<ControlPlane>,
    node: NodeIdentity,
    journal: Journal,
    parts: ComponentSupervisor,
    shutdown: Shutdown,
) -> anyhow::Result<()> {
    let cluster = plane.cluster_info(settings)?;
    let rounds = Rounds {
        settings,
        membership: Arc::new(Membership::in_process(settings, plane, &node)?),
        authorities: AuthoritySource::OwnServer(plane.certificates.changes()),
        cluster_cache: None,
        offline: offline_store(settings, plane.datastore.member().is_some(), &shutdown)?,
        journal,
        parts,
    };
    rounds.run(node, cluster, shutdown).await
}

/// The state that persists across rounds.
struct Rounds<'a> {
    settings: &'a Settings,
    membership: Arc<Membership>,
    authorities: AuthoritySource,
    /// `None` on a server, whose cluster settings cannot change while it runs.
    cluster_cache: Option<PathBuf>,
    /// `None` on a single server, which always has its API.
    offline: Option<Arc<OfflineStore>>,
    journal: Journal,
    parts: ComponentSupervisor,
}

impl Rounds<'_> {
    async fn run(
        &self,
        identity: NodeIdentity,
        cluster: ClusterInfo,
        shutdown: Shutdown,
    ) -> anyhow::Result<()> {
        let _claim = crate::node_claim::claim()?;
        let runtime = Arc::new(SharedRuntime::default());
        let result = self.repeat(identity, cluster, &runtime, &shutdown).await;
        shutdown.trigger();
        runtime.ended().await;
        result
    }

    async fn repeat(
        &self,
        mut identity: NodeIdentity,
        mut cluster: ClusterInfo,
        runtime: &Arc<SharedRuntime>,
        shutdown: &Shutdown,
    ) -> anyhow::Result<()> {
        let watcher = FileWatcher::new().context("cannot watch files")?;
        let mut addresses = AddressWatcher::follow(!self.settings.node_ips.is_empty());
        let kubelet_has_run = Arc::new(AtomicBool::new(false));
        let kubelet_keys =
            self.authorities
                .follow(&identity.name, &self.membership, &cluster, shutdown)?;
        loop {
            crate::placeholder::follow(&identity.ips, &self.journal)?;
            let round = shutdown.child();
            self.membership.maintain(self.settings, &identity, &round)?;
            let host = Arc::new(NodeHost {
                settings: self.settings.clone(),
                identity: identity.clone(),
                cluster: cluster.clone(),
                disabled: Disabled::of(self.settings)?.with_cluster(&cluster.disabled),
                membership: Arc::clone(&self.membership),
                kubelet_keys: kubelet_keys.clone(),
                journal: self.journal.clone(),
                parts: self.parts.clone(),
                watcher: watcher.clone(),
                runtime: Arc::clone(runtime),
                imported: watch::Sender::new(None),
                network: SetOnce::new(),
                network_health: sampan_network::Health::default(),
                local_nodes: sampan_client::site::LocalNodes::new(&identity.name),
                network_policy: sampan_network::policy::Enforcer::default(),
                ingress_metrics: Arc::default(),
                monthly_bytes: watch::Sender::new(None),
                readiness_changed: Arc::default(),
                kubelet_has_run: Arc::clone(&kubelet_has_run),
                process_shutdown: shutdown.clone(),
                offline: self.offline.clone(),
                round: round.clone(),
            });
            let mut running = Box::pin(components::run_node(host.clone(), round.clone()));
            tokio::select! {
                ended = &mut running => return ended,
                ips = addresses.changed(&host.identity.ips) => {
                    tracing::info!(from = ?identity.ips, to = ?ips, "this machine's address has changed");
                    identity.ips = ips;
                    self.membership.reconnect()?;
                }
                changed = self.cluster_changed(&host) => {
                    tracing::info!(disabled = ?changed.disabled, backend = changed.flannel_backend, "the server changed the settings of nodes");
                    cluster = changed;
                }
            }
            round.trigger();
            // A request whose response goes to the old address never ends by itself.
            match tokio::time::timeout(ROUND_END_TIMEOUT, running).await {
                Ok(ended) => ended?,
                Err(_) => tracing::info!("aborted the components that did not stop in time"),
            }
            if identity.ips != host.identity.ips {
                self.membership.moved(self.settings, &identity).await?;
            }
        }
    }

    async fn cluster_changed(&self, host: &NodeHost) -> ClusterInfo {
        let Some(cache) = &self.cluster_cache else {
            return std::future::pending().await;
        };
        let informers = Informers::new(self.membership.kubelet.clone(), host.round.clone());
        let changed = info::changed(&informers, &host.cluster).await;
        info::write_cache(cache, &changed);
        changed
    }
}
