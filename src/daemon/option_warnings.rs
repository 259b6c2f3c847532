//! Warnings about options that are accepted and not carried out: for the log, for `--check`, and as events on the Node.

use k8s_openapi::api::core::v1::ObjectReference;
use sampan_client::Recorder;
use sampan_config::Settings;

use crate::agent::NodeHost;
use crate::components::Disabled;

const REASON: &str = "OptionIgnored";

/// One line for each option that has no effect.
pub fn option_warnings(settings: &Settings) -> Vec<String> {
    let mut warnings = settings.notices.clone();
    warnings.extend(Disabled::notes(settings));
    warnings.extend(crate::node::notices(settings));
    warnings.extend(crate::admission::warning(settings));
    warnings.extend(crate::components::uplink::option_warning(settings));
    warnings
}

/// Records each warning as an event on this node.
pub(crate) fn record(node: &NodeHost, warnings: Vec<String>) {
    if warnings.is_empty() {
        return;
    }
    let name = &node.identity.name;
    // Like the kubelet's, these events have the node's name in place of its UID.
    let about = ObjectReference {
        kind: Some("Node".to_owned()),
        name: Some(name.clone()),
        uid: Some(name.clone()),
        ..ObjectReference::default()
    };
    let recorder = Recorder::new(node.membership.kubelet.clone(), "sampan", name);
    for warning in warnings {
        recorder.record(about.clone(), true, REASON, warning);
    }
}
