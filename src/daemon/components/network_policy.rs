//! NetworkPolicy enforcement.

use anyhow::Context as _;
use sampan_api::link::Link;
use sampan_client::Informers;
use sampan_network::policy::{Enforcer, Settings, TABLE_NAME};
use sampan_util::metrics::family::Family;

use super::{Cleanup, Component, Context, Disable, Grant, Identity, Instance, Role};
use super::{network, proxy};
use crate::agent::{NodeHost, link_of};
use crate::parts::report_errors;

const NAME: &str = "network-policy";

pub(super) const COMPONENT: Component = Component {
    name: NAME,
    role: Role::EveryNode(|context| Box::pin(start(context))),
    identity: Identity::Own(&[Grant {
        namespace: None,
        rules: &[
            "list,watch networking.k8s.io networkpolicies",
            "list,watch - namespaces,nodes,pods",
        ],
    }]),
    disable: Disable::ByName {
        aliases: &[],
        cleanup: Cleanup::OnEveryNode(|node| proxy::remove_table(node, TABLE_NAME)),
    },
    bootstrap: None,
    health: None,
};

/// `None` if this node enforces no policies. Another CNI plugin brings its own enforcement.
pub(super) fn enforcer(node: &NodeHost) -> Option<Enforcer> {
    let is_enabled = !node.disabled.contains(NAME) && network::is_enabled(node);
    is_enabled.then(|| node.network_policy.clone())
}

async fn start(context: Context<NodeHost>) -> anyhow::Result<Option<Instance>> {
    let node = context.host.clone();
    let Some(enforcer) = enforcer(&node) else {
        tracing::info!("NetworkPolicies are not enforced: that needs the built-in pod network");
        node.parts.forget(NAME);
        proxy::remove_table(&node, TABLE_NAME)?;
        return Ok(None);
    };
    let mut settings = Settings {
        node_name: node.identity.name.clone(),
        families: network::settings(&node)?.families(),
        cluster_dns: node.cluster_dns(),
        is_metered: link_of(&node.settings) == Link::Metered,
    };
    if node.disabled.contains("dns") {
        settings.cluster_dns.clear();
    }
    let client = context.client().await?;
    let informers = Informers::new(client.clone(), context.shutdown.clone());
    Ok(Some(Instance::new(move |stop| {
        let (node, enforcer, settings) = (node.clone(), enforcer.clone(), settings.clone());
        let (client, informers) = (client.clone(), informers.scoped(stop.clone()));
        async move {
            let errors = report_errors(&node.parts, NAME, enforcer.errors(), Clone::clone);
            let run = enforcer.run(&settings, &client, &informers, &node.journal, &stop);
            tokio::select! {
                result = run => result.context("network policy"),
                never = errors => match never {},
            }
        }
    })))
}

/// For the kubelet's `/metrics`.
pub(super) fn render_metrics(enforcer: &Enforcer, text: &mut String) {
    let drops = enforcer.drops().unwrap_or_default();
    if drops.is_empty() {
        return;
    }
    let mut family = Family::new(
        text,
        sampan_network::policy::DROPS_METRIC,
        "counter",
        "Packets that NetworkPolicies dropped, by isolated Pod and direction.",
    );
    for one in &drops {
        let labels = [
            ("namespace", &*one.pod.namespace),
            ("pod", &*one.pod.name),
            ("direction", one.direction.as_str()),
        ];
        family.sample(&labels, one.packets);
    }
}
