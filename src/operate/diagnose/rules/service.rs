//! A Service: its selector, its Pods, its ports, its endpoints and the rules that reach them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use sampan_message::command;
use sampan_reasons::api_server::ProxyFailure;
use sampan_types::keys;
use sampan_types::load_balancer::parse_unlisted;
use serde::Deserialize as _;
use serde_json::Value;

use super::listening::Listener;
use super::routes::Route;
use super::{
    cluster, container, dns, examine, finalizers, kubectl, load_balancer, node, pod, policy,
    spare_ports, traffic,
};
use crate::facts::{Fact, Failure, Query};
use crate::index::IndexKey;
use crate::json::{Json, has_labels, join, pairs, plain};
use crate::kind::Kind;
use crate::probe::{Exchange, Probe, Reply};
use crate::reader::{MissingFact, Need, Outcome, Reader, Rule};
use crate::report::{Finding, Layer};
use crate::text::{pod_title, text};
use crate::web::USUAL_PORTS;

const MAX_PROBED_PODS: usize = 3;
/// A program has this long to listen after its Pod has become ready, before a server tries its port.
const LISTEN_SECONDS: i64 = 120;
/// Services without a selector whose endpoints are components, which have rules of their own.
const BUILT_IN: &[(&str, &str)] = &[("default", "kubernetes"), ("kube-system", "kube-dns")];

pub(super) const RULES: &[Rule] = &[
    (Layer::None, |reader, service| {
        Ok(reader.apply(BACKENDS, service))
    }),
    (Layer::Policy, policy::service_blocked),
    (Layer::Service, proxy_down),
    (Layer::Service, load_balancer::no_address),
    (Layer::Service, load_balancer::dead_address),
    (Layer::Policy, policy::outside_blocked),
    (Layer::Service, load_balancer::unreachable),
    (Layer::Dns, dns::for_service),
    (Layer::Policy, policy::spare_port_blocked),
    (Layer::Service, unused_port),
];

/// What an Ingress needs too, which goes straight to the endpoints.
pub(super) const BACKENDS: &[Rule] = &[
    (Layer::Controller, |_, service| {
        finalizers(Kind::Service, service)
    }),
    (Layer::Service, selects_nothing),
    (Layer::None, broken_pods),
    (Layer::Service, foreign_pods),
    (Layer::Service, wrong_target_port),
    (Layer::Service, mixed_pods),
    (Layer::Service, no_endpoints),
    (Layer::Service, manual_endpoints),
    (Layer::Dns, dns::external_name),
];

pub(super) fn is_built_in(service: &Value) -> bool {
    BUILT_IN.contains(&(service.namespace(), service.name()))
}

/// The Service with only some of its ports.
pub(super) fn narrowed(service: &Value, is_used: impl Fn(&Value) -> bool) -> Value {
    let mut narrowed = service.clone();
    if let Some(Value::Array(ports)) = narrowed.pointer_mut("/spec/ports") {
        ports.retain(is_used);
    }
    narrowed
}

/// For a route to a port that the Service does not have. It is often the Pod's port.
pub(super) fn unmatched_port(service: &Value, wanted: &str) -> Finding {
    let ports = service.list("spec.ports");
    let hint = match ports.iter().find(|one| plain(&one["targetPort"]) == wanted) {
        Some(port) if plain(&port["port"]) != wanted => format!(
            "that is its targetPort, and a route must name its port {}",
            port.int("port")
        ),
        _ => {
            let title = |one: &Value| format!("{}/{}", one.int("port"), protocol(one));
            format!("it has {}", join(ports.iter().map(title)))
        }
    };
    let cause = format!(
        "The route leads to port {wanted} of Service {}, which has no such TCP port: {hint}",
        service.name()
    );
    Finding::about(Layer::Ingress, cause, Kind::Service, service)
}

pub(super) fn has_port(service: &Value, port: u16) -> bool {
    service
        .list("spec.ports")
        .iter()
        .any(|one| one["port"] == port)
}

