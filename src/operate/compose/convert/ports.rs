//! Publishes ports.
//!
//! A `hostPort` is what Docker does: one machine, its loopback included, and the client's own address. A LoadBalancer
//! Service is used where that falls short. It yields to sshd and the host's other daemons, which a `hostPort` would
//! shadow, and it can have an address that follows the Pod.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;

use serde_json::{Value, json};

use super::context::NamedService;
use super::groups::Group;
use super::workload::Draft;
use super::{names, networks};
use crate::model::{Port, port_range};
use crate::plan::PublishedPort;

const INGRESS_PORTS: [u16; 2] = [80, 443];
const SYSTEM_PORTS: Range<u16> = 0..1024;
/// The ports for which Docker would pick any. They lie above Linux's ephemeral ones.
const PICKED_PORTS: Range<u16> = 61_000..65_000;

/// Decides how each port of a Pod is published.
pub(super) fn publish(draft: &mut Draft) {
    let owner = draft.group.owner;
    let options = owner.context.options;
    let has_pool = owner
        .context
        .cluster()
        .is_some_and(|cluster| cluster.has_address_pool);
    let wanted = wanted_ports(&draft.group);
    let needs_balancer = |port: &PublishedPort| {
        port.address.is_none() && (owner.replicas() > 1 || SYSTEM_PORTS.contains(&port.published))
    };
    let has_own_address = has_pool && (options.replicated || wanted.iter().any(needs_balancer));

    for port in wanted {
        if let Some(address) = port.address {
            draft.pins.insert(format!("publishes a port on {address}"));
        } else if !has_own_address && options.replicated && draft.pins.is_empty() {
            owner.warn(&["ports"], "after a failover they are on another machine; --host or the servers' --lb-pool gives an address that stays");
        } else if !has_own_address && !options.replicated && options.home_node.is_some() {
            draft
                .pins
                .insert("publishes a port on the node's addresses".to_owned());
        }

        if needs_balancer(&port) || (has_own_address && port.address.is_none()) {
            let load_balancer = Some(format!("{}--ports", draft.group.name));
            draft.ports.push(PublishedPort {
                load_balancer,
                ..port.clone()
            });
        }
        if !needs_balancer(&port) {
            draft.ports.push(port);
        }
    }
    balance_repeated_targets(draft);
}

/// Leaves each container port with one `hostPort`, because server-side apply keys the list by container port.
fn balance_repeated_targets(draft: &mut Draft) {
    let mut ports = std::mem::take(&mut draft.ports);
    ports.sort_by_key(|port| (port.address.is_none(), port.address));
    let mut targets = BTreeSet::new();
    for mut port in ports {
        if port.load_balancer.is_none() && !targets.insert((port.protocol, port.target)) {
            if let Some(address) = port.address {
                let message = format!(
                    "{} is not published on {address}: a container port can have only one given address",
                    port.published
                );
                draft.group.owner.warn(&["ports"], message);
                continue;
            }
            port.load_balancer = Some(format!("{}--ports", draft.group.name));
        }
        if !draft.ports.contains(&port) {
            draft.ports.push(port);
        }
    }
}

fn wanted_ports(group: &Group) -> Vec<PublishedPort> {
    let mut wanted = Vec::new();
    for member in group
        .members
        .iter()
        .filter(|member| !member.ports.is_empty())
    {
        if member.name != group.owner.name {
            member.refuse(
                &["ports"],
                format!(
                    "publish them on {}, whose network it uses",
                    group.owner.name
                ),
            );
        } else if group.has_host_network() {
            member.warn(
                &["ports"],
                "ignored, as by Docker: the service is on the host's network",
            );
        } else if networks::is_enclosed(group) {
            member.warn(
                &["ports"],
                "ignored, as by Docker: none of its networks leads outside",
            );
        } else {
            for (index, port) in member.ports.iter().enumerate() {
                let port = resolve(group, &["ports", &index.to_string()], port);
                wanted.extend(port.filter(|port| !wanted.contains(port)));
            }
        }
    }
    wanted
}

fn resolve(group: &Group, key: &[&str], port: &Port) -> Option<PublishedPort> {
    let owner = group.owner;
    let protocol = ["TCP", "UDP", "SCTP"]
        .into_iter()
        .find(|known| known.eq_ignore_ascii_case(&port.protocol));
    let range = port_range(
        port.published
            .as_deref()
            .filter(|text| !text.is_empty())
            .unwrap_or("0"),
    );
    let (Some(protocol), Some(range), 1..) = (protocol, range, port.target) else {
        owner.refuse(key, "expected ports from 1 to 65535, and tcp, udp or sctp");
        return None;
    };

    let mut published = *range.start();
    if published == 0 {
        let hash = names::hash(&format!("{}/{}", owner.context.namespace, owner.name)) as usize;
        published =
            PICKED_PORTS.start + ((hash + usize::from(port.target)) % PICKED_PORTS.len()) as u16;
    }
    let address = port.host_ip.filter(|address| !address.is_unspecified());
    if address.is_some() && owner.replicas() > 1 {
        owner.refuse(key, "several replicas cannot share a port on one address");
    }
    let is_contested = protocol == "TCP" && INGRESS_PORTS.contains(&published);
    if is_contested && !may_take_ingress_port(group, key, published, address) {
        return None;
    }
    Some(PublishedPort {
        address,
        published,
        target: port.target,
        protocol,
        load_balancer: None,
    })
}

