//! The leader's loops, and what they observe.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::{Node, Pod};
use sampan_client::objects::controller_of;
use sampan_client::pod::{self, node_of};
use sampan_client::{Client, Error, Informers, ListParams, Lister, Recorder, crd, nodes};
use sampan_images::kubelets::{self, Kubelets};
use sampan_images::workload;
use sampan_kubelet::images::protocol::{INVENTORY_PATH, ImageVersion, is_digest_of};
use sampan_scheduler::snapshot::Snapshot;
use sampan_scheduler::{Configuration, PlacementHints, replacement};
use sampan_types::keys;
use sampan_types::replicated::{Phase, ReplicatedVolume};

use crate::plan::{self, MovablePod, NodeImages, RequiredImage};
use crate::{eviction, standby};

const INVENTORY_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone)]
pub struct Settings {
    pub kubelets: Kubelets,
    pub scheduler: Configuration,
    pub hints: PlacementHints,
    /// The taints that Pods leave early. Without any, no image is kept on standby either.
    pub taints: Vec<&'static str>,
}

/// Never returns.
pub async fn run(client: Client, settings: Settings, informers: &Informers) {
    let cluster = Cluster {
        pods: informers.lister(),
        nodes: informers.lister(),
        recorder: Recorder::new(client.clone(), "failover-controller", ""),
        client,
        settings,
    };
    informers.synced().await;
    tokio::join!(eviction::run(&cluster), standby::run(&cluster));
}

pub(crate) struct Cluster {
    pub(crate) client: Client,
    pub(crate) recorder: Recorder,
    pub(crate) pods: Lister<Pod>,
    pub(crate) nodes: Lister<Node>,
    pub(crate) settings: Settings,
}

impl Cluster {
    /// The movable Pods of the nodes in `taints`, by descending priority.
    pub(crate) async fn movable_pods(
        &self,
        taints: &BTreeMap<String, &'static str>,
    ) -> Result<Vec<MovablePod>, Error> {
        let mut found = Vec::new();
        for pod in self.pods.iter(None) {
            if let Some(taint) = taints.get(node_of(&pod))
                && plan::is_stateless_replica(&pod)
                && self.owners_allow(&pod, taint).await?
            {
                found.push(self.requirements(pod).await?);
            }
        }
        found.sort_by_key(|movable| Reverse(pod::spec(&movable.pod).priority));
        Ok(found)
    }

    /// The running Pods that have a replicated volume, each with the node that would take over.
    pub(crate) async fn replicated_pods(&self) -> Result<Vec<(MovablePod, String)>, Error> {
        let mut found = Vec::new();
        for volume in crd::list::<ReplicatedVolume>(&self.client).await? {
            let (Phase::Bound, Some(state), Some((namespace, claim))) = (
                volume.status.phase,
                volume.state(),
                volume.spec.claim.split_once('/'),
            ) else {
                continue;
            };
            for pod in self.pods.list(Some(namespace)) {
                if pod::phase(&pod) == "Running"
                    && replacement::claims_of_replica(&pod).any(|name| name == claim)
                {
                    found.push((
                        self.requirements(pod).await?,
                        state.assignment.standby.node.clone(),
                    ));
                }
            }
        }
        Ok(found)
    }

    async fn owners_allow(&self, pod: &Pod, taint: &str) -> Result<bool, Error> {
        let namespace = pod.metadata.namespace.as_deref();
        let name = controller_of(&pod.metadata).map_or("", |owner| &owner.name);
        let Some(set) = self.client.get_opt::<ReplicaSet>(namespace, name).await? else {
            return Ok(false);
        };
        let deployment = match controller_of(&set.metadata) {
            Some(owner) if owner.kind == "Deployment" => {
                self.client
                    .get_opt::<Deployment>(namespace, &owner.name)
                    .await?
            }
            _ => None,
        };
        Ok(plan::owners_allow(pod, &set, deployment.as_ref(), taint))
    }

    /// The images with which a kubelet would start the replacement if no registry responds.
    async fn requirements(&self, pod: Arc<Pod>) -> Result<MovablePod, Error> {
        let mut images = Vec::new();
        for image in workload::images(&pod) {
            let is_from_registry = image
                .run
                .as_ref()
                .is_some_and(|run| is_digest_of(&run.id, &image.name));
            let last_run = match image.is_always_pulled {
                true => workload::record(&self.client, &pod)
                    .await?
                    .last_runs
                    .remove(&workload::run_key(&pod, &image.name))
                    .or(image.run),
                false => None,
            };
            let version = ImageVersion::new(&image.name, last_run.as_ref().map(|run| &*run.id));
            images.push(RequiredImage {
                version,
                is_from_registry,
                import: workload::import_of(&self.client, &image.name).await?,
            });
        }
        Ok(MovablePod {
            secrets: workload::pull_secret_uids(&self.client, &pod).await,
            images,
            pod,
        })
    }

    /// Stateless Pods need no volumes or devices in it.
    pub(crate) async fn snapshot(&self) -> Result<Snapshot, Error> {
        let namespaces = self.client.list(None, &ListParams::default()).await?;
        Ok(replacement::snapshot(
            &namespaces,
            &self.nodes.list(None),
            self.pods.iter(None),
        ))
    }

    /// Those of the ready nodes, by name.
    pub(crate) async fn inventories(&self) -> BTreeMap<String, NodeImages> {
        let ready = self
            .nodes
            .list(None)
            .into_iter()
            .filter(|node| nodes::is_ready(node));
        let calls = Vec::from_iter(ready.map(|node| self.inventory(node)));
        join_all(calls).await.into_iter().collect()
    }

    pub(crate) async fn inventory(&self, node: Arc<Node>) -> (String, NodeImages) {
        let name = nodes::name(&node);
        let listed = match runs_sampan(&node) {
            true => self
                .settings
                .kubelets
                .call(name, INVENTORY_PATH, None, INVENTORY_TIMEOUT)
                .await
                .ok(),
            false => None,
        };
        let is_from_status = listed.is_none();
        let images = listed.unwrap_or_else(|| kubelets::reported_images(&node));
        (
            name.to_owned(),
            NodeImages {
                is_from_status,
                architecture: kubelets::architecture(&node).to_owned(),
                images,
            },
        )
    }
}

pub(crate) fn runs_sampan(node: &Node) -> bool {
    nodes::annotation(&node.metadata, keys::BOUND_CERTIFICATES).is_some()
}
