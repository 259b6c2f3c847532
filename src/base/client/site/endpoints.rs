//! Endpoints that are not ready only because the servers cannot reach their node. Their own site goes on using them.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use sampan_types::keys;
use tokio::sync::watch;

use crate::nodes;

fn is_listed(endpoint: &Endpoint, uids: &str) -> bool {
    let pod = endpoint.target_ref.as_ref();
    let uid = pod.and_then(|pod| pod.uid.as_deref());
    uid.is_some_and(|uid| uids.split(',').any(|listed| listed == uid))
}

/// The endpoints that [`keys::CUT_OFF_PODS`] names.
pub fn cut_off_endpoints(slice: &EndpointSlice) -> Vec<&Endpoint> {
    let Some(uids) = nodes::annotation(&slice.metadata, keys::CUT_OFF_PODS) else {
        return Vec::new();
    };
    let endpoints = slice.endpoints.iter().flatten();
    endpoints
        .filter(|endpoint| is_listed(endpoint, uids))
        .collect()
}

/// The nodes whose cut-off endpoints this node uses: itself, and those of its site that still answer. The service proxy
/// keeps the set current for DNS and the ingress. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct LocalNodes(Arc<watch::Sender<BTreeSet<String>>>);

impl LocalNodes {
    pub fn new(own_node: &str) -> Self {
        let nodes = BTreeSet::from([own_node.to_owned()]);
        Self(Arc::new(watch::Sender::new(nodes)))
    }

    /// Returns whether the set has changed.
    pub fn replace(&self, nodes: BTreeSet<String>) -> bool {
        self.0
            .send_if_modified(|current| std::mem::replace(current, nodes) != *current)
    }

    pub fn subscribe(&self) -> watch::Receiver<BTreeSet<String>> {
        self.0.subscribe()
    }

    /// The slice with the cut-off endpoints of these nodes ready again.
    pub fn restore(&self, slice: Arc<EndpointSlice>) -> Arc<EndpointSlice> {
        let Some(uids) = nodes::annotation(&slice.metadata, keys::CUT_OFF_PODS) else {
            return slice;
        };
        let local = self.0.borrow();
        let mut restored = EndpointSlice::clone(&slice);
        for endpoint in restored.endpoints.iter_mut().flatten() {
            let node = endpoint.node_name.as_ref();
            if !node.is_some_and(|node| local.contains(node)) || !is_listed(endpoint, uids) {
                continue;
            }
            // A leader of an older version updates the endpoints and leaves the annotation.
            let conditions = endpoint.conditions.get_or_insert_default();
            if conditions.terminating != Some(true) {
                conditions.ready = Some(true);
                conditions.serving = Some(true);
            }
        }
        Arc::new(restored)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn only_listed_endpoints_of_local_nodes_are_restored() {
        let endpoint = |uid: &str, node: &str, terminating: bool| {
            json!({"addresses": [], "nodeName": node, "targetRef": {"uid": uid},
                "conditions": {"ready": false, "terminating": terminating}})
        };
        let slice = json!({
            "metadata": {"annotations": {keys::CUT_OFF_PODS: "healthy,deleted,far"}},
            "addressType": "IPv4",
            "endpoints": [
                endpoint("healthy", "here", false),
                endpoint("health", "here", false),
                endpoint("deleted", "here", true),
                endpoint("far", "there", false),
            ],
        });
        let slice = Arc::new(serde_json::from_value(slice).unwrap());
        let restored = LocalNodes::new("here").restore(slice);
        let endpoints = restored.endpoints.iter().flatten();
        let ready = endpoints.map(|endpoint| endpoint.conditions.as_ref().unwrap().ready);
        assert_eq!(Vec::from_iter(ready), [true, false, false, false].map(Some));
    }

    #[test]
    fn a_slice_of_version_0_4_is_read() {
        let slice = r#"{"metadata": {"annotations": {"sampan.io/cut-off-pods": "a1,c3"}}, "addressType": "IPv4", "endpoints": [
            {"addresses": ["10.42.1.2"], "targetRef": {"uid": "a1"}},
            {"addresses": ["10.42.1.3"], "targetRef": {"uid": "b2"}},
            {"addresses": ["10.42.1.4"], "targetRef": {"uid": "c3"}}
        ]}"#;
        let slice = serde_json::from_str(slice).unwrap();
        let endpoints = cut_off_endpoints(&slice).into_iter();
        let addresses = endpoints.map(|endpoint| endpoint.addresses[0].as_str());
        assert_eq!(Vec::from_iter(addresses), ["10.42.1.2", "10.42.1.4"]);
    }
}
