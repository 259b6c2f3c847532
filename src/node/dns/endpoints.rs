//! Writes the EndpointSlices of the `kube-dns` Service from what each node
//! [reports](crate::publish). Runs on the leader.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use sampan_client::{Client, Error, ListParams, Reconcile, Reconciler, nodes};
use sampan_types::keys;
use sampan_util::Shutdown;

use crate::publish::{self, NAMESPACE, SERVICE};

struct Endpoints;

pub(crate) async fn run(client: Client, stop: Shutdown) {
    let api = Reconciler::new(client, stop);
    api.run("dns-endpoints", &mut Endpoints).await;
}

fn is_of_leader(slice: &EndpointSlice) -> bool {
    nodes::annotation(&slice.metadata, keys::WRITTEN_BY_LEADER).is_some()
}

/// A node may report only addresses of its own.
fn reported(node: &Node) -> Vec<SocketAddr> {
    let report = nodes::annotation(&node.metadata, keys::DNS_ADDRESSES).unwrap_or_default();
    let addresses = report.split(',').filter_map(|text| text.parse().ok());
    addresses
        .filter(|address: &SocketAddr| nodes::owns_address(node, address.ip()))
        .collect()
}

impl Reconcile for Endpoints {
    async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
        let is_ours = |slice: &EndpointSlice| publish::name_of(slice).starts_with(SERVICE);
        let slices = api.follow_with(Some(NAMESPACE), ListParams::default(), is_ours);
        let slices = slices.await;
        let mut wanted = BTreeMap::new();
        for slice in slices.list(None).iter().filter(|one| is_of_leader(one)) {
            wanted.insert(
                publish::name_of(slice).to_owned(),
                publish::withdrawn(slice),
            );
        }
        let has_report =
            |node: &Node| nodes::annotation(&node.metadata, keys::DNS_ADDRESSES).is_some();
        for node in api.follow::<Node>(has_report).await.list(None) {
            for mut slice in publish::slices(&node, &reported(&node)) {
                slice.metadata.annotations =
                    Some([(keys::WRITTEN_BY_LEADER.to_owned(), "true".to_owned())].into());
                wanted.insert(publish::name_of(&slice).to_owned(), slice);
            }
        }
        // One node's report must not hold up the others.
        let mut result = Ok(());
        for (name, slice) in wanted {
            let current = slices.get(Some(NAMESPACE), &name);
            let current = current.as_deref();
            if !current.is_some_and(|one| is_of_leader(one) && publish::is_same(one, &slice)) {
                result = result.and(publish::write(&api.client, current, slice).await);
            }
        }
        result
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_nodes_own_addresses_are_published() {
        let report =
            "10.42.1.1:53,10.42.0.1:53,192.0.2.2:10053,192.0.2.9:53,[fd00:1::1]:53,nonsense";
        let node = json!({
            "metadata": {"name": "b", "annotations": {keys::DNS_ADDRESSES: report}},
            "spec": {"podCIDRs": ["10.42.1.0/24", "fd00:1::/64"]},
            "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.2"}]},
        });
        let found = reported(&serde_json::from_value(node).unwrap());
        let found = Vec::from_iter(found.iter().map(ToString::to_string));
        assert_eq!(found, ["10.42.1.1:53", "192.0.2.2:10053", "[fd00:1::1]:53"]);
    }
}
