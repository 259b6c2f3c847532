//! A node that a cloud controller manager initializes (`cloud-provider=external`). Pure.

use crate::settings::Settings;
use k8s_openapi::api::core::v1::{Node, NodeStatus, Taint};

const TAINT: &str = "node.cloudprovider.kubernetes.io/uninitialized";
pub(super) const PROVIDED_IP: &str = "alpha.kubernetes.io/provided-node-ip";
pub(crate) const OPT_IN: &str = "use-cloud-provider";

#[derive(Debug, Clone, Default)]
pub struct CloudProvider {
    /// 0.2.0 ignored the other two. Without this, a new node of such a cluster would wait for ever behind its taint.
    pub is_enabled: bool,
    pub is_external: bool,
    pub provider_id: Option<String>,
}

impl CloudProvider {
    fn initializes_node(&self) -> bool {
        self.is_enabled && self.is_external
    }

    pub(super) fn id(&self) -> Option<&String> {
        self.provider_id.as_ref().filter(|_| self.is_enabled)
    }

    /// Once a Node has addresses, they are the provider's to change.
    pub(super) fn owns_addresses(&self, status: &NodeStatus) -> bool {
        self.initializes_node() && status.addresses.as_ref().is_some_and(|all| !all.is_empty())
    }
}

/// The addresses that the provider must keep: those of `--node-ip`, but not detected ones.
pub(super) fn provided_ips(settings: &Settings) -> Option<String> {
    let ips = Vec::from_iter(settings.node_ips.iter().map(ToString::to_string));
    (settings.cloud.initializes_node() && settings.is_node_ip_given).then(|| ips.join(","))
}

/// Completes a Node that is about to be created.
pub(super) fn prepare(node: &mut Node, settings: &Settings) {
    if let Some(ips) = provided_ips(settings) {
        node.metadata
            .annotations
            .get_or_insert_default()
            .insert(PROVIDED_IP.to_owned(), ips);
    }
    let spec = node.spec.get_or_insert_default();
    spec.provider_id = settings.cloud.id().cloned();
    if settings.cloud.initializes_node() && settings.taints.iter().all(|taint| taint.key != TAINT) {
        spec.taints.get_or_insert_default().push(Taint {
            key: TAINT.to_owned(),
            value: Some("true".to_owned()),
            effect: "NoSchedule".to_owned(),
            time_added: None,
        });
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::arguments;

    #[test]
    fn the_arguments_take_effect_only_with_the_option_that_the_warning_names() {
        for is_enabled in [false, true] {
            let given = [
                ("cloud-provider", "external"),
                ("provider-id", "x://1"),
                (OPT_IN, &is_enabled.to_string()),
            ];
            let given = given.map(|(name, value)| (name.to_owned(), value.to_owned()));
            let (mut settings, mut node) = (Settings::for_test(), Node::default());
            arguments::apply(&mut settings, &given).unwrap();
            prepare(&mut node, &settings);

            let spec = node.spec.unwrap();
            assert_eq!(
                [spec.taints.is_some(), spec.provider_id.is_some()],
                [is_enabled; 2]
            );
            assert_eq!(
                arguments::warnings(&given).concat().contains(OPT_IN),
                !is_enabled
            );
        }
    }
}
