//! What a tunnel may reach. Anyone who can write an EndpointSlice can name a node and any address, so without this check
//! a node would be a way into its host and its LAN.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::OnceLock;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use sampan_client::{Informers, ListParams, Lister};
use tokio::time::timeout;

use super::Target;

/// How long to wait for a Pod's address, which the server may learn a moment before this node's informer does.
const INFORMER_LAG: Duration = Duration::from_secs(2);

pub struct LocalTargets {
    node_name: String,
    node_ips: Vec<IpAddr>,
    kubelet_port: u16,
    informers: Informers,
    /// Started by the first connection to a Pod, which most nodes never see.
    pods: OnceLock<Lister<Pod>>,
}

impl LocalTargets {
    pub fn new(name: &str, ips: &[IpAddr], kubelet_port: u16, informers: Informers) -> Self {
        Self {
            node_name: name.to_owned(),
            node_ips: ips.to_vec(),
            kubelet_port,
            informers,
            pods: OnceLock::new(),
        }
    }

    /// The address to connect to; `None` if the target is not allowed.
    pub(super) async fn resolve(&self, target: Target) -> Option<SocketAddr> {
        let Target::Pod(address) = target else {
            return Some((Ipv4Addr::LOCALHOST, self.kubelet_port).into());
        };
        let pods = self.pods.get_or_init(|| {
            let own = ListParams::fields(format!("spec.nodeName={}", self.node_name));
            self.informers.lister_with(None, own)
        });
        let is_allowed = |pods: &Lister<Pod>| {
            let mut all = pods.list(None).into_iter();
            all.any(|pod| serves(&pod, address, &self.node_ips))
        };
        pods.synced().await;
        // A host port is declared long before it is dialed, so its refusal need not wait.
        if !self.node_ips.contains(&address.ip()) {
            let _in_time = timeout(INFORMER_LAG, pods.wait_until(is_allowed)).await;
        }
        is_allowed(pods).then_some(address)
    }
}

/// Whether `address` is the Pod's: any port of its own IP, or a declared TCP port of the node if it uses the host's network.
pub(super) fn serves(pod: &Pod, address: SocketAddr, node_ips: &[IpAddr]) -> bool {
    let (Some(spec), Some(status)) = (&pod.spec, &pod.status) else {
        return false;
    };
    // The address of a finished Pod may have been reassigned.
    if matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")) {
        return false;
    }
    let ip = address.ip().to_canonical();
    let is_of_node = node_ips.contains(&ip);
    if spec.host_network == Some(true) {
        let containers = spec.containers.iter();
        let containers = containers.chain(spec.init_containers.iter().flatten());
        let mut ports = containers.flat_map(|container| container.ports.iter().flatten());
        return is_of_node
            && ports.any(|port| {
                port.container_port == i32::from(address.port())
                    && port.protocol.as_deref().is_none_or(|name| name == "TCP")
            });
    }
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    let mut ips = status.pod_ips.iter().flatten();
    !(is_of_node || is_link_local || ip.is_loopback() || ip.is_unspecified())
        && ips.any(|one| one.ip.parse() == Ok(ip))
}
