//! The node's side: keeps the routing table current, and takes ports 80 and 443 while they are needed and free.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::Ingress;
use sampan_client::nodes::{self, HostPort, OwnNode};
use sampan_client::{Client, Error, Lister, ObjectKey, Reconcile, Reconciler, Recorder};
use sampan_util::{Shutdown, task};
use tokio::time::Instant;

use crate::compile::{Objects, Retained, compile};
use crate::forward::Proxy;
use crate::metrics::Metrics;
use crate::secrets::{self, Secrets};
use crate::{PORTS_ANNOTATION, class, listener, lock, tls};

const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;
/// How long a port must stay free after a host process had it: that process may only be restarting.
const PORT_RETRY: Duration = Duration::from_secs(30);
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// The address from which to connect to an endpoint; `None` leaves the choice to the kernel.
pub type SourceAddress =
    Arc<dyn Fn(std::net::IpAddr) -> std::io::Result<Option<std::net::IpAddr>> + Send + Sync>;

pub struct Settings {
    pub node_name: String,
    /// Acts as the node.
    pub node_client: Client,
    pub metrics: Arc<Metrics>,
    pub source: SourceAddress,
}

pub async fn run(client: Client, settings: Settings, stop: Shutdown) {
    let api = Reconciler::new(client.clone(), stop.clone());
    let mut controller = NodeController {
        recorder: Recorder::new(client, "ingress", &settings.node_name),
        node: OwnNode::new(&settings.node_name, api.with_client(settings.node_client)),
        proxy: Proxy::new(settings.metrics, settings.source),
        retained: Arc::default(),
        secrets: Secrets::default(),
        ports: None,
        reported: BTreeSet::new(),
        stop,
    };
    api.run("ingress", &mut controller).await;
}

struct NodeController {
    recorder: Recorder,
    node: OwnNode,
    proxy: Arc<Proxy>,
    retained: Arc<std::sync::Mutex<Retained>>,
    secrets: Secrets,
    /// `None` while there is no Ingress.
    ports: Option<Ports>,
    /// Events that are not repeated while their cause lasts: the Ingress's UID and the message.
    reported: BTreeSet<(Option<String>, String)>,
    stop: Shutdown,
}

struct Ports {
    states: [(u16, PortState); 2],
    stop: Shutdown,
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

struct Cached<'a> {
    services: Lister<Service>,
    slices: Lister<EndpointSlice>,
    secrets: &'a Secrets,
}

impl Objects for Cached<'_> {
    fn service(&self, key: &ObjectKey) -> Option<Arc<Service>> {
        self.services.get_key(key)
    }

    fn slices(&self, service: &ObjectKey) -> Vec<Arc<EndpointSlice>> {
        let label = ("kubernetes.io/service-name", service.name.as_str());
        self.slices.labelled(&service.namespace, label, |_| true)
    }

    fn secret(&self, key: &ObjectKey) -> Option<Option<Arc<Secret>>> {
        self.secrets.get(key)
    }
}

impl Reconcile for NodeController {
    async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
        let ingresses = class::served(api).await;
        self.secrets
            .update(&secrets::named_by(&ingresses), api, &self.stop)
            .await;
        if ingresses.is_empty() {
            self.close();
            return self.node.annotate(PORTS_ANNOTATION, None).await;
        }
        let cached = Cached {
            services: api.follow(|_| true).await,
            slices: api.follow(|_| true).await,
            secrets: &self.secrets,
        };
        let compiled = compile(
            &ingresses,
            &cached,
            &lock(&self.retained),
            &self.proxy.metrics,
        );
        let services = cached.services;
        self.proxy.replace(compiled.table);
        self.proxy.metrics.prune();
        *lock(&self.retained) = compiled.retained;
        let Some(node) = self.node.get().await else {
            return Ok(());
        };
        let host_ports = self.node.host_ports().await;
        let (open, refusals) = self.open_ports(&node, &host_ports, &services.list(None), api);
        let problems = compiled.problems.iter();
        let problems =
            problems.map(|(ingress, problem)| (ingress, problem.reason(), problem.to_string()));
        let refusals = refusals.iter().flat_map(|message| {
            ingresses
                .iter()
                .map(|ingress| (ingress, "PortConflict", message.clone()))
        });
        self.report(problems.chain(refusals).collect());
        self.node
            .annotate(PORTS_ANNOTATION, Some(&open.join(",")))
            .await
    }
}

impl NodeController {
    fn close(&mut self) {
        if let Some(ports) = self.ports.take() {
            ports.stop.trigger();
        }
        self.proxy.replace(Default::default());
        self.proxy.metrics.prune();
        *lock(&self.retained) = Retained::default();
        self.reported.clear();
    }

