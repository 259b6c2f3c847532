//! Publishes node conditions that report problems. A node that never had the problem does not have
//! the condition.
//!
//! `PodNetworkObstructed` names what drops Pod traffic, such as rules of ufw or firewalld, and the
//! command that fixes it.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use sampan_api::site;
use sampan_client::nodes::annotation;
use sampan_client::{Client, Lister, Patch};
use sampan_types::keys;
use sampan_util::{Backoff, Shutdown};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::Health;

const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));

/// The desired state of a condition. An empty message means no problem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Condition {
    pub kind: &'static str,
    pub status: bool,
    pub reason: &'static str,
    pub message: String,
}

/// Keeps `PodNetworkObstructed` and the overlay annotation of the node `name` in sync with `health`
/// until shutdown; `client` acts as that node.
pub async fn publish(
    client: Client,
    nodes: Lister<Node>,
    name: String,
    health: Health,
    shutdown: Shutdown,
) {
    let obstructed = async {
        // Wait for the first check: until then, an empty list of problems means nothing.
        health
            .wait_until(|state| state.ready || !state.problems.is_empty())
            .await;
        follow(&client, &nodes, &name, health.subscribe(), |state| {
            let status = !state.problems.is_empty();
            Condition {
                kind: "PodNetworkObstructed",
                status,
                reason: if status {
                    "ObstacleFound"
                } else {
                    "NoObstacle"
                },
                message: state.problems.join("\n"),
            }
        })
        .await;
    };
    tokio::select! {
        biased;
        () = shutdown.wait() => {}
        () = obstructed => {}
        () = annotate(&client, &nodes, &name, &health) => {}
    }
}

/// Keeps the overlay's report and the site on the Node, also on one that is registered again.
async fn annotate(client: &Client, nodes: &Lister<Node>, name: &str, health: &Health) {
    let (mut states, mut failures) = (health.subscribe(), 0);
    loop {
        let current = states.borrow_and_update().report.clone();
        let report = current.as_ref().map(|report| json!(report).to_string());
        let site_id = current.and_then(|report| Some(report.site?.id));
        let is_outdated = |nodes: &Lister<Node>| {
            let differs = |node: Arc<Node>| {
                annotation(&node.metadata, keys::POD_NETWORK) != report.as_deref()
                    || annotation(&node.metadata, site::ANNOTATION) != site_id.as_deref()
            };
            report.is_some() && nodes.get(None, name).is_some_and(differs)
        };
        tokio::select! {
            _ = states.changed() => continue,
            () = nodes.wait_until(is_outdated) => {}
        }
        if !is_outdated(nodes) {
            tokio::task::yield_now().await;
            continue;
        }
        let annotations = json!({keys::POD_NETWORK: report, site::ANNOTATION: site_id});
        let patch = Patch::Merge(json!({"metadata": {"annotations": annotations}}));
        match client.patch::<Node>(None, name, &patch).await {
            Ok(node) => {
                failures = 0;
                let version = node.metadata.resource_version.unwrap_or_default();
                nodes.wait_for(version.parse().unwrap_or_default()).await;
            }
            Err(error) => {
                tracing::debug!(%error, "failed to annotate the node");
                tokio::time::sleep(RETRY.delay(failures)).await;
                failures += 1;
            }
        }
    }
}

/// Patches the node whenever it differs from `condition` of the latest state; returns when the sender is gone.
pub async fn follow<T>(
    client: &Client,
    nodes: &Lister<Node>,
    name: &str,
    mut states: watch::Receiver<T>,
    condition: impl Fn(&T) -> Condition,
) {
    let mut failures = 0;
    loop {
        let current = condition(&states.borrow_and_update());
        let wanted =
            |nodes: &Lister<Node>| plan(&*nodes.get(None, name)?, &current, Timestamp::now());
        tokio::select! {
            changed = states.changed() => match changed {
                Ok(()) => continue,
                Err(_) => return,
            },
            () = nodes.wait_until(|nodes| wanted(nodes).is_some()) => {}
        }
        let Some(condition) = wanted(nodes) else {
            // The lister does not wait any more once it is shut down.
            tokio::task::yield_now().await;
            continue;
        };
        let patch = Patch::Strategic(json!({"status": {"conditions": [condition]}}));
        match client.patch_status::<Node>(None, name, &patch).await {
            Ok(node) => {
                failures = 0;
                let version = node.metadata.resource_version.unwrap_or_default();
                nodes.wait_for(version.parse().unwrap_or_default()).await;
            }
            Err(error) => {
                tracing::debug!(%error, condition = current.kind, "failed to update the node condition");
                tokio::time::sleep(RETRY.delay(failures)).await;
                failures += 1;
            }
        }
    }
}

/// What to merge into the node's conditions, unless they have the message already.
fn plan(node: &Node, wanted: &Condition, now: Timestamp) -> Option<Value> {
    let Condition {
        kind,
        reason,
        message,
        ..
    } = wanted;
    let mut conditions = node
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    let shown = conditions.find(|condition| condition.type_ == *kind);
    if shown
        .and_then(|shown| shown.message.as_deref())
        .unwrap_or_default()
        == message
    {
        return None;
    }
    let status = if wanted.status { "True" } else { "False" };
    let now = format!("{now:.0}");
    let mut condition = json!({
        "type": kind, "status": status, "reason": reason, "message": message, "lastHeartbeatTime": now,
    });
    if shown.is_none_or(|shown| shown.status != status) {
        condition["lastTransitionTime"] = now.into();
    }
    Some(condition)
}
