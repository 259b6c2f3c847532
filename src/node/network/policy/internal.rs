//! Which Docker networks do not lead outside, by the policies that `sampan compose` writes for them. Pure.
//!
//! A Pod's own annotations cannot say so: another project may close a network while the Pod runs.

use std::collections::HashMap;

use k8s_openapi::api::networking::v1::NetworkPolicy;
use sampan_client::ObjectKey;
use sampan_types::keys::COMPOSE_NETWORK_PREFIX;

/// The internal networks, each by the policy that closes it.
#[derive(Debug, Default)]
pub(super) struct InternalNetworks(HashMap<ObjectKey, String>);

impl InternalNetworks {
    /// Follows a change of a policy; `None` if it was deleted.
    pub(super) fn update(&mut self, key: ObjectKey, policy: Option<&NetworkPolicy>) {
        match policy.and_then(closed_network) {
            Some(network) => self.0.insert(key, network.to_owned()),
            None => self.0.remove(&key),
        };
    }

    /// Whether all of a Pod's networks are internal.
    pub(super) fn enclose(&self, namespace: &str, networks: &[String]) -> bool {
        networks.iter().all(|network| {
            let mut all = self.0.iter();
            all.any(|(key, closed)| closed == network && key.namespace == namespace)
        })
    }
}

/// Returns the network whose members a policy selects, unless it lets them connect everywhere.
fn closed_network(policy: &NetworkPolicy) -> Option<&str> {
    let spec = policy.spec.as_ref()?;
    let mut labels = spec.pod_selector.as_ref()?.match_labels.as_ref()?.keys();
    let network = labels.find_map(|label| label.strip_prefix(COMPOSE_NETWORK_PREFIX))?;
    let is_ours = policy.metadata.name.as_ref()?.starts_with("network-");
    let is_open = spec.egress.iter().flatten().any(|rule| rule.to.is_none());
    (is_ours && !is_open).then_some(network)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_pod_is_enclosed_while_all_its_networks_are_closed() {
        let mut internal = InternalNetworks::default();
        let set = |internal: &mut InternalNetworks, egress: Value| {
            let labels = json!({format!("{COMPOSE_NETWORK_PREFIX}back"): "true"});
            let spec = json!({"podSelector": {"matchLabels": labels}, "egress": [egress]});
            let policy = json!({"metadata": {"name": "network-back"}, "spec": spec});
            let policy = serde_json::from_value(policy).unwrap();
            internal.update(ObjectKey::new("app", "network-back"), Some(&policy));
        };
        let networks = ["back".to_owned(), "front".to_owned()];

        set(&mut internal, json!({"to": [{"podSelector": {}}]}));
        assert!(internal.enclose("app", &networks[..1]));
        assert!(!internal.enclose("app", &networks));
        assert!(!internal.enclose("other", &networks[..1]));

        set(&mut internal, json!({}));
        assert!(!internal.enclose("app", &networks[..1]));
    }
}
