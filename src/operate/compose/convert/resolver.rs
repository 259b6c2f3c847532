//! The names under which a Pod is found, and how it finds others.

mod fixed;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use sampan_kubelet::docker::own_names::OWN_NAMES;
use sampan_network::docker::DOCKER_DNS;
use sampan_types::keys;
use serde_json::{Value, json};

use super::context::NamedService;
use super::groups::Group;
use super::workload::Draft;
use super::{names, networks};

const DOCKER_RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
const MAX_ALIASES: usize = 64;
const MAX_HOSTNAME_LENGTH: usize = 64;
const MAX_NAMESERVERS: usize = 3;

/// Puts a Pod on its networks, and returns the Service that has its names there and an address that outlasts it.
pub(super) fn join_networks(draft: &mut Draft) -> Option<Value> {
    let owner = draft.group.owner;
    networks::joined(owner).next()?;

    let mut entries = BTreeSet::from_iter(link_aliases(owner).map(str::to_owned));
    for (key, network) in networks::joined(owner) {
        let id = names::label(&network.name);
        let aliases = owner.networks[key].aliases.iter().cloned();
        for name in container_names(owner).chain(aliases) {
            for name in [format!("{name}.{}", network.name), name] {
                if sampan_dns::is_valid_alias(&name) {
                    entries.insert(format!("{id}/{name}"));
                }
            }
        }
        for (_, address) in fixed::addresses(owner).filter(|(other, _)| *other == key) {
            let name = sampan_dns::docker::fixed_address_name(address);
            entries.insert(format!("{id}/{name}"));
        }
        draft.annotate(keys::DOCKER_NETWORKS, id);
    }
    fixed::check(owner);

    if needs_cluster_dns(owner) {
        let servers = nameservers(owner).into_iter();
        let servers = servers.filter(|server| *server != DOCKER_RESOLVER);
        // One item, which keeps their order.
        let list = Vec::from_iter(servers.map(|server| server.to_string())).join(",");
        if !list.is_empty() {
            owner.require_current_node(&["dns"]);
            draft.annotate(DOCKER_DNS, list);
        }
    } else if !nameservers(owner).is_empty() {
        let names = names_of(owner).into_iter();
        for name in names.filter(|name| sampan_dns::is_valid_alias(name)) {
            draft.annotate(OWN_NAMES, name);
        }
    }

    let name = format!("{}--address", draft.group.name);
    let mut service = draft.group.object("Service", &name);
    service["metadata"]["annotations"] = json!({
        keys::DOCKER_NAMES: Vec::from_iter(entries).join(","),
        keys::DOCKER_ALL_PORTS: "true",
    });
    service["spec"] = json!({
        // A ClusterIP needs a port. With UDP, the proxy ends the flows to a Pod that is gone.
        "ports": [{"name": "all", "port": 9, "protocol": "UDP"}],
        "publishNotReadyAddresses": true,
        "selector": draft.group.selector(),
    });
    draft.annotate(keys::DOCKER_SERVICE, name);
    Some(service)
}

/// Returns the Service that resolves to the Pods themselves, for clients that their node gives no Docker names.
pub(super) fn headless_service(group: &Group) -> Value {
    let mut service = group.object("Service", &group.name);
    service["spec"] = json!({"clusterIP": "None", "publishNotReadyAddresses": true, "selector": group.selector()});

    let mut aliases = Vec::from_iter(names_of(group.owner));
    aliases.retain(|alias| *alias != group.name);
    for invalid in aliases.extract_if(.., |alias| !sampan_dns::is_valid_alias(alias)) {
        group.owner.warn(
            &[],
            format!("the name {invalid} does not resolve, because DNS does not allow it"),
        );
    }
    if aliases.len() > MAX_ALIASES {
        group.owner.refuse(
            &["networks"],
            format!("a service can have at most {MAX_ALIASES} aliases"),
        );
    }
    // Even an empty list makes DNS leave out a replaced Pod, which stays on a dead node.
    service["metadata"]["annotations"][keys::DNS_ALIASES] = json!(aliases.join(","));
    service
}

/// Returns the names that Docker's DNS has for a service, in lower case.
pub(super) fn names_of(service: NamedService) -> BTreeSet<String> {
    let aliases = service
        .networks
        .values()
        .flat_map(|network| network.aliases.iter().cloned());
    let links = link_aliases(service).map(str::to_owned);
    let names = container_names(service).chain(aliases).chain(links);
    names
        .filter(|name| !name.is_empty())
        .map(|name| name.to_ascii_lowercase())
        .collect()
}

/// Returns the names that a service has on each of its networks.
fn container_names(service: NamedService) -> impl Iterator<Item = String> {
    let names = [service.name.to_owned(), service.docker_name()];
    names.into_iter().chain(service.hostname.clone())
}

/// Returns the names that the `links` of other services give it.
fn link_aliases(service: NamedService<'_>) -> impl Iterator<Item = &str> {
    let others = service.context.services();
    let links = others.flat_map(|other| &other.spec.links);
    let aliases = links.filter_map(move |link| link.strip_prefix(service.name)?.strip_prefix(':'));
    aliases.filter(|alias| !alias.contains([',', '/']))
}

