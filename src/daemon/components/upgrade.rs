//! Takes part in `sampan upgrade --cluster`, if this process is an installed service.

use std::sync::Arc;

use futures_util::FutureExt as _;
use sampan_client::Client;
use sampan_config::Settings;
use sampan_maintenance::subject::{LEASE_NAMESPACE, Subject};
use sampan_upgrade::worker::Worker;

use super::{Component, Context, Disable, Grant, Identity, Instance, Role};
use crate::agent::NodeHost;
use crate::server::ServerHost;

pub(super) const COMPONENT: Component = Component {
    name: "upgrade",
    role: Role::EveryNode(|context| Box::pin(start(context))),
    identity: Identity::Node,
    disable: Disable::Never,
    bootstrap: None,
    health: None,
};

/// For an HA server with `--disable-agent`, which has no Node to get its orders on.
pub(super) const WITHOUT_NODE: Component = Component {
    name: "server-upgrade",
    role: Role::EveryServer(|context| Box::pin(start_without_node(context))),
    identity: Identity::Own(&[Grant {
        namespace: Some(LEASE_NAMESPACE),
        rules: &["create,list,watch,patch coordination.k8s.io leases"],
    }]),
    disable: Disable::Never,
    bootstrap: None,
    health: None,
};

async fn start(context: Context<NodeHost>) -> anyhow::Result<Option<Instance>> {
    let host = &context.host;
    // Not through the offline cache: an order is of use only while a server is there.
    let client = host.membership.kubelet.clone();
    let subject = Subject::Node(host.identity.name.clone());
    Ok(instance(&host.settings, client, subject))
}

async fn start_without_node(context: Context<ServerHost>) -> anyhow::Result<Option<Instance>> {
    let host = &context.host;
    if host.node_name.is_some() || host.plane.datastore.member().is_none() {
        return Ok(None);
    }
    let subject = Subject::server(&host.name);
    Ok(instance(&host.settings, context.client().await?, subject))
}

fn instance(settings: &Settings, client: Client, subject: Subject) -> Option<Instance> {
    let worker = Arc::new(Worker::new(&settings.data_dir, client, subject)?);
    Some(Instance::new(move |stop| {
        Arc::clone(&worker).run(stop).map(Ok)
    }))
}
