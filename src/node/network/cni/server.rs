//! Serves the CNI plugin's requests on the agent's socket.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use sampan_client::{ObjectKey, Recorder};
use sampan_host::Journal;
use sampan_netlink::conntrack::Conntrack;
use sampan_netlink::nft::Family;
use sampan_netlink::nft::build::UDP;
use sampan_util::{Shutdown, task};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};

use super::protocol::{AddResult, CniError, Reply, Request, VERSIONS, code, versions};
use super::socket::with_short_path;
use crate::attach::{self, NodeLinkConfig};
use crate::docker::{DockerPod, Membership};
use crate::ipam::{Allocation, Attachment, FormerAddresses, Ipam, PortMapping};
use crate::plan::NodePlan;
use crate::policy::Enforcer;
use crate::rules::{self, protocol_number};
use crate::tables::Tables;
use crate::{bandwidth, names, own};

/// A request is one line; a configuration is far smaller than this.
const MAX_REQUEST_BYTES: u64 = 8 << 20;
/// Delay after a failed accept, to avoid a busy loop.
const ACCEPT_RETRY_DELAY: std::time::Duration = std::time::Duration::from_millis(100);

/// Takes the UID of a Pod. It may block.
pub type FormerAddressLookup = Box<dyn Fn(&str) -> FormerAddresses + Send>;

/// Shared by all calls and the loop that follows the API.
#[derive(Clone)]
pub struct Server(Arc<Inner>);

struct Inner {
    journal: Journal,
    families: Vec<Family>,
    /// `None` if NetworkPolicies are not enforced.
    policy: Option<Enforcer>,
    /// The Pods on Docker networks. DNS reads it, and must not wait for `state`.
    docker_pods: Mutex<HashMap<IpAddr, DockerPod>>,
    recorder: Mutex<Option<Recorder>>,
    state: Mutex<State>,
}

struct State {
    ipam: Ipam,
    former_addresses: FormerAddressLookup,
    tables: Tables,
    /// Present once the node's network is in place.
    ready: Option<(NodePlan, NodeLinkConfig)>,
}

impl Server {
    pub fn new(
        ipam: Ipam,
        tables: Tables,
        families: Vec<Family>,
        journal: Journal,
        policy: Option<Enforcer>,
    ) -> Self {
        let server = Self(Arc::new(Inner {
            journal,
            policy,
            families,
            docker_pods: Mutex::default(),
            recorder: Mutex::default(),
            state: Mutex::new(State {
                ipam,
                former_addresses: Box::new(|_| FormerAddresses::default()),
                tables,
                ready: None,
            }),
        }));
        server.publish_allocations(&server.state());
        server
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock()
    }

    pub fn set_former_addresses(&self, lookup: FormerAddressLookup) {
        self.state().former_addresses = lookup;
    }

    pub fn set_recorder(&self, recorder: Recorder) {
        *self.0.recorder.lock() = Some(recorder);
    }

    pub(crate) fn docker_pod(&self, address: IpAddr) -> Option<DockerPod> {
        let mut pod = self.0.docker_pods.lock().get(&address).cloned()?;
        if let Some(policy) = &self.0.policy {
            pod.is_enclosed = policy.encloses(&pod.namespace, &pod.membership.networks);
        }
        Some(pod)
    }

    /// Applies a new node plan; pods can be attached from now on.
    pub fn set_node(
        &self,
        plan: &NodePlan,
        side: NodeLinkConfig,
    ) -> Result<(), crate::apply::Error> {
        let mut state = self.state();
        state.ipam.set_ranges(&plan.pod_cidrs);
        let unrecorded = attach::find_unrecorded(state.ipam.all())?;
        if !unrecorded.is_empty() {
            tracing::warn!(addresses = ?unrecorded, "found Pod IPs without an allocation record");
        }
        state.ipam.set_unrecorded(unrecorded);
        state.refresh_tables(&self.0.families, plan)?;
        state.ready = Some((plan.clone(), side));
        Ok(())
    }

