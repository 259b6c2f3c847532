//! The controllers, one file each, on one runtime.
//!
//! To add a controller, write a file with a `Controller` of [`sampan_client::runtime`] and add a line to [`CONTROLLERS`].
//! [`owner`] and [`labels`] are shared helpers.

mod affinity;
pub mod aggregation;
pub mod attachment;
pub mod autoscaler;
mod backends;
pub mod binder;
pub mod bootstraptoken;
pub mod claimusage;
pub mod context;
pub mod cronjob;
pub mod csr;
pub mod daemonset;
pub mod deployment;
pub mod devicetaint;
pub mod disruption;
pub mod endpoints;
pub mod endpointslice;
pub mod ephemeral;
pub mod expansion;
#[cfg(test)]
mod fixtures;
pub mod garbage;
mod history;
mod index;
pub mod job;
pub mod labels;
pub mod legacytoken;
pub mod mirroring;
#[cfg(test)]
mod model;
pub mod namespace;
pub mod nodeipam;
pub mod nodelifecycle;
pub mod nodename;
pub mod noderole;
mod nodes;
pub mod owner;
pub mod podcertificate;
pub mod podgc;
pub mod pods;
pub mod policystatus;
pub mod protection;
pub mod replicaset;
pub mod resourceclaim;
pub mod resourcequota;
pub mod rootca;
pub mod serviceaccount;
pub mod serviceaccounttoken;
pub mod servicecidr;
pub mod statefulset;
pub mod storagemigration;
pub mod tainteviction;
pub mod trustbundle;
pub mod ttl;

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use ipnet::IpNet;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::ReplicationController;
use sampan_api::Registry;
use sampan_client::runtime::metrics::Metrics;
use sampan_client::{Client, Informers};
use sampan_pki::TokenSigner;
use sampan_util::{Clock, Shutdown, task};

use aggregation::AggregationController;
use attachment::AttachmentController;
use binder::{ClaimBinder, VolumeBinder};
use bootstraptoken::{BootstrapSigner, TokenCleaner};
use context::{Context, Entry, entry};
use cronjob::CronJobController;
use daemonset::DaemonSetController;
use deployment::DeploymentController;
use devicetaint::DeviceTaintController;
use devicetaint::rule_status::TaintRuleStatusController;
use disruption::DisruptionController;
use disruption::stale::StaleDisruptionController;
use endpoints::EndpointsController;
use endpointslice::EndpointSliceController;
use ephemeral::EphemeralVolumeController;
use expansion::ExpansionController;
use job::JobController;
use job::strays::StrayPodController;
use legacytoken::LegacyTokenCleaner;
use mirroring::MirroringController;
use nodeipam::NodeIpamController;
use nodelifecycle::NodeLifecycleController;
use nodename::NodeNameController;
use noderole::NodeRoleController;
use podgc::PodGarbageCollector;
use policystatus::PolicyStatusController;
use protection::{ClaimProtection, ClassProtection, VolumeProtection};
use replicaset::PodSetController;
use resourceclaim::{ClaimReservations, ResourceClaimController};
use rootca::RootCaPublisher;
use serviceaccount::ServiceAccountController;
use serviceaccounttoken::TokenController;
use servicecidr::ServiceCidrController;
use statefulset::StatefulSetController;
use tainteviction::TaintEvictionController;
use ttl::TtlController;

/// Every controller, in the order in which they start.
pub const CONTROLLERS: &[Entry] = &[
    Entry {
        name: namespace::NAME,
        run: |context| namespace::run(context).boxed(),
    },
    Entry {
        name: garbage::NAME,
        run: |context| garbage::run(context).boxed(),
    },
    Entry {
        name: resourcequota::NAME,
        run: |context| resourcequota::run(context).boxed(),
    },
    entry::<ServiceAccountController>(),
    entry::<TokenController>(),
    entry::<LegacyTokenCleaner>(),
    entry::<BootstrapSigner>(),
    entry::<TokenCleaner>(),
    entry::<RootCaPublisher>(),
    entry::<trustbundle::TrustBundlePublisher>(),
    entry::<NodeIpamController>(),
    entry::<NodeLifecycleController>(),
    entry::<TaintEvictionController>(),
    entry::<PodGarbageCollector>(),
    entry::<AggregationController>(),
    entry::<csr::CertificateController>(),
    entry::<podcertificate::PodCertificateRequestCleaner>(),
    entry::<NodeNameController>(),
    entry::<NodeRoleController>(),
    entry::<DeploymentController>(),
    entry::<PodSetController<ReplicaSet>>(),
    entry::<PodSetController<ReplicationController>>(),
    entry::<DaemonSetController>(),
    entry::<StatefulSetController>(),
    entry::<JobController>(),
    entry::<StrayPodController>(),
    entry::<CronJobController>(),
    entry::<TtlController>(),
    Entry {
        name: autoscaler::NAME,
        run: |context| autoscaler::run(context).boxed(),
    },
    entry::<DisruptionController>(),
    entry::<StaleDisruptionController>(),
    entry::<EphemeralVolumeController>(),
    entry::<ExpansionController>(),
    entry::<AttachmentController>(),
    entry::<ClaimBinder>(),
    entry::<VolumeBinder>(),
    entry::<ClaimProtection>(),
    entry::<claimusage::ClaimUsageController>(),
    entry::<VolumeProtection>(),
    entry::<ClassProtection>(),
    entry::<EndpointSliceController>(),
    entry::<EndpointsController>(),
    entry::<MirroringController>(),
    Entry {
        name: storagemigration::NAME,
        run: |context| storagemigration::run(context).boxed(),
    },
    entry::<PolicyStatusController>(),
    entry::<ServiceCidrController>(),
    entry::<ResourceClaimController>(),
    entry::<ClaimReservations>(),
    entry::<TaintRuleStatusController>(),
    entry::<DeviceTaintController>(),
];

