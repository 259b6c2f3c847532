//! Evicts a failed node's Pods before their toleration ends, if another node can run them.
//!
//! The `NoExecute` taint starts the clock, so all guards of the node lifecycle controller apply.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use sampan_client::objects::controller_of;
use sampan_client::pod::{self, node_of};
use sampan_client::site::{self, Relation};
use sampan_client::{Change, DeleteOptions, Error, Patch, nodes};
use serde_json::json;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};

use crate::controller::Cluster;
use crate::plan::{self, Placement};

const DELAY: Duration = Duration::from_secs(20);
/// The replacements of one round are scheduled by the next.
const RECHECK: Duration = Duration::from_secs(10);
/// How long the other nodes of a site have to reconnect, once the first has.
const SITE_RETURN_TIME: Duration = Duration::from_secs(120);

/// When each node that has come back within [`SITE_RETURN_TIME`] did so.
#[derive(Clone, Default)]
struct Returns(watch::Sender<BTreeMap<String, Instant>>);

impl Returns {
    fn note(&self, change: &Change<Node>) {
        if let Change::Applied {
            old: Some(old),
            new,
        } = change
            && !nodes::is_ready(old)
            && nodes::is_ready(new)
        {
            self.0.send_modify(|returns| {
                returns.retain(|_, at| at.elapsed() < SITE_RETURN_TIME);
                returns.insert(nodes::name(new).to_owned(), Instant::now());
            });
        }
    }

    /// Whether the failed node may lack nothing but the uplink that it shares with its successor.
    fn may_share_outage(&self, failed: &str, successor: &str, all: &[Arc<Node>]) -> bool {
        let find = |name: &str| all.iter().find(|node| nodes::name(node) == name);
        let (Some(failed_node), Some(successor_node)) = (find(failed), find(successor)) else {
            return false;
        };
        let returned = self.0.borrow().get(successor).copied();
        let has_just_returned = returned.is_some_and(|at| at.elapsed() < SITE_RETURN_TIME);
        site::relation(failed_node, successor_node) == Relation::Same
            && site::is_behind_uplink(failed_node, all)
            && (has_just_returned || site::is_remote(failed_node))
    }
}

pub(crate) async fn run(cluster: &Cluster) {
    let returns = Returns::default();
    let noted = returns.clone();
    cluster.nodes.on_change(move |change| noted.note(change));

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
        if let Err(error) = replace_pods(cluster, &failed, &returns, &mut warned).await {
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
                nodes::name(node).to_owned(),
                taint_of(node, &cluster.settings.taints)?,
            ))
        })
        .collect()
}

async fn replace_pods(
    cluster: &Cluster,
    failed: &BTreeMap<String, &'static str>,
    returns: &Returns,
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
        if !failed_nodes(cluster).contains_key(node_of(pod)) {
            continue;
        }
        let obstacle =
            match plan::place(&movable, &mut snapshot, &ready, &cluster.settings.scheduler) {
                Placement::On(node) => {
                    let all = cluster.nodes.list(None);
                    if returns.may_share_outage(node_of(pod), &node, &all) {
                        continue;
                    }
                    result = result.and(evict(cluster, pod, &node).await);
                    continue;
                }
                Placement::NeedsImages(_) => "no node that could run it has its images",
                Placement::Nowhere => "no other node is known to fit it",
            };
        // The Pod of a remote node outlasts its toleration if it has nowhere to go.
        let node = cluster.nodes.get(None, node_of(pod));
        let is_remote = node.is_some_and(|node| site::is_remote(&node));
        if !is_remote && warned.insert(pod::uid(pod).to_owned()) {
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

    if let Some(owner) = controller_of(&pod.metadata) {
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn node(name: &str, site: &str, ready: &str, label: &str) -> Arc<Node> {
        let node = json!({
            "metadata": {"name": name, "labels": {label: "wan"}, "annotations": {"sampan.io/site": site}},
            "status": {"conditions": [{"type": "Ready", "status": ready}]},
        });
        Arc::new(serde_json::from_value(node).unwrap())
    }

    #[test]
    fn the_first_node_of_a_site_to_return_does_not_take_the_pods_of_the_second() {
        let all = [
            node(
                "server",
                "home",
                "True",
                "node-role.kubernetes.io/control-plane",
            ),
            node("pi", "home", "Unknown", "none"),
            node("fast", "shed", "True", "none"),
            node("slow", "shed", "Unknown", "none"),
            node("remote", "shed", "Unknown", "sampan.io/link"),
        ];
        let returns = Returns::default();
        assert!(!returns.may_share_outage("slow", "fast", &all));
        assert!(returns.may_share_outage("remote", "fast", &all));

        for name in ["fast", "server"] {
            returns.note(&Change::Applied {
                old: Some(node(name, "", "Unknown", "none")),
                new: node(name, "", "True", "none"),
            });
        }
        assert!(returns.may_share_outage("slow", "fast", &all));
        assert!(!returns.may_share_outage("slow", "server", &all));
        assert!(!returns.may_share_outage("pi", "server", &all));
    }
}