    /// Checks whether an nftables change by another program has affected our tables.
    pub fn tables_are_intact(&self) -> Result<bool, crate::apply::Error> {
        let mut state = self.state();
        let intact = state.tables.is_intact();
        if !matches!(intact, Ok(true)) {
            state.tables.forget();
        }
        intact
    }

    /// Whether every pod has its routes.
    pub fn pods_are_routed(&self) -> Result<bool, sampan_netlink::Error> {
        let allocations: Vec<_> = self.state().ipam.all().cloned().collect();
        attach::are_routed(&allocations)
    }

    /// Restores missing pod routes.
    pub fn reconnect_pods(&self) -> Result<(), sampan_netlink::Error> {
        let (allocations, side) = {
            let state = self.state();
            let Some((_, side)) = state.ready.clone() else {
                return Ok(());
            };
            (state.ipam.all().cloned().collect::<Vec<_>>(), side)
        };
        let count = attach::reconnect(&allocations, &side)?;
        if count > 0 {
            tracing::info!(count, "restored missing Pod routes");
        }
        Ok(())
    }

    /// Handles one request. Blocking.
    pub fn handle(&self, request: &Request) -> Reply {
        match self.dispatch(request) {
            Ok(value) => Reply::Result(value),
            Err(failure) => {
                tracing::warn!(command = %request.command, sandbox = %request.container_id,
                               error = %failure, "CNI request failed");
                Reply::Error(failure)
            }
        }
    }

    fn dispatch(&self, request: &Request) -> Result<Value, CniError> {
        let version = request.version();
        if !VERSIONS.contains(&version) {
            let text = format!(
                "CNI version {version} is not one of {}",
                VERSIONS.join(", ")
            );
            return Err(CniError::new(code::INCOMPATIBLE_VERSION, text));
        }
        match request.command.as_str() {
            "ADD" => self.add(request),
            "DEL" => self.delete(request),
            "CHECK" => self.check(request),
            "VERSION" => Ok(versions(version)),
            "STATUS" => self.status(),
            "GC" => self.collect(request),
            other => {
                let text = format!("unknown CNI_COMMAND {other:?}");
                Err(CniError::new(code::INVALID_ENVIRONMENT, text))
            }
        }
    }

    fn status(&self) -> Result<Value, CniError> {
        match self.state().ready {
            Some(_) => Ok(Value::Null),
            None => Err(CniError::new(code::NOT_AVAILABLE, NOT_READY)),
        }
    }

    fn add(&self, request: &Request) -> Result<Value, CniError> {
        let attachment = attachment_of(request)?;
        if request.netns.is_empty() {
            let text = "CNI_NETNS is empty";
            return Err(CniError::new(code::INVALID_ENVIRONMENT, text));
        }
        let port_mappings = port_mappings(request)?;
        let (allocation, side) = self.allocate(request, &attachment, port_mappings)?;
        let attached = attach::attach(&allocation, &side, &self.0.journal)
            .map_err(failed)
            .and_then(|()| self.open_ports(&allocation));
        if let Err(failure) = attached {
            // The runtime calls DEL too, but releasing the address must not depend on that.
            self.tear_down(&allocation)?;
            return Err(failure);
        }
        if let Some((pod, message)) = bandwidth::warning(request)
            && let Some(recorder) = &*self.0.recorder.lock()
        {
            recorder.record(pod, true, bandwidth::REASON, message);
        }
        tracing::debug!(pod = %allocation.pod, sandbox = %attachment.sandbox,
                        addresses = ?allocation.addresses, "pod attached");
        Ok(result_of(&allocation).render(request.version()))
    }

