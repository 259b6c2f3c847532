//! Keeps the images of each movable Pod on a node that could replace it. One image is fetched at a time in the whole cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::future::join_all;
use k8s_openapi::api::core::v1::{ContainerImage, Node, Pod};
use sampan_client::crd::modify;
use sampan_client::pod::{self, node_of};
use sampan_client::site::{self, Relation};
use sampan_client::{Change, Error, nodes};
use sampan_images::resources::WorkloadImage;
use sampan_images::workload;
use sampan_kubelet::images::protocol::{ImageVersion, STANDBY_PATH, StandbyRequest};
use sampan_scheduler::node_info::NodeInfo;
use sampan_scheduler::replacement::claims_of_replica;
use sampan_util::Backoff;
use serde_json::json;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::controller::{Cluster, runs_sampan};
use crate::plan::{self, MovablePod, NodeImages, Placement, RequiredImage};

/// Lets a rollout pull first, and bounds the cost of constant changes.
const SETTLE: Duration = Duration::from_secs(10);
/// Nothing reports that a node has removed an image.
const RECHECK: Duration = Duration::from_secs(120);
/// A round tries every Pod on every node, and holds all Pods decoded.
const MAX_NODES: usize = 100;
const MAX_PODS: usize = 2000;
const FETCH_TIMEOUT: Duration = Duration::from_secs(20 * 60);
const RETRY: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_secs(3600));

/// By node and image: the number of attempts, and the earliest time for the next. A success counts too, so that an image
/// that turns out to be unusable is not fetched over and over.
type Attempts = BTreeMap<(String, ImageVersion), (u32, Instant)>;

/// The images of the `wan` and `metered` nodes. Polling them would cost more than all their other idle traffic, so each
/// is asked again only when its status lists other images.
#[derive(Default)]
struct RemoteInventories(BTreeMap<String, (Option<Vec<ContainerImage>>, NodeImages)>);

impl RemoteInventories {
    /// Those of all ready nodes, by name.
    async fn complete(&mut self, cluster: &Cluster) -> BTreeMap<String, NodeImages> {
        let listed = |node: &Node| {
            node.status
                .as_ref()
                .and_then(|status| status.images.clone())
        };
        let mut ready = cluster.nodes.list(None);
        ready.retain(|node| nodes::is_ready(node));

        let mut all = BTreeMap::new();
        let mut calls = Vec::new();
        let mut before = std::mem::take(&mut self.0);
        for node in &ready {
            let name = nodes::name(node);
            match before.remove(name) {
                Some((images, cached)) if images == listed(node) => {
                    _ = all.insert(name.to_owned(), cached)
                }
                _ => calls.push(cluster.inventory(Arc::clone(node))),
            }
        }
        all.extend(join_all(calls).await);

        for node in ready.iter().filter(|node| site::is_remote(node)) {
            let name = nodes::name(node);
            if let Some(images) = all.get(name).filter(|images| !images.is_from_status) {
                self.0
                    .insert(name.to_owned(), (listed(node), images.clone()));
            }
        }
        all
    }
}

/// What a standby copy on `candidate` costs, the cheapest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum CopyCost {
    /// The candidate is at the site of the Pod or of a server.
    Local,
    Uplink,
    /// A `wan` or `metered` node stands by only for its own site.
    Excluded,
}

fn copy_cost(candidate: &Node, running_on: &Node, all: &[Arc<Node>]) -> CopyCost {
    if site::relation(candidate, running_on) == Relation::Same {
        CopyCost::Local
    } else if site::is_remote(candidate) {
        CopyCost::Excluded
    } else if site::is_behind_uplink(candidate, all) {
        CopyCost::Uplink
    } else {
        CopyCost::Local
    }
}

pub(crate) async fn run(cluster: &Cluster) {
    let Some(taint) = cluster.settings.taints.first() else {
        return;
    };
    let (changed, node_changed) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let (of_pods, of_nodes) = (
        Arc::clone(&changed),
        [&changed, &node_changed].map(Arc::clone),
    );
    cluster.pods.on_change(move |change| {
        let may_move = plan::is_stateless_replica(change.object())
            || claims_of_replica(change.object()).next().is_some();
        if may_move && changes_needs(change) {
            of_pods.notify_one();
        }
    });
    cluster.nodes.on_change(move |change| {
        if changes_eligibility(change) {
            of_nodes.iter().for_each(|signal| signal.notify_one());
        }
    });

    let mut attempts = Attempts::new();
    let mut remote = RemoteInventories::default();
    let mut has_named_limit = false;
    loop {
        if is_too_large(cluster) {
            if !std::mem::replace(&mut has_named_limit, true) {
                tracing::warn!(
                    "no images are kept on standby while the cluster has more than {MAX_NODES} nodes or {MAX_PODS} Pods"
                );
            }
            sleep(RECHECK).await;
            continue;
        }
        if live_nodes(cluster).len() < 2 {
            node_changed.notified().await;
            // Counting decodes every Node, so joins that come together share one count.
            sleep(SETTLE / 10).await;
            continue;
        }
        sleep(SETTLE).await;
        if is_too_large(cluster) {
            continue;
        }
        match round(cluster, taint, &mut attempts, &mut remote).await {
            Ok(true) => continue,
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, "cannot check the standby images; retrying"),
        }
        let retries = attempts
            .values()
            .filter_map(|(_, at)| at.checked_duration_since(Instant::now()));
        _ = timeout(retries.fold(RECHECK, Duration::min), changed.notified()).await;
    }
}

