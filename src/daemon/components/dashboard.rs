//! The dashboard that `sampan dashboard enable` publishes through the ingress.

use std::sync::Arc;

use sampan_dashboard::published::{self, ServerAccess};
use sampan_diagnose::problems::{CLUSTER_RULES, KUBE_SYSTEM_RULES, NODE_LEASE_RULES};

use super::{
    Cleanup, Component, Context, Disable, Grant, Identity, Instance, Role, addon, ingress, joined,
};
use crate::server::ServerHost;

const CLUSTER: [&str; CLUSTER_RULES.len() + 4] = joined(
    CLUSTER_RULES,
    &[
        "watch - nodes",
        "list metrics.k8s.io nodes,pods",
        "get history.sampan.io uptimehistories",
        sampan_updates::READ_RULE,
    ],
);
const KUBE_SYSTEM: [&str; KUBE_SYSTEM_RULES.len() + 3] = joined(
    KUBE_SYSTEM_RULES,
    &[
        "get,list,watch,update - secrets sampan-dashboard",
        "get,patch - secrets sampan-dashboard-ingress",
        "get coordination.k8s.io leases sampan-history",
    ],
);

pub(super) const COMPONENT: Component = Component {
    name: "dashboard",
    role: Role::EveryServer(|context| Box::pin(start(context))),
    identity: Identity::Own(&[
        Grant {
            namespace: None,
            rules: &CLUSTER,
        },
        Grant {
            namespace: Some(published::NAMESPACE),
            rules: &KUBE_SYSTEM,
        },
        Grant {
            namespace: Some("kube-node-lease"),
            rules: NODE_LEASE_RULES,
        },
    ]),
    disable: Disable::With {
        component: ingress::COMPONENT.name,
        cleanup: Cleanup::Nothing,
    },
    bootstrap: None,
    health: None,
};

async fn start(context: Context<ServerHost>) -> anyhow::Result<Option<Instance>> {
    let plane = Arc::clone(&context.host.plane);
    let server = ServerAccess {
        backend: plane.dashboard.clone(),
        pki: plane.certificates.changes(),
        source: Arc::new(move |client| crate::problems::source(&plane, client)),
    };
    addon::start(context, move |client, stop| {
        published::run(client, server.clone(), stop)
    })
    .await
}
