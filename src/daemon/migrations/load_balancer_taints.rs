//! Up to 0.8, load balancers ignored taints. A node that serves one despite its taints must continue to.
//!
//! Such a Node is known by the version in its status, since servers are upgraded before their agents.

use k8s_openapi::api::core::v1::{Node, Service};
use sampan_addons::servicelb::exposure;
use sampan_apiserver::auth::ObjectSource;
use sampan_apiserver::request::Attributes;
use sampan_client::client::target_of;
use sampan_client::{Client, Error, ListParams, Patch, Resource, nodes, unless_gone};
use sampan_types::keys;
use serde_json::json;

pub(super) async fn annotate_nodes(client: &Client) -> Result<(), Error> {
    let mut old_nodes = list::<Node>(client).await?;
    old_nodes.retain(exposure::needs_annotation);
    if old_nodes.is_empty() {
        return Ok(());
    }

    let services = list::<Service>(client).await?;
    for node in &old_nodes {
        // Also with `true`, or a later start would take a new taint for an old one.
        let value = exposure::can_enforce_taints(node, &services).to_string();
        let annotations = json!({keys::ENFORCE_LOAD_BALANCER_TAINTS: value});
        let patch = Patch::Merge(json!({"metadata": {"annotations": annotations}}));
        unless_gone(client.patch::<Node>(None, nodes::name(node), &patch).await)?;
    }
    Ok(())
}

/// Whether the request could replace the version of a tainted Node before [`annotate_nodes`] has read it. A kubelet is
/// that early if its server has waited for a quorum, or has restored an old backup.
pub(super) fn is_too_early(attributes: &Attributes<'_>, objects: &dyn ObjectSource) -> bool {
    let status_write = attributes.resource.filter(|target| {
        (target.group, target.resource, target.subresource) == ("", "nodes", "status")
            && ["patch", "update"].contains(&attributes.verb)
    });
    status_write
        .and_then(|target| objects.object("", "nodes", "", target.name))
        .and_then(|stored| Node::from_bytes(&stored).ok())
        .is_some_and(|node| exposure::needs_annotation(&node) && exposure::is_tainted(&node))
}

/// Skips objects that cannot be decoded, which must not keep the server from starting.
async fn list<K: Resource>(client: &Client) -> Result<Vec<K>, Error> {
    let target = target_of::<K>(None, None);
    let list = client.list_raw(&target, &ListParams::default()).await?;
    let decoded = list.items.iter().map(|item| K::from_bytes(item));
    Ok(decoded.flatten().collect())
}
