//! Lists the nodes' names in a ConfigMap, so that the DNS server of each node need not watch all Nodes.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Node};
use sampan_client::{Client, Error, ListParams, Patch, Reconcile, Reconciler};
use sampan_util::Shutdown;
use serde_json::json;

use crate::publish::NAMESPACE;

pub(crate) const NAME: &str = "sampan-dns-nodes";
const KEY: &str = "hosts";

struct NodeNames;

pub(crate) async fn run(client: Client, stop: Shutdown) {
    let api = Reconciler::new(client.with_field_manager("sampan-dns"), stop);
    api.run("dns-node-names", &mut NodeNames).await;
}

/// Not the `Hostname` address: a node writes that itself, and could take over any name with it.
fn hosts(nodes: &[Arc<Node>]) -> String {
    let mut lines = Vec::new();
    for node in nodes {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let all = node.status.iter().flat_map(|status| &status.addresses);
        let internal = all.flatten().filter(|one| one.type_ == "InternalIP");
        let parsed = internal.filter_map(|one| one.address.parse::<std::net::IpAddr>().ok());
        lines.extend(parsed.map(|address| format!("{address} {name}\n")));
    }
    lines.sort();
    lines.concat()
}

impl Reconcile for NodeNames {
    async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
        let wanted = hosts(&api.follow::<Node>(|_| true).await.list(None));
        let by_name = ListParams::fields(format!("metadata.name={NAME}"));
        let maps = api.follow_with::<ConfigMap>(Some(NAMESPACE), by_name, |_| true);
        let current = maps.await.get(Some(NAMESPACE), NAME);
        let current = current.as_ref().and_then(|map| map.data.as_ref()?.get(KEY));
        if current.map_or("", String::as_str) == wanted {
            return Ok(());
        }
        let metadata = json!({"name": NAME, "namespace": NAMESPACE});
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {KEY: wanted}});
        let patch = Patch::Apply(object);
        let written = api.client.patch::<ConfigMap>(Some(NAMESPACE), NAME, &patch);
        written.await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_node_has_its_own_name_and_its_internal_addresses() {
        let addresses = [
            ("InternalIP", "192.0.2.1"),
            ("InternalIP", "fd00::1"),
            ("InternalIP", "192.0.2.9 example.com"),
            ("ExternalIP", "203.0.113.1"),
            ("Hostname", "example.com"),
        ];
        let addresses = addresses.map(|(kind, text)| json!({"type": kind, "address": text}));
        let node = json!({"metadata": {"name": "pi"}, "status": {"addresses": addresses}});
        let node = Arc::new(serde_json::from_value(node).unwrap());
        assert_eq!(hosts(&[node]), "192.0.2.1 pi\nfd00::1 pi\n");
    }
}