    fn allocate(
        &self,
        request: &Request,
        attachment: &Attachment,
        port_mappings: Vec<PortMapping>,
    ) -> Result<(Allocation, NodeLinkConfig), CniError> {
        // An allocation with another netns is left from an attempt that the runtime abandoned.
        let known = self.state().ipam.get(attachment).cloned();
        if let Some(old) = known.filter(|old| old.namespace.as_os_str() != request.netns.as_str()) {
            self.tear_down(&old)?;
        }
        let mut state = self.state();
        let Some((plan, side)) = state.ready.clone() else {
            return Err(CniError::new(code::TRY_AGAIN, NOT_READY));
        };
        if let Some(port) = own::taken(&port_mappings, &plan.paths.direct_addresses) {
            let text = format!(
                "host port {port} is reserved: the node's API server or kubelet listens on it"
            );
            return Err(CniError::new(code::INVALID_CONFIG, text));
        }
        let describe = |addresses| Allocation {
            attachment: attachment.clone(),
            addresses,
            host_link: names::host_link(&attachment.sandbox, &attachment.interface),
            namespace: request.netns.clone().into(),
            pod: pod_of(request),
            port_mappings,
            docker: Membership::of(request),
        };
        let former = (state.former_addresses)(request.arg("K8S_POD_UID").unwrap_or_default());
        let allocation = state
            .ipam
            .allocate(attachment, &former, describe)
            .map_err(failed)?;
        self.publish_allocations(&state);
        Ok((allocation, side))
    }

    /// Passes the allocations on to NetworkPolicy and DNS.
    fn publish_allocations(&self, state: &State) {
        if let Some(policy) = &self.0.policy {
            policy.set_allocations(state.ipam.all());
        }

        let mut docker_pods = HashMap::new();
        for allocation in state.ipam.all() {
            let Some(membership) = &allocation.docker else {
                continue;
            };
            let (namespace, _) = allocation.pod.split_once('/').unwrap_or_default();
            let pod = DockerPod {
                namespace: namespace.to_owned(),
                membership: membership.clone(),
                is_enclosed: false,
                network_namespace: allocation.namespace.clone(),
            };
            for address in &allocation.addresses {
                docker_pods.insert(*address, pod.clone());
            }
        }
        *self.0.docker_pods.lock() = docker_pods;
    }

    /// Delays the reply to ADD until the policies apply; the runtime starts no container before
    /// that reply.
    pub(crate) async fn handle_with_policy(&self, request: Request) -> io::Result<Reply> {
        let arg = |name| request.arg(name).unwrap_or_default();
        let pod = ObjectKey::new(arg("K8S_POD_NAMESPACE"), arg("K8S_POD_NAME"));
        let uid = arg("K8S_POD_UID").to_owned();
        let policy = self.0.policy.as_ref().filter(|_| request.command == "ADD");
        let server = self.clone();
        let reply = task::spawn_blocking(move || server.handle(&request)).await?;
        if let (Reply::Result(_), Some(policy)) = (&reply, policy)
            && let Err(error) = policy.admit(pod, uid).await
        {
            return Ok(Reply::Error(CniError::new(
                code::TRY_AGAIN,
                error.to_string(),
            )));
        }
        Ok(reply)
    }

    fn open_ports(&self, allocation: &Allocation) -> Result<(), CniError> {
        if allocation.port_mappings.is_empty() {
            return Ok(());
        }
        self.state().refresh(&self.0.families).map_err(failed)?;
        self.forget_flows(allocation);
        Ok(())
    }

    fn delete(&self, request: &Request) -> Result<Value, CniError> {
        let attachment = attachment_of(request)?;
        let known = self.state().ipam.get(&attachment).cloned();
        match known {
            Some(allocation) => self.tear_down(&allocation)?,
            None => {
                let link = names::host_link(&attachment.sandbox, &attachment.interface);
                attach::detach(&link, &self.0.journal).map_err(failed)?;
            }
        }
        Ok(Value::Null)
    }

    /// Deletes the link first and releases the address last, so that it is never reused while still
    /// in use.
    fn tear_down(&self, allocation: &Allocation) -> Result<(), CniError> {
        attach::detach(&allocation.host_link, &self.0.journal).map_err(failed)?;
        let mut state = self.state();
        state.ipam.release(&allocation.attachment).map_err(failed)?;
        self.publish_allocations(&state);
        if !allocation.port_mappings.is_empty() {
            state.refresh(&self.0.families).map_err(failed)?;
            drop(state);
            self.forget_flows(allocation);
        }
        Ok(())
    }

