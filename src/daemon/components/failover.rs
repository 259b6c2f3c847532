//! Failure detection: the tunnel silences that servers report to each other, and whether a node has a working server.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use k8s_openapi::api::core::v1::Node;
use sampan_client::node_trust::BOUND_ANNOTATION;
use sampan_client::{Client, ListParams, nodes};
use sampan_cluster::lost_nodes::Detector;
use sampan_config::Settings;
use sampan_config::settings::NodeFailover;
use sampan_controllers::DEFAULT_NODE_GRACE_PERIOD;
use sampan_store::Role as ServerRole;
use sampan_util::{Shutdown, task};
use tokio::sync::watch;

use super::{Component, Context, Disable, Disabled, Identity, Instance, Role};
use crate::agent::NodeHost;
use crate::server::ServerHost;

pub(super) const COMPONENT: Component = Component {
    name: "node-failover",
    role: Role::EveryServer(|context| Box::pin(start(context))),
    identity: Identity::None,
    disable: Disable::Never,
    bootstrap: None,
    health: None,
};

async fn start(context: Context<ServerHost>) -> anyhow::Result<Option<Instance>> {
    let plane = &context.host.plane;
    if let Some(member) = plane.datastore.member() {
        member.network.report_silences(plane.tunnels.silences());
    }
    Ok(None)
}

/// A grace period above the default opts out of fast failover.
fn is_fast(settings: &Settings) -> bool {
    let grace = settings.node_monitor_grace_period;
    settings.node_failover == NodeFailover::Fast
        && grace.is_none_or(|period| period <= DEFAULT_NODE_GRACE_PERIOD)
}

/// `None` if only the Leases count.
pub(super) fn detector(host: &ServerHost) -> Option<Detector> {
    let member = host.plane.datastore.member().cloned();
    is_fast(&host.settings).then(|| Detector {
        own_node: host.node_name.clone(),
        own_silences: host.plane.tunnels.silences(),
        peers: member.map(|member| (member.store, member.network)),
    })
}

/// The ready nodes that should open a tunnel. If they cannot be listed, their Leases decide.
pub(super) async fn expected_kubelets(
    client: &Client,
    settings: &Settings,
) -> BTreeMap<String, SocketAddr> {
    if Disabled::in_effect(settings).contains(super::tunnel::COMPONENT.name) {
        return BTreeMap::new();
    }
    let kubelet = |node: Node| {
        nodes::annotation(&node.metadata, BOUND_ANNOTATION)?;
        let address = SocketAddr::new(
            *nodes::addresses(&node).last()?,
            sampan_kubelet::Settings::DEFAULT_PORT,
        );
        Some((node.metadata.name?, address))
    };
    let all = client
        .list::<Node>(None, &ListParams::default())
        .await
        .unwrap_or_default();
    all.into_iter()
        .filter(nodes::is_ready)
        .filter_map(kubelet)
        .collect()
}

/// Whether this node has no working server; kept current until `stop`.
pub(super) fn offline(node: &NodeHost, stop: &Shutdown) -> watch::Receiver<bool> {
    let (sender, receiver) = watch::channel(false);
    let role = node.membership.server_role();
    let transport = node.membership.transports().into_iter().next();
    let follow = async move {
        loop {
            let was_offline = *sender.borrow();
            match (role.clone(), &transport) {
                (Some(mut role), _) => {
                    let is_news = |role: &_| (*role == ServerRole::NoQuorum) != was_offline;
                    if role.wait_for(is_news).await.is_err() {
                        return;
                    }
                }
                (None, Some(transport)) => transport.wait_until_offline_is(!was_offline).await,
                (None, None) => return,
            }
            sender.send_replace(!was_offline);
        }
    };
    let stop = stop.clone();
    drop(task::spawn("offline-state", async move {
        tokio::select! {
            () = follow => {}
            () = stop.wait() => {}
        }
    }));
    receiver
}