pub(super) fn external_addresses(service: &Value) -> Vec<IpAddr> {
    let assigned = service
        .list("status.loadBalancer.ingress")
        .iter()
        .map(|one| &one["ip"]);
    let mut addresses: Vec<IpAddr> = assigned
        .chain(service.list("spec.externalIPs"))
        .filter_map(|one| one.as_str()?.parse().ok())
        .collect();
    if let Some(unlisted) = service.condition(keys::LOAD_BALANCER_UNLISTED_CONDITION) {
        addresses.extend(parse_unlisted(unlisted.text("message"), &addresses));
    }
    addresses
}

/// Whether the built-in load balancer has assigned an address from its pool.
pub(super) fn is_pool_address(reader: &Reader<'_>, address: IpAddr) -> bool {
    reader.list_detail(Kind::Service, "").iter().any(|one| {
        external_addresses(one).contains(&address)
            && one
                .list("status.conditions")
                .iter()
                .any(|one| one["reason"] == "AddressPool")
    })
}

pub(super) fn has_selector(service: &Value) -> bool {
    let selector = service.at("spec.selector").as_object();
    selector.is_some_and(|one| !one.is_empty()) && service.text("spec.type") != "ExternalName"
}

pub(super) fn selects_pod(service: &Value, pod: &Value) -> bool {
    has_selector(service)
        && pod.namespace() == service.namespace()
        && has_labels(service.at("spec.selector"), pod.at("metadata.labels"))
}

fn selected<'a>(reader: &Reader<'a>, service: &Value) -> Result<Vec<&'a Value>, MissingFact> {
    if !has_selector(service) {
        return Ok(Vec::new());
    }
    let all = reader.list(Kind::Pod, service.namespace())?;
    let selector = service
        .at("spec.selector")
        .as_object()
        .into_iter()
        .flatten();
    let candidates = selector.map(|(_, value)| {
        reader
            .facts
            .indexes
            .find(all, IndexKey::LabelValue, &[&plain(value)])
    });
    let pods = candidates
        .min_by_key(Vec::len)
        .into_iter()
        .flatten()
        .filter(|pod| !pod::is_finished(pod) && !pod.is_deleting());
    Ok(pods.filter(|pod| selects_pod(service, pod)).collect())
}

/// Whether a Pod runs and gets traffic although it is not ready.
fn is_published_unready(service: &Value, pod: &Value) -> bool {
    let mut statuses = pod.list("status.containerStatuses").iter();
    service.at("spec.publishNotReadyAddresses") == true
        && !pod.is_ready()
        && pod.text("status.phase") == "Running"
        && statuses.all(|one| one.has("state.running"))
}

/// The Pods that count as ready for this Service.
pub(super) fn ready_pods<'a>(
    reader: &Reader<'a>,
    service: &Value,
) -> Result<Vec<&'a Value>, MissingFact> {
    Ok(selected(reader, service)?
        .into_iter()
        .filter(|pod| pod.is_ready() || is_published_unready(service, pod))
        .collect())
}

fn slices<'a>(
    reader: &Reader<'a>,
    namespace: &str,
    name: &str,
) -> Result<Vec<&'a Value>, MissingFact> {
    let all = reader
        .facts
        .indexes
        .find(
            reader.list(Kind::EndpointSlice, namespace)?,
            IndexKey::LabelValue,
            &[name],
        )
        .into_iter();
    Ok(all
        .filter(|slice| slice.at("metadata.labels")["kubernetes.io/service-name"] == name)
        .collect())
}

pub(super) fn ready_endpoints<'a>(
    reader: &Reader<'a>,
    namespace: &str,
    name: &str,
) -> Result<Vec<&'a Value>, MissingFact> {
    let own = slices(reader, namespace, name)?.into_iter();
    let endpoints = own.flat_map(|slice| slice.list("endpoints"));
    Ok(endpoints
        .filter(|one| one.at("conditions.ready") != false)
        .collect())
}