fn may_take_ingress_port(group: &Group, key: &[&str], port: u16, address: Option<IpAddr>) -> bool {
    let owner = group.owner;
    if owner
        .context
        .options
        .hosts
        .iter()
        .any(|host| group.contains(&host.service))
    {
        owner.warn(
            key,
            format!("port {port} is left to the ingress, which serves the name of --host"),
        );
        return false;
    }

    let message = format!(
        "port {port} belongs to the ingress: add --host {}=NAME, publish another port, or give the servers an --lb-pool",
        owner.name
    );
    match owner.context.cluster() {
        Some(cluster) if !cluster.has_ingress => {}
        _ if address.is_some() => owner.warn(
            key,
            format!(
                "the ingress cannot use port {port} of the project's node while this service has it"
            ),
        ),
        Some(cluster) if cluster.has_address_pool => {}
        Some(_) => owner.refuse(key, message),
        None => owner.warn(key, message),
    }
    true
}

/// Refuses a port that is published twice, as Docker does.
pub(super) fn check_conflicts(drafts: &[Draft]) {
    let mut holders: BTreeMap<_, Vec<(&str, &PublishedPort)>> = BTreeMap::new();
    for draft in drafts
        .iter()
        .filter(|draft| draft.group.owner.replicas() > 0)
    {
        let owner = draft.group.owner;
        for port in &draft.ports {
            let earlier = holders.entry((port.protocol, port.published)).or_default();
            for (holder, other) in earlier.iter() {
                let is_same = *holder == owner.name
                    && (other.target, other.address) == (port.target, port.address);
                if !is_same
                    && port
                        .address
                        .zip(other.address)
                        .is_none_or(|(own, theirs)| own == theirs)
                {
                    owner.refuse(
                        &["ports"],
                        format!("port {} is already published by {holder}", port.published),
                    );
                }
            }
            earlier.push((owner.name, port));
        }
    }
}

/// Returns the `ports` of a Pod's container.
pub(super) fn of_container(draft: &Draft) -> Value {
    let on_host = draft
        .ports
        .iter()
        .filter(|port| port.load_balancer.is_none());
    let entry = |port: &PublishedPort| {
        json!({
            "containerPort": port.target,
            "hostIP": port.address,
            "hostPort": port.published,
            "protocol": port.protocol,
        })
    };
    on_host.map(entry).collect()
}

/// Returns the name of the Service behind a Pod's routes, which has only healthy endpoints.
pub(super) fn backend_name(group: &Group) -> String {
    format!("{}--routes", group.name)
}

/// Returns the Services for the load balancer and the ingress, as far as they are needed.
pub(super) fn services(draft: &Draft) -> Vec<Value> {
    let group = &draft.group;
    let entry = |protocol: &str, port: u16, target: u16| {
        let name = format!("{}-{port}", protocol.to_ascii_lowercase());
        json!({"name": name, "port": port, "protocol": protocol, "targetPort": target})
    };

    let mut services = Vec::new();
    if let Some(name) = draft
        .ports
        .iter()
        .find_map(|port| port.load_balancer.as_ref())
    {
        let ports = draft
            .ports
            .iter()
            .filter(|port| port.load_balancer.is_some());
        let mut service = group.object("Service", name);
        service["spec"] = json!({
            "type": "LoadBalancer",
            "allocateLoadBalancerNodePorts": false,
            "externalTrafficPolicy": "Local",
            "publishNotReadyAddresses": true,
            "selector": group.selector(),
        });
        service["spec"]["ports"] = ports
            .map(|port| entry(port.protocol, port.published, port.target))
            .collect();
        services.push(service);
    }
    if !draft.routed_ports.is_empty() {
        let ports = draft
            .routed_ports
            .iter()
            .map(|&(protocol, port)| entry(protocol, port, port));
        let mut service = group.object("Service", &backend_name(group));
        service["spec"] = json!({"selector": group.selector(), "ports": Value::from_iter(ports)});
        services.push(service);
    }
    services
}

/// Returns the TCP ports that a service publishes, those that it exposes, and those of its image.
pub(super) fn listening(service: NamedService) -> [BTreeSet<u16>; 3] {
    let published = service
        .ports
        .iter()
        .filter(|port| port.protocol.eq_ignore_ascii_case("tcp"));
    let exposed = service
        .expose
        .iter()
        .filter_map(|text| port_range(text.trim_end_matches("/tcp")));
    let of_image = service
        .image_facts()
        .into_iter()
        .flat_map(|image| &image.tcp_ports);
    [
        published.map(|port| port.target).collect(),
        exposed.map(|range| *range.start()).collect(),
        of_image.copied().collect(),
    ]
}
