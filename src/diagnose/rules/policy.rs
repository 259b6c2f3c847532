//! Evaluates NetworkPolicies from the API objects.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::{Value, json};

use super::{dns, node, service};
use crate::json::{Json, join, selects};
use crate::kind::Kind;
use crate::reader::{Outcome, Reader, Unseen};
use crate::report::{Finding, Layer};

/// The Pod that a built-in component counts as.
fn built_in(labels: Value) -> Value {
    json!({
        "metadata": {"namespace": "kube-system", "labels": labels},
        "spec": {"containers": [{"ports": [{"name": "dns", "protocol": "UDP", "containerPort": 53}]}]},
    })
}

fn cluster_dns() -> Value {
    built_in(json!({"k8s-app": "kube-dns"}))
}

/// Whether a peer stands for the built-in ingress, which also answers to the name of k3s's.
fn is_built_in_ingress(reader: &Reader<'_>, peer: &Value, namespace: &str) -> Result<bool, Unseen> {
    if peer.has("ipBlock") {
        // It connects from the first address of its node's Pod CIDR.
        let nodes = reader.list(Kind::Node, "")?.iter();
        let ranges = nodes.flat_map(|node| node.list("spec.podCIDRs"));
        let mut addresses = ranges.filter_map(|range| range.as_str()?.split('/').next());
        return Ok(addresses.any(|address| block_contains(&peer["ipBlock"], address)));
    }
    let has = |labels| is_peer(reader, peer, namespace, &built_in(labels));
    let (name, instance) = ("app.kubernetes.io/name", "app.kubernetes.io/instance");
    Ok(has(json!({name: "sampan-ingress"}))?
        || has(json!({name: "traefik", instance: "traefik-kube-system"}))?)
}

/// The policies that isolate a Pod; `direction` is `Ingress` or `Egress`.
fn isolating<'a>(
    reader: &Reader<'a>,
    pod: &Value,
    direction: &str,
) -> Result<Vec<&'a Value>, Unseen> {
    if pod.at("spec.hostNetwork") == true {
        return Ok(Vec::new());
    }
    let all = reader.list(Kind::NetworkPolicy, pod.namespace())?.iter();
    let policies: Vec<&Value> = all
        .filter(|policy| {
            policy
                .list("spec.policyTypes")
                .iter()
                .any(|one| one == direction)
        })
        .filter(|policy| {
            !policy.has("spec.podSelector")
                || selects(policy.at("spec.podSelector"), pod.at("metadata.labels"))
        })
        .collect();
    // Another network plugin enforces them by itself.
    let is_disabled = || {
        let metrics = super::node::metrics(reader, pod.text("spec.nodeName")).unwrap_or_default();
        let runs = |name: &str| metrics.contains(&format!("sampan_part_up{{part=\"{name}\"}}"));
        runs("network") && !runs("network-policy")
    };
    if !policies.is_empty() && pod.has("spec.nodeName") && is_disabled() {
        reader.note("NetworkPolicies are not enforced: network-policy is disabled".to_owned());
        return Ok(Vec::new());
    }
    Ok(policies)
}

/// The rules under `field` that allow a port of the destination Pod.
fn rules_for_port<'a>(
    policies: &[&'a Value],
    field: &str,
    destination: &Value,
    (protocol, number): (&str, i64),
) -> Vec<&'a Value> {
    let covers = |entry: &Value| {
        let first = service::resolve_port(destination, &entry["port"], protocol);
        let in_range =
            first.is_some_and(|first| (first..=entry.int("endPort").max(first)).contains(&number));
        service::protocol(entry) == protocol && (!entry.has("port") || in_range)
    };
    let rules = policies
        .iter()
        .flat_map(|policy| policy["spec"].list(field));
    rules
        .filter(|rule| rule.list("ports").is_empty() || rule.list("ports").iter().any(covers))
        .collect()
}