fn selects_nothing(reader: &Reader<'_>, service: &Value) -> Outcome {
    if !has_selector(service) || !selected(reader, service)?.is_empty() {
        return Ok(None);
    }
    let (selector, namespace) = (service.at("spec.selector"), service.namespace());
    let (mut evidence, mut scaled_down) = (Vec::new(), None);
    // The selector is right if a workload would create matching Pods.
    for kind in [Kind::Deployment, Kind::StatefulSet, Kind::DaemonSet] {
        for workload in reader.list_detail(kind, namespace) {
            if has_labels(selector, workload.at("spec.template.metadata.labels")) {
                if let Some(finding) = examine(reader, kind, workload) {
                    return Ok(Some(finding));
                }
                if workload.at("spec.replicas") == 0 {
                    let cause = format!(
                        "Service {} has no Pods: {kind} {} is scaled to 0",
                        service.name(),
                        workload.name()
                    );
                    let next = kubectl("scale", kind, workload).with("--replicas=1");
                    scaled_down = Some(
                        Finding::new(Layer::Service, cause, next)
                            .intended()
                            .with("spec.replicas: 0"),
                    );
                }
                evidence.push(format!(
                    "{kind} {} matches, but has no Pods",
                    workload.name()
                ));
            }
        }
    }
    if scaled_down.is_some() {
        return Ok(scaled_down);
    }
    let keys: Vec<&String> = selector
        .as_object()
        .into_iter()
        .flat_map(|one| one.keys())
        .collect();
    let labels = reader
        .list(Kind::Pod, namespace)?
        .iter()
        .map(|pod| pod.at("metadata.labels"));
    let near: BTreeSet<String> = labels
        .flat_map(|labels| {
            keys.iter()
                .filter_map(move |key| Some(format!("{key}={}", labels[key].as_str()?)))
        })
        .collect();
    evidence.push(format!(
        "labels of Pods in {namespace} with these keys: {}",
        join(near)
    ));
    let mut cause = text!(
        "The selector {} of Service {} matches no Pod",
        pairs(selector),
        service.name()
    );
    let matching = |pod: &&Value| {
        selector
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(key, value)| pod.at("metadata.labels")[key.as_str()] == **value)
            .count()
    };
    let everywhere = reader
        .fact(&Query::List(Kind::Pod, String::new()), Need::Detail)
        .ok()
        .and_then(|fact| fact.as_ref().ok());
    let mut everywhere = everywhere.map_or(&[][..], |list| list.list("items")).iter();
    if let Some(other) =
        everywhere.find(|pod| pod.namespace() != namespace && matching(pod) == keys.len())
    {
        cause += &format!(
            " in its namespace {namespace}; Pod {} in namespace {} has these labels",
            other.name(),
            other.namespace()
        );
    } else if let Some(closest) = reader
        .list(Kind::Pod, namespace)?
        .iter()
        .max_by_key(|pod| (matching(pod), pod.name().starts_with(service.name())))
    {
        cause += &text!(
            "; {} has {}",
            pod_title(closest.name()),
            pairs(closest.at("metadata.labels"))
        );
    }
    let next = command!("kubectl get pods -n {} --show-labels", namespace);
    Ok(Some(
        Finding::new(Layer::Service, cause, next).all(evidence),
    ))
}

/// The node of a Pod drops its traffic, or has no working path to another node.
fn cut_off(reader: &Reader<'_>, pod: &Value) -> Outcome {
    pod::on_pod_network(
        reader,
        pod,
        |reader, node| match node::network_obstructed(reader, node)? {
            None => node::broken_path(reader, node),
            found => Ok(found),
        },
    )
}

/// The ready Pods that are not known to be cut off.
fn reachable_pods<'a>(reader: &Reader<'a>, service: &Value) -> Result<Vec<&'a Value>, MissingFact> {
    let mut pods = ready_pods(reader, service)?;
    pods.retain(|pod| {
        let Ok(Some(finding)) = cut_off(reader, pod) else {
            return true;
        };
        reader.note(text!("Pod {} is cut off: {}", pod.name(), finding.cause));
        false
    });
    Ok(pods)
}

