//! Isolates the networks with NetworkPolicies.
//!
//! A Pod has a label for each of its networks. The label follows from Docker's name for the network, so projects that
//! name the same network reach each other.

use std::collections::{BTreeMap, BTreeSet};

use sampan_types::keys::{self, COMPOSE_NETWORK_PREFIX};
use serde_json::{Value, json};

use super::context::{Context, NamedService, compact};
use super::groups::Group;
use super::names;
use super::workload::Draft;
use crate::model::Network;
use crate::plan::PROJECT_LABEL;

const BRIDGE_OPTION_PREFIX: &str = "com.docker.network.bridge.";

/// The bridge's options that restrict access, each with the values that do not.
const RESTRICTIONS: [(&str, &[&str]); 6] = [
    ("enable_icc", &["true", "1"]),
    ("enable_ip_masquerade", &["true", "1"]),
    ("inhibit_ipv4", &["false", "0"]),
    ("host_binding_ipv4", &["0.0.0.0"]),
    ("gateway_mode_ipv4", &["nat", "nat-unprotected"]),
    ("gateway_mode_ipv6", &["nat", "nat-unprotected"]),
];

/// A network that a Pod is on.
pub(super) struct Membership {
    policy_name: String,
    pub label: String,
    /// Who made it internal, if it is.
    internal_by: Option<String>,
}

/// Returns the label of the Pods on a network.
pub(crate) fn label(docker_name: &str) -> String {
    format!("{COMPOSE_NETWORK_PREFIX}{}", names::label(docker_name))
}

/// Returns the networks that a service lists, with their keys.
pub(super) fn joined(service: NamedService<'_>) -> impl Iterator<Item = (&String, &Network)> {
    let networks = service.context.project.networks.iter();
    networks.filter(move |(key, _)| service.networks.contains_key(*key))
}

/// Returns who made a network internal. As under Docker, that holds for every project that names it.
fn internal_by<'a>(context: &'a Context, network: &Network) -> Option<&'a String> {
    if network.internal {
        return Some(&context.namespace);
    }
    context
        .cluster()?
        .internal_networks
        .get(&label(&network.name))
}

/// Returns the networks of a Pod.
pub(super) fn of(group: &Group) -> Vec<Membership> {
    let owner = group.owner;
    match owner.network_mode.as_deref() {
        None | Some("") => {}
        Some("host" | "none") => return Vec::new(),
        Some(mode) => {
            if !["bridge", "default"].contains(&mode) && !mode.contains(':') {
                owner.refuse(&["network_mode"], "expected bridge, host, none or service:NAME; list other networks under `networks`");
            }
            return vec![Membership {
                policy_name: "bridge".to_owned(),
                label: label("bridge"),
                internal_by: None,
            }];
        }
    }

    let memberships = joined(owner).map(|(key, network)| Membership {
        policy_name: format!("network-{}", names::label(key)),
        label: label(&network.name),
        internal_by: internal_by(owner.context, network).cloned(),
    });
    memberships.collect()
}

/// Whether a Pod has no network that leads outside.
pub(super) fn is_enclosed(group: &Group) -> bool {
    !group.has_host_network()
        && of(group)
            .iter()
            .all(|network| network.internal_by.is_some())
}

