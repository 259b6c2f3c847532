//! Finds the servers that serve an older Kubernetes minor, when a write depends on it. See decision record 420.
//!
//! A server that responds is believed. For one that is down, the Lease that it wrote when it last started counts, unless
//! its Node shows that it has gone back since: an older release leaves the Lease as it is.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use sampan_api::kinds::skew;
use sampan_api::node_features::minor_of;
use sampan_apiserver::admission::OlderServers;
use sampan_apiserver::auth::ObjectSource;
use sampan_client::{Client, Error, Patch, Resource as _};
use sampan_store::raft::{MemberId, MemberStatus};
use sampan_types::keys;
use serde_json::json;

use crate::datastore::Member;

const NAMESPACE: &str = "kube-system";
const TIMEOUT: Duration = Duration::from_secs(1);

/// By id, so that a server that joins under a former one's name does not inherit its record.
fn lease_name(member: MemberId) -> String {
    format!("sampan-member-{member:016x}")
}

/// Records the minor that this server serves. This is format 1; another format needs another label.
pub(crate) async fn record_own(client: &Client, member: MemberId) -> Result<(), Error> {
    let name = lease_name(member);
    let minor = sampan_api::kubernetes_version!(minor).to_string();
    let mut lease = Lease::default();
    lease.metadata.name = Some(name.clone());
    lease.metadata.namespace = Some(NAMESPACE.to_owned());
    lease.metadata.labels = Some([(keys::KUBERNETES_MINOR.to_owned(), minor)].into());

    match client
        .patch::<Lease>(Some(NAMESPACE), &name, &Patch::Merge(json!(lease)))
        .await
    {
        Err(error) if error.is_not_found() => client.create(&lease).await.map(drop),
        patched => patched.map(drop),
    }
}

fn recorded_minor(objects: &dyn ObjectSource, member: MemberId, name: &str) -> Option<u32> {
    let lease = objects.object(
        "coordination.k8s.io",
        "leases",
        NAMESPACE,
        &lease_name(member),
    )?;
    last_minor(&lease, objects.object("", "nodes", "", name).as_deref())
}

/// The lower of the minors in a server's Lease and in its Node, if it has one.
fn last_minor(lease: &[u8], node: Option<&[u8]>) -> Option<u32> {
    let of_node = |node| {
        minor_of(
            &Node::from_bytes(node)
                .ok()?
                .status?
                .node_info?
                .kubelet_version,
        )
    };
    let recorded = minor_in(lease)?;
    Some(
        node.and_then(of_node)
            .map_or(recorded, |minor| minor.min(recorded)),
    )
}

fn minor_in(lease: &[u8]) -> Option<u32> {
    let labels = Lease::from_bytes(lease).ok()?.metadata.labels?;
    labels.get(keys::KUBERNETES_MINOR)?.parse().ok()
}

/// The lookup for admission.
pub(crate) fn older_servers(own: Member, objects: Arc<dyn ObjectSource>) -> OlderServers {
    Arc::new(move || Box::pin(find_older(own.clone(), Arc::clone(&objects))))
}

async fn find_older(own: Member, objects: Arc<dyn ObjectSource>) -> Vec<String> {
    let mut others = own.store.all_members().await;
    // A witness serves no API.
    others.retain(|other| other.id != own.store.id() && !other.server.is_witness);
    let checks = others
        .into_iter()
        .map(|other| name_if_older(&own, &*objects, other));
    join_all(checks).await.into_iter().flatten().collect()
}

async fn name_if_older(
    own: &Member,
    objects: &dyn ObjectSource,
    other: MemberStatus,
) -> Option<String> {
    let reported = if other.is_responsive == Some(false) {
        None
    } else {
        own.network
            .kubernetes_minor((other.id, &other.server.address), TIMEOUT)
            .await
    };

    let name = other.server.name;
    match reported.or_else(|| recorded_minor(objects, other.id, &name)) {
        Some(minor) => (minor < skew::MINOR).then_some(name),
        None => Some(format!(
            "{name} (it does not respond; if it is gone for good, run `sampan member remove {name}`)"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_of_format_1_is_found_and_read() {
        let lease = r#"{"kind":"Lease","apiVersion":"coordination.k8s.io/v1","metadata":{"name":"sampan-member-00000000000000ff",
            "namespace":"kube-system","labels":{"sampan.io/kubernetes-minor":"37"}},"spec":{}}"#;
        assert_eq!(lease_name(255), "sampan-member-00000000000000ff");
        assert_eq!(minor_in(lease.as_bytes()), Some(37));
        assert_eq!(minor_in(lease.replace("37", "").as_bytes()), None);

        let node = r#"{"kind":"Node","apiVersion":"v1","status":{"nodeInfo":{"kubeletVersion":"v1.36.2+sampan0.3.0"}}}"#;
        assert_eq!(last_minor(lease.as_bytes(), None), Some(37));
        assert_eq!(
            last_minor(lease.as_bytes(), Some(node.as_bytes())),
            Some(36)
        );
    }
}