/// Traffic goes to the ready Pods, so the others only matter if there are none.
fn broken_pods(reader: &Reader<'_>, service: &Value) -> Outcome {
    let (all, ready) = (selected(reader, service)?, ready_pods(reader, service)?);
    let counts = format!(
        "Pods of Service {}: {} selected, {} ready",
        service.name(),
        all.len(),
        ready.len()
    );
    let reachable = reachable_pods(reader, service)?;
    let suspects = [&reachable, &ready, &all]
        .into_iter()
        .find(|pods| !pods.is_empty());
    let mut suspects = suspects.into_iter().flatten();
    if let Some(pod) = ready.first() {
        super::suspects::cast_doubt(reader, pod);
    }
    let finding = suspects
        .find_map(|pod| match is_published_unready(service, pod) {
            true => {
                reader.note(format!(
                    "Pod {} is not ready, but counts because of publishNotReadyAddresses",
                    pod.name()
                ));
                reader.follow(Kind::Pod, pod::ALIVE, pod)
            }
            false => reader.follow(Kind::Pod, pod::RUNNING, pod),
        })
        .or_else(|| {
            let pod = ready.first().filter(|_| reachable.is_empty())?;
            reader.follow(Kind::Pod, &[(Layer::Node, cut_off)], pod)
        });
    if !all.is_empty() {
        reader.note(counts.clone());
    }
    Ok(finding.map(|finding| finding.with(counts)))
}

pub(super) fn protocol(port: &Value) -> &str {
    port["protocol"].as_str().unwrap_or("TCP")
}

pub(super) fn declared_ports(pod: &Value) -> impl Iterator<Item = &Value> + Clone {
    container::specs(pod).flat_map(|container| container.list("ports"))
}

/// Resolves a port number or name in a Pod.
pub(super) fn resolve_port(pod: &Value, port: &Value, wanted_protocol: &str) -> Option<i64> {
    let named =
        || declared_ports(pod).find(|one| one["name"] == *port && protocol(one) == wanted_protocol);
    port.as_i64().or_else(|| named()?["containerPort"].as_i64())
}

/// Reads the result of [`Query::Port`]; `None` if it says nothing about the port.
pub(crate) fn is_listening(fact: &Fact) -> Option<bool> {
    match fact {
        Ok(_) => Some(true),
        Err(Failure::Status(_, text)) => match ProxyFailure::parse(text)? {
            ProxyFailure::Refused => Some(false),
            ProxyFailure::NotConnected => None,
            ProxyFailure::NotHttp | ProxyFailure::ErrorResponse => Some(true),
        },
        Err(_) => None,
    }
}

/// Whether the Service's port or the Pod says that this port of the Pod speaks plain HTTP.
fn speaks_http(port: &Value, pod: &Value, number: i64) -> bool {
    if let Some(protocol) = port["appProtocol"].as_str() {
        return ["http", "kubernetes.io/ws"].contains(&protocol);
    }
    let declared = declared_ports(pod).filter(|one| one["containerPort"] == number);
    let mut names = declared.chain([port]).map(|one| one.text("name"));
    let is_named = |name: &str| {
        let mut words = name.split('-');
        words.any(|word| ["http", "web", "metrics"].contains(&word))
    };
    let containers = pod.list("spec.containers").iter();
    let mut probes = containers.flat_map(|one| {
        ["livenessProbe", "readinessProbe", "startupProbe"].map(|probe| &one[probe]["httpGet"])
    });
    USUAL_PORTS.contains(&number)
        || port["port"] == 80
        || names.any(is_named)
        || probes.any(|get| {
            get["scheme"] != "HTTPS"
                && get.has("port")
                && resolve_port(pod, &get["port"], "TCP") == Some(number)
        })
}

/// Whether the declared ports may decide in place of a connection. They are only documentation, so a port that was left
/// untried on purpose is unchecked instead.
fn may_trust_declarations(reader: &Reader<'_>, port: &Value, pod: &Value, number: i64) -> bool {
    !reader.facts.is_passive && (protocol(port) != "TCP" || speaks_http(port, pod, number))
}

