//! Records which workloads have run at home, for the scheduler after a restart, and names the Pods that are at a remote
//! site by accident. Both wait for the cluster's first remote node.

mod misplaced;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use sampan_api::link;
use sampan_client::crd::modify;
use sampan_client::pod::node_of;
use sampan_client::{
    Change, Client, Error, Informers, Lister, ObjectKey, Queue, Recorder, runtime, site,
};
use sampan_images::workload;
use sampan_scheduler::Configuration;
use sampan_scheduler::home::{HomeWorkload, WorkloadId};
use sampan_util::Backoff;

const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(300));

struct Cluster {
    client: Client,
    recorder: Recorder,
    pods: Lister<Pod>,
    nodes: Lister<Node>,
    scheduler: Configuration,
}

/// Never returns.
pub async fn run(client: Client, scheduler: Configuration, informers: &Informers) {
    let has_sites = |nodes: &Lister<Node>| !remote_nodes(nodes).is_empty();
    informers.lister().wait_until(has_sites).await;
    let cluster = &Cluster {
        pods: informers.lister(),
        nodes: informers.lister(),
        recorder: Recorder::new(client.clone(), "failover-controller", ""),
        client,
        scheduler,
    };
    informers.synced().await;
    tokio::join!(record_all(cluster), misplaced::run(cluster));
}

fn remote_nodes(nodes: &Lister<Node>) -> Vec<Arc<Node>> {
    let mut labelled = nodes.select(None, |labels| labels.get(link::LABEL).is_some());
    labelled.retain(|node| site::is_remote(node));
    labelled
}

async fn record_all(cluster: &Cluster) {
    let queue = Queue::with_backoff(RETRY);
    let bound = queue.clone();
    cluster.pods.on_change(move |change| {
        if let Change::Applied { old, new } = change
            && node_of(new) != old.as_deref().map_or("", node_of)
            && WorkloadId::of_pod(&new.metadata).is_some()
        {
            bound.add(ObjectKey::of(&new.metadata));
        }
    });

    runtime::work_in_turn("home-workloads", &queue, |key| {
        record(cluster, cluster.pods.get_key(key))
    })
    .await;
}

/// Writes once for each workload, unless the recorded node is no longer at home.
async fn record(cluster: &Cluster, pod: Option<Arc<Pod>>) -> Result<(), Error> {
    let is_home = |name: &str| {
        let node = cluster.nodes.get(None, name);
        node.is_some_and(|node| !site::is_remote(&node))
    };
    if let Some(pod) = pod.filter(|pod| is_home(node_of(pod)))
        && let Some(metadata) = workload::record_metadata(&cluster.client, &pod).await?
    {
        let set_node = |record: &mut HomeWorkload| {
            if !is_home(&record.node) {
                node_of(&pod).clone_into(&mut record.node);
            }
        };
        modify(&cluster.client, metadata, set_node).await?;
    }
    Ok(())
}
