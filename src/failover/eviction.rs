//! Evicts a failed node's Pods before their toleration ends, if another node can run them.
//!
//! The `NoExecute` taint starts the clock, so all guards of the node lifecycle controller apply.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use sampan_client::{DeleteOptions, Error, Patch};
use sampan_kubelet::pod;
use serde_json::json;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::controller::Cluster;
use crate::plan::{self, Placement};
use crate::{kubelets, workload};

const DELAY: Duration = Duration::from_secs(20);
/// The replacements of one round are scheduled by the next.
const RECHECK: Duration = Duration::from_secs(10);

pub(crate) async fn run(cluster: &Cluster) {
    let changed = Arc::new(Notify::new());
    let (notify, taints) = (Arc::clone(&changed), cluster.settings.taints.clone());
    cluster.nodes.on_change(move |change| {
        if change
            .states()
            .any(|node| taint_of(node, &taints).is_some())
        {
            notify.notify_one();
        }
    });

    let (mut due_at, mut warned) = (BTreeMap::<String, Instant>::new(), BTreeSet::new());
    loop {
        match due_at.values().min() {
            Some(at) => _ = timeout_at(*at, changed.notified()).await,
            None => {
                warned.clear();
                changed.notified().await;
            }
        }

        let (mut failed, now) = (failed_nodes(cluster), Instant::now());
        due_at.retain(|node, _| failed.contains_key(node));
        failed.retain(|node, _| *due_at.entry(node.clone()).or_insert(now + DELAY) <= now);
        if failed.is_empty() {
            continue;
        }
        if let Err(error) = replace_pods(cluster, &failed, &mut warned).await {
            tracing::warn!(%error, "cannot replace the Pods of a failed node; retrying");
        }
        due_at.extend(
            failed
                .into_keys()
                .map(|node| (node, Instant::now() + RECHECK)),
        );
    }
}

fn taint_of(node: &Node, keys: &[&'static str]) -> Option<&'static str> {
    let taints = node.spec.as_ref()?.taints.as_ref()?;
    keys.iter().copied().find(|key| {
        taints
            .iter()
            .any(|taint| taint.key == *key && taint.effect == "NoExecute")
    })
}

fn failed_nodes(cluster: &Cluster) -> BTreeMap<String, &'static str> {
    cluster
        .nodes
        .list(None)
        .iter()
        .filter_map(|node| {
            Some((
                kubelets::name(node).to_owned(),
                taint_of(node, &cluster.settings.taints)?,
            ))
        })
        .collect()
}

async fn replace_pods(
    cluster: &Cluster,
    failed: &BTreeMap<String, &'static str>,
    warned: &mut BTreeSet<String>,
) -> Result<(), Error> {
    let pods = cluster.movable_pods(failed).await?;
    if pods.is_empty() {
        return Ok(());
    }
    let (ready, mut snapshot) = (cluster.inventories().await, cluster.snapshot().await?);

    let mut result = Ok(());
    for movable in pods {
        let pod = &*movable.pod;
        // The node may have returned meanwhile.
        if !failed_nodes(cluster).contains_key(workload::node_of(pod)) {
            continue;
        }
        let obstacle =
            match plan::place(&movable, &mut snapshot, &ready, &cluster.settings.scheduler) {
                Placement::On(node) => {
                    result = result.and(evict(cluster, pod, &node).await);
                    continue;
                }
                Placement::NeedsImages(_) => "no node that could run it has its images",
                Placement::Nowhere => "no other node is known to fit it",
            };
        if warned.insert(pod::uid(pod).to_owned()) {
            cluster.recorder.warning(
                pod,
                "FailoverDeferred",
                format!("The Pod waits for its node until its toleration ends: {obstacle}"),
            );
        }
    }
    result
}

async fn evict(cluster: &Cluster, pod: &Pod, successor: &str) -> Result<(), Error> {
    let (namespace, name, uid) = (Some(pod::namespace(pod)), pod::name(pod), pod::uid(pod));
    let message = format!(
        "Marking for deletion Pod {}/{name}: node {successor} can replace it",
        pod::namespace(pod)
    );
    let condition = json!({
        "type": "DisruptionTarget",
        "status": "True",
        "reason": "DeletionByTaintManager",
        "message": message,
        "lastTransitionTime": Time(jiff::Timestamp::now()),
    });
    let patch =
        Patch::Strategic(json!({"metadata": {"uid": uid}, "status": {"conditions": [condition]}}));
    cluster
        .client
        .patch_status::<Pod>(namespace, name, &patch)
        .await?;

    if let Some(owner) = workload::controller_of(&pod.metadata) {
        cluster.settings.hints.add(&owner.uid, successor);
    }
    cluster
        .recorder
        .normal(pod, "TaintManagerEviction", message);
    cluster
        .client
        .delete::<Pod>(namespace, name, &DeleteOptions::uid(uid))
        .await
}