/// The API server relays only HTTP, and only a node reaches a Pod directly.
fn pod_address(reader: &Reader<'_>, pod: &Value) -> Option<IpAddr> {
    reader.facts.local.as_ref()?.name.as_ref()?;
    let address = pod.text("status.podIP").parse().ok();
    address.filter(|address| super::requests::is_remote(*address))
}

/// Opens a connection and sends nothing: a database logs HTTP as an attack, and may ban the sender.
fn connect(reader: &Reader<'_>, pod: &Value, number: i64) -> Option<bool> {
    let address = pod_address(reader, pod)?;
    let route = Route::direct(u16::try_from(number).ok()?, false, false, vec![address]);
    let probe = Probe {
        address,
        url: route.url(address),
        is_http: false,
    };
    let fact = reader.read(Query::Probe(probe), Need::Detail).ok()?;
    match Exchange::deserialize(fact).ok()?.reply {
        Reply::Connected | Reply::Response(_) => Some(true),
        Reply::Refused => Some(false),
        _ => None,
    }
}

/// Whether a server may try a port: no ingress sees the clients of a LoadBalancer or NodePort fail. Further ports are
/// often for features that are off.
fn is_watched(reader: &Reader<'_>, service: &Value, port: &Value, pod: &Value) -> bool {
    let ready = pod.condition("Ready").unwrap_or(&Value::Null);
    ["LoadBalancer", "NodePort"].contains(&service.text("spec.type"))
        && spare_ports::main_port(service) == Some(port)
        && reader.age(ready, "lastTransitionTime") >= Some(LISTEN_SECONDS)
}

fn probe_port(
    reader: &Reader<'_>,
    service: &Value,
    port: &Value,
    pod: &Value,
    number: i64,
) -> Option<bool> {
    let containers = pod.list("spec.containers").iter();
    let mut probed = containers.flat_map(|one| {
        ["httpGet", "tcpSocket", "grpc"].map(|handler| &one["readinessProbe"][handler]["port"])
    });
    if pod.is_ready()
        && probed.any(|port| !port.is_null() && resolve_port(pod, port, "TCP") == Some(number))
    {
        return Some(true);
    }
    if reader.facts.is_passive {
        if traffic::is_refused(reader, pod, number) {
            return Some(false);
        }
        is_watched(reader, service, port, pod).then_some(())?;
    } else if !speaks_http(port, pod, number) {
        return connect(reader, pod, number);
    }
    let query = Query::Port {
        namespace: pod.namespace().to_owned(),
        pod: pod.name().to_owned(),
        uid: pod.text("metadata.uid").to_owned(),
        port: number,
    };
    let fact = reader.fact(&query, Need::Detail).ok()?;
    let verdict = is_listening(fact);
    if let (None, Err(failure)) = (verdict, fact) {
        reader.record_gap(query, Need::Detail, failure);
    }
    verdict
}

/// The ports of a Service that lead nowhere.
struct PortFaults {
    harmful: Vec<Finding>,
    /// The further ports beside a main port without a fault.
    unused: Vec<Finding>,
    unchecked: Option<MissingFact>,
}

fn wrong_target_port(reader: &Reader<'_>, service: &Value) -> Outcome {
    let faults = port_faults(reader, service)?;
    match (faults.harmful.into_iter().next(), faults.unchecked) {
        (None, Some(missing)) => Err(missing),
        (found, _) => Ok(found),
    }
}

/// Whether a further port leads nowhere, or may do so: only a node can try a port that is not HTTP.
pub(super) fn has_unused_port(reader: &Reader<'_>, service: &Value) -> bool {
    port_faults(reader, service)
        .is_ok_and(|faults| !faults.unused.is_empty() || faults.unchecked.is_some())
}

/// It comes last, so that the remark hides no cause.
fn unused_port(reader: &Reader<'_>, service: &Value) -> Outcome {
    let mut unused = port_faults(reader, service)?.unused.into_iter();
    Ok(unused.find_map(|finding| reader.remark(Kind::Service, service, finding)))
}

