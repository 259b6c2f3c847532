//! Applies `<data-dir>/server/manifests`. Every server has a directory of its own.

use sampan_addons::manifests;
use sampan_network::host_facts;

use super::{Cleanup, Component, Context, Disable, Instance, Role, addon};
use crate::server::ServerHost;

pub(super) const COMPONENT: Component = Component {
    name: "manifests",
    role: Role::EveryServer(|context| Box::pin(start(context))),
    identity: addon::CLUSTER_ADMIN,
    disable: Disable::ByName {
        aliases: &[],
        cleanup: Cleanup::Nothing,
    },
    bootstrap: None,
    health: None,
};

async fn start(context: Context<ServerHost>) -> anyhow::Result<Option<Instance>> {
    let host = &context.host;
    let name = host
        .node_name
        .clone()
        .or_else(|| host.settings.node_name.clone());
    let settings = manifests::Settings {
        server_dir: host.settings.server_dir(),
        k3s_dir: host.settings.k3s_manifests_dir.clone(),
        server_name: name
            .or_else(|| host_facts::node_name().ok())
            .unwrap_or_else(|| "server".to_owned()),
        registry: host.plane.server.core().registry.clone(),
    };
    addon::start(context, move |client, stop| {
        manifests::run(client, settings.clone(), stop)
    })
    .await
}
