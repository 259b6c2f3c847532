//! NetworkPolicies, as the component that enforces them evaluates them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::networking::v1::NetworkPolicy;
use sampan_message::command;
use sampan_network::policy::{DROPS_METRIC, Destination, Direction, Isolation, LabelMap, Party};
use serde::Deserialize as _;
use serde_json::Value;

use super::{dns, node, routes, service, spare_ports};
use crate::facts::Query;
use crate::json::{Json, join};
use crate::kind::Kind;
use crate::reader::{MissingFact, Need, Outcome, Reader};
use crate::report::{Finding, Layer};
use crate::text::{Text, offer, pod_title, text};

fn labels(object: &Value) -> &LabelMap {
    static NONE: std::sync::LazyLock<LabelMap> = std::sync::LazyLock::new(LabelMap::new);
    object.at("metadata.labels").as_object().unwrap_or(&NONE)
}

/// Calico enforces policies itself. To it, the built-in DNS and ingress are addresses of the nodes, and have no labels.
pub(super) fn is_under_calico(pod: &Value) -> bool {
    pod.annotation("cni.projectcalico.org/podIP").is_some()
}

fn isolation(
    reader: &Reader<'_>,
    pod: &Value,
    direction: Direction,
) -> Result<Isolation, MissingFact> {
    let none = || Isolation::of(&[], labels(pod), direction);
    if pod.at("spec.hostNetwork") == true {
        return Ok(none());
    }
    let all = reader.list(Kind::NetworkPolicy, pod.namespace())?.iter();
    let all: Vec<NetworkPolicy> = all
        .filter_map(|one| NetworkPolicy::deserialize(one).ok())
        .collect();
    let isolation = Isolation::of(&all, labels(pod), direction);
    // Another network plugin enforces them by itself.
    let is_disabled = || {
        let states = node::component_states(reader, pod.text("spec.nodeName")).unwrap_or_default();
        let runs = |name: &str| states.iter().any(|one| one.0 == name);
        runs("network") && !runs("network-policy")
    };
    if isolation.is_isolated() && pod.has("spec.nodeName") && is_disabled() {
        reader.note("NetworkPolicies are not enforced: network-policy is disabled".to_owned());
        return Ok(none());
    }
    Ok(isolation)
}

/// The port of a Pod that a Service's port leads to.
fn destination<'a>(pod: &'a Value, port: &'a Value) -> Destination<'a> {
    let protocol = service::protocol(port);
    let number = service::resolve_port(pod, &port["targetPort"], protocol).unwrap_or_default();
    let declared = service::declared_ports(pod)
        .find(|one| one["containerPort"] == number && service::protocol(one) == protocol);
    Destination {
        protocol,
        number: number.try_into().unwrap_or_default(),
        name: declared.and_then(|one| one["name"].as_str()),
    }
}

/// Namespaces and addresses are read only if a rule depends on them.
fn allows(
    reader: &Reader<'_>,
    isolation: &Isolation,
    port: Destination<'_>,
    party: Party<'_>,
    addresses: impl FnOnce() -> Result<Vec<IpAddr>, MissingFact>,
) -> Result<bool, MissingFact> {
    if isolation.allows_party(port, party, None) {
        return Ok(true);
    }
    if isolation.selects_namespaces(port) {
        let namespace = reader
            .list(Kind::Namespace, "")?
            .iter()
            .find(|one| one.name() == party.namespace());
        if isolation.allows_party(port, party, namespace.map(labels)) {
            return Ok(true);
        }
    }
    Ok(isolation.has_address_block(port)
        && addresses()?
            .into_iter()
            .any(|one| isolation.allows_address(port, one)))
}

fn allows_pod(
    reader: &Reader<'_>,
    isolation: &Isolation,
    port: Destination<'_>,
    pod: &Value,
) -> Result<bool, MissingFact> {
    let party = Party::Pod {
        namespace: pod.namespace(),
        labels: labels(pod),
    };
    allows(reader, isolation, port, party, || {
        Ok(routes::parse_addresses(pod.list("status.podIPs"), "ip"))
    })
}

fn allows_ingress(
    reader: &Reader<'_>,
    isolation: &Isolation,
    port: Destination<'_>,
) -> Result<bool, MissingFact> {
    allows(reader, isolation, port, Party::BuiltInIngress, || {
        let ranges = reader
            .list(Kind::Node, "")?
            .iter()
            .flat_map(|node| node.list("spec.podCIDRs"));
        Ok(ranges
            .filter_map(|range| {
                sampan_network::plan::ingress_address(range.as_str()?.parse().ok()?)
            })
            .collect())
    })
}

/// The lines of a node's metrics that count the dropped packets of a Pod.
fn drop_counters<'m>(metrics: &'m str, pod: &Value) -> impl Iterator<Item = &'m str> + use<'m> {
    let labels = [("namespace", pod.namespace()), ("pod", pod.name())]
        .map(|(key, value)| format!("{key}=\"{value}\""));
    metrics.lines().filter(move |line| {
        line.starts_with(DROPS_METRIC) && labels.iter().all(|label| line.contains(label))
    })
}

