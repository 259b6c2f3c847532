//! Allocation of Service cluster IPs and node ports.
//!
//! Allocations are derived from the existing Services and IPAddresses. The pools follow the cache, whichever server
//! wrote, so allocating needs no reads. Addresses come from the ServiceCIDRs, and each one is recorded as an IPAddress
//! (decision record 105).

use std::net::IpAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use sampan_api::field::{ErrorList, Path};
use sampan_api::kinds::service as fields;
use sampan_api::kinds::service::{collect_node_ports, needs_health_check, needs_node_ports};
use sampan_api::meta::{self, items, text};
use sampan_api::{Reason, Status};
use sampan_client::Client;
use sampan_util::task;
use serde_json::{Value, json};

use crate::auth::source::{ObjectChange, ObjectSource as _};
use crate::registry::hooks::{Outcome, Reservation, Reserve, Rider};
use crate::registry::server::{ApiServer, Core};

mod guard;
mod pool;
mod ranges;
mod records;
pub(crate) mod repair;

pub use pool::{AddressPool, PortPool, Range};
pub(crate) use ranges::DEFAULT as DEFAULT_RANGE;
use ranges::Ranges;

struct Pools {
    ranges: Ranges,
    /// One for each family that the server was started with.
    addresses: Vec<AddressPool>,
    ports: PortPool,
    /// See [`guard`].
    port_turn: Arc<tokio::sync::Mutex<()>>,
}

/// The [`Reserve`] hook of Services.
pub struct ServiceReserve {
    pools: Arc<Mutex<Pools>>,
}

impl ServiceReserve {
    /// `ranges` are the service CIDRs; the first determines the default IP family.
    pub fn new(core: &Core, ranges: &[Range], ports: (u16, u16)) -> Self {
        let pools = Pools {
            ranges: Ranges::new(ranges),
            addresses: ranges.iter().copied().map(AddressPool::new).collect(),
            ports: PortPool::new(ports.0, ports.1),
            port_turn: Arc::default(),
        };
        let pools = Arc::new(Mutex::new(pools));
        let (services, ranges, objects) = (pools.clone(), pools.clone(), pools.clone());
        let follow_service = move |change: &ObjectChange| services.lock().note_service(change);
        core.subscribe("", "services", Arc::new(follow_service));
        let follow_range = move |change: &ObjectChange| ranges.lock().change_range(change);
        core.subscribe(records::GROUP, "servicecidrs", Arc::new(follow_range));
        let follow_object = move |change: &ObjectChange| objects.lock().note_object(change);
        core.subscribe(records::GROUP, records::PLURAL, Arc::new(follow_object));
        Self { pools }
    }
}

impl Pools {
    fn of_family(&mut self, family: &str) -> Option<&mut AddressPool> {
        self.addresses
            .iter_mut()
            .find(|pool| pool.family() == family)
    }

    fn default_family(&self) -> &'static str {
        self.addresses.first().map_or("IPv4", AddressPool::family)
    }

    fn families(&self) -> Vec<&'static str> {
        self.addresses.iter().map(AddressPool::family).collect()
    }

    fn change_range(&mut self, change: &ObjectChange) {
        let new = change.new.as_deref().map(serde_json::from_slice::<Value>);
        let new = new.and_then(Result::ok);
        self.ranges.change(&change.name, new.as_ref());
        for pool in &mut self.addresses {
            pool.set_ranges(self.ranges.all());
        }
    }

    fn note_object(&mut self, change: &ObjectChange) {
        let Ok(address) = change.name.parse() else {
            return;
        };
        for pool in &mut self.addresses {
            pool.note_object(address, change.new.is_some());
        }
    }

    fn note_service(&mut self, change: &ObjectChange) {
        for (state, is_held) in [(&change.old, false), (&change.new, true)] {
            let Some(Ok(service)) = state.as_deref().map(serde_json::from_slice::<Value>) else {
                continue;
            };
            for address in addresses(&service) {
                for pool in &mut self.addresses {
                    pool.note_service(address, is_held);
                }
            }
            for port in all_ports(&service) {
                self.ports.note_service(port, is_held);
            }
        }
    }

    fn release(&mut self, addresses: &[IpAddr], ports: &[u16]) {
        for address in addresses {
            for pool in &mut self.addresses {
                pool.release(*address);
            }
        }
        for port in ports {
            self.ports.release(*port);
        }
    }
}

/// The addresses a service holds.
fn addresses(service: &Value) -> Vec<IpAddr> {
    items(service, &["spec", "clusterIPs"])
        .iter()
        .filter_map(|address| address.as_str()?.parse().ok())
        .collect()
}