    fn report(&mut self, warnings: Vec<(&Arc<Ingress>, &str, String)>) {
        let before = std::mem::take(&mut self.reported);
        for (ingress, reason, message) in warnings {
            let key = (ingress.metadata.uid.clone(), message.clone());
            if !before.contains(&key) && !self.reported.contains(&key) {
                self.recorder.warning(ingress.as_ref(), reason, message);
            }
            self.reported.insert(key);
        }
    }

    /// Returns the ports that are open now, and why the others are not.
    fn open_ports(
        &mut self,
        node: &Node,
        host_ports: &[HostPort],
        services: &[Arc<Service>],
        api: &Reconciler,
    ) -> (Vec<String>, Vec<String>) {
        let ports = self.ports.get_or_insert_with(|| {
            let stop = self.stop.child();
            task::spawn(
                "ingress-sweep",
                sweep(Arc::clone(&self.retained), stop.clone()),
            );
            let states = [HTTP_PORT, HTTPS_PORT].map(|port| (port, initial_state(node, port)));
            Ports { states, stop }
        });
        let (mut open, mut refusals) = (Vec::new(), Vec::new());
        for (port, state) in &mut ports.states {
            let result = match holder(*port, node, host_ports, services) {
                Some(holder) => {
                    if let PortState::Listening(stop) = std::mem::replace(state, PortState::Closed)
                    {
                        stop.trigger();
                    }
                    Err(format!("it is used by {holder}"))
                }
                None => state.listen(*port, &self.proxy, &ports.stop),
            };
            match result {
                Ok(()) => open.push(port.to_string()),
                Err(why) => refusals.push(format!(
                    "node {} does not serve port {port}: {why}",
                    self.node.name
                )),
            }
            if let PortState::Contended { next_check, .. } = state {
                api.again_after(next_check.saturating_duration_since(Instant::now()));
            }
        }
        (open, refusals)
    }
}

/// A port that we did not have before a reboot may belong to a host process that starts after us.
fn initial_state(node: &Node, port: u16) -> PortState {
    match had_port(node, port) {
        Some(false) => PortState::contended(true),
        _ => PortState::Closed,
    }
}

/// What this node last reported; `None` if it had no Ingress to serve.
fn had_port(node: &Node, port: u16) -> Option<bool> {
    let ports = nodes::annotation(&node.metadata, PORTS_ANNOTATION)?;
    Some(ports.split(',').any(|one| one.parse() == Ok(port)))
}

impl PortState {
    fn contended(was_free: bool) -> Self {
        let next_check = Instant::now() + PORT_RETRY;
        Self::Contended {
            next_check,
            was_free,
        }
    }

    fn listen(&mut self, port: u16, proxy: &Arc<Proxy>, stop: &Shutdown) -> Result<(), String> {
        const IN_USE: &str = "it is or was just used by a process of the host";
        let may_take = match *self {
            Self::Listening(_) => return Ok(()),
            Self::Closed => true,
            Self::Contended { next_check, .. } if next_check > Instant::now() => {
                return Err(IN_USE.to_owned());
            }
            Self::Contended { was_free, .. } => was_free,
        };
        let bound = sampan_net::listen_everywhere(port);
        *self = Self::contended(bound.is_ok());
        let socket = match bound {
            Ok(socket) if may_take => socket,
            Err(error) if error.kind() != std::io::ErrorKind::AddrInUse => {
                return Err(error.to_string());
            }
            _ => return Err(IN_USE.to_owned()),
        };
        let tls = (port == HTTPS_PORT).then(|| tls::acceptor(Arc::clone(proxy)));
        let tls = tls.transpose().map_err(|error| error.to_string())?;
        let stop = stop.child();
        task::spawn(
            "ingress-listener",
            listener::accept(socket, tls, Arc::clone(proxy), stop.clone()),
        );
        tracing::info!(port, "serving Ingresses");
        *self = Self::Listening(stop);
        Ok(())
    }
}

/// The Pod or Service whose NAT rules take this port of the node before a socket would see it.
pub(crate) fn holder(
    port: u16,
    node: &Node,
    host_ports: &[HostPort],
    services: &[Arc<Service>],
) -> Option<String> {
    let is_ours = had_port(node, port) == Some(true);
    let port = i32::from(port);
    if let Some(held) = host_ports
        .iter()
        .find(|one| one.port == port && one.protocol == "TCP")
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
        let mut tcp = spec
            .ports
            .iter()
            .flatten()
            .filter(|one| one.protocol.as_deref() == Some("TCP"));
        tcp.any(|one| one.node_port == Some(port) || (is_here && one.port == port))
    };
    let service = services.iter().find(holds)?;
    Some(format!("Service {}", ObjectKey::of(&service.metadata)))
}

async fn sweep(retained: Arc<std::sync::Mutex<Retained>>, stop: Shutdown) {
    while tokio::time::timeout(SWEEP_INTERVAL, stop.wait())
        .await
        .is_err()
    {
        lock(&retained)
            .endpoints
            .values()
            .for_each(|endpoint| endpoint.sweep());
    }
}