/// Whether the Pod's node is known to have dropped packets of it.
fn has_dropped(reader: &Reader<'_>, pod: &Value, direction: Direction) -> bool {
    let node = pod.text("spec.nodeName");
    let metrics = if reader.facts.is_passive {
        let read = reader.read(Query::PolicyDrops(node.to_owned()), Need::Detail);
        read.ok().and_then(Value::as_str)
    } else {
        node::metrics(reader, node).ok()
    };
    let label = format!("direction=\"{}\"", direction.as_str());
    let mut counters = drop_counters(metrics.unwrap_or_default(), pod);
    counters.any(|line| line.contains(&label) && !line.ends_with(" 0"))
}

fn denied(
    reader: &Reader<'_>,
    pod: &Value,
    isolation: &Isolation,
    direction: Direction,
    cause: impl Into<Text>,
) -> Outcome {
    let (name, namespace) = (pod.name(), pod.namespace());
    let metrics = node::metrics(reader, pod.text("spec.nodeName")).unwrap_or_default();
    let drops = drop_counters(metrics, pod);
    let next = command!("kubectl describe networkpolicies -n {}", namespace);
    let (direction, names) = (direction.as_str(), join(isolation.names()));
    let finding = Finding::new(Layer::Policy, cause, next)
        .with(format!("Pod {name} is isolated for {direction} by {names}"));
    Ok(Some(finding.all(drops.map(str::to_owned))))
}

pub(super) fn egress_policies(reader: &Reader<'_>, pod: &Value) -> Option<String> {
    let isolation = isolation(reader, pod, Direction::Egress).ok()?;
    isolation.is_isolated().then(|| join(isolation.names()))
}

pub(super) fn dns_denied(reader: &Reader<'_>, pod: &Value) -> Outcome {
    if !dns::is_used_by(pod) {
        return Ok(None);
    }
    let isolation = isolation(reader, pod, Direction::Egress)?;
    if isolation.is_isolated() && is_under_calico(pod) {
        return Err(reader.mark_unchecked(format!(
            "whether Calico lets Pod {} reach DNS (the built-in one needs an ipBlock of the nodes with port 10053)", pod.name())));
    }
    let addresses = || {
        let service = reader.get(Kind::Service, "kube-system", "kube-dns")?;
        let all = dns::addresses(reader)?
            .into_iter()
            .chain(service.map(|one| one.text("spec.clusterIP")));
        Ok(all.filter_map(|one| one.parse().ok()).collect())
    };
    if allows(
        reader,
        &isolation,
        Destination::DNS,
        Party::BuiltInDns,
        addresses,
    )? {
        return Ok(None);
    }
    let cause = text!(
        "NetworkPolicy {} blocks {} from cluster DNS: no egress rule allows UDP port 53 to k8s-app=kube-dns in kube-system",
        join(isolation.names()),
        pod_title(pod.name())
    );
    denied(reader, pod, &isolation, Direction::Egress, cause)
}

/// A running Pod that may look no name up. Many never do, and one that fails for it says so in its log.
pub(super) fn without_dns(reader: &Reader<'_>, pod: &Value) -> Outcome {
    let Some(finding) = dns_denied(reader, pod)? else {
        return Ok(None);
    };
    if has_dropped(reader, pod, Direction::Egress) {
        return Ok(Some(finding.warning()));
    }
    Ok(reader.remark(Kind::Pod, pod, finding))
}

/// One client that is known to want a Service.
pub(super) fn client_blocked(reader: &Reader<'_>, client: &Value, object: &Value) -> Outcome {
    for pod in service::ready_pods(reader, object)? {
        for port in object.list("spec.ports") {
            let port = destination(pod, port);
            for (isolated, direction, other) in [
                (client, Direction::Egress, pod),
                (pod, Direction::Ingress, client),
            ] {
                let isolation = isolation(reader, isolated, direction)?;
                if !allows_pod(reader, &isolation, port, other)? {
                    let cause = text!(
                        "NetworkPolicy {} in namespace {} blocks {} from Service {}: no {} rule allows it {} port {}",
                        join(isolation.names()),
                        isolated.namespace(),
                        pod_title(client.name()),
                        object.name(),
                        direction.as_str(),
                        port.protocol,
                        port.number
                    );
                    return denied(reader, isolated, &isolation, direction, cause);
                }
            }
        }
    }
    Ok(None)
}