/// Node ports and the health check's port.
fn all_ports(service: &Value) -> Vec<u16> {
    let mut ports = collect_node_ports(service);
    let health = meta::integer(service, &["spec", "healthCheckNodePort"]);
    ports.extend(
        health
            .and_then(|port| u16::try_from(port).ok())
            .filter(|port| *port != 0),
    );
    ports.sort_unstable();
    ports.dedup();
    ports
}

/// The values that one write allocated, and those that it releases if it succeeds.
struct ServiceAllocation {
    pools: Arc<Mutex<Pools>>,
    addresses: Vec<IpAddr>,
    /// The addresses whose IPAddress has been created.
    recorded: Vec<IpAddr>,
    /// The client that created the IPAddresses.
    client: Option<Client>,
    ports: Vec<u16>,
    release_addresses: Vec<IpAddr>,
    /// The ports returned to a dry run. They are not allocated and may be in use.
    shown_ports: Vec<u16>,
    dry_run: bool,
}

impl ServiceAllocation {
    /// Whether this write has already allocated the port.
    fn has(&self, port: u16) -> bool {
        self.ports.contains(&port) || self.shown_ports.contains(&port)
    }

    fn show_port(&mut self) -> u16 {
        let last = self.shown_ports.last().copied().unwrap_or(DRY_RUN_PORT);
        let next = last.saturating_add(1);
        self.shown_ports.push(next);
        next
    }
}

impl Reservation for ServiceAllocation {
    fn record<'a>(
        &'a mut self,
        server: &ApiServer,
        service: &'a Value,
    ) -> BoxFuture<'a, Result<bool, Status>> {
        if self.addresses.is_empty() || self.dry_run {
            return Box::pin(async { Ok(true) });
        }
        let client = self.client.insert(records::client(server)).clone();
        Box::pin(async move {
            for address in &self.addresses {
                let Err(error) = records::create(&client, *address, service).await else {
                    self.recorded.push(*address);
                    continue;
                };
                // The pool has seen the IPAddress by now, so the retry picks another address or rejects this one.
                if error.is_already_exists() {
                    return Ok(false);
                }
                return Err(not_recorded(service, *address, &error));
            }
            Ok(true)
        })
    }

    fn rider(&self, server: &ApiServer) -> Option<Box<dyn Rider>> {
        let core = server.core();
        (core.store.is_replicated() && !self.ports.is_empty()).then(|| {
            let (core, pools, ports) = (core.clone(), self.pools.clone(), self.ports.clone());
            Box::new(guard::NodePorts { core, pools, ports }) as _
        })
    }

    fn finish(mut self: Box<Self>, server: &ApiServer, outcome: Outcome) -> BoxFuture<'static, ()> {
        let recorded = std::mem::take(&mut self.recorded);
        let unused = match outcome {
            Outcome::Stored if !self.dry_run => std::mem::take(&mut self.release_addresses),
            Outcome::NotStored => recorded,
            // The Service may still appear; if it does not, repair removes its IPAddresses.
            Outcome::Stored | Outcome::Unknown => Vec::new(),
        };
        forget(server, unused)
    }
}

/// Deletes the IPAddresses of released addresses.
fn forget(server: &ApiServer, addresses: Vec<IpAddr>) -> BoxFuture<'static, ()> {
    if addresses.is_empty() {
        return Box::pin(async {});
    }
    let client = records::client(server);
    Box::pin(async move { records::delete_all(&client, &addresses).await })
}

fn not_recorded(service: &Value, address: IpAddr, error: &sampan_client::Error) -> Status {
    // Do not report a storage error as an invalid Service.
    if let Some(status) = error
        .status()
        .filter(|status| matches!(status.code, 503 | 504))
    {
        return status.clone();
    }
    let shown = meta::at(service, &["spec", "clusterIPs"]).clone();
    invalid(service, |errors| {
        let text = format!("failed to allocate IP {address}: {error}");
        errors.invalid(&Path::new("spec").child("clusterIPs"), shown, text);
    })
}

impl Drop for ServiceAllocation {
    fn drop(&mut self) {
        // By now the pools track a stored Service's values through the cache.
        self.pools.lock().release(&self.addresses, &self.ports);
        let recorded = std::mem::take(&mut self.recorded);
        if let (Some(client), false, Ok(runtime)) = (
            self.client.take(),
            recorded.is_empty(),
            tokio::runtime::Handle::try_current(),
        ) {
            drop(runtime.spawn(task::boxed(async move {
                records::delete_all(&client, &recorded).await
            })));
        }
    }
}