/// Returns a policy that denies everything, and those that allow what Docker does.
pub(super) fn policies(context: &Context, drafts: &[Draft]) -> Vec<Value> {
    for (key, network) in &context.project.networks {
        if context
            .services()
            .any(|service| service.networks.contains_key(key))
        {
            check(context, key, network);
        }
    }

    let everyone = json!({PROJECT_LABEL: context.namespace});
    let mut policies = vec![policy(
        context.object("NetworkPolicy", "default-deny"),
        everyone,
        &[],
        &[],
    )];
    let networks = drafts.iter().flat_map(|draft| of(&draft.group));
    for (name, network) in
        BTreeMap::from_iter(networks.map(|network| (network.policy_name.clone(), network)))
    {
        let members = json!({network.label: "true"});
        let peers = json!([{
            "namespaceSelector": {"matchExpressions": [{"key": PROJECT_LABEL, "operator": "Exists"}]},
            "podSelector": {"matchLabels": members},
        }]);
        let mut object = context.object("NetworkPolicy", &name);
        let egress = if let Some(origin) = network.internal_by {
            object["metadata"]["annotations"][keys::COMPOSE_INTERNAL_BY] = json!(origin);
            let dns_ports = port_list([("TCP", 53), ("UDP", 53)].into());
            vec![
                json!({"to": peers}),
                json!({"to": system_peer("k8s-app", "kube-dns"), "ports": dns_ports}),
            ]
        } else {
            vec![json!({})]
        };
        policies.push(policy(object, members, &[json!({"from": peers})], &egress));
    }
    policies.extend(drafts.iter().filter_map(ports_policy));
    policies
}

/// Returns the policy that admits the clients of published ports and routes. A node's loopback needs none.
fn ports_policy(draft: &Draft) -> Option<Value> {
    let open = draft
        .ports
        .iter()
        .filter(|port| !port.address.is_some_and(|address| address.is_loopback()));
    let open = BTreeSet::from_iter(open.map(|port| (port.protocol, port.target)));
    let mut rules = Vec::new();
    if !open.is_empty() {
        rules.push(json!({"ports": port_list(open)}));
    }
    if !draft.routed_ports.is_empty() {
        let ingress = system_peer("app.kubernetes.io/name", "sampan-ingress");
        rules.push(json!({"from": ingress, "ports": port_list(draft.routed_ports.clone())}));
    }

    let group = &draft.group;
    let object = group.object("NetworkPolicy", &format!("ports-{}", group.name));
    (!rules.is_empty()).then(|| policy(object, group.selector(), &rules, &[]))
}

fn policy(mut object: Value, labels: Value, ingress: &[Value], egress: &[Value]) -> Value {
    object["spec"] = compact(json!({
        "podSelector": {"matchLabels": labels},
        "policyTypes": ["Ingress", "Egress"],
        "ingress": ingress,
        "egress": egress,
    }));
    object
}

fn port_list(ports: BTreeSet<(&str, u16)>) -> Value {
    ports
        .into_iter()
        .map(|(protocol, port)| json!({"port": port, "protocol": protocol}))
        .collect()
}

fn system_peer(label: &str, value: &str) -> Value {
    json!([{
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}},
        "podSelector": {"matchLabels": {label: value}},
    }])
}

fn check(context: &Context, key: &str, network: &Network) {
    if let Some(driver) = network
        .driver
        .as_deref()
        .filter(|driver| !["", "bridge", "default", "overlay"].contains(driver))
    {
        context.refuse(
            &["networks", key, "driver"],
            format!("{driver} is not supported; publish ports, or use `network_mode: host`"),
        );
        return;
    }
    if ["host", "none"].contains(&network.name.as_str()) {
        context.refuse(
            &["networks", key],
            format!("use `network_mode: {}` instead", network.name),
        );
    }
    if let Some(origin) = internal_by(context, network).filter(|_| !network.internal) {
        context.warn(
            &["networks", key],
            format!("{origin} has made it internal, so it does not lead outside"),
        );
    } else if network.external {
        context.warn(&["networks", key, "external"], "it is taken for an ordinary bridge, which connects the projects of this cluster that name it");
    }

    for (option, value) in &network.driver_opts {
        let path = ["networks", key, "driver_opts", option];
        let name = option.trim_start_matches(BRIDGE_OPTION_PREFIX);
        let restricts = RESTRICTIONS
            .iter()
            .any(|(known, open)| *known == name && !open.contains(&value.as_str()));
        if restricts || name == "encrypted" {
            context.refuse(&path, "this restriction cannot be enforced");
        } else {
            context.warn(
                &path,
                "ignored: the cluster's network has no bridge to configure",
            );
        }
    }
}
