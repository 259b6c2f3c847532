//! Publishes the registered CSI drivers in the CSINode and the Node.

use super::api::{self, NodeGetInfoResponse};
use super::{CALL_TIMEOUT, CsiManager};
use crate::plugins::PluginClient;
use crate::plugins::registration::TIMEOUT;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::CSINode;
use sampan_client::{Error, Patch};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;

pub struct Driver {
    name: String,
    client: PluginClient,
    info: NodeGetInfoResponse,
}

impl Driver {
    /// `None` if the driver has no version that we speak.
    pub async fn connect(
        name: &str,
        endpoint: &Path,
        versions: &[String],
    ) -> Result<Option<Self>, String> {
        let is_v1 =
            |version: &String| version.trim_start_matches('v').split('.').next() == Some("1");
        if !versions.iter().any(is_v1) {
            return Ok(None);
        }
        let info = PluginClient::new(endpoint, api::NODE, TIMEOUT)
            .call("NodeGetInfo", ())
            .await;
        let info = info.inspect_err(|problem| {
            tracing::warn!(driver = name, endpoint = %endpoint.display(), problem, "cannot reach a CSI driver");
        })?;
        Ok(Some(Self {
            name: name.to_owned(),
            client: PluginClient::new(endpoint, api::NODE, CALL_TIMEOUT),
            info,
        }))
    }
}

/// Replaces the registered drivers. False if that has to be tried again.
pub async fn set_drivers(csi: &CsiManager, drivers: Vec<&Driver>) -> bool {
    let clients = drivers
        .iter()
        .map(|driver| (driver.name.clone(), driver.client.clone()))
        .collect();
    csi.drivers.send_replace(clients);

    let drivers: BTreeMap<_, _> = drivers
        .into_iter()
        .map(|driver| (&*driver.name, driver))
        .collect();
    let published = publish(csi, &drivers).await;
    if let Err(error) = &published
        && !drivers.is_empty()
    {
        tracing::warn!(%error, "failed to publish this node's CSI drivers");
    }
    published.is_ok()
}

fn topology(driver: &Driver) -> impl Iterator<Item = (&String, &String)> {
    driver
        .info
        .accessible_topology
        .iter()
        .flat_map(|topology| &topology.segments)
}

/// The topology labels that the Node lacks, and a message for each that it has with another value. Such a label stays,
/// because Pods and volumes may be placed by it.
fn new_labels<'a>(
    node: &Node,
    reported: impl Iterator<Item = (&'a String, &'a String)>,
) -> (BTreeMap<&'a String, &'a String>, Vec<String>) {
    let mut labels = BTreeMap::new();
    let mut conflicts = Vec::new();
    for (key, value) in reported {
        match node.metadata.labels.as_ref().and_then(|all| all.get(key)) {
            None => drop(labels.insert(key, value)),
            Some(current) if current != value => conflicts.push(format!(
                "A CSI driver reports {key}={value}, but the node keeps its label {key}={current}; \
                 to change that, remove the label and restart the driver"
            )),
            Some(_) => {}
        }
    }
    (labels, conflicts)
}

async fn publish(csi: &CsiManager, drivers: &BTreeMap<&str, &Driver>) -> Result<(), Error> {
    let (client, name) = (&csi.client, &csi.node_name);
    let exists = client.get_opt::<CSINode>(None, name).await?.is_some();
    if !exists && drivers.is_empty() {
        return Ok(());
    }
    let ids: BTreeMap<_, _> = drivers
        .iter()
        .map(|(name, driver)| (name, &driver.info.node_id))
        .collect();
    let node: Node = client.get(None, name).await?;
    let reported = drivers.values().flat_map(|driver| topology(driver));
    let (labels, conflicts) = new_labels(&node, reported);
    for conflict in conflicts {
        csi.recorder.warning(&node, "TopologyConflict", conflict);
    }
    let metadata = json!({"metadata": {"labels": labels, "annotations": {
        "csi.volume.kubernetes.io/nodeid": json!(ids).to_string(),
        "volumes.kubernetes.io/controller-managed-attach-detach": "true",
    }}});
    let node: Node = client.patch(None, name, &Patch::Merge(metadata)).await?;
    let entry = |driver: &&Driver| {
        let keys: Vec<&String> = topology(driver).map(|(key, _)| key).collect();
        let max = i32::try_from(driver.info.max_volumes_per_node)
            .ok()
            .filter(|max| *max > 0);
        let allocatable = max.map(|count| json!({"count": count}));
        json!({"name": driver.name, "nodeID": driver.info.node_id, "topologyKeys": keys, "allocatable": allocatable})
    };
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": node.metadata.uid});
    let entries: Vec<Value> = drivers.values().map(entry).collect();
    let wanted = json!({"metadata": {"name": name, "ownerReferences": [owner]}, "spec": {"drivers": entries}});
    if exists {
        return client
            .patch::<CSINode>(None, name, &Patch::Merge(wanted))
            .await
            .map(drop);
    }
    let wanted: CSINode =
        serde_json::from_value(wanted).map_err(|error| Error::Malformed(error.to_string()))?;
    client.create(&wanted).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_driver_replaces_no_label_of_the_node() {
        let labels = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
            let pairs = pairs.iter();
            pairs
                .map(|&(key, value)| (key.into(), value.into()))
                .collect()
        };
        let mut node = Node::default();
        node.metadata.labels = Some(labels(&[("zone", "home"), ("host", "pi")]));
        let reported = labels(&[("zone", "a"), ("host", "pi"), ("rack", "1")]);
        let (added, conflicts) = new_labels(&node, reported.iter());
        assert_eq!(Vec::from_iter(added.into_keys()), ["rack"]);
        assert!(matches!(&conflicts[..], [only] if only.contains("zone=home")));
    }
}