impl Reserve for ServiceReserve {
    fn serves(&self) -> (&'static str, &'static str) {
        ("", "services")
    }

    fn begin(
        &self,
        object: &mut Value,
        old: Option<&Value>,
        dry_run: bool,
    ) -> Result<Box<dyn Reservation>, Status> {
        let mut taken = Box::new(ServiceAllocation {
            pools: self.pools.clone(),
            addresses: Vec::new(),
            recorded: Vec::new(),
            client: None,
            ports: Vec::new(),
            release_addresses: Vec::new(),
            shown_ports: Vec::new(),
            dry_run,
        });
        if let Some(old) = old {
            fields::keep_allocated(object, old);
        }
        fields::sync_cluster_ips(object, old);
        {
            let pools = self.pools.lock();
            let cluster = fields::ClusterFamilies {
                default_family: pools.default_family(),
                families: &pools.families(),
            };
            fields::init_families(object, old, &cluster)?;
        }
        take_addresses(&mut taken, object, old)?;
        take_ports(&mut taken, object, old)?;
        if let Some(old) = old {
            let kept_addresses = addresses(object);
            taken.release_addresses = addresses(old)
                .into_iter()
                .filter(|one| {
                    !kept_addresses.contains(one)
                        || text(object, &["spec", "type"]) == "ExternalName"
                })
                .collect();
        }
        Ok(taken)
    }

    fn deleted<'a>(&'a self, server: &ApiServer, object: &'a Value) -> BoxFuture<'a, ()> {
        forget(server, addresses(object))
    }
}

fn invalid(service: &Value, build: impl FnOnce(&mut ErrorList)) -> Status {
    let mut errors = ErrorList::new();
    build(&mut errors);
    errors.to_status("", "Service", text(service, &["metadata", "name"]))
}

/// Allocates the addresses that the Service does not hold yet: the requested ones, or free ones if none are requested.
fn take_addresses(
    taken: &mut ServiceAllocation,
    object: &mut Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    if text(object, &["spec", "type"]) == "ExternalName"
        || items(object, &["spec", "clusterIPs"])
            .first()
            .is_some_and(|one| one == "None")
    {
        return Ok(());
    }
    let held = old.map(addresses).unwrap_or_default();
    let families: Vec<String> = items(object, &["spec", "ipFamilies"])
        .iter()
        .filter_map(|family| family.as_str().map(str::to_owned))
        .collect();
    let mut list: Vec<String> = items(object, &["spec", "clusterIPs"])
        .iter()
        .map(|one| one.as_str().unwrap_or_default().to_owned())
        .collect();
    let shown = list.clone();
    let mut pools = taken.pools.lock();
    for (index, family) in families.iter().enumerate() {
        if index >= list.len() {
            list.push(String::new());
        }
        let Some(pool) = pools.of_family(family) else {
            continue;
        };
        let address = if list[index].is_empty() {
            // A dry run always gets the same address, so that diffs of dry runs are empty.
            if let Some(network) = pool.network().filter(|_| taken.dry_run) {
                list[index] = network.to_string();
                continue;
            }
            let Some(address) = pool.take_any() else {
                let name = text(object, &["metadata", "name"]);
                return Err(Status::internal(format!(
                    "failed to allocate a serviceIP for Service {name:?}: range is full"
                )));
            };
            address
        } else {
            let Ok(address) = list[index].parse::<IpAddr>() else {
                continue;
            };
            if held.contains(&address) {
                continue;
            }
            if let Err(why) = pool.take(address) {
                let path = Path::new("spec");
                let text = format!("failed to allocate IP {address}: {why}");
                return Err(invalid(object, |errors| {
                    errors.invalid(&path.child("clusterIPs"), json!(shown), text);
                }));
            }
            address
        };
        taken.addresses.push(address);
        list[index] = address.to_string();
    }
    drop(pools);
    if let Some(first) = list.first() {
        meta::set(object, &["spec", "clusterIP"], first.as_str());
    }
    meta::set(object, &["spec", "clusterIPs"], list);
    Ok(())
}

fn take_ports(
    taken: &mut ServiceAllocation,
    object: &mut Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    let held = old.map(all_ports).unwrap_or_default();
    if needs_node_ports(object) {
        take_node_ports(taken, object, &held)?;
    }
    if needs_health_check(object) && !old.is_some_and(needs_health_check) {
        let asked = meta::integer(object, &["spec", "healthCheckNodePort"]).unwrap_or(0);
        let mut pools = taken.pools.lock();
        let port = if asked == 0 {
            pools.ports.take_any().ok_or_else(|| {
                Status::internal("failed to allocate a HealthCheck NodePort 0: range is full")
            })?
        } else {
            let port = u16::try_from(asked).unwrap_or(0);
            pools.ports.take(port).map_err(|why| {
                Status::internal(format!(
                    "failed to allocate requested HealthCheck NodePort {asked}: {why}"
                ))
            })?;
            port
        };
        drop(pools);
        taken.ports.push(port);
        meta::set(object, &["spec", "healthCheckNodePort"], port);
    }
    Ok(())
}