/// Whether a peer with selectors, in a policy of `namespace`, stands for this Pod.
fn is_peer(
    reader: &Reader<'_>,
    peer: &Value,
    namespace: &str,
    pod: &Value,
) -> Result<bool, Unseen> {
    if peer.has("podSelector") && !selects(&peer["podSelector"], pod.at("metadata.labels")) {
        return Ok(false);
    }
    if !peer.has("namespaceSelector") {
        return Ok(pod.namespace() == namespace);
    }
    let mut all = reader.list(Kind::Namespace, "")?.iter();
    Ok(all.any(|one| {
        one.name() == pod.namespace()
            && selects(&peer["namespaceSelector"], one.at("metadata.labels"))
    }))
}

/// Whether one of the rules has no peers, or one that `admits` accepts.
fn any_peer(
    rules: &[&Value],
    field: &str,
    admits: impl Fn(&Value) -> Result<bool, Unseen>,
) -> Result<bool, Unseen> {
    if rules.iter().any(|rule| rule.list(field).is_empty()) {
        return Ok(true);
    }
    for peer in rules.iter().flat_map(|rule| rule.list(field)) {
        if admits(peer)? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn block_contains(block: &Value, address: &str) -> bool {
    let contains = |cidr: &Value| {
        let network = cidr.as_str().and_then(|text| text.parse::<IpNet>().ok());
        network
            .zip(address.parse::<IpAddr>().ok())
            .is_some_and(|(network, address)| network.contains(&address))
    };
    contains(&block["cidr"]) && !block.list("except").iter().any(contains)
}

fn names(policies: &[&Value]) -> String {
    join(policies.iter().map(|policy| policy.name()))
}

fn denied(
    reader: &Reader<'_>,
    pod: &Value,
    policies: &[&Value],
    direction: &str,
    cause: String,
) -> Finding {
    let (name, namespace) = (pod.name(), pod.namespace());
    let labels =
        [("namespace", namespace), ("pod", name)].map(|(key, value)| format!("{key}=\"{value}\""));
    let metrics = node::metrics(reader, pod.text("spec.nodeName")).unwrap_or_default();
    let drops = metrics.lines().filter(|line| {
        line.starts_with("sampan_network_policy_drops_total{")
            && labels.iter().all(|label| line.contains(label))
    });
    Finding::new(
        Layer::Policy,
        cause,
        format!("kubectl describe networkpolicies -n {namespace}"),
    )
    .with(format!(
        "Pod {name} is isolated for {direction} by {}",
        names(policies)
    ))
    .all(drops.map(str::to_owned))
}

pub(super) fn dns_denied(reader: &Reader<'_>, pod: &Value) -> Outcome {
    if !dns::is_used_by(pod) {
        return Ok(None);
    }
    let policies = isolating(reader, pod, "Egress")?;
    let server = cluster_dns();
    let rules = rules_for_port(&policies, "egress", &server, ("UDP", 53));
    let admits = |peer: &Value| match peer.has("ipBlock") {
        true => {
            let service = reader.get(Kind::Service, "kube-system", "kube-dns")?;
            let mut addresses = dns::addresses(reader)?;
            addresses.extend(service.map(|one| one.text("spec.clusterIP")));
            Ok(addresses
                .iter()
                .any(|one| block_contains(&peer["ipBlock"], one)))
        }
        false => is_peer(reader, peer, pod.namespace(), &server),
    };
    if policies.is_empty() || any_peer(&rules, "to", admits)? {
        return Ok(None);
    }
    let cause = format!(
        "NetworkPolicy {} blocks Pod {} from cluster DNS: no egress rule allows UDP port 53 to k8s-app=kube-dns in kube-system",
        names(&policies),
        pod.name()
    );
    Ok(Some(denied(reader, pod, &policies, "egress", cause)))
}

/// The egress policies of a client, if they forbid it to connect to a port of the destination.
fn forbidding<'a>(
    reader: &Reader<'a>,
    client: &Value,
    destination: &Value,
    port: (&str, i64),
) -> Result<Vec<&'a Value>, Unseen> {
    let policies = isolating(reader, client, "Egress")?;
    let rules = rules_for_port(&policies, "egress", destination, port);
    let addresses = destination.list("status.podIPs");
    let admits = |peer: &Value| match peer.has("ipBlock") {
        true => Ok(addresses
            .iter()
            .any(|one| block_contains(&peer["ipBlock"], one.text("ip")))),
        false => is_peer(reader, peer, client.namespace(), destination),
    };
    Ok(if any_peer(&rules, "to", admits)? {
        Vec::new()
    } else {
        policies
    })
}