pub const DEFAULT_NODE_GRACE_PERIOD: Duration = Duration::from_secs(50);

/// What controllers need to know about the cluster.
#[derive(Clone)]
pub struct Settings {
    /// Collects the metrics of all controllers.
    pub metrics: Metrics,
    /// Names of controllers that are not to run.
    pub disabled: Vec<String>,
    /// The API server's resource definitions; custom resources are added and removed at run time.
    pub registry: Arc<Registry>,
    /// The CA certificate with which pods verify the API server.
    pub root_ca_pem: String,
    /// Address ranges of pods, at most one of each family.
    pub cluster_cidrs: Vec<IpNet>,
    /// No node's pod CIDR overlaps these.
    pub service_cidrs: Vec<IpNet>,
    /// Prefix lengths of the per-node pod CIDRs.
    pub node_mask_v4: u8,
    pub node_mask_v6: u8,
    /// The wall clock; tests set it.
    pub clock: Clock,
    /// The CAs that sign CSRs.
    pub authorities: Option<csr::SigningCas>,
    /// Signs ServiceAccount tokens.
    pub token_signer: Option<Arc<TokenSigner>>,
    pub is_server: noderole::IsServer,
    /// A node without a heartbeat for this long is no longer Ready.
    pub node_grace_period: Duration,
    /// Nodes whose machine is known to be down; they skip the grace period.
    pub lost_nodes: Option<nodelifecycle::LostNodes>,
    /// With it, the time in which this server is stalled does not count against the grace period.
    pub store_probe: Option<nodelifecycle::StoreProbe>,
    /// Whether Pods are replaced early, which must not happen when most nodes stop reporting at once.
    pub replaces_pods_early: bool,
    /// The default tolerations that the administrator has set, in seconds.
    pub configured_tolerations: Vec<u32>,
    pub rollback_window: nodelifecycle::RollbackWindow,
    /// The same for an ordered reboot, which also holds while the machine is known to be down.
    pub reboot_window: nodelifecycle::RollbackWindow,
    /// Whether the servers refuse the node's agent, whose Pods are then never evicted for its silence.
    pub is_refused: fn(&k8s_openapi::api::core::v1::Node) -> bool,
    /// Finished Pods beyond this number are deleted; 0 is no limit.
    pub max_finished_pods: usize,
}

impl Settings {
    pub fn new(registry: Arc<Registry>, root_ca_pem: String, cluster_cidrs: Vec<IpNet>) -> Self {
        Self {
            metrics: Metrics::default(),
            disabled: Vec::new(),
            authorities: None,
            token_signer: None,
            is_server: Arc::new(|_| false),
            clock: Clock::system(),
            registry,
            root_ca_pem,
            cluster_cidrs,
            service_cidrs: Vec::new(),
            node_mask_v4: 24,
            node_mask_v6: 64,
            node_grace_period: DEFAULT_NODE_GRACE_PERIOD,
            lost_nodes: None,
            store_probe: None,
            replaces_pods_early: false,
            configured_tolerations: Vec::new(),
            rollback_window: |_| None,
            reboot_window: |_| None,
            is_refused: |_| false,
            max_finished_pods: 12_500,
        }
    }
}

/// Runs all controllers until shutdown. `shared` (system:kube-controller-manager) backs the informers. `client_of`
/// returns the client for a controller's ServiceAccount in `kube-system`, or for the user of that name if it begins
/// with `system:`.
pub async fn run(
    shared: Client,
    client_of: impl Fn(&str) -> Client + Send + Sync + 'static,
    settings: Settings,
    shutdown: Shutdown,
) {
    let context = Arc::new(Context {
        informers: Informers::new(shared.clone(), shutdown.clone()),
        shared,
        client_of: Arc::new(client_of),
        settings,
        shutdown,
        departures: garbage::DeletionListeners::default(),
    });
    let running = CONTROLLERS
        .iter()
        .filter(|entry| {
            !context
                .settings
                .disabled
                .iter()
                .any(|name| name == entry.name)
        })
        .map(|entry| {
            let context = Arc::clone(&context);
            let shutdown = context.shutdown.clone();
            let start = entry.run;
            task::supervise(entry.name, shutdown, move || start(Arc::clone(&context)))
        });
    join_all(running).await;
}