/// A containerPort is only documentation, so a connection decides; the declared ports do if none can be made.
fn port_faults(reader: &Reader<'_>, service: &Value) -> Result<PortFaults, MissingFact> {
    let (mut findings, mut unchecked) = (Vec::new(), None);
    let mut has_listener = false;
    for pod in reachable_pods(reader, service)?
        .into_iter()
        .take(MAX_PROBED_PODS)
    {
        for port in service.list("spec.ports") {
            let (target, declared) = (&port["targetPort"], declared_ports(pod));
            let number = resolve_port(pod, target, protocol(port));
            let is_declared = declared.clone().any(|one| {
                one["containerPort"].as_i64() == number && protocol(one) == protocol(port)
            });
            let has_other_protocol = !is_declared
                && (declared.clone()).any(|one| one["containerPort"].as_i64() == number);
            let listens = number
                .filter(|_| protocol(port) == "TCP")
                .and_then(|number| probe_port(reader, service, port, pod, number));
            has_listener |= listens == Some(true) && !port.text("name").contains("metrics");
            let listener = number
                .filter(|_| listens == Some(false))
                .and_then(|number| container::listener(reader, pod, number));
            let problem = match (number, listens) {
                (None, _) => "has no port of that name",
                _ if listener.is_some() => "refuses connections on that port",
                (Some(number), None)
                    if !may_trust_declarations(reader, port, pod, number)
                        && (reader.facts.is_passive || !has_other_protocol) =>
                {
                    unchecked = Some(reader.mark_unchecked(format!(
                        "whether Pod {} listens on port {number}",
                        pod.name()
                    )));
                    continue;
                }
                (_, Some(false) | None) if has_other_protocol => {
                    "declares that port only for another protocol: set the same protocol on the Service's port"
                }
                (_, Some(false)) if is_declared => {
                    "refuses connections on that port, which it declares: its program may listen on 127.0.0.1 only, on another port, or not at all"
                }
                (_, Some(false)) if declared.clone().next().is_none() => {
                    "refuses connections on that port: its program listens on another port, or on 127.0.0.1 only"
                }
                (_, Some(false)) => "refuses connections on that port, and declares another",
                (_, None) if !is_declared && declared.clone().next().is_some() => {
                    "does not declare that port"
                }
                (Some(number), None) if !is_declared && protocol(port) != "TCP" => {
                    let protocol = protocol(port);
                    unchecked = Some(reader.mark_unchecked(format!(
                        "whether Pod {} listens on {protocol} port {number}",
                        pod.name()
                    )));
                    continue;
                }
                _ => continue,
            };
            let cause = text!(
                "Service {} sends port {} to targetPort {}, but {} {problem}",
                service.name(),
                port.int("port"),
                plain(target),
                pod_title(pod.name())
            );
            let declared = declared.map(|one| {
                let name = one["name"].as_str().map(|name| format!(" ({name})"));
                format!(
                    "{}/{}{}",
                    one.int("containerPort"),
                    protocol(one),
                    name.unwrap_or_default()
                )
            });
            let is_program_wrong = match &listener {
                Some(listener) => matches!(listener, Listener::Loopback(_)),
                None => is_declared,
            };
            let next = match is_program_wrong {
                true => kubectl("exec", Kind::Pod, pod)
                    .with("-- netstat -ltn")
                    .comment("the program must listen on 0.0.0.0"),
                false => kubectl("edit", Kind::Service, service),
            };
            let finding = Finding::new(Layer::Service, cause, next);
            let (declared, mut finding) = (join(declared), finding);
            if let Some(listener) = &listener {
                finding.cause += &format!(": {}", listener.describe());
            } else if !is_declared && declared_ports(pod).next().is_some() {
                finding.cause += &format!(" ({declared})");
            }
            findings.push((
                port,
                finding.with(format!("containerPorts of the Pod: {declared}")),
            ));
        }
    }

    let faulty = Vec::from_iter(findings.iter().map(|(port, _)| *port));
    let has_fault = |port: &Value| faulty.contains(&port);
    let (unused, mut harmful): (Vec<_>, Vec<_>) = findings
        .into_iter()
        .partition(|(port, _)| spare_ports::is_spare(service, port, has_fault));
    harmful.sort_by_key(|(port, _)| spare_ports::main_port(service) != Some(*port));
    // Without a web port, nothing but the order says which port is the main one.
    let may_work = has_listener && !faulty.iter().any(|port| spare_ports::is_web(port));
    let harmful = harmful.into_iter().map(|(_, finding)| finding);
    Ok(PortFaults {
        harmful: harmful
            .map(|finding| if may_work { finding.warning() } else { finding })
            .collect(),
        unused: unused.into_iter().map(|(_, finding)| finding).collect(),
        unchecked,
    })
}

