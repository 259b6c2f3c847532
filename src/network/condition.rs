//! The node's condition `PodNetworkObstructed`: what keeps packets of pods from their way, such as rules of Docker, ufw or
//! firewalld, with the command that helps. A node that never had such trouble does not have the condition.

use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use sampan_client::{Client, Lister, Patch};
use sampan_util::{Backoff, Shutdown};
use serde_json::{Value, json};

use crate::Health;

const CONDITION: &str = "PodNetworkObstructed";
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));

/// Keeps the condition of the node `name` true to `health` until shutdown; `client` may write that node's status.
pub async fn publish(
    client: Client,
    nodes: Lister<Node>,
    name: String,
    health: Health,
    shutdown: Shutdown,
) {
    tokio::select! {
        biased;
        () = shutdown.wait() => {}
        () = follow(&client, &nodes, &name, &health) => {}
    }
}

async fn follow(client: &Client, nodes: &Lister<Node>, name: &str, health: &Health) {
    // Before the network has been looked at, no complaint is no good news.
    health
        .wait_until(|state| state.ready || !state.complaints.is_empty())
        .await;
    let (mut states, mut failures) = (health.subscribe(), 0);
    loop {
        let message = states.borrow_and_update().complaints.join("\n");
        let wanted =
            |nodes: &Lister<Node>| plan(&*nodes.get(None, name)?, &message, Timestamp::now());
        tokio::select! {
            _ = states.changed() => continue,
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
                tracing::debug!(%error, "cannot write the node's condition {CONDITION}");
                tokio::time::sleep(RETRY.delay(failures)).await;
                failures += 1;
            }
        }
    }
}

/// What to merge into the node's conditions, unless they say `message` already; an empty one means that all is well.
fn plan(node: &Node, message: &str, now: Timestamp) -> Option<Value> {
    let mut conditions = node
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    let shown = conditions.find(|condition| condition.type_ == CONDITION);
    if shown
        .and_then(|shown| shown.message.as_deref())
        .unwrap_or_default()
        == message
    {
        return None;
    }
    let (status, reason) = match message {
        "" => ("False", "NoObstacle"),
        _ => ("True", "ObstacleFound"),
    };
    let now = format!("{now:.0}");
    let mut condition = json!({
        "type": CONDITION, "status": status, "reason": reason, "message": message, "lastHeartbeatTime": now,
    });
    if shown.is_none_or(|shown| shown.status != status) {
        condition["lastTransitionTime"] = now.into();
    }
    Some(condition)
}
