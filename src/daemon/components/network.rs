//! The pod network: the CNI plugin's server, and routes or an overlay to the Pods of other nodes.

use std::net::IpAddr;
use std::sync::atomic::Ordering;

use anyhow::Context as _;
use sampan_client::{Informers, Recorder};
use sampan_cri::Runtime;
use sampan_cri::runtime::v1::ListPodSandboxRequest;
use sampan_network::apply::Links;
use sampan_network::key::PrivateKey;
use sampan_network::overlay::Backend;
use sampan_network::settings::Settings;
use sampan_network::{Network, host_facts};
use sampan_util::task;

use super::{
    Cleanup, Component, Context, Disable, Grant, Identity, Instance, Role, network_policy,
};
use crate::agent::NodeHost;
use crate::parts::report_errors;

pub(super) const COMPONENT: Component = Component {
    name: "network",
    role: Role::EveryNode(|context| Box::pin(start(context))),
    identity: Identity::Own(&[Grant {
        namespace: None,
        rules: &["list,watch - nodes"],
    }]),
    disable: Disable::ByName {
        aliases: &[],
        cleanup: Cleanup::OnEveryNode(clean_up),
    },
    bootstrap: None,
    health: None,
};

async fn start(context: Context<NodeHost>) -> anyhow::Result<Option<Instance>> {
    let node = context.host.clone();
    let mut settings = settings(&node)?;
    settings.use_interface_ips(interface_ips(&node)?);
    if settings.backend == Backend::WireguardNative {
        let key = PrivateKey::load_or_create(&settings.paths.wireguard_key());
        settings.wireguard_key = Some(key.context("WireGuard key")?);
    }
    let policy = network_policy::enforcer(&node);
    let network = Network::open(settings, &node.journal, policy).context("pod network")?;
    if let Some(lookup) = node.former_addresses() {
        network.set_former_addresses(lookup);
    }
    let kubelet = node.membership.kubelet.clone();
    network.set_recorder(Recorder::new(kubelet, "network", &node.identity.name));
    let shared = node.network.set(network.clone());
    anyhow::ensure!(shared.is_ok(), "the pod network was started twice");
    let informers = Informers::new(context.client().await?, context.shutdown.clone());
    // Only the node's own identity may write its status.
    let condition = sampan_network::condition::publish(
        node.membership.kubelet.clone(),
        informers.lister(),
        node.identity.name.clone(),
        node.network_health.clone(),
        context.shutdown.clone(),
    );
    drop(task::spawn("network-condition", condition));
    drop(task::spawn("network-ready", async move {
        let node = &context.host;
        let ready = context.wait_for(node.network_health.ready()).await;
        if ready.is_some() {
            node.readiness_changed.notify_one();
        }
    }));
    Ok(Some(Instance::new(move |stop| {
        let (network, health) = (network.clone(), node.network_health.clone());
        let informers = informers.scoped(stop.clone());
        let parts = node.parts.clone();
        async move {
            let errors = report_errors(&parts, COMPONENT.name, health.subscribe(), |state| {
                state.error.clone()
            });
            tokio::select! {
                result = network.run(&informers, health, stop) => result.context("pod network"),
                never = errors => match never {},
            }
        }
    })))
}

/// The addresses of `--flannel-iface` that carry Pod traffic in place of node IPs. A missing interface is an error,
/// because the traffic would else leave the VPN or private network that it was meant for.
fn interface_ips(node: &NodeHost) -> anyhow::Result<Vec<IpAddr>> {
    let Some(name) = &node.settings.node_interface else {
        return Ok(Vec::new());
    };
    let found = host_facts::interface_addresses_besides(name, &node.identity.ips);
    if node.cluster.flannel_iface_routing {
        return found.with_context(|| format!("option --flannel-iface={name}"));
    }
    if !found.is_ok_and(|ips| ips.is_empty()) {
        let warning = format!(
            "ignoring option --flannel-iface={name}: this cluster sends Pod traffic to the node IPs. \
             To switch, upgrade every node, then restart the servers with --flannel-iface-routing"
        );
        tracing::warn!("{warning}");
        crate::option_warnings::record(node, vec![warning]);
    }
    Ok(Vec::new())
}

/// With the configuration in place the node would stay Ready, although no sandbox can start.
fn clean_up(node: &NodeHost) -> anyhow::Result<()> {
    let paths = sampan_network::Paths::new(&node.settings.agent_dir());
    sampan_network::install::uninstall(&paths)?;
    Ok(Links::open(&node.journal)?.remove_overlay()?)
}

pub(super) fn settings(node: &NodeHost) -> anyhow::Result<Settings> {
    let executable = std::env::current_exe().context("cannot find our own executable")?;
    let mut settings = Settings::new(&node.settings.agent_dir(), &node.identity.name, executable);
    settings.node_ips = node.identity.ips.clone();
    settings.cluster_cidrs = node.cluster_cidrs()?;
    settings.service_cidrs = node.service_cidrs()?;
    settings.cluster_dns = node.cluster_dns();
    if let Some(name) = &node.cluster.flannel_backend {
        settings.backend = Backend::parse(name).with_context(|| {
            format!("the server uses --flannel-backend={name}, which this version lacks; run `sampan upgrade`")
        })?;
    }
    settings.use_external_ips = node.cluster.flannel_external_ip;
    Ok(settings)
}

pub(super) fn is_enabled(node: &NodeHost) -> bool {
    !node.disabled.contains(COMPONENT.name)
}

/// Frees the Pod IPs of sandboxes that the runtime no longer has. This is safe only before the kubelet's first run, when
/// no sandbox is being created.
pub(super) async fn release_leaked_addresses(node: &NodeHost, runtime: Runtime) {
    if node.kubelet_has_run.swap(true, Ordering::Relaxed) || !is_enabled(node) {
        return;
    }
    let all = ListPodSandboxRequest::default();
    let live = match runtime.list_pod_sandbox(all).await {
        Ok(reply) => reply.items.into_iter().map(|sandbox| sandbox.id).collect(),
        Err(error) => {
            tracing::warn!(%error, "cannot list sandboxes to find leaked Pod IPs");
            return;
        }
    };
    match node.network.wait().await.release_unknown(live).await {
        Ok(0) => {}
        Ok(count) => tracing::info!(count, "released pod addresses that no sandbox holds"),
        Err(error) => tracing::warn!("{error}"),
    }
}