/// The ReplicaSets of a Deployment count as one workload, and so do all Pods without a controller.
fn workload_of(pod: &Value) -> String {
    match (super::grouping::maker(Kind::Pod, pod), pod.controller()) {
        (Some(maker), _) => format!("{} {}", maker.kind, maker.name),
        (None, Some(owner)) => format!("{} {}", owner.text("kind"), owner.text("name")),
        (None, None) => "no controller".to_owned(),
    }
}

/// Several workloads behind one Service may be a canary. It is a fault if only some of them serve a port.
fn foreign_pods(reader: &Reader<'_>, service: &Value) -> Outcome {
    let pods = ready_pods(reader, service)?.into_iter();
    let workloads: BTreeMap<String, &Value> = pods.map(|pod| (workload_of(pod), pod)).collect();
    if workloads.len() < 2 {
        return Ok(None);
    }
    let selector = format!(
        "selector {} of Service {}",
        pairs(service.at("spec.selector")),
        service.name()
    );
    for port in service
        .list("spec.ports")
        .iter()
        .filter(|port| protocol(port) == "TCP")
    {
        let (mut serving, mut refusing) = (None, None);
        for (workload, &pod) in workloads.iter().take(MAX_PROBED_PODS) {
            let number = resolve_port(pod, &port["targetPort"], "TCP");
            match number.and_then(|number| probe_port(reader, service, port, pod, number)) {
                Some(true) => serving = Some((workload, pod)),
                Some(false) => refusing = Some((workload, pod)),
                None => {}
            }
        }
        let (Some((meant, own)), Some((workload, pod))) = (serving, refusing) else {
            continue;
        };
        let mut labels = own.at("metadata.labels").as_object().into_iter().flatten();
        let label = labels.find(|(key, value)| {
            key.as_str() != "pod-template-hash"
                && pod.at("metadata.labels")[key.as_str()] != **value
        });
        let remedy = label.map_or_else(
            || "give them different labels".to_owned(),
            |(key, value)| format!("add {key}={} to the selector", plain(value)),
        );
        let cause = text!(
            "The {selector} matches not only the Pods of {meant}, but also {} of {workload}, which refuses connections on targetPort {}, so some connections fail: {remedy}",
            pod_title(pod.name()),
            plain(&port["targetPort"])
        );
        let evidence = format!(
            "labels of Pod {}: {}",
            pod.name(),
            pairs(pod.at("metadata.labels"))
        );
        return Ok(Some(
            Finding::new(
                Layer::Service,
                cause,
                kubectl("edit", Kind::Service, service),
            )
            .with(evidence),
        ));
    }
    if reader.has_target() {
        reader.doubt(format!(
            "the {selector} spreads its traffic over the Pods of {}",
            join(workloads.keys())
        ));
    }
    Ok(None)
}

/// Two versions of one image are a rollout or a canary. Two images are more likely two applications with one label.
fn mixed_pods(reader: &Reader<'_>, service: &Value) -> Outcome {
    let pods = ready_pods(reader, service)?.into_iter();
    let containers = pods.filter_map(|pod| pod.list("spec.containers").first());
    let images = BTreeSet::from_iter(containers.map(super::environment::image_name));
    if images.len() > 1 {
        reader.doubt(format!(
            "the selector {} of Service {} matches Pods of different images ({})",
            pairs(service.at("spec.selector")),
            service.name(),
            join(images)
        ));
    }
    Ok(None)
}

