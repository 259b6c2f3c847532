//! `--api-vip`. It runs on a server's node, which has the privileges and the journal for changes to the host.

use anyhow::Context as _;
use futures_util::FutureExt as _;
use sampan_addons::api_vip;
use sampan_store::Role as ServerRole;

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
    let role = node
        .membership
        .server_role()
        .context("option --api-vip needs a server")?;
    Ok(Some(Instance::new(move |stop| {
        let (journal, mut role) = (node.journal.clone(), role.clone());
        // A server without a quorum only answers 503, so it leaves the address to the others.
        async move {
            loop {
                let has_quorum = *role.borrow_and_update() != ServerRole::NoQuorum;
                let changed = role.wait_for(|role| (*role != ServerRole::NoQuorum) != has_quorum);
                tokio::select! {
                    ended = api_vip::run(vip, local, &journal, stop.clone()), if has_quorum => return ended.context("API address"),
                    () = changed.map(drop) => {}
                    () = stop.wait() => return Ok(()),
                }
            }
        }
    })))
}