fn is_too_large(cluster: &Cluster) -> bool {
    // The plain count decodes nothing, and settles it for a small cluster.
    cluster.nodes.count() > MAX_NODES
        || (cluster.pods.count() > MAX_PODS && has_too_many_pods(cluster.pods.iter(None)))
}

/// Finished Pods do not count: a round leaves them out, and evictions can leave thousands behind on a few nodes.
fn has_too_many_pods(pods: impl Iterator<Item = Arc<Pod>>) -> bool {
    let mut unfinished = pods.filter(|pod| !pod::is_terminal_phase(pod::phase(pod)));
    unfinished.nth(MAX_PODS).is_some()
}

/// A Pod whose readiness flaps needs no new standby.
fn changes_needs(change: &Change<Pod>) -> bool {
    let mut needs = change.states().map(|pod| {
        let ids = workload::images(pod)
            .into_iter()
            .map(|image| image.run.map(|run| run.id));
        (pod::phase(pod), Vec::from_iter(ids))
    });
    needs.next() != needs.next()
}

fn changes_eligibility(change: &Change<Node>) -> bool {
    let Change::Applied {
        old: Some(old),
        new,
    } = change
    else {
        return true;
    };
    runs_sampan(old) != runs_sampan(new)
        || NodeInfo::new(old).schedules_differently(&NodeInfo::new(new))
}

fn live_nodes(cluster: &Cluster) -> Vec<String> {
    cluster
        .nodes
        .list(None)
        .iter()
        .filter(|node| nodes::is_ready(node) && runs_sampan(node))
        .map(|node| nodes::name(node).to_owned())
        .collect()
}

/// Plays through the failure of each node. Returns whether it has tried to fetch anything.
async fn round(
    cluster: &Cluster,
    taint: &'static str,
    attempts: &mut Attempts,
    remote: &mut RemoteInventories,
) -> Result<bool, Error> {
    let live = BTreeMap::from_iter(live_nodes(cluster).into_iter().map(|node| (node, taint)));
    let mut pods = cluster.movable_pods(&live).await?;
    pods.retain(|movable| pod::phase(&movable.pod) == "Running");
    let replicated = cluster.replicated_pods().await?;
    if pods.is_empty() && replicated.is_empty() {
        return Ok(false);
    }
    let (ready, snapshot) = (remote.complete(cluster).await, cluster.snapshot().await?);
    let all = cluster.nodes.list(None);
    let cost = |candidate: &str, running_on: &str| match (
        cluster.nodes.get(None, candidate),
        cluster.nodes.get(None, running_on),
    ) {
        (Some(candidate), Some(running_on)) => copy_cost(&candidate, &running_on, &all),
        _ => CopyCost::Excluded,
    };

    let standing_by = replicated
        .iter()
        .filter(|(_, node)| live.contains_key(node) && ready.contains_key(node));
    let mut gaps = Vec::from_iter(standing_by.map(|(movable, node)| (movable, vec![node.clone()])));
    for node in live.keys() {
        let mut snapshot = snapshot.clone();
        for movable in pods.iter().filter(|movable| node_of(&movable.pod) == node) {
            if let Placement::NeedsImages(mut nodes) =
                plan::place(movable, &mut snapshot, &ready, &cluster.settings.scheduler)
            {
                let running_on = node_of(&movable.pod);
                nodes.retain(|node| {
                    live.contains_key(node) && cost(node, running_on) != CopyCost::Excluded
                });
                // A server's copy can be passed on without the registry.
                nodes.sort_by_cached_key(|node| {
                    (
                        cost(node, running_on),
                        movable.missing_on(&ready[node]).len(),
                        !(cluster.settings.kubelets.is_server)(node),
                        ready[node].images.len(),
                    )
                });
                gaps.push((movable, nodes));
            }
        }
    }
    Ok(fill(cluster, gaps, &ready, attempts, remote).await)
}