/// Why no client at all can connect to a port of a Pod.
fn closed(
    reader: &Reader<'_>,
    ingress: &Isolation,
    pod: &Value,
    port: Destination<'_>,
) -> Result<Option<String>, MissingFact> {
    if !ingress.has_rule_for(port) {
        return Ok(Some("no ingress rule allows".to_owned()));
    }
    if ingress.has_address_block(port) || allows_ingress(reader, ingress, port)? {
        return Ok(None);
    }
    let scope = if ingress.selects_namespaces(port) {
        ""
    } else {
        pod.namespace()
    };
    let mut forbidding = BTreeSet::new();
    for client in reader.list(Kind::Pod, scope)? {
        if client.at("metadata.uid") == pod.at("metadata.uid")
            || !allows_pod(reader, ingress, port, client)?
        {
            continue;
        }
        let egress = isolation(reader, client, Direction::Egress)?;
        if allows_pod(reader, &egress, port, pod)? {
            return Ok(None);
        }
        forbidding.extend(
            egress
                .names()
                .map(|name| format!("{}/{name}", client.namespace())),
        );
    }
    Ok(Some(match forbidding.is_empty() {
        true => "no Pod matches the peers that may reach".to_owned(),
        false => format!(
            "it admits only Pods whose own egress policy {} forbids",
            join(forbidding)
        ),
    }))
}

/// The Service's main port is closed to all clients.
pub(super) fn service_blocked(reader: &Reader<'_>, object: &Value) -> Outcome {
    let main = spare_ports::main_port(object);
    any_port_blocked(
        reader,
        &service::narrowed(object, |port| Some(port) == main),
    )
}

/// A further port is closed, which matters only if a client has tried it.
pub(super) fn spare_port_blocked(reader: &Reader<'_>, object: &Value) -> Outcome {
    let main = spare_ports::main_port(object);
    let further = service::narrowed(object, |port| Some(port) != main);
    if further.list("spec.ports").is_empty() {
        return Ok(None);
    }
    let Some(finding) = any_port_blocked(reader, &further)? else {
        return Ok(None);
    };
    let mut pods = service::ready_pods(reader, object)?.into_iter();
    if pods.any(|pod| has_dropped(reader, pod, Direction::Ingress)) {
        return Ok(Some(finding.warning()));
    }
    Ok(reader.remark(Kind::Service, object, finding))
}

fn any_port_blocked(reader: &Reader<'_>, object: &Value) -> Outcome {
    for pod in service::ready_pods(reader, object)? {
        let isolation = isolation(reader, pod, Direction::Ingress)?;
        let names = join(isolation.names());
        for port in object
            .list("spec.ports")
            .iter()
            .filter(|_| isolation.is_isolated())
        {
            let port = destination(pod, port);
            let Some(why) = closed(reader, &isolation, pod, port)? else {
                reader.note(format!(
                    "NetworkPolicy {names} decides which clients may connect"
                ));
                if !isolation.allows_all(port) {
                    reader.mark_unchecked(text!("whether NetworkPolicy {names} admits your client (it admits only some; try {} on the client's Pod)", offer(reader.typed("sampan why"))));
                }
                continue;
            };
            let cause = format!(
                "NetworkPolicy {names} blocks Service {}: {why} {} port {} of its Pods",
                object.name(),
                port.protocol,
                port.number
            );
            return denied(reader, pod, &isolation, Direction::Ingress, cause);
        }
    }
    Ok(None)
}

/// A Pod's own node may always connect, so a request from there proves nothing about clients outside the cluster.
pub(super) fn outside_blocked(reader: &Reader<'_>, object: &Value) -> Outcome {
    if !["LoadBalancer", "NodePort"].contains(&object.text("spec.type")) {
        return Ok(None);
    }
    for pod in service::ready_pods(reader, object)? {
        let isolation = isolation(reader, pod, Direction::Ingress)?;
        let is_open = |port: &Value| {
            let port = destination(pod, port);
            isolation.allows_all(port) || isolation.has_address_block(port)
        };
        if !object.list("spec.ports").iter().any(is_open) {
            let cause = format!(
                "NetworkPolicy {} blocks clients outside the cluster from Service {}: its rules admit only Pods, and none has an ipBlock",
                join(isolation.names()),
                object.name()
            );
            return denied(reader, pod, &isolation, Direction::Ingress, cause);
        }
    }
    Ok(None)
}

/// Unlike other traffic from a Pod's own node, that of the ingress is subject to policies.
pub(super) fn ingress_blocked(reader: &Reader<'_>, object: &Value, port: &Value) -> Outcome {
    for pod in service::ready_pods(reader, object)? {
        let (isolation, port) = (
            isolation(reader, pod, Direction::Ingress)?,
            destination(pod, port),
        );
        if isolation.has_rule_for(port) && isolation.is_isolated() && is_under_calico(pod) {
            return Err(reader.mark_unchecked(format!(
            "whether Calico lets the ingress reach Service {} (that needs an ipBlock of the nodes)", object.name())));
        }
        if !allows_ingress(reader, &isolation, port)? {
            let cause = format!(
                "NetworkPolicy {} blocks the ingress from Service {}: no rule allows app.kubernetes.io/name=sampan-ingress in kube-system to reach port {}",
                join(isolation.names()),
                object.name(),
                port.number
            );
            return denied(reader, pod, &isolation, Direction::Ingress, cause);
        }
    }
    Ok(None)
}
