//! Ends the identities that older nodes share, once none of them is left.

use super::{Component, Disable, Grant, Identity, Role, addon};

pub(super) const COMPONENT: Component = Component {
    name: "node-trust",
    role: Role::Leader(|context| {
        Box::pin(addon::start(
            context,
            sampan_cluster::shared_identities::run,
        ))
    }),
    identity: Identity::Own(&[
        Grant {
            namespace: None,
            rules: &[
                "list,watch - nodes",
                "get,update,bind rbac.authorization.k8s.io clusterroles,clusterrolebindings sampan:dns",
            ],
        },
        Grant {
            namespace: Some(sampan_client::node_trust::NAMESPACE),
            rules: &[
                "create - configmaps",
                "get,list,watch,update - configmaps sampan-node-trust",
                "get,update,bind,escalate rbac.authorization.k8s.io roles,rolebindings sampan:dns,sampan:agent:dns",
            ],
        },
    ]),
    disable: Disable::Never,
    bootstrap: None,
    health: None,
};
