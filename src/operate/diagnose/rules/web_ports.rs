//! Which ports of which workloads are web ports. No other port may get a request: a database takes HTTP for an attack.

use std::collections::BTreeMap;

use serde_json::Value;

use super::grouping::{key_of, maker};
use super::{container, exposure, harm, node, service};
use crate::json::Json;
use crate::kind::{Kind, Subject, WORKLOADS};
use crate::reader::Reader;
use crate::web::{HTTP_CHECK, Survey, USUAL_PORTS, WebPort};

const MAX_PODS: usize = 3;
/// The values of `appProtocol` that take `GET /`.
const PLAIN_PROTOCOLS: [&str; 2] = ["http", "kubernetes.io/ws"];
const TLS_PROTOCOLS: [&str; 2] = ["https", "kubernetes.io/wss"];

/// The web ports of the chosen workloads that have a ready Pod at this site. An empty namespace means all.
pub(super) fn list(
    reader: &Reader<'_>,
    namespace: &str,
    is_chosen: impl Fn(&Subject, &Value) -> bool,
) -> Vec<WebPort> {
    let mut workloads = BTreeMap::<String, (Subject, Vec<&Value>)>::new();
    for pod in reader.list_detail(Kind::Pod, namespace) {
        if !pod.is_ready() || pod.is_deleting() || harm::is_session(pod) {
            continue;
        }
        let subject = maker(Kind::Pod, pod).unwrap_or_else(|| Subject::of(Kind::Pod, pod));
        let Some(workload) = reader.find(subject.kind, &subject.namespace, &subject.name) else {
            continue;
        };
        let is_scheduled_run = maker(subject.kind, workload).is_some();
        if !is_scheduled_run && is_chosen(&subject, workload) && may_request(reader, workload, pod)
        {
            let entry = workloads.entry(key_of(&subject));
            entry.or_insert((subject, Vec::new())).1.push(pod);
        }
    }

    let mut backends = BTreeMap::<String, Vec<Value>>::new();
    let mut ports = Vec::new();
    for (subject, pods) in workloads.into_values() {
        let routed = backends
            .entry(subject.namespace.clone())
            .or_insert_with(|| exposure::routed_services(reader, &subject.namespace));
        ports.extend(of_workload(reader, &subject, &pods, routed));
    }
    ports
}

/// All web ports of the cluster. `None` if something could not be read, since that is not the same as absent.
pub(crate) fn survey(reader: &Reader<'_>) -> Option<Survey> {
    let mut survey = Survey::default();
    for kind in WORKLOADS {
        let objects = reader.list(kind, "").ok()?.iter();
        let keys = objects.map(|object| key_of(&Subject::of(kind, object)));
        survey.workloads.extend(keys);
    }
    survey.ports = list(reader, "", |_, _| true);
    Some(survey)
}

/// Whether the owner allows requests, and the Pod's node is up and on this side of any remote link.
fn may_request(reader: &Reader<'_>, workload: &Value, pod: &Value) -> bool {
    let namespace = reader.find(Kind::Namespace, "", pod.namespace());
    let mut holders = [workload, pod].into_iter().chain(namespace);
    let switch = holders.find_map(|holder| holder.annotation(HTTP_CHECK));
    if switch.and_then(sampan_types::switch) == Some(false) {
        return false;
    }
    // A user who may not read nodes cannot tell a remote one.
    let node = reader.find(Kind::Node, "", pod.text("spec.nodeName"));
    node.is_some_and(|node| node::is_near(reader, node) && !node::is_down(reader, node))
}

/// What the objects say about one TCP port of a Pod.
#[derive(Default)]
struct Usage {
    is_named_http: bool,
    is_routed: bool,
    is_tls: bool,
    has_other_protocol: bool,
    published: Option<i64>,
}

/// `routed` has the Services that routes lead to, each with only the port that the route uses.
fn usages(reader: &Reader<'_>, pod: &Value, routed: &[Value]) -> BTreeMap<i64, Usage> {
    let is_tcp = |port: &&Value| service::protocol(port) == "TCP";
    let mut all = BTreeMap::<i64, Usage>::new();
    for port in service::declared_ports(pod).filter(is_tcp) {
        let usage = all.entry(port.int("containerPort")).or_default();
        usage.is_named_http |= port["name"] == "http";
        usage.published = usage.published.or(port["hostPort"].as_i64());
    }

    let services = reader.list_detail(Kind::Service, pod.namespace()).iter();
    let services = services.map(|object| (object, false));
    for (object, is_routed) in services.chain(routed.iter().map(|object| (object, true))) {
        if !service::selects_pod(object, pod) {
            continue;
        }
        for port in object.list("spec.ports").iter().filter(is_tcp) {
            let Some(number) = service::resolve_port(pod, &port["targetPort"], "TCP") else {
                continue;
            };
            let protocol = port["appProtocol"].as_str().unwrap_or("http");
            let is_tls = TLS_PROTOCOLS.contains(&protocol);
            let outside = match object.text("spec.type") {
                "LoadBalancer" => port["port"].as_i64(),
                _ => port["nodePort"].as_i64(),
            };

            let usage = all.entry(number).or_default();
            usage.is_named_http |= port["name"] == "http";
            usage.is_routed |= is_routed;
            usage.is_tls |= is_tls || port["name"] == "https";
            usage.has_other_protocol |= !is_tls && !PLAIN_PROTOCOLS.contains(&protocol);
            usage.published = usage.published.or(outside);
        }
    }
    all
}

fn of_workload(
    reader: &Reader<'_>,
    workload: &Subject,
    pods: &[&Value],
    routed: &[Value],
) -> Vec<WebPort> {
    let Some(&first) = pods.first() else {
        return Vec::new();
    };
    let names = pods.iter().take(MAX_PODS).map(|pod| pod.name().to_owned());
    let names = Vec::from_iter(names);
    let ready = first.condition("Ready").unwrap_or(&Value::Null);
    let uid = first.text("metadata.uid");

    let is_web = |(number, usage): &(i64, Usage)| {
        !usage.has_other_protocol
            && (usage.is_routed || usage.is_named_http || USUAL_PORTS.contains(number))
    };
    let web = usages(reader, first, routed).into_iter().filter(is_web);
    Vec::from_iter(web.map(|(number, usage)| WebPort {
        workload: workload.clone(),
        number,
        pods: names.clone(),
        run: format!("{uid}/{}", container::restarts(first)),
        ready_seconds: reader.age(ready, "lastTransitionTime").unwrap_or(i64::MAX),
        is_tls: usage.is_tls || [443, 8443].contains(&number),
        is_routed: usage.is_routed,
        published: usage.published,
        has_health_check: container::serving_spec(first, number).is_some_and(has_health_check),
    }))
}

/// Whether the kubelet keeps checking that a container works.
pub(super) fn has_health_check(container: &Value) -> bool {
    container.has("readinessProbe") || container.has("livenessProbe")
}
