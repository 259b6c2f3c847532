//! The node's tunnels to the servers.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sampan_client::Informers;
use sampan_cluster::tunnel::{LinkState, LocalTargets};
use sampan_config::Settings;
use tokio::sync::watch;

use super::{Cleanup, Component, Context, Disable, Identity, Instance, Role};
use crate::agent::NodeHost;

pub(super) const COMPONENT: Component = Component {
    name: "tunnel",
    role: Role::EveryNode(|context| Box::pin(start(context))),
    identity: Identity::Node,
    disable: Disable::ByName {
        aliases: &[],
        cleanup: Cleanup::Nothing,
    },
    bootstrap: None,
    health: None,
};

async fn start(context: Context<NodeHost>) -> anyhow::Result<Option<Instance>> {
    let node = Arc::clone(&context.host);
    if node.membership.is_sole_server() {
        return Ok(None);
    }
    let kubelet_port = super::kubelet::settings(&node)?.port;
    // Not through the offline cache, whose list of Pods is the kubelet's to write.
    let client = node.membership.kubelet.clone();
    Ok(Some(Instance::new(move |stop| {
        let (name, ips) = (&node.identity.name, &node.identity.ips);
        let informers = Informers::new(client.clone(), stop.clone());
        let targets = LocalTargets::new(name, ips, kubelet_port, informers);
        let agent = node.membership.tunnel_agent(name, targets);
        let (servers, path) = (node.membership.servers(), status_file(&node.settings));
        let node = Arc::clone(&node);
        async move {
            tokio::select! {
                never = agent.run(servers) => match never {},
                () = follow(agent.links.subscribe(), &node, &path) => {}
                () = stop.wait() => {}
            }
            write_status(&path, &BTreeMap::new());
            Ok(())
        }
    })))
}

fn status_file(settings: &Settings) -> PathBuf {
    settings.agent_dir().join("tunnels")
}

/// For `sampan status`, which must explain a tunnel also when no server responds.
#[expect(
    clippy::disallowed_methods,
    reason = "the file only adds lines to a report"
)]
pub fn tunnel_status(settings: &Settings) -> Vec<String> {
    let text = std::fs::read_to_string(status_file(settings)).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

/// Records the links' state, and steers the API clients away from silent servers.
async fn follow(
    mut links: watch::Receiver<BTreeMap<String, LinkState>>,
    node: &NodeHost,
    path: &Path,
) {
    loop {
        let now = links.borrow_and_update().clone();
        for transport in node.membership.transports() {
            for (url, link) in &now {
                transport.set_silent(url, link.is_silent(&now));
            }
        }
        write_status(path, &now);
        if links.changed().await.is_err() {
            return;
        }
    }
}

fn write_status(path: &Path, links: &BTreeMap<String, LinkState>) {
    let line = |(url, state)| format!("tunnel to {url}: {state}\n");
    if let Err(error) = std::fs::write(path, links.iter().map(line).collect::<String>()) {
        tracing::debug!(%error, "failed to record the state of the tunnels");
    }
}
