//! Warns of the firewall of a VPN container. Under Docker it admits its own subnet, but a Pod's address has no subnet.
//! Opening it is left to the owner.

use std::collections::BTreeSet;

use super::groups::Group;

const DEFAULT_RANGES: [&str; 2] = ["10.42.0.0/16", "10.43.0.0/16"];
const INPUT_PORTS: &str = "FIREWALL_INPUT_PORTS";
const OUTBOUND_SUBNETS: &str = "FIREWALL_OUTBOUND_SUBNETS";

pub(super) fn warn_of_firewall(group: &Group) {
    let vpn = group.owner;
    let may_filter = vpn.privileged
        || vpn
            .cap_add
            .iter()
            .any(|name| name.to_uppercase().ends_with("NET_ADMIN"));
    if group.has_host_network() || !may_filter {
        return;
    }
    let ranges = vpn
        .context
        .cluster()
        .and_then(|cluster| cluster.address_ranges.clone())
        .unwrap_or_else(|| DEFAULT_RANGES.map(str::to_owned).into());
    let image = vpn.image.as_deref().unwrap_or_default();

    if image.contains("gluetun") || vpn.environment.contains_key("VPN_SERVICE_PROVIDER") {
        warn_of_gluetun(group, ranges);
    } else if image.contains("vpn") || (image.contains("wireguard") && group.members.len() > 1) {
        vpn.warn(&["image"], format!("if this VPN has a firewall, it must admit the published ports, and {} for the other services", ranges.join(" and ")));
    }
}

fn warn_of_gluetun(group: &Group, ranges: Vec<String>) {
    let vpn = group.owner;
    let published = group
        .members
        .iter()
        .flat_map(|member| &member.spec.ports)
        .map(|port| port.target);
    let behind = group
        .members
        .iter()
        .filter(|member| member.name != vpn.name);
    let exposed = behind
        .filter_map(|member| member.image_facts())
        .flat_map(|image| image.tcp_ports.iter().copied());
    let ports = Vec::from_iter(
        BTreeSet::from_iter(published.chain(exposed))
            .iter()
            .map(u16::to_string),
    );

    for (variable, mut needed, effect) in [
        (
            INPUT_PORTS,
            ports,
            "keeps the LAN and the other services from reaching the apps behind it",
        ),
        (
            OUTBOUND_SUBNETS,
            ranges,
            "keeps the apps behind it from reaching the other services and the cluster's DNS, whose lookups bypass the tunnel",
        ),
    ] {
        let given = vpn
            .environment
            .get(variable)
            .and_then(Option::as_deref)
            .unwrap_or_default();
        needed.retain(|item| given.split(',').all(|listed| listed.trim() != item));
        if needed.is_empty() {
            continue;
        }
        let list = needed.join(",");
        let step = if given.is_empty() {
            format!("add `{variable}={list}` to its environment")
        } else {
            format!("append `,{list}` to its {variable}")
        };
        vpn.warn(
            &["environment"],
            format!("unlike under Docker, the VPN's firewall {effect}. To allow that, {step}"),
        );
    }
}