/// A dry run's placeholder node ports start after this one, as upstream's do.
const DRY_RUN_PORT: u16 = 32_768;

fn take_node_ports(
    taken: &mut ServiceAllocation,
    object: &mut Value,
    held: &[u16],
) -> Result<(), Status> {
    let allocates = fields::allocates_node_ports(object);
    let count = items(object, &["spec", "ports"]).len();
    let mut by_port: Vec<(i64, u16)> = Vec::new();
    for index in 0..count {
        let port = &items(object, &["spec", "ports"])[index];
        let asked = meta::integer(port, &["nodePort"]).unwrap_or(0);
        // A dry run accepts an out-of-range port unchanged, since it does not consult the allocator.
        let impossible =
            u16::try_from(asked).map_or(true, |port| !taken.pools.lock().ports.has(port));
        if (asked == 0 && !allocates) || (asked != 0 && impossible && taken.dry_run) {
            continue;
        }
        let number = meta::integer(port, &["port"]).unwrap_or(0);
        let known = by_port
            .iter()
            .find(|(port, _)| *port == number)
            .map(|(_, node)| *node);
        let wanted = if asked != 0 {
            Some(u16::try_from(asked).unwrap_or(0))
        } else {
            known.or_else(|| {
                // The same port with another protocol may specify the node port.
                items(object, &["spec", "ports"])
                    .iter()
                    .filter(|one| meta::integer(one, &["port"]) == Some(number))
                    .find_map(|one| meta::integer(one, &["nodePort"]))
                    .and_then(|node| u16::try_from(node).ok())
                    .filter(|node| *node != 0)
            })
        };
        let node = match wanted {
            // A dry run gets a placeholder: it must not allocate.
            None if taken.dry_run => taken.show_port(),
            Some(node) if held.contains(&node) || taken.has(node) => node,
            Some(node) => {
                if let Err(why) = taken.pools.lock().ports.take(node) {
                    let path = Path::new("spec");
                    let ports = path.child("ports");
                    let at = ports.index(index);
                    return Err(invalid(object, |errors| {
                        errors.invalid(&at.child("nodePort"), asked, why);
                    }));
                }
                taken.ports.push(node);
                node
            }
            None => {
                let node = taken.pools.lock().ports.take_any().ok_or_else(|| {
                    Status::new(
                        Reason::InternalError,
                        "Internal error occurred: failed to allocate a nodePort: range is full",
                    )
                })?;
                taken.ports.push(node);
                node
            }
        };
        by_port.push((number, node));
        if let Some(port) = meta::items_mut(object, &["spec", "ports"]).get_mut(index) {
            port["nodePort"] = json!(node);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::registry::hooks::Hooks;
    use crate::registry::tests::{Bed, bed_made};
    use sampan_api::meta::at;

    fn reserve() -> ServiceReserve {
        let range = Range {
            network: "10.43.0.0".parse().unwrap(),
            prefix: 24,
        };
        ServiceReserve {
            pools: Arc::new(Mutex::new(Pools {
                ranges: Ranges::new(&[range]),
                addresses: vec![AddressPool::new(range)],
                ports: PortPool::new(30_000, 32_800),
                port_turn: Arc::default(),
            })),
        }
    }

    fn service(ports: &[(&str, i64, i64)]) -> Value {
        let port = |(protocol, port, node): &(&str, i64, i64)| {
            let mut one = json!({"name": protocol, "protocol": protocol, "port": port});
            if *node != 0 {
                one["nodePort"] = json!(node);
            }
            one
        };
        let ports: Vec<Value> = ports.iter().map(port).collect();
        json!({"metadata": {"name": "s"}, "spec": {"type": "NodePort", "ports": ports}})
    }

    /// A write's allocations stay allocated, as if it had been stored.
    fn write(reserve: &ServiceReserve, service: &mut Value, dry_run: bool) {
        let taken = reserve.begin(service, None, dry_run).unwrap();
        if !dry_run {
            std::mem::forget(taken);
        }
    }

    #[test]
    fn a_dry_run_frees_no_port_of_others() {
        let reserve = reserve();
        let shown = i64::from(DRY_RUN_PORT) + 1;
        let mut other = service(&[("TCP", 80, shown)]);
        write(&reserve, &mut other, false);
        let mut tried = service(&[("TCP", 53, 0), ("UDP", 53, 0), ("SCTP", 54, 0)]);
        write(&reserve, &mut tried, true);
        let nodes: Vec<i64> = items(&tried, &["spec", "ports"])
            .iter()
            .map(|port| meta::integer(port, &["nodePort"]).unwrap())
            .collect();
        assert_eq!(nodes, [shown, shown, shown + 1]);
        let mut second = service(&[("TCP", 80, shown)]);
        assert!(reserve.begin(&mut second, None, false).is_err());
    }

    #[test]
    fn a_dry_run_shows_the_same_address_each_time() {
        let reserve = reserve();
        let tried = || {
            let mut service = service(&[("TCP", 53, 0)]);
            service["spec"]["ipFamilies"] = json!(["IPv4"]);
            write(&reserve, &mut service, true);
            text(&service, &["spec", "clusterIP"]).to_owned()
        };
        assert_eq!((tried(), tried()), ("10.43.0.0".into(), "10.43.0.0".into()));
    }

    const ADDRESSES: &str = "networking.k8s.io/v1/ipaddresses";

    /// A server whose Services get addresses from 10.43.0.0/29.
    fn bed() -> Bed {
        bed_made(|core| {
            let ranges = [Range::parse("10.43.0.0/29").unwrap()];
            let reserve = ServiceReserve::new(core, &ranges, (30_000, 32_767));
            Hooks {
                reserves: vec![Arc::new(reserve)],
                ..Hooks::default()
            }
        })
    }

    async fn create(bed: &Bed, name: &str, address: &str) -> Result<String, Status> {
        let mut service = json!({"metadata": {"name": name}, "spec": {"ports": [{"port": 80}]}});
        if !address.is_empty() {
            service["spec"]["clusterIP"] = json!(address);
        }
        let made = bed.create("v1/services", "default", service).await?;
        Ok(text(&made, &["spec", "clusterIP"]).to_owned())
    }

    #[tokio::test]
    async fn an_address_stands_beside_its_service_as_long_as_that_is_there() {
        let bed = bed();
        let address = create(&bed, "web", "").await.unwrap();
        let object = bed.get(ADDRESSES, "-", &address).await.unwrap();
        let parent = json!({"resource": "services", "namespace": "default", "name": "web"});
        let own = at(&object, &["spec", "parentRef"]);
        assert!(
            parent
                .as_object()
                .unwrap()
                .iter()
                .all(|(key, value)| &own[key] == value)
        );
        let labels = at(&object, &["metadata", "labels"]);
        assert_eq!(labels["ipaddress.kubernetes.io/ip-family"], "IPv4");
        let taken = create(&bed, "other", &address).await.unwrap_err().message;
        assert!(
            taken.contains("provided IP is already allocated"),
            "{taken}"
        );
        let same_name = create(&bed, "web", "").await.unwrap_err();
        assert!(same_name.is(Reason::AlreadyExists));
        let options = json!({});
        bed.delete("v1/services", "default", "web", options)
            .await
            .unwrap();
        let gone = bed.get(ADDRESSES, "-", &address).await.unwrap_err();
        assert!(gone.is(Reason::NotFound));
        assert_eq!(create(&bed, "other", &address).await.unwrap(), address);
    }

    #[tokio::test]
    async fn addresses_of_others_are_left_alone_and_more_ranges_give_more() {
        let bed = bed();
        let of_gateway = json!({"metadata": {"name": "10.43.0.2"},
            "spec": {"parentRef": {"group": "g.example", "resource": "gateways", "name": "g"}}});
        bed.create(ADDRESSES, "-", of_gateway).await.unwrap();
        for name in ["a", "b", "c", "d", "e"] {
            assert_ne!(create(&bed, name, "").await.unwrap(), "10.43.0.2");
        }
        let full = create(&bed, "f", "").await.unwrap_err().message;
        assert!(full.contains("range is full"), "{full}");
        let more = json!({"metadata": {"name": "more"}, "spec": {"cidrs": ["203.0.113.0/24"]}});
        let ranges = "networking.k8s.io/v1/servicecidrs";
        bed.create(ranges, "-", more).await.unwrap();
        let address = create(&bed, "f", "").await.unwrap();
        assert!(address.starts_with("203.0.113."), "{address}");
        let named = create(&bed, "g", "203.0.113.10").await.unwrap();
        assert_eq!(named, "203.0.113.10");
    }
}