    /// Deletes the conntrack entries of UDP host ports, whose flows would otherwise keep their old
    /// destination.
    fn forget_flows(&self, allocation: &Allocation) {
        let ports: HashSet<_> = allocation
            .port_mappings
            .iter()
            .filter(|m| protocol_number(m) == Some(UDP))
            .map(|m| m.host_port)
            .collect();
        if ports.is_empty() {
            return;
        }
        if let Err(error) = forget_udp_flows(&ports) {
            tracing::warn!(%error, "failed to delete conntrack entries of UDP host ports");
        }
    }

    fn check(&self, request: &Request) -> Result<Value, CniError> {
        let attachment = attachment_of(request)?;
        let known = self.state().ipam.get(&attachment).cloned();
        let Some(allocation) = known else {
            let text = format!("unknown sandbox {}", attachment.sandbox);
            return Err(CniError::new(code::UNKNOWN_CONTAINER, text));
        };
        attach::check(&allocation).map_err(failed)?;
        Ok(Value::Null)
    }

    /// Handles GC: releases the attachments that the runtime does not list as valid.
    fn collect(&self, request: &Request) -> Result<Value, CniError> {
        let valid = request.config.get("cni.dev/valid-attachments");
        let Some(valid) = valid.and_then(Value::as_array) else {
            let text = "the configuration lists no cni.dev/valid-attachments";
            return Err(CniError::new(code::INVALID_CONFIG, text));
        };
        let text = |value: &Value, key: &str| value[key].as_str().unwrap_or_default().to_owned();
        let valid: HashSet<_> = valid
            .iter()
            .map(|v| (text(v, "containerID"), text(v, "ifname")))
            .collect();
        self.release_unless(|a| {
            valid.contains(&(a.attachment.sandbox.clone(), a.attachment.interface.clone()))
        })?;
        Ok(Value::Null)
    }

    /// Releases the addresses of sandboxes that are gone: after a reboot, or a runtime that died.
    pub fn release_dead(&self) -> Result<usize, CniError> {
        self.release_unless(|allocation| attach::is_alive(&allocation.namespace))
    }

    /// Releases the addresses of sandboxes that the runtime does not know.
    pub fn release_unknown(&self, live: &HashSet<String>) -> Result<usize, CniError> {
        self.release_unless(|allocation| live.contains(&allocation.attachment.sandbox))
    }

    fn release_unless(&self, keep: impl Fn(&Allocation) -> bool) -> Result<usize, CniError> {
        let gone: Vec<_> = {
            let state = self.state();
            state.ipam.all().filter(|a| !keep(a)).cloned().collect()
        };
        for allocation in &gone {
            tracing::info!(sandbox = %allocation.attachment.sandbox, pod = %allocation.pod,
                           addresses = ?allocation.addresses, "releasing the IPs of a deleted sandbox");
            self.tear_down(allocation)?;
        }
        Ok(gone.len())
    }
}

const NOT_READY: &str = "the pod network is not ready: the node has no Pod CIDR yet";

impl State {
    fn refresh(&mut self, families: &[Family]) -> Result<(), crate::apply::Error> {
        match self.ready.take() {
            None => Ok(()),
            Some((plan, side)) => {
                let result = self.refresh_tables(families, &plan);
                self.ready = Some((plan, side));
                result
            }
        }
    }

    fn refresh_tables(
        &mut self,
        families: &[Family],
        plan: &NodePlan,
    ) -> Result<(), crate::apply::Error> {
        families.iter().try_for_each(|family| {
            let wanted = rules::render(plan, self.ipam.all(), *family);
            self.tables.commit(*family, wanted)
        })
    }
}

fn forget_udp_flows(ports: &HashSet<u16>) -> Result<(), sampan_netlink::Error> {
    let mut kernel = Conntrack::open()?;
    for is_ipv6 in [false, true] {
        let stale = kernel.flows(is_ipv6, |flow| {
            flow.original.protocol == UDP && ports.contains(&flow.original.destination_port)
        })?;
        stale.iter().try_for_each(|flow| kernel.delete(flow))?;
    }
    Ok(())
}

fn failed(error: impl std::fmt::Display) -> CniError {
    CniError::new(code::FAILED, error.to_string())
}

