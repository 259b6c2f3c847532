//! Binds the node's ports while they are needed and free.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Service};
use sampan_client::nodes::{self, HostPort};
use sampan_client::{ObjectKey, Reconciler};
use sampan_types::keys;
use sampan_util::{Shutdown, task};
use tokio::time::Instant;

use crate::controller::entry_services;
use crate::proxy::{Proxy, datagram, listener};
use crate::routes::Listener;
use crate::sources::gateway::is_gateway_service;
use crate::{settings, tls};

/// How long a port must stay free after a host process had it: that process may only be restarting.
const PORT_RETRY: Duration = Duration::from_secs(30);

/// Closes them all when it is dropped.
pub(crate) struct Ports {
    states: BTreeMap<Listener, PortState>,
    /// Those that the UDP sockets are bound to.
    addresses: Vec<IpAddr>,
    pub(crate) stop: Shutdown,
}

enum PortState {
    Closed,
    Listening(Shutdown),
    /// A host process had the port. `was_free` is what the last check found.
    Contended {
        next_check: Instant,
        was_free: bool,
    },
}

enum Bound {
    Tcp(tokio::net::TcpListener),
    Udp(Vec<tokio::net::UdpSocket>),
}

impl Drop for PortState {
    fn drop(&mut self) {
        if let Self::Listening(stop) = self {
            stop.trigger();
        }
    }
}

impl Drop for Ports {
    fn drop(&mut self) {
        self.stop.trigger();
    }
}

impl Ports {
    pub(crate) fn new(stop: Shutdown) -> Self {
        Self {
            states: BTreeMap::new(),
            addresses: Vec::new(),
            stop,
        }
    }

    /// Follows the proxy's table. Returns the ports that are open now, and why the others are not.
    pub(crate) fn open(
        &mut self,
        proxy: &Arc<Proxy>,
        node: &Node,
        host_ports: &[HostPort],
        services: &[Arc<Service>],
        api: &Reconciler,
    ) -> (Vec<String>, Vec<String>) {
        let wanted = proxy.table().sockets();
        let is_starting = self.states.is_empty();
        let addresses = [nodes::addresses(node), pod_network_addresses(node)].concat();
        let has_moved = addresses != self.addresses;
        self.addresses = addresses;
        self.states
            .retain(|listener, _| wanted.contains(listener) && !(has_moved && listener.is_udp));
        let (mut open, mut refusals) = (Vec::new(), Vec::new());
        for listener in wanted {
            let (port, name) = (
                listener.port,
                node.metadata.name.as_deref().unwrap_or_default(),
            );
            let state = self
                .states
                .entry(listener)
                .or_insert_with(|| initial_state(node, port, is_starting));
            let result = match holder(listener, node, host_ports, services) {
                Some(holder) => {
                    *state = PortState::Closed;
                    Err(format!("it is used by {holder}"))
                }
                None => state.listen(listener, &self.addresses, proxy, &self.stop),
            };
            match result {
                Ok(()) => open.push(listener.to_string()),
                Err(why) => {
                    refusals.push(format!("node {name} does not serve port {listener}: {why}"))
                }
            }
            if let PortState::Contended { next_check, .. } = state {
                api.again_after(next_check.saturating_duration_since(Instant::now()));
            }
        }
        (open, refusals)
    }
}

/// The ports that a node last reported as open, of either protocol.
pub(crate) fn open_ports(node: &Node) -> impl Iterator<Item = u16> {
    let ports = nodes::annotation(&node.metadata, keys::INGRESS_PORTS).unwrap_or_default();
    let numbers = ports.split(',').map(|port| port.trim_end_matches("/udp"));
    numbers.filter_map(|port| port.parse().ok())
}

/// The addresses that a node's ingress has in its Pod CIDRs, if it runs the built-in pod network.
pub(crate) fn pod_network_addresses(node: &Node) -> Vec<IpAddr> {
    let is_built_in = nodes::annotation(&node.metadata, keys::POD_NETWORK).is_some();
    let cidrs = node
        .spec
        .iter()
        .flat_map(|spec| spec.pod_cidrs.iter().flatten());
    let network = |cidr: &String| Some(cidr.parse::<IpNet>().ok()?.network());
    cidrs.filter(|_| is_built_in).filter_map(network).collect()
}

/// A port that we did not have before a reboot may belong to a host process that starts after us.
fn initial_state(node: &Node, port: u16, is_starting: bool) -> PortState {
    match had_port(node, port) {
        Some(false) if is_starting => PortState::contended(true),
        _ => PortState::Closed,
    }
}

