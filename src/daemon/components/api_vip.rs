//! `--api-vip`. It runs on a server's node, which has the privileges and the journal for changes to the host.

use anyhow::Context as _;
use sampan_addons::api_vip;

use super::{Component, Context, Disable, Identity, Instance, Role, proxy};
use crate::agent::NodeHost;

pub(super) const COMPONENT: Component = Component {
    name: "api-vip",
    role: Role::EveryNode(|context| Box::pin(start(context))),
    identity: Identity::None,
    disable: Disable::Never,
    bootstrap: None,
    health: None,
};

async fn start(context: Context<NodeHost>) -> anyhow::Result<Option<Instance>> {
    let node = context.host;
    let Some(vip) = node.settings.api_vip else {
        if let Err(error) = proxy::remove_table(&node, api_vip::TABLE_NAME) {
            super::warn_not_cleaned(context.component.name, &error);
        }
        return Ok(None);
    };
    let bound = node.settings.bind_addresses.iter();
    let bound = bound.filter(|ip| !ip.is_unspecified() && !ip.is_loopback());
    let local = bound
        .chain(&node.identity.ips)
        .copied()
        .find(|ip| ip.is_ipv4() == vip.is_ipv4());
    let local = local.with_context(|| {
        format!("option --api-vip={vip}: this node has no address of that IP family")
    })?;
    anyhow::ensure!(
        local != vip,
        "option --api-vip={vip}: this is the node's own address; choose a free one"
    );
    Ok(Some(Instance::new(move |stop| {
        let journal = node.journal.clone();
        async move {
            api_vip::run(vip, local, &journal, stop)
                .await
                .context("API address")
        }
    })))
}
