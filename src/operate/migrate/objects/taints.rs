//! Keeps load balancers on the tainted nodes on which k3s has opened them.

use sampan_api::meta;
use sampan_types::keys;

use super::{Object, items, text};

/// On the DaemonSets and Pods of k3s's load balancer.
const SERVICE_LABEL: &str = "svccontroller.k3s.cattle.io/svcname";

/// `replaced` has k3s's own objects.
pub(super) fn keep_open_ports(kept: &mut [Object], replaced: &[Object]) {
    let of_load_balancers = |kind: &'static str| {
        replaced
            .iter()
            .filter(move |object| object.kind() == kind && !object.label(SERVICE_LABEL).is_empty())
    };
    let load_balancers = of_load_balancers("DaemonSet").count();
    let pods = Vec::from_iter(of_load_balancers("Pod").filter_map(Object::pod_spec));

    for node in kept.iter_mut().filter(|object| object.kind() == "Node") {
        // A taint that came after their Pods has closed nothing.
        let is_here = |spec: &&serde_json::Value| text(spec, &["nodeName"]) == node.name();
        let serves_all =
            load_balancers > 0 && pods.iter().filter(is_here).count() >= load_balancers;
        node.edit(|tree| {
            if serves_all && !items(tree, &["spec", "taints"]).is_empty() {
                meta::set(
                    tree,
                    &[
                        "metadata",
                        "annotations",
                        keys::ENFORCE_LOAD_BALANCER_TAINTS,
                    ],
                    "false",
                );
            }
        });
    }
}
