//! Failure detection: the tunnel silences that servers report to each other, and whether a node has a working server.
//! Also the controller that replaces Pods early.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use k8s_openapi::api::core::v1::Node;
use sampan_client::{Client, Informers, ListParams, nodes};
use sampan_cluster::lost_nodes::Detector;
use sampan_config::Settings;
use sampan_config::settings::NodeFailover;
use sampan_controllers::DEFAULT_NODE_GRACE_PERIOD;
use sampan_failover::{NOT_READY, UNREACHABLE, controller};
use sampan_store::Role as ServerRole;
use sampan_types::keys;
use sampan_util::{Shutdown, task};
use tokio::sync::watch;

use super::{Component, Context, Disable, Disabled, Grant, Identity, Instance, Role, addon};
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

pub(super) const CONTROLLER: Component = Component {
    name: "failover-controller",
    role: Role::Leader(|context| Box::pin(start_controller(context))),
    identity: Identity::Own(&[Grant {
        namespace: None,
        rules: &[
            addon::EVENTS,
            "list,watch - nodes,namespaces",
            "list,watch,delete - pods",
            "patch - pods/status",
            "get - secrets,persistentvolumeclaims,persistentvolumes",
            "get apps replicasets,deployments,statefulsets",
            "get batch jobs",
            "list storage.sampan.io replicatedvolumes",
            "create apiextensions.k8s.io customresourcedefinitions",
            "get images.sampan.io importedimages",
            "get,create,update images.sampan.io workloadimages",
            "get,create,update scheduling.sampan.io homeworkloads",
        ],
    }]),
    disable: Disable::Never,
    bootstrap: None,
    health: None,
};

async fn start_controller(context: Context<ServerHost>) -> anyhow::Result<Option<Instance>> {
    let (host, given) = (&context.host, &context.host.settings);
    if given.disable_controller_manager {
        return Ok(None);
    }
    let is_early = given.node_failover == NodeFailover::Fast && !given.disable_scheduler;
    let defaults = [
        (
            UNREACHABLE,
            given.apiserver.admission.unreachable_toleration_seconds,
        ),
        (
            NOT_READY,
            given.apiserver.admission.not_ready_toleration_seconds,
        ),
    ];
    let settings = controller::Settings {
        kubelets: host.plane.images.kubelets.clone(),
        scheduler: super::scheduler::configuration(given)?,
        hints: host.placement_hints.clone(),
        // A default toleration that the administrator has set applies to every Pod.
        taints: defaults
            .into_iter()
            .filter(|(_, seconds)| is_early && seconds.is_none())
            .map(|(taint, _)| taint)
            .collect(),
    };
    addon::start(context, move |client, stop| {
        run_loops(client, settings.clone(), stop)
    })
    .await
}

/// They share one identity and its caches.
async fn run_loops(client: Client, settings: controller::Settings, stop: Shutdown) {
    let informers = Informers::new(client.clone(), stop.clone());
    let pods = informers.lister();
    let loops = futures_util::future::join3(
        sampan_images::last_run::run(&client, &pods),
        sampan_sites::run(client.clone(), settings.scheduler.clone(), &informers),
        controller::run(client.clone(), settings, &informers),
    );
    tokio::select! {
        biased;
        () = stop.wait() => {}
        _ = loops => {}
    }
}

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
        nodes::annotation(&node.metadata, keys::BOUND_CERTIFICATES)?;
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
        // Behind NAT, no probe would reach them.
        .filter(|node| !sampan_client::site::is_remote(node))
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
