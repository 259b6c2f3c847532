//! Records the uptime of the apps and the past problems, for the dashboard.

use std::sync::Arc;

use sampan_dashboard::history::recorder;
use sampan_diagnose::problems::{CLUSTER_RULES, KUBE_SYSTEM_RULES, NODE_LEASE_RULES};

use super::{Cleanup, Component, Context, Disable, Grant, Identity, Instance, Role, addon, joined};
use crate::server::ServerHost;

const CLUSTER: &[&str] = &[
    "watch apps daemonsets,deployments,statefulsets",
    "watch batch cronjobs",
    "watch - events",
    "create,patch apiextensions.k8s.io customresourcedefinitions uptimehistories.history.sampan.io",
    "get,create,update history.sampan.io uptimehistories",
];
const LEASE: &[&str] = &["get,create,patch coordination.k8s.io leases sampan-history"];

pub(super) const COMPONENT: Component = Component {
    name: "history",
    role: Role::Leader(|context| Box::pin(start(context))),
    identity: Identity::Own(&[
        Grant {
            namespace: None,
            rules: &joined::<{ CLUSTER_RULES.len() + CLUSTER.len() }>(CLUSTER_RULES, CLUSTER),
        },
        Grant {
            namespace: Some("kube-system"),
            rules: &joined::<{ KUBE_SYSTEM_RULES.len() + LEASE.len() }>(KUBE_SYSTEM_RULES, LEASE),
        },
        Grant {
            namespace: Some("kube-node-lease"),
            rules: NODE_LEASE_RULES,
        },
    ]),
    disable: Disable::ByName {
        aliases: &[],
        cleanup: Cleanup::Nothing,
    },
    bootstrap: None,
    health: None,
};

async fn start(context: Context<ServerHost>) -> anyhow::Result<Option<Instance>> {
    let plane = Arc::clone(&context.host.plane);
    addon::start(context, move |client, stop| {
        let source = crate::problems::source(&plane, client.clone());
        recorder::run(client, source, stop)
    })
    .await
}
