//! What a remote node reports about its uplink: the nodes that it cannot reach, and an allowance that runs out.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use sampan_check::{Finding, Severity};
use sampan_client::nodes::annotation;
use sampan_client::{Client, Informers, ListParams, Lister, Patch};
use sampan_config::Settings;
use sampan_reasons::checks::{self, CheckResult};
use sampan_types::keys;
use sampan_util::Shutdown;
use serde_json::json;

use crate::agent::{NodeHost, link_of};

const RETRY: Duration = Duration::from_secs(60);
/// Each is a check of its own, and so a message of its own.
const THRESHOLDS: [(u64, &str); 2] = [(80, "data allowance"), (100, "data allowance used up")];

/// The warning for an allowance on a node that does not count its traffic.
pub(crate) fn option_warning(settings: &Settings) -> Option<String> {
    let is_ignored = settings.link_allowance.is_some() && !link_of(settings).is_remote();
    is_ignored.then(|| "--link-allowance has no effect without --link=wan or --link=metered".into())
}

fn allowance(node: &NodeHost) -> Option<u64> {
    let allowance = node.settings.link_allowance;
    allowance.filter(|_| link_of(&node.settings).is_remote())
}

/// Whether the node has an allowance, and has not yet read the month's count from its Lease.
pub(super) fn lacks_count(node: &NodeHost) -> bool {
    allowance(node).is_some() && node.monthly_bytes.borrow().is_none()
}

pub(super) async fn wait_for_count(node: &NodeHost) {
    let mut used = node.monthly_bytes.subscribe();
    // The sender lives in `node`.
    drop(used.wait_for(Option::is_some).await);
}

/// The warnings about this month's traffic.
pub(super) fn allowance_findings(node: &NodeHost) -> Vec<Finding> {
    let used = *node.monthly_bytes.borrow();
    let known = used.zip(allowance(node));
    known.map_or_else(Vec::new, |(used, allowance)| findings(used, allowance))
}

/// The messages hold no running count, because each change is written to the Node.
fn findings(used: u64, allowance: u64) -> Vec<Finding> {
    let reached = THRESHOLDS.into_iter();
    let reached = reached.filter(|(percent, _)| used >= allowance / 100 * percent);
    let finding = |(percent, subject)| Finding {
        subject,
        severity: Severity::Warning,
        message: format!(
            "{percent} % of this month's {} MB are used; `sampan status` shows what for",
            allowance / 1_000_000
        ),
    };
    reached.map(finding).collect()
}

/// The value of [`keys::UNREACHABLE_NODES`] according to the node's own checks.
fn unreachable_nodes(node: &Node) -> Option<String> {
    let mut conditions = node.status.as_ref()?.conditions.iter().flatten();
    let condition = conditions.find(|condition| condition.type_ == checks::CONDITION)?;
    let results = condition.message.as_deref()?.lines();
    let names: BTreeSet<&str> = results
        .filter_map(CheckResult::parse)
        .filter_map(|result| result.unreachable_peer())
        .collect();
    (!names.is_empty()).then(|| Vec::from_iter(names).join(","))
}

/// Keeps [`keys::UNREACHABLE_NODES`] current until shutdown.
pub(super) async fn publish_unreachable(client: Client, name: String, shutdown: Shutdown) {
    let own = ListParams::fields(format!("metadata.name={name}"));
    let nodes = Informers::new(client.clone(), shutdown.clone()).lister_with::<Node>(None, own);
    let patch_for = |nodes: &Lister<Node>| {
        let node = nodes.get(None, &name)?;
        let wanted = unreachable_nodes(&node);
        let is_outdated = annotation(&node.metadata, keys::UNREACHABLE_NODES) != wanted.as_deref();
        is_outdated.then(|| json!({"metadata": {"annotations": {keys::UNREACHABLE_NODES: wanted}}}))
    };
    let publish = async {
        loop {
            nodes.wait_until(|nodes| patch_for(nodes).is_some()).await;
            if let Some(patch) = patch_for(&nodes).map(Patch::Merge)
                && let Err(error) = client.patch::<Node>(None, &name, &patch).await
            {
                tracing::debug!(%error, "failed to annotate the node");
            }
            tokio::time::sleep(RETRY).await;
        }
    };
    tokio::select! {
        () = publish => {}
        () = shutdown.wait() => {}
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn an_allowance_warns_before_it_is_used_up_and_again_when_it_is() {
        let lines = |megabytes: u64| {
            let found = findings(megabytes * 1_000_000, 500_000_000);
            Vec::from_iter(found.iter().map(ToString::to_string))
        };
        let first = "warning: data allowance: 80 % of this month's 500 MB are used; `sampan status` shows what for";
        assert!(lines(399).is_empty());
        assert_eq!(lines(400), [first]);
        assert_eq!(lines(499), [first]);
        assert_eq!(lines(500)[0], first);
        assert!(lines(500)[1].starts_with("warning: data allowance used up: 100 %"));
    }

    #[test]
    fn only_nodes_that_do_not_answer_are_unreachable() {
        let of = |message: &str| {
            let condition =
                json!({"type": checks::CONDITION, "status": "False", "message": message});
            let node = json!({"metadata": {}, "status": {"conditions": [condition]}});
            unreachable_nodes(&serde_json::from_value(node).unwrap())
        };
        let message = "warning: other nodes: cannot reach the Pods of van (10.42.2.0/24); check\n\
            warning: other nodes: wrong MTU on the path to the Pods of nas (10.42.3.0/24): packets\n\
            warning: other nodes: cannot reach the Pods of pi (10.42.0.0/24); check";
        assert_eq!(of(message).as_deref(), Some("pi,van"));
        assert_eq!(of(""), None);
    }
}
