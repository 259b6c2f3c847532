//! Addresses for LoadBalancer Services.

use sampan_addons::servicelb::{controller, node};
use sampan_types::keys;

use super::addon::{self, EVENTS};
use super::{Cleanup, Component, Context, Disable, Grant, Host as _, Identity, Instance, Role};
use crate::agent::NodeHost;
use crate::server::ServerHost;

const SERVICES: &str = "list,watch - nodes,services";
const SLICES: &str = "list,watch discovery.k8s.io endpointslices";

pub(super) const COMPONENT: Component = Component {
    name: "servicelb",
    role: Role::EveryNode(|context| Box::pin(start(context))),
    identity: Identity::Own(&[Grant {
        namespace: None,
        rules: &[SERVICES, SLICES],
    }]),
    disable: Disable::ByName {
        aliases: &[],
        cleanup: Cleanup::OnEveryNode(|node| {
            addon::remove_report(node, keys::LOAD_BALANCER_PORTS)?;
            addon::remove_report(node, keys::LOAD_BALANCER_POOL)?;
            addon::remove_report(node, keys::LOAD_BALANCER_OTHER_ADDRESSES)
        }),
    },
    bootstrap: None,
    health: None,
};

pub(super) const CONTROLLER: Component = Component {
    name: "servicelb-controller",
    role: Role::Leader(|context| Box::pin(start_controller(context))),
    identity: Identity::Own(&[Grant {
        namespace: None,
        rules: &[SERVICES, SLICES, EVENTS, "patch - services/status"],
    }]),
    disable: Disable::With {
        component: COMPONENT.name,
        cleanup: Cleanup::InCluster(|client, _| {
            Box::pin(async { Ok(controller::clean_up(client).await?) })
        }),
    },
    bootstrap: None,
    health: None,
};

async fn start(context: Context<NodeHost>) -> anyhow::Result<Option<Instance>> {
    let host = &context.host;
    let settings = node::Settings {
        node_name: host.identity.name.clone(),
        node_ips: host.identity.ips.clone(),
        node_client: host.client(None).await?,
        leaving: crate::process::LEAVING.clone(),
        offline: super::failover::offline(host, &context.shutdown),
    };
    addon::start(context, move |client, stop| {
        node::run(client, settings.clone(), stop)
    })
    .await
}

async fn start_controller(context: Context<ServerHost>) -> anyhow::Result<Option<Instance>> {
    let settings = controller::Settings {
        pool: context.host.settings.lb_pool.clone(),
        ingress_annotation: keys::INGRESS_PORTS,
    };
    addon::start(context, move |client, stop| {
        controller::run(client, settings.clone(), stop)
    })
    .await
}