/// Each gap is a Pod, and the nodes that could stand by for it, the best first.
async fn fill(
    cluster: &Cluster,
    gaps: Vec<(&MovablePod, Vec<String>)>,
    ready: &BTreeMap<String, NodeImages>,
    attempts: &mut Attempts,
    remote: &mut RemoteInventories,
) -> bool {
    let (before, mut tried) = (std::mem::take(attempts), BTreeSet::new());
    for (movable, nodes) in gaps {
        for node in nodes {
            for image in movable.missing_on(&ready[&node]) {
                let key = (node.clone(), image.version_on(&ready[&node]));
                let earlier = before.get(&key).copied().unwrap_or((0, Instant::now()));
                let (count, next) = attempts.entry(key).or_insert(earlier);
                if *next > Instant::now() || !tried.insert(&image.version) {
                    continue;
                }

                remote.0.remove(&node);
                if let Err(error) = fetch(cluster, &movable.pod, image, &node, ready).await {
                    let message = format!(
                        "Node {node} cannot keep {} for a fail-over: {error:#}",
                        image.version.name
                    );
                    cluster
                        .recorder
                        .warning(&*movable.pod, "StandbyImageFailed", message);
                }
                (*count, *next) = (*count + 1, Instant::now() + RETRY.delay(*count));
            }
        }
    }
    !tried.is_empty()
}

async fn fetch(
    cluster: &Cluster,
    pod: &Pod,
    image: &RequiredImage,
    node: &str,
    ready: &BTreeMap<String, NodeImages>,
) -> anyhow::Result<()> {
    let (client, kubelets) = (&cluster.client, &cluster.settings.kubelets);
    let size = match image.import.architectures.get(&ready[node].architecture) {
        Some(content) => content.manifest.size(),
        None => ready
            .values()
            .flat_map(|node| &node.images)
            .filter(|cached| image.version.matches(cached))
            .map(|cached| cached.size)
            .max()
            .context("no node reports its size")?,
    };
    let mut request = StandbyRequest {
        pod: Pod::default(),
        version: image.version_on(&ready[node]),
        size,
        is_from_registry: image.is_from_registry,
        secrets: Vec::new(),
    };
    request.pod.metadata.name.clone_from(&pod.metadata.name);
    request
        .pod
        .metadata
        .namespace
        .clone_from(&pod.metadata.namespace);
    if (kubelets.is_server)(node) {
        request.secrets = workload::pull_secrets(client, pod).await;
    }

    // The node has access only while it fetches.
    let metadata = workload::record_metadata(client, pod)
        .await?
        .context("the Pod has no controller")?;
    modify(client, metadata.clone(), |record: &mut WorkloadImage| {
        record.standby_nodes = [node.to_owned()].into()
    })
    .await?;
    let failure = kubelets
        .call::<Option<String>>(node, STANDBY_PATH, Some(json!(request)), FETCH_TIMEOUT)
        .await;
    modify(client, metadata, |record: &mut WorkloadImage| {
        record.standby_nodes.clear()
    })
    .await?;
    failure?.map_or(Ok(()), |reason| Err(anyhow::Error::msg(reason)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finished_pods_do_not_count_towards_the_limit() -> serde_json::Result<()> {
        for (phase, count, is_too_many) in [
            ("Running", MAX_PODS, false),
            ("Running", MAX_PODS + 1, true),
            ("Pending", MAX_PODS + 1, true),
            ("Failed", MAX_PODS + 1, false),
            ("Succeeded", MAX_PODS + 1, false),
        ] {
            let pod = serde_json::from_value::<Pod>(json!({"status": {"phase": phase}}))?;
            let pods = std::iter::repeat_n(Arc::new(pod), count);
            assert_eq!(has_too_many_pods(pods), is_too_many, "{count} {phase}");
        }
        Ok(())
    }

    #[test]
    fn a_remote_node_stands_by_only_for_its_own_site() -> serde_json::Result<()> {
        let node = |name: &str, site: &str, label: &str, value: &str| {
            let annotations = json!({sampan_api::site::ANNOTATION: site});
            let metadata =
                json!({"name": name, "annotations": annotations, "labels": {label: value}});
            serde_json::from_value::<Node>(json!({"metadata": metadata})).map(Arc::new)
        };
        let link = sampan_api::link::LABEL;
        let all = [
            node(
                "server",
                "home",
                "node-role.kubernetes.io/control-plane",
                "true",
            )?,
            node("till", "shop", link, "metered")?,
            node("office", "shop", link, "metered")?,
            node("shed", "garden", link, "lan")?,
        ];
        let [server, till, office, shed] = &all;
        for (candidate, running_on, expected) in [
            (server, till, CopyCost::Local),
            (office, till, CopyCost::Local),
            (shed, server, CopyCost::Uplink),
            (till, server, CopyCost::Excluded),
        ] {
            assert_eq!(copy_cost(candidate, running_on, &all), expected);
        }
        Ok(())
    }
}