/// Sets the host name, `/etc/hosts` and `/etc/resolv.conf`.
pub(super) fn apply_to_pod(group: &Group, spec: &mut Value) {
    let owner = group.owner;
    for member in group
        .members
        .iter()
        .filter(|member| member.name != owner.name)
    {
        let keys = [
            ("hostname", member.hostname.is_none()),
            ("domainname", member.domainname.is_none()),
            ("dns", member.dns.is_empty()),
            ("dns_opt", member.dns_opt.is_empty()),
            ("dns_search", member.dns_search.is_empty()),
        ];
        for (key, _) in keys.iter().filter(|(_, is_unset)| !is_unset) {
            member.warn(
                &[key],
                format!("ignored: the service uses the network of {}", owner.name),
            );
        }
    }
    spec["hostnameOverride"] = json!(hostname(group));
    spec["hostAliases"] = group
        .members
        .iter()
        .copied()
        .flat_map(host_aliases)
        .collect();

    let mut nameservers = nameservers(owner);
    if needs_cluster_dns(owner) {
        nameservers.clear();
    }
    if !nameservers.is_empty() {
        spec["dnsPolicy"] = json!("None");
    }
    let searches = owner
        .dns_search
        .iter()
        .filter(|domain| !["", "."].contains(&domain.as_str()));
    let searches = Vec::from_iter(searches.map(|domain| domain.to_ascii_lowercase()));
    let options = Value::from_iter(owner.dns_opt.iter().map(
        |option| match option.split_once(':') {
            Some((name, value)) => json!({"name": name, "value": value}),
            None => json!({"name": option}),
        },
    ));
    spec["dnsConfig"] =
        json!({"nameservers": nameservers, "searches": searches, "options": options});
}

fn hostname(group: &Group) -> Option<String> {
    let owner = group.owner;
    let parts = owner
        .hostname
        .iter()
        .chain(&owner.domainname)
        .filter(|part| !part.is_empty());
    let name = Vec::from_iter(parts.cloned())
        .join(".")
        .to_ascii_lowercase();
    if name.is_empty() {
        return None;
    }

    if owner.hostname.is_none() {
        owner.warn(&["domainname"], "ignored: it needs a `hostname`");
    } else if group.has_host_network() {
        owner.warn(
            &["hostname"],
            "ignored: a Pod on the host's network has the host's name",
        );
    } else if !names::is_host_name(&name) || name.len() > MAX_HOSTNAME_LENGTH {
        owner.warn(&["hostname"], "only other services use this name: a Pod's own may have 64 letters, digits, dots and hyphens");
    } else {
        return Some(name);
    }
    None
}

fn host_aliases(service: NamedService) -> Vec<Value> {
    let home_address = service
        .context
        .cluster()
        .and_then(|cluster| cluster.home_address);
    let mut aliases: Vec<(IpAddr, Vec<String>)> = Vec::new();
    for entry in &service.extra_hosts {
        let (name, address) = entry.split_once('=').unwrap_or((entry, ""));
        let name = name.to_ascii_lowercase();
        let is_gateway = address == "host-gateway";
        let address = if is_gateway {
            home_address
        } else {
            address.trim_matches(['[', ']']).parse().ok()
        };
        match address {
            None if is_gateway => service.warn(
                &["extra_hosts"],
                format!("{name} is left out: the address of the project's node is unknown"),
            ),
            Some(address) if names::is_host_name(&name) => {
                // The address is the key of the list, and may occur only once.
                match aliases.iter_mut().find(|(known, _)| *known == address) {
                    Some((_, names)) => names.push(name),
                    None => aliases.push((address, vec![name])),
                }
            }
            _ => service.refuse(
                &["extra_hosts"],
                format!("{name} needs an IP address, and a name without underscores"),
            ),
        }
    }
    aliases
        .into_iter()
        .map(|(address, names)| json!({"ip": address, "hostnames": names}))
        .collect()
}

/// Whether a service has other services to find. Cluster DNS then forwards to its `dns`, which is else its only resolver.
fn needs_cluster_dns(service: NamedService) -> bool {
    let shares_network = |other: NamedService| {
        let mut keys = other.networks.keys();
        other.name != service.name && keys.any(|key| service.networks.contains_key(key))
    };
    let servers = nameservers(service);
    service.context.services().any(shares_network)
        || networks::joined(service).any(|(_, network)| network.external)
        || fixed::addresses(service).any(|(_, address)| servers.contains(&address))
}

/// Returns the servers of `dns`.
fn nameservers(service: NamedService) -> Vec<IpAddr> {
    let mut addresses = Vec::new();
    for server in service.dns.iter().filter(|server| !server.is_empty()) {
        match server.parse() {
            Ok(address) => addresses.push(address),
            Err(_) => service.refuse(&["dns"], "expected IP addresses"),
        }
    }

    if addresses.len() > MAX_NAMESERVERS {
        service.warn(
            &["dns"],
            format!("only the first {MAX_NAMESERVERS} servers are used"),
        );
        addresses.truncate(MAX_NAMESERVERS);
    }
    addresses
}