fn no_endpoints(reader: &Reader<'_>, service: &Value) -> Outcome {
    let (name, namespace) = (service.name(), service.namespace());
    if service.text("spec.type") == "ExternalName"
        || !ready_endpoints(reader, namespace, name)?.is_empty()
    {
        return Ok(None);
    }
    let next = command!(
        "kubectl get endpointslices -n {} -l kubernetes.io/service-name={}",
        namespace,
        name
    );
    let finding = if has_selector(service) {
        cluster::missing(reader, cluster::CONTROLLERS).unwrap_or_else(|| {
            let cause = format!(
                "The EndpointSlice controller has not published the Pods of Service {name}"
            );
            Finding::new(Layer::Controller, cause, next).grace(i64::MAX)
        })
    } else if (namespace, name) == ("kube-system", "kube-dns") {
        dns::not_running()
    } else {
        Finding::new(
            Layer::Service,
            format!("Service {name} has neither a selector nor endpoints"),
            next,
        )
    };
    Ok(Some(
        finding.with(format!("Service {name} has no ready endpoint")),
    ))
}

/// Where a Service without a selector leads.
pub(super) fn outside_targets(reader: &Reader<'_>, service: &Value) -> Option<String> {
    if let Some(name) = service["spec"]["externalName"].as_str() {
        return Some(name.to_owned());
    }
    let slices = slices(reader, service.namespace(), service.name())
        .ok()
        .filter(|_| !has_selector(service))?;
    let addresses = slices
        .iter()
        .flat_map(|slice| slice.list("endpoints"))
        .flat_map(|one| one.list("addresses"));
    let ports = slices
        .iter()
        .flat_map(|slice| slice.list("ports"))
        .map(|port| port.int("port"));
    Some(format!(
        "{} on port {}",
        join(addresses.map(plain)),
        join(ports)
    ))
}

/// The API server relays connections only to Pods, so these endpoints cannot be probed.
fn manual_endpoints(reader: &Reader<'_>, service: &Value) -> Outcome {
    let (name, namespace) = (service.name(), service.namespace());
    if has_selector(service) || service.text("spec.type") == "ExternalName" || is_built_in(service)
    {
        return Ok(None);
    }
    let slices = slices(reader, namespace, name)?;
    let offered = || slices.iter().flat_map(|slice| slice.list("ports"));
    let is_offered = |port: &&Value| {
        offered()
            .any(|one| one.text("name") == port.text("name") && protocol(one) == protocol(port))
    };
    // Clients of a headless Service connect to the addresses themselves.
    let is_proxied = service.text("spec.clusterIP") != "None";
    if let Some(port) = service
        .list("spec.ports")
        .iter()
        .find(|port| is_proxied && !is_offered(port))
    {
        let title = |port: &Value| format!("{:?} ({})", port.text("name"), protocol(port));
        let cause = format!(
            "No EndpointSlice of Service {name} has a port named {}, as its port {} is",
            title(port),
            port.int("port")
        );
        let next = command!(
            "kubectl get endpointslices -n {} -l kubernetes.io/service-name={} -o yaml",
            namespace,
            name
        );
        let evidence = format!(
            "ports of its EndpointSlices: {}",
            join(offered().map(title))
        );
        return Ok(Some(
            Finding::new(Layer::Service, cause, next).with(evidence),
        ));
    }
    let endpoints = ready_endpoints(reader, namespace, name)?.into_iter();
    let addresses = join(endpoints.flat_map(|one| one.list("addresses")).map(plain));
    Err(reader.mark_unchecked(format!(
        "whether the manual endpoints of Service {name} ({addresses}) accept connections"
    )))
}

fn proxy_down(reader: &Reader<'_>, service: &Value) -> Outcome {
    match service.text("spec.clusterIP") {
        "" | "None" => Ok(None),
        _ => node::component_down_anywhere(reader, &["kube-proxy"]),
    }
}