/// What this node last reported; `None` if it had no Ingress to serve.
fn had_port(node: &Node, port: u16) -> Option<bool> {
    nodes::annotation(&node.metadata, keys::INGRESS_PORTS)?;
    Some(open_ports(node).any(|one| one == port))
}

impl PortState {
    fn contended(was_free: bool) -> Self {
        let next_check = Instant::now() + PORT_RETRY;
        Self::Contended {
            next_check,
            was_free,
        }
    }

    fn listen(
        &mut self,
        listener: Listener,
        addresses: &[IpAddr],
        proxy: &Arc<Proxy>,
        stop: &Shutdown,
    ) -> Result<(), String> {
        const IN_USE: &str = "it is or was just used by a process of the host";
        let port = listener.port;
        let may_take = match *self {
            Self::Listening(_) => return Ok(()),
            Self::Closed => true,
            Self::Contended { next_check, .. } if next_check > Instant::now() => {
                return Err(IN_USE.to_owned());
            }
            Self::Contended { was_free, .. } => was_free,
        };
        let bound = match listener.is_udp {
            true => {
                let sockets = addresses.iter().map(|one| datagram::bind(*one, port));
                sockets.collect::<Result<_, _>>().map(Bound::Udp)
            }
            false => sampan_net::listen_dual_stack(port).map(Bound::Tcp),
        };
        *self = Self::contended(bound.is_ok());
        let socket = match bound {
            Ok(socket) if may_take => socket,
            Err(error) if error.kind() != std::io::ErrorKind::AddrInUse => {
                return Err(error.to_string());
            }
            _ => return Err(IN_USE.to_owned()),
        };
        let tls = listener
            .is_tls
            .then(|| tls::acceptor(Arc::clone(proxy), listener));
        let tls = tls.transpose().map_err(|error| error.to_string())?;
        let stop = stop.child();
        match socket {
            Bound::Tcp(socket) => {
                let accept =
                    listener::accept(socket, listener, tls, Arc::clone(proxy), stop.clone());
                task::spawn("ingress-listener", accept);
            }
            Bound::Udp(sockets) => {
                for socket in sockets {
                    let serve = datagram::serve(socket, listener, Arc::clone(proxy), stop.clone());
                    task::spawn("ingress-listener", serve);
                }
            }
        }
        tracing::info!(port, "serving Ingresses");
        *self = Self::Listening(stop);
        Ok(())
    }
}

/// The Pod or Service whose NAT rules take this port of the node before a socket would see it.
pub(crate) fn holder(
    listener: Listener,
    node: &Node,
    host_ports: &[HostPort],
    services: &[Arc<Service>],
) -> Option<String> {
    let is_ours = had_port(node, listener.port) == Some(true);
    let (port, protocol) = (i32::from(listener.port), listener.protocol());
    if let Some(held) = host_ports
        .iter()
        .find(|one| one.port == port && one.protocol == protocol)
    {
        return Some(format!("Pod {}", held.pod));
    }
    let own = nodes::addresses(node);
    let holds = |service: &&Arc<Service>| {
        let Some(spec) = &service.spec else {
            return false;
        };
        let balancers = service
            .status
            .iter()
            .flat_map(|status| &status.load_balancer);
        let balanced = balancers
            .flat_map(|one| one.ingress.iter().flatten())
            .flat_map(|one| &one.ip);
        // A load balancer loses its addresses while its node or its Pods restart. It does not lose its ports to us.
        let is_waiting =
            spec.type_.as_deref() == Some("LoadBalancer") && balanced.clone().next().is_none();
        let mut addresses = balanced.chain(spec.external_ips.iter().flatten());
        let is_here = (is_waiting && !is_ours)
            || addresses.any(|text| text.parse().is_ok_and(|ip| own.contains(&ip)));
        let mut ports = spec
            .ports
            .iter()
            .flatten()
            .filter(|one| one.protocol.as_deref() == Some(protocol));
        ports.any(|one| one.node_port == Some(port) || (is_here && one.port == port))
    };
    let own_service = ObjectKey::new(settings::NAMESPACE, settings::NAME);
    let mut others = services.iter().filter(|service| {
        ObjectKey::of(&service.metadata) != own_service
            && !is_gateway_service(service)
            && !entry_services::is_ours(service)
    });
    let service = others.find(holds)?;
    Some(format!("Service {}", ObjectKey::of(&service.metadata)))
}