/// Whether a peer stands for any client that exists and `may_connect`, other than the destination itself.
fn admits_anyone(
    reader: &Reader<'_>,
    peer: &Value,
    destination: &Value,
    may_connect: impl Fn(&Value) -> Result<bool, Unseen>,
) -> Result<bool, Unseen> {
    let namespace = destination.namespace();
    if peer.has("ipBlock") || is_built_in_ingress(reader, peer, namespace)? {
        return Ok(true);
    }
    let scope = if peer.has("namespaceSelector") {
        ""
    } else {
        namespace
    };
    for pod in reader.list(Kind::Pod, scope)? {
        if pod.at("metadata.uid") != destination.at("metadata.uid")
            && is_peer(reader, peer, namespace, pod)?
            && may_connect(pod)?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

pub(super) fn service_blocked(reader: &Reader<'_>, object: &Value) -> Outcome {
    for pod in service::ready_pods(reader, object)? {
        let policies = isolating(reader, pod, "Ingress")?;
        for port in object
            .list("spec.ports")
            .iter()
            .filter(|_| !policies.is_empty())
        {
            let protocol = service::protocol(port);
            let number =
                service::resolve_port(pod, &port["targetPort"], protocol).unwrap_or_default();
            let rules = rules_for_port(&policies, "ingress", pod, (protocol, number));
            let egress = RefCell::new(BTreeSet::new());
            let may_connect = |client: &Value| {
                let own = forbidding(reader, client, pod, (protocol, number))?;
                let titles = own
                    .iter()
                    .map(|one| format!("{}/{}", one.namespace(), one.name()));
                egress.borrow_mut().extend(titles);
                Ok(own.is_empty())
            };
            let why = if rules.is_empty() {
                "no ingress rule allows".to_owned()
            } else if !any_peer(&rules, "from", |peer| {
                admits_anyone(reader, peer, pod, may_connect)
            })? {
                match egress.take() {
                    none if none.is_empty() => "no Pod matches the peers that may reach".to_owned(),
                    own => format!(
                        "it admits only Pods whose own egress policy {} forbids",
                        join(own)
                    ),
                }
            } else {
                reader.note(format!(
                    "NetworkPolicy {} decides which clients may connect",
                    names(&policies)
                ));
                continue;
            };
            let cause = format!(
                "NetworkPolicy {} blocks Service {}: {why} {protocol} port {number} of its Pods",
                names(&policies),
                object.name()
            );
            return Ok(Some(denied(reader, pod, &policies, "ingress", cause)));
        }
    }
    Ok(None)
}

/// Unlike other traffic from a Pod's own node, that of the ingress is subject to policies.
pub(super) fn ingress_blocked(reader: &Reader<'_>, object: &Value, port: &Value) -> Outcome {
    for pod in service::ready_pods(reader, object)? {
        let policies = isolating(reader, pod, "Ingress")?;
        let number = service::resolve_port(pod, &port["targetPort"], "TCP").unwrap_or_default();
        let rules = rules_for_port(&policies, "ingress", pod, ("TCP", number));
        let admits = |peer: &Value| is_built_in_ingress(reader, peer, pod.namespace());
        if !policies.is_empty() && !any_peer(&rules, "from", admits)? {
            let cause = format!(
                "NetworkPolicy {} blocks the ingress from Service {}: no rule allows app.kubernetes.io/name=sampan-ingress in kube-system to reach port {number}",
                names(&policies),
                object.name()
            );
            return Ok(Some(denied(reader, pod, &policies, "ingress", cause)));
        }
    }
    Ok(None)
}
