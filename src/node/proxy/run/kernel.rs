//! Tracks the node's committed tables and syncs them with the API.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use sampan_netlink::conntrack::Conntrack;
use sampan_netlink::nft::{Connection, Family, Fingerprint, Ruleset, Table};
use sampan_netlink::route;

use super::Error;
use super::observe::{Observed, SyncScope};
use crate::conntrack::{self, UdpServices};
use crate::health::{Checks, ServiceHealthCheck};
use crate::model::ServicePort;
use crate::model::{self, PortEndpoints, ServiceName};
use crate::render::{render_base, render_ports, render_reserved};
use crate::settings::{Node, NodeTopology, Settings};
use crate::table::TableAssembly;
use sampan_netlink::nft::build::UDP;

/// One table per address family, and the sockets to change them.
pub(super) struct Kernel {
    connection: Connection,
    /// Marks the notifications of our own commits.
    pub(super) port_id: u32,
    conntrack: Conntrack,
    settings: Settings,
    families: Vec<FamilyTable>,
    checks: BTreeMap<ServiceName, ServiceHealthCheck>,
    /// As of the last full sync.
    place: NodeTopology,
}

struct FamilyTable {
    family: Family,
    table: Table,
    assembly: TableAssembly,
    /// As last synced, to end the flows to ports and addresses that a Service no longer has.
    udp_ports: BTreeMap<ServiceName, Vec<ServicePort>>,
    /// The fingerprint after the last commit; `None` if the kernel's state is unknown.
    left: Option<Fingerprint>,
}

impl Kernel {
    pub(super) fn open(settings: &Settings) -> Result<Self, Error> {
        let table = |family| FamilyTable {
            family,
            table: settings.table(family),
            assembly: TableAssembly::default(),
            udp_ports: BTreeMap::new(),
            left: None,
        };
        let connection = Connection::open()?;
        Ok(Self {
            port_id: connection.port_id()?,
            connection,
            conntrack: Conntrack::open()?,
            settings: settings.clone(),
            families: settings.families().into_iter().map(table).collect(),
            checks: BTreeMap::new(),
            place: NodeTopology::default(),
        })
    }

    pub(super) fn sync(
        &mut self,
        observed: &Observed,
        work: SyncScope,
        place: &NodeTopology,
    ) -> Result<Checks, Error> {
        for index in 0..self.families.len() {
            let node = self.settings.node(self.families[index].family, place);
            let everything = work == SyncScope::Everything || self.families[index].left.is_none();
            let mut pieces = match &work {
                SyncScope::Services(names) if !everything => pieces_of(observed, names, &node),
                _ => all_pieces(observed, &node),
            };
            self.count(index, &pieces, everything);
            let changed: BTreeSet<ServiceName> = pieces.rules.keys().cloned().collect();
            if everything {
                self.replace(index, pieces.rules, &node)?;
                self.place.clone_from(place);
            } else {
                self.change(index, pieces.rules)?;
            }
            let known = &mut self.families[index].udp_ports;
            for (_, former) in known.extract_if(.., |name, _| everything || changed.contains(name))
            {
                former.iter().for_each(|port| pieces.udp.add(port, &[]));
            }
            known.append(&mut pieces.udp_ports);
            self.clean_flows(&node, &pieces.udp);
        }
        Ok(Arc::new(self.checks.clone()))
    }

    /// The rules outlive this process and its DNS server does not: sends queries to the servers of other nodes, if any.
    pub(super) fn hand_over_dns(
        &mut self,
        observed: &Observed,
        place: &NodeTopology,
    ) -> Result<(), Error> {
        let name = ServiceName::dns();
        let Some(service) = observed.service(&name) else {
            return Ok(());
        };
        let mut slices = observed.slices_of(&name);
        slices.retain(|slice| !model::is_built_in_dns_of(slice, &self.settings.node_name));
        for index in 0..self.families.len() {
            let node = self.settings.node(self.families[index].family, place);
            let ports = model::port_endpoints(&service, &slices, &node);
            let has_others = ports
                .iter()
                .flat_map(|port| &port.endpoints)
                .any(|endpoint| endpoint.ready);
            if has_others && self.families[index].left.is_some() {
                let mut pieces = Fragments::default();
                pieces.add(name.clone(), &service, &slices, &node);
                self.change(index, pieces.rules)?;
                self.clean_flows(&node, &pieces.udp);
            }
        }
        Ok(())
    }

    /// Updates the per-Service health checks. A pod counts once across both families, and a Service
    /// may have only the second one.
    fn count(&mut self, index: usize, pieces: &Fragments, everything: bool) {
        if index == 0 && everything {
            self.checks.clear();
        }
        for name in pieces.rules.keys() {
            let Some(mut check) = pieces.checks.get(name).copied() else {
                self.checks.remove(name);
                continue;
            };
            if let Some(first) = self.checks.get(name).filter(|_| index > 0) {
                check.local_endpoints = check.local_endpoints.max(first.local_endpoints);
            }
            self.checks.insert(name.clone(), check);
        }
    }

