//! Ensures that the Node exists and has its labels.

use super::cloud::{self, PROVIDED_IP};
use super::status::{self, Health, NodeStatusInputs};
use crate::machine::{Disk, MachineInfo};
use crate::settings::Settings;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, NodeSpec, NodeStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::{Client, Error, Patch};
use serde_json::json;
use std::collections::BTreeMap;

/// The well-known labels plus the configured ones.
pub fn labels(settings: &Settings) -> BTreeMap<String, String> {
    let architecture = settings.architecture;
    let pairs = [
        ("kubernetes.io/hostname", settings.hostname.as_str()),
        ("kubernetes.io/os", "linux"),
        ("kubernetes.io/arch", architecture),
        ("beta.kubernetes.io/os", "linux"),
        ("beta.kubernetes.io/arch", architecture),
    ];
    let mut all: BTreeMap<String, String> = pairs
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect();
    all.extend(settings.labels.clone());
    all
}

/// The labels of the operating system and the architecture that the Node lacks, or has with another value.
///
/// Most charts select nodes by these. Other labels are set only at a start.
pub fn wrong_platform_labels(node: &Node, settings: &Settings) -> BTreeMap<String, String> {
    let current = node.metadata.labels.as_ref();
    let mut wrong = labels(settings);
    wrong.retain(|name, value| {
        matches!(name.as_str(), "kubernetes.io/os" | "kubernetes.io/arch")
            && current.and_then(|all| all.get(name)) != Some(&*value)
    });
    wrong
}

/// Registers the Node as NotReady before the runtime has started, so that its pod CIDR can be
/// allocated meanwhile.
pub async fn announce(client: &Client, settings: &Settings) -> Result<(), Error> {
    let disk = Disk::read(&settings.agent_dir).unwrap_or_default();
    let health = Health {
        runtime: Err("container runtime status check may not have completed yet".to_owned()),
        pressure: crate::eviction::initial_pressure(settings),
        disk,
        ..Health::default()
    };
    let facts = NodeStatusInputs {
        settings,
        machine: &MachineInfo::read(),
        runtime_version: "",
        images: &[],
        health: &health,
    };
    let status = status::render(&facts, &NodeStatus::default(), Timestamp::now());
    register(client, settings, status).await.map(|_| ())
}

/// Creates the Node, or adopts the existing one.
pub async fn register(
    client: &Client,
    settings: &Settings,
    status: NodeStatus,
) -> Result<Node, Error> {
    let mut node = Node {
        metadata: ObjectMeta {
            name: Some(settings.node_name.clone()),
            labels: Some(labels(settings)),
            ..ObjectMeta::default()
        },
        spec: Some(NodeSpec {
            taints: (!settings.taints.is_empty()).then(|| settings.taints.clone()),
            ..NodeSpec::default()
        }),
        status: Some(status),
    };
    cloud::prepare(&mut node, settings);
    match client.create(&node).await {
        Err(error) if error.is_already_exists() => {}
        other => return other,
    }
    let existing: Node = client.get(None, &settings.node_name).await?;
    let have = existing.metadata.labels.clone().unwrap_or_default();
    let missing: BTreeMap<String, String> = labels(settings)
        .into_iter()
        .filter(|(name, value)| have.get(name) != Some(value))
        .collect();
    let mut patch = json!({});
    if !missing.is_empty() {
        patch["metadata"]["labels"] = json!(missing);
    }

    let ips = cloud::provided_ips(settings);
    if settings.cloud.is_enabled
        && sampan_client::nodes::annotation(&existing.metadata, PROVIDED_IP) != ips.as_deref()
    {
        patch["metadata"]["annotations"] = json!({PROVIDED_IP: ips});
    }
    // A provider ID can be set once.
    let has_id = existing.spec.iter().any(|spec| spec.provider_id.is_some());
    if let Some(id) = settings.cloud.id().filter(|_| !has_id) {
        patch["spec"]["providerID"] = json!(id);
    }

    if patch == json!({}) {
        return Ok(existing);
    }
    client
        .patch(None, &settings.node_name, &Patch::Merge(patch))
        .await
}