fn attachment_of(request: &Request) -> Result<Attachment, CniError> {
    Attachment::new(&request.container_id, &request.ifname)
        .map_err(|error| CniError::new(code::INVALID_ENVIRONMENT, error.to_string()))
}

fn pod_of(request: &Request) -> String {
    let namespace = request.arg("K8S_POD_NAMESPACE").unwrap_or_default();
    let name = request.arg("K8S_POD_NAME").unwrap_or_default();
    format!("{namespace}/{name}")
}

fn port_mappings(request: &Request) -> Result<Vec<PortMapping>, CniError> {
    let given = &request.config["runtimeConfig"]["portMappings"];
    if given.is_null() {
        return Ok(Vec::new());
    }
    let all = given.as_array().into_iter().flatten().map(port_mapping);
    let all: Option<Vec<_>> = all.collect();
    let all = all.filter(|_| given.is_array()).ok_or_else(|| {
        let text = format!("bad portMappings: {given}");
        CniError::new(code::INVALID_CONFIG, text)
    })?;
    Ok(all.into_iter().filter(|m| m.host_port != 0).collect())
}

/// Runtimes write `hostPort` or `HostPort`: Go matches JSON keys case-insensitively.
fn port_mapping(given: &Value) -> Option<PortMapping> {
    let fields = given.as_object()?;
    let field = |name: &str| {
        let found = fields
            .iter()
            .find(|(key, _)| key.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value)
    };
    let number = |name| u16::try_from(field(name)?.as_u64()?).ok();
    let text = |name| Some(field(name)?.as_str()?.to_owned());
    Some(PortMapping {
        host_port: number("hostPort")?,
        container_port: number("containerPort")?,
        protocol: text("protocol").unwrap_or_else(|| "tcp".into()),
        host_ip: text("hostIP").unwrap_or_default(),
    })
}

fn result_of(allocation: &Allocation) -> AddResult {
    let address = |address: &IpAddr| {
        let prefix_len = if address.is_ipv6() { 128 } else { 32 };
        (*address, prefix_len, names::gateway(address.is_ipv6()))
    };
    AddResult {
        host_link: allocation.host_link.clone(),
        host_mac: names::GATEWAY_MAC.to_string(),
        interface: allocation.attachment.interface.clone(),
        mac: attach::pod_link_mac(allocation),
        namespace: allocation.namespace.display().to_string(),
        addresses: allocation.addresses.iter().map(address).collect(),
    }
}

/// Listens at `path`, readable by root alone, until shutdown.
pub async fn serve(server: Server, path: &Path, shutdown: Shutdown) -> io::Result<()> {
    let listener = listen(path)?;
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = shutdown.wait() => return Ok(()),
        };
        let (stream, _) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                // Out of descriptors, most likely: a later call may find one.
                tracing::warn!(%error, "failed to accept a CNI connection");
                tokio::select! {
                    () = tokio::time::sleep(ACCEPT_RETRY_DELAY) => continue,
                    () = shutdown.wait() => return Ok(()),
                }
            }
        };
        let server = server.clone();
        task::spawn_contained("cni-call", async move {
            if let Err(error) = converse(&server, stream).await {
                tracing::debug!(%error, "a network call broke off");
            }
        });
    }
}

fn listen(path: &Path) -> io::Result<UnixListener> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = with_short_path(path, |short| {
        let listener = std::os::unix::net::UnixListener::bind(short)?;
        fs::set_permissions(short, fs::Permissions::from_mode(0o600))?;
        Ok(listener)
    })?;
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

async fn converse(server: &Server, stream: UnixStream) -> io::Result<()> {
    let (read, mut write) = stream.into_split();
    let mut line = String::new();
    let mut limited = BufReader::new(read.take(MAX_REQUEST_BYTES));
    limited.read_line(&mut line).await?;
    let request: Request = serde_json::from_str(&line)?;
    let reply = server.handle_with_policy(request).await?;
    let mut bytes = serde_json::to_vec(&reply)?;
    bytes.push(b'\n');
    write.write_all(&bytes).await?;
    write.shutdown().await
}