    /// Syncs the whole table, whatever it holds.
    fn replace(
        &mut self,
        index: usize,
        pieces: BTreeMap<ServiceName, Ruleset>,
        node: &Node,
    ) -> Result<(), Error> {
        let state = &mut self.families[index];
        state.assembly = TableAssembly::default();
        state.assembly.update(pieces);
        let mut whole = render_base(node);
        state.assembly.add_to(&mut whole);
        state.left = None;
        self.connection.converge(&state.table, &whole)?;
        state.left = self.connection.fingerprint(&state.table)?;
        tracing::debug!(table = %state.table.name, chains = whole.chains.len(), "Service rules synced");
        Ok(())
    }

    fn change(
        &mut self,
        index: usize,
        pieces: BTreeMap<ServiceName, Ruleset>,
    ) -> Result<(), Error> {
        let state = &mut self.families[index];
        let change = state.assembly.change(pieces, &state.table);
        if change.main.is_empty() && change.cleanup.is_empty() {
            return Ok(());
        }
        state.left = None;
        self.connection.commit(&change.main)?;
        self.connection.commit(&change.cleanup)?;
        state.left = self.connection.fingerprint(&state.table)?;
        Ok(())
    }

    /// Whether the kernel's tables still match the last commit.
    pub(super) fn is_intact(&mut self) -> Result<bool, Error> {
        for state in &self.families {
            // A table that was deleted right after the commit has left no fingerprint.
            if state.left.is_none() || self.connection.fingerprint(&state.table)? != state.left {
                return Ok(false);
            }
            let mut whole = render_base(&self.settings.node(state.family, &self.place));
            state.assembly.add_to(&mut whole);
            if !self.connection.holds(&state.table, &whole)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Deletes stale UDP conntrack entries. A failure only leaves some clients on an old endpoint
    /// for a while, so it does not fail the sync.
    fn clean_flows(&mut self, node: &Node, services: &UdpServices) {
        if services.is_empty() {
            return;
        }
        let here = local_addresses().unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot read this machine's addresses");
            node.addresses.clone()
        });
        match conntrack::clean(&mut self.conntrack, node.family, services, &here) {
            Ok(0) => {}
            Ok(count) => tracing::debug!(count, "deleted stale UDP conntrack entries"),
            Err(error) => tracing::warn!(%error, "failed to delete stale UDP conntrack entries"),
        }
    }
}

/// All local addresses: node ports are served on each.
fn local_addresses() -> Result<Vec<IpAddr>, sampan_netlink::Error> {
    let addresses = route::Connection::open()?.addresses()?;
    Ok(addresses.iter().map(|a| a.network.addr()).collect())
}

#[derive(Default)]
struct Fragments {
    rules: BTreeMap<ServiceName, Ruleset>,
    udp: UdpServices,
    udp_ports: BTreeMap<ServiceName, Vec<ServicePort>>,
    checks: BTreeMap<ServiceName, ServiceHealthCheck>,
}

fn all_pieces(observed: &Observed, node: &Node) -> Fragments {
    let (services, slices) = observed.all();
    let mut pieces = Fragments::default();
    pieces.reserve(observed, node);
    let none = Vec::new();
    for service in services {
        let name = ServiceName::of(&service.metadata);
        let slices = slices.get(&name).unwrap_or(&none);
        pieces.add(name, &service, slices, node);
    }
    pieces
}

fn pieces_of<'a>(
    observed: &Observed,
    names: impl IntoIterator<Item = &'a ServiceName>,
    node: &Node,
) -> Fragments {
    let mut pieces = Fragments::default();
    for name in names {
        if [ServiceName::api(), ServiceName::reserved()].contains(name) {
            pieces.reserve(observed, node);
        }
        if *name == ServiceName::reserved() {
            continue;
        }
        match observed.service(name) {
            Some(service) => pieces.add(name.clone(), &service, &observed.slices_of(name), node),
            None => {
                pieces.rules.insert(name.clone(), Ruleset::default());
            }
        }
    }
    pieces
}

impl Fragments {
    fn reserve(&mut self, observed: &Observed, node: &Node) {
        let slices = observed.slices_of(&ServiceName::api());
        let rules = render_reserved(&slices, &observed.node_addresses(), node);
        self.rules.insert(ServiceName::reserved(), rules);
    }

    fn add(
        &mut self,
        name: ServiceName,
        service: &k8s_openapi::api::core::v1::Service,
        slices: &[std::sync::Arc<k8s_openapi::api::discovery::v1::EndpointSlice>],
        node: &Node,
    ) {
        let mut local = BTreeSet::new();
        let ports = model::port_endpoints(service, slices, node);
        for PortEndpoints { port, endpoints } in &ports {
            self.udp.add(port, endpoints);
            if port.protocol == UDP {
                self.udp_ports
                    .entry(name.clone())
                    .or_default()
                    .push(port.clone());
            }
            let ready = endpoints.iter().filter(|e| e.local && e.ready);
            local.extend(ready.map(|e| e.address));
        }
        if let Some(port) = model::health_check_port(service) {
            let local_endpoints = local.len();
            let check = ServiceHealthCheck {
                port,
                local_endpoints,
            };
            self.checks.insert(name.clone(), check);
        }
        self.rules.insert(name, render_ports(&ports, node));
    }
}
