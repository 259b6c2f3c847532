//! The node: its kubelet, its runtime, its other components and its disk.

use std::sync::Arc;

use sampan_api::Quantity;
use sampan_api::link::{self, Link};
use sampan_api::site::{self, Location, Relation};
use sampan_message::{Command, command};
use sampan_reasons::checks::{self, CheckResult, Severity};
use sampan_reasons::components;
use sampan_reasons::kubelet::{LARGEST_CONSUMERS, NETWORK_NOT_READY, RUNTIME_DOWN};
use sampan_types::release::{self, Release, TooOld};
use serde_json::Value;

use super::{cluster, kubectl, scaling};
use crate::disk::size;
use crate::facts::{Failure, Query};
use crate::json::{Json, join};
use crate::kind::Kind;
use crate::problems::{DISK_CHECK, INGRESS_PORTS_CHECK, MOUNTS_CHECK, check_key};
use crate::reader::{MissingFact, Need, Outcome, Reader, Rule};
use crate::report::{Finding, Layer, QUICK_SECONDS};
use crate::text::{Text, offer, stored, text};

pub(super) const DISK_USAGE: &str = "sudo du -xh --max-depth=4 / | sort -h | tail -20";
/// Kubelets renew their Lease four times in its duration, which is at least this long.
const MIN_LEASE_SECONDS: i64 = 40;
const LATE_SECONDS: i64 = 5;
/// A node gets its Pod range within this time, if one is left.
const POD_RANGE_SECONDS: i64 = 60;

pub(super) const RULES: &[Rule] = &[
    (Layer::None, |reader, node| Ok(reader.apply(ALIVE, node))),
    (Layer::Node, disk_full),
    (Layer::Node, pressure),
    (Layer::Node, kubelet_unreachable),
    (Layer::Node, |reader, node| {
        component_down(reader, node, |_| true)
    }),
    (Layer::Node, runtime_fails),
    (Layer::Node, network_obstructed),
    (Layer::Node, failed_checks),
    (Layer::Node, broken_path),
    (Layer::Node, cordoned),
    (Layer::Node, no_path_to_site),
];

/// Unless these pass, the status of the node's Pods is stale.
pub(super) const ALIVE: &[Rule] = &[
    (Layer::Node, renamed),
    (Layer::Node, no_pod_range),
    (Layer::Node, not_ready),
    (Layer::Node, stale_lease),
    (Layer::Node, |reader, node| {
        component_down(reader, node, |name| {
            ["kubelet", "containerd"].contains(&name)
        })
    }),
];

pub(super) fn layer_of(component: &str) -> Layer {
    match component {
        cluster::SCHEDULER => Layer::Scheduler,
        cluster::CONTROLLERS | "helm-controller" | "manifests" => Layer::Controller,
        "local-storage" | "local-storage-controller" => Layer::Storage,
        "kube-proxy" | "servicelb" | "servicelb-controller" => Layer::Service,
        "network-policy" => Layer::Policy,
        "dns" => Layer::Dns,
        "ingress" | "ingress-controller" | "issuer" => Layer::Ingress,
        _ => Layer::Node,
    }
}

pub(super) fn check_there(node: &str) -> Command {
    command!("sudo sampan check   # on node {}", node)
}

fn finding(node: &Value, cause: impl Into<Text>) -> Finding {
    Finding::new(Layer::Node, cause, check_there(node.name()))
}

/// However it shows, a node that cannot run its Pods is one problem.
pub(super) fn down_key(node: &str) -> String {
    format!("node/{node}/down")
}

pub(super) fn is_down_key(key: &str) -> bool {
    key.starts_with("node/") && key.ends_with("/down")
}

pub(super) fn link(node: &Value) -> Link {
    Link::from_label(node.at("metadata.labels")[link::LABEL].as_str())
}

fn location(node: &Value) -> Location<'_> {
    Location {
        site: node.annotation(site::ANNOTATION),
        link: link(node),
    }
}

/// Whether this machine reaches a node without crossing a remote link. A machine that is no node counts as at home.
pub(super) fn is_near(reader: &Reader<'_>, node: &Value) -> bool {
    let local = reader.facts.local.as_ref();
    let own = local.and_then(|local| reader.find(Kind::Node, "", local.name.as_deref()?));
    let own = own.unwrap_or(&Value::Null);
    own.name() == node.name()
        || !(link(own).is_remote() || link(node).is_remote())
        || location(own).relation(location(node)) == Relation::Same
}

fn down(node: &Value, cause: String) -> Finding {
    finding(node, cause).keyed(down_key(node.name()))
}

pub(super) fn is_down(reader: &Reader<'_>, node: &Value) -> bool {
    !node.is_ready() || matches!(stale_lease(reader, node), Ok(Some(_)))
}

pub(super) fn component_key(component: &str) -> String {
    format!("component/{component}")
}

/// Other rules report the same causes under these keys.
pub(super) fn result_key(node: &str, result: CheckResult<'_>) -> String {
    match result.message.split_once(": ") {
        Some((component, _)) if result.check == "components" => component_key(component),
        _ if result.check == checks::IPTABLES_LEGACY => check_key(node, checks::FIREWALL),
        _ => check_key(node, result.check),
    }
}

/// The newest event about a component, if it reports a failure.
fn failure_event<'a>(reader: &Reader<'a>, node: &Value, component: &str) -> Option<&'a Value> {
    let last = reader.events(node).into_iter().find(|event| {
        let message = event.text("message");
        match event.text("reason") {
            components::FAILED_REASON => components::FAILED
                .find(message)
                .is_some_and(|[name, _]| name == component),
            components::RESTARTED_REASON => {
                components::RESTARTED.find(message) == Some([component])
            }
            _ => false,
        }
    });
    last.filter(|event| event["reason"] == components::FAILED_REASON)
}

/// A machine that starts under another name leaves its old Node behind, and its volumes stay tied to that.
fn renamed(reader: &Reader<'_>, node: &Value) -> Outcome {
    fn machine(node: &Value) -> Option<[&str; 2]> {
        let address = node.list("status.addresses").first()?.text("address");
        Some([node.at("status.nodeInfo.machineID").as_str()?, address])
    }
    let Some(own) = machine(node).filter(|_| !node.is_ready()) else {
        return Ok(None);
    };
    let mut others = reader.list_detail(Kind::Node, "").iter();
    // Copies of one card at two sites may have the same address too.
    let is_same = |other: &Value| {
        machine(other) == Some(own)
            && location(node).relation(location(other)) != Relation::Different
    };
    Ok(others.find(|other| other.is_ready() && is_same(other)).map(|other| {
        let (old, new) = (node.name(), other.name());
        let cause = format!("The machine of node {old} now runs as node {new}, with the same address and machine ID. Its local volumes are tied to the old name");
        let next = command!("sudo sampan install --node-name={}   # on node {}", old, new)
            .then("; or, if it had no volumes: ", command!("kubectl delete node {}", old));
        Finding::new(Layer::Node, cause, next).keyed(down_key(old)).condition(node.condition("Ready"))
    }))
}

/// The cluster's Pod range is used up. The controller's event expires, so other nodes' ranges are evidence too.
fn no_pod_range(reader: &Reader<'_>, node: &Value) -> Outcome {
    let ready = node.condition("Ready");
    let is_waiting = !node.is_ready()
        && !node.has("spec.podCIDR")
        && ready.is_some_and(|ready| ready.text("message").contains(NETWORK_NOT_READY));
    if !is_waiting || cluster::missing(reader, cluster::CONTROLLERS).is_some() {
        return Ok(None);
    }
    let event = reader.event(node, &["CIDRNotAvailable"]);
    let mut others = reader.list_detail(Kind::Node, "").iter();
    let is_left_out = reader.age(node, "metadata.creationTimestamp") > Some(POD_RANGE_SECONDS)
        && others.any(|other| other.has("spec.podCIDR"));
    Ok((event.is_some() || is_left_out).then(|| {
        let name = node.name();
        let cause = text!("Node {name} has no Pod range, as the cluster's range is used up: free one with {} for a node that is gone; more nodes need a cluster with a wider --cluster-cidr", offer(reader.typed("kubectl delete node NAME")));
        Finding::new(Layer::Node, cause, "kubectl get nodes -o custom-columns=NAME:.metadata.name,RANGE:.spec.podCIDR")
            .keyed(down_key(name))
            .condition(ready)
            .event(event)
    }))
}

fn stopped_reporting(node: &str) -> String {
    format!(
        "The kubelet of node {node} has stopped reporting: it is stopped, or the machine is off or cut off"
    )
}

/// Why the servers turn the node's agent away.
fn refusal_of(node: &Value) -> Option<TooOld> {
    let version = node.text("status.nodeInfo.kubeletVersion");
    release::admit(Release::in_kubernetes_version(version)?).err()
}

fn not_ready(reader: &Reader<'_>, node: &Value) -> Outcome {
    if node.is_ready() {
        return Ok(None);
    }
    let (name, ready) = (node.name(), node.condition("Ready"));
    let message = ready.map_or("", |ready| ready.text("message"));
    let cause = match ready.map(|ready| ready.text("status")) {
        None => format!("The kubelet of node {name} has never reported"),
        Some("Unknown") if let Some(refusal) = refusal_of(node) => {
            format!("Node {name} cannot connect: {refusal}")
        }
        Some("Unknown") => stopped_reporting(name),
        _ => match RUNTIME_DOWN.find(message) {
            Some([error]) => format!("The container runtime of node {name} is down: {error}"),
            None => format!("Node {name} is not ready: {message}"),
        },
    };
    // The pod network waits for a range that a controller assigns.
    if message.contains(NETWORK_NOT_READY)
        && !node.has("spec.podCIDR")
        && let Some(finding) = cluster::missing(reader, cluster::CONTROLLERS)
    {
        return Ok(Some(
            finding
                .with(format!("node {name} has no podCIDR"))
                .condition(ready),
        ));
    }
    let events = ["kubelet", "containerd", "network"].map(|one| failure_event(reader, node, one));
    let mut finding = down(node, cause).condition(ready);
    if ready.is_none() || message.contains(NETWORK_NOT_READY) {
        finding = finding.grace(QUICK_SECONDS);
    }
    Ok(Some(events.into_iter().fold(finding, Finding::event)))
}

/// When a node's Lease was last renewed, if that is too long ago. The server's time of the write counts too, as the
/// node's clock may be behind.
pub(crate) fn stale_since(lease: &Value, now: i64) -> Option<i64> {
    let writes = lease.list("metadata.managedFields").iter();
    let written = writes.filter_map(|entry| entry.time("time")).max();
    let renewed = lease.time("spec.renewTime").max(written)?;
    let duration = lease.int("spec.leaseDurationSeconds");
    (now - renewed > duration.max(MIN_LEASE_SECONDS) / 4 + LATE_SECONDS).then_some(renewed)
}

/// The kubelet's response overrules the Lease, as this machine's clock may be wrong.
fn stale_lease(reader: &Reader<'_>, node: &Value) -> Outcome {
    let name = node.name();
    let metrics = reader.fact(&Query::KubeletMetrics(name.to_owned()), Need::Required);
    if matches!(metrics, Ok(Ok(_))) {
        return Ok(None);
    }
    let lease = reader.lookup((Kind::Lease, "kube-node-lease", name), Need::Detail)?;
    let renewed = lease.and_then(|lease| stale_since(lease, reader.facts.now));
    let min_age = link(node).min_grace_period().as_secs() as i64;
    let renewed = renewed.filter(|renewed| reader.facts.now - renewed > min_age);
    Ok(renewed.map(|renewed| {
        let age = reader.facts.now - renewed;
        down(node, stopped_reporting(name))
            .since(Some(renewed))
            .with(format!("its Lease was last renewed {age} s ago"))
            .event(failure_event(reader, node, "kubelet"))
    }))
}

/// In the first seconds after a kubelet stops, this is the only symptom.
pub(super) fn kubelet_unreachable(reader: &Reader<'_>, node: &Value) -> Outcome {
    let query = Query::KubeletMetrics(node.name().to_owned());
    let failure = match reader.fact(&query, Need::Required)? {
        Ok(_) => return Ok(None),
        Err(failure @ Failure::Status(500 | 502..=504, _)) => failure,
        // The metrics take seconds on a busy node or a slow link, so after a timeout only the Lease tells.
        Err(failure) => return Err(reader.record_gap(query, Need::Detail, failure)),
    };
    let cause = format!(
        "The kubelet of node {} does not respond: it is stopped, or the API server cannot reach it",
        node.name()
    );
    let finding = down(node, cause).with(format!("GET /metrics of the kubelet: {failure}"));
    Ok(Some(finding.event(failure_event(reader, node, "kubelet"))))
}

/// The summary needs the runtime, so it fails before the node's condition changes.
fn runtime_fails(reader: &Reader<'_>, node: &Value) -> Outcome {
    let query = Query::KubeletSummary(node.name().to_owned());
    let Err(Failure::Status(500, error)) = reader.fact(&query, Need::Detail)? else {
        return Ok(None);
    };
    let cause = format!(
        "The container runtime of node {} is down: its kubelet gets no statistics",
        node.name()
    );
    Ok(Some(down(node, cause).with(format!(
        "GET /stats/summary of the kubelet: {error}"
    ))))
}

pub(super) fn metrics<'a>(reader: &Reader<'a>, node: &str) -> Result<&'a str, MissingFact> {
    let text = reader.read(Query::KubeletMetrics(node.to_owned()), Need::Detail)?;
    Ok(text.as_str().unwrap_or_default())
}

/// A node's components, and whether each is up.
pub(crate) type ComponentStates = Arc<[(String, bool)]>;

/// The rules of every Pod and Service ask, so the metrics are searched only once.
pub(super) fn component_states(
    reader: &Reader<'_>,
    node: &str,
) -> Result<ComponentStates, MissingFact> {
    let metrics = metrics(reader, node)?;
    let (known, address) = (&reader.facts.component_states, metrics.as_ptr().addr());
    Ok(known.get(&address).unwrap_or_else(|| {
        let states = components::states(metrics).map(|(name, is_up)| (name.to_owned(), is_up));
        let states = ComponentStates::from_iter(states);
        known.insert(address, Arc::clone(&states));
        states
    }))
}

pub(super) fn component_down(
    reader: &Reader<'_>,
    node: &Value,
    matters: impl Fn(&str) -> bool,
) -> Outcome {
    let name = node.name();
    let states = component_states(reader, name)?;
    let down = states.iter().filter(|(_, is_up)| !is_up);
    let mut down = down.map(|(name, _)| name.as_str());
    Ok(down.find(|one| matters(one)).map(|component| {
        let title = match component {
            "containerd" => "The container runtime (containerd)".to_owned(),
            "dns" => "Cluster DNS".to_owned(),
            "kube-proxy" => "The service proxy (kube-proxy)".to_owned(),
            other => format!("The component {other}"),
        };
        let cause = format!("{title} is down on node {name}");
        let key = match component {
            "kubelet" | "containerd" => down_key(name),
            other => component_key(other),
        };
        Finding::new(layer_of(component), cause, check_there(name))
            .keyed(key)
            .with(format!("sampan_part_up{{part=\"{component}\"}} is 0"))
            .event(failure_event(reader, node, component))
    }))
}

/// For components that serve clients on every node. Those of another site serve only that site.
pub(super) fn component_down_anywhere(reader: &Reader<'_>, components: &[&str]) -> Outcome {
    /// An overview diagnoses every node by itself, so each of its Services need not read all their metrics again.
    const MAX_IN_OVERVIEW: usize = 20;

    let max = if reader.has_target() {
        usize::MAX
    } else {
        MAX_IN_OVERVIEW
    };
    let nodes = reader.list(Kind::Node, "")?.iter();
    super::requests::first_finding(
        nodes
            .filter(|node| node.is_ready() && is_near(reader, node))
            .take(max)
            .map(|node| component_down(reader, node, |name| components.contains(&name))),
    )
}

/// The largest paths on this machine's data disk.
pub(super) fn largest_files(reader: &Reader<'_>) -> Option<String> {
    let scan = reader.read(Query::LocalDisk, Need::Detail).ok()?;
    Some(crate::disk::describe(scan))
}

/// What uses the disk according to the kubelet, largest first.
fn consumers(summary: &Value) -> Vec<(i64, String)> {
    let pods = summary.list("pods").iter().map(|pod| {
        let containers = pod.list("containers").iter();
        let used = containers.map(|one| one.int("rootfs.usedBytes") + one.int("logs.usedBytes"));
        let (namespace, name) = (pod.text("podRef.namespace"), pod.text("podRef.name"));
        let used = pod.int("ephemeral-storage.usedBytes").max(used.sum());
        (used, format!("Pod {namespace}/{name}"))
    });
    let mut all: Vec<(i64, String)> = pods.collect();
    let images = summary.int("node.runtime.imageFs.usedBytes");
    let used = summary.int("node.fs.usedBytes");
    // Some kubelets report the whole file system as the images'.
    if images < used {
        all.push((images, "images".to_owned()));
    }
    let rest = used - all.iter().map(|one| one.0).sum::<i64>();
    all.push((rest, "volumes and files of the host".to_owned()));
    all.retain(|one| one.0 >= 1 << 20);
    all.sort_by(|a, b| b.cmp(a));
    all.truncate(3);
    all
}

pub(super) fn disk_full(reader: &Reader<'_>, node: &Value) -> Outcome {
    let (name, condition) = (node.name(), node.holds("DiskPressure"));
    let summary = reader.read(Query::KubeletSummary(name.to_owned()), Need::Detail);
    let summary = summary.unwrap_or(&Value::Null);
    let disk = summary.at("node.fs");
    let (free, capacity) = (disk.int("availableBytes"), disk.int("capacityBytes"));
    if condition.is_none() && free >= capacity / 100 {
        return Ok(None);
    }
    let eviction = reader.event(node, &["EvictionThresholdMet"]);
    let local = reader.facts.local.as_ref();
    let is_local = local.is_some_and(|local| local.name.as_deref() == Some(name));
    let usage = (capacity > 0).then(|| reader.read(Query::PodUsage(name.to_owned()), Need::Detail));
    let consumers = usage.and_then(Result::ok).map(consumers);
    let mut cause = text!("The disk of node {name} is full, or was in the last minutes");
    if let Some([size]) =
        check_results(node).find_map(|result| checks::REPLACED_DATA.find(result.message))
    {
        cause += &text!("; {}", stored(&checks::REPLACED_DATA.format([&size])));
    }
    if let Some(consumers) = consumers {
        let describe = |(bytes, what)| format!("{what} ({})", size(bytes));
        cause += &format!("; it holds {}", join(consumers.into_iter().map(describe)));
    }
    if let Some([_, pods]) = eviction.and_then(|one| LARGEST_CONSUMERS.find(one.text("message"))) {
        cause += &format!("; the largest Pods at the last eviction: {pods}");
    }
    if let Some(files) = is_local.then(|| largest_files(reader)).flatten() {
        cause += &format!("; the largest paths: {files}");
    }
    let space = (capacity > 0).then(|| format!("{} of {} are free", size(free), size(capacity)));
    let mut next = command!(Command::from(DISK_USAGE); "  # on node {}", name);
    let container_files = reader.event(node, &["LargeContainerFiles"]);
    if let Some((namespace, service)) = container_files.and_then(service_with_files) {
        cause += &format!(
            "; service {service} of project {namespace} keeps large files outside its volumes, which no eviction frees"
        );
        next = command!(
            "sampan compose -p {} down {}  # deletes those files",
            namespace,
            service
        );
    }
    let finding = Finding::new(Layer::Node, cause, next).keyed(check_key(name, DISK_CHECK));
    Ok(Some(
        finding
            .condition(condition)
            .all(space)
            .event(container_files)
            .event(eviction),
    ))
}

/// The namespace and the name in a kubelet's event "Service NAMESPACE/NAME has …".
fn service_with_files(event: &Value) -> Option<(&str, &str)> {
    event.text("message").split(' ').nth(1)?.split_once('/')
}

fn pressure(reader: &Reader<'_>, node: &Value) -> Outcome {
    let kinds = [("MemoryPressure", "memory"), ("PIDPressure", "process IDs")];
    Ok(kinds.iter().find_map(|(kind, resource)| {
        let condition = node.holds(kind)?;
        let cause = format!(
            "Node {} is short of {resource} and evicts Pods",
            node.name()
        );
        let finding = Finding::new(Layer::Node, cause, "kubectl top pods -A --sort-by=memory");
        let finding = finding.keyed(format!("node/{}/pressure", node.name()));
        let eviction = reader.event(node, &["EvictionThresholdMet"]);
        Some(finding.condition(Some(condition)).event(eviction))
    }))
}

/// The first fault in the node's own probes of the overlay, among the paths to the nodes that `is_wanted` selects. Probes
/// also fail while the other node is down, which is that node's finding.
fn path_fault<'a>(
    reader: &Reader<'_>,
    node: &'a Value,
    is_wanted: impl Fn(&Value) -> bool,
) -> Result<Option<&'a str>, MissingFact> {
    for result in check_results(node) {
        let Some(name) = result.peer() else {
            continue;
        };
        let mut nodes = reader.list(Kind::Node, "")?.iter();
        if nodes.any(|other| other.name() == name && is_wanted(other) && !is_down(reader, other)) {
            return Ok(Some(result.message));
        }
    }
    Ok(None)
}

/// Whether the path between two nodes crosses the uplink of a `wan` or `metered` node.
fn crosses_uplink(node: &Value, other: &Value) -> bool {
    (link(node).is_remote() || link(other).is_remote())
        && location(node).relation(location(other)) == Relation::Different
}

pub(super) fn broken_path(reader: &Reader<'_>, node: &Value) -> Outcome {
    let fault = path_fault(reader, node, |other| !crosses_uplink(node, other))?;
    Ok(fault.map(|fault| {
        let cause = text!(
            "The pod network of node {} is broken: {}",
            node.name(),
            stored(fault)
        );
        let finding = finding(node, cause).keyed("pod-network");
        let checks = node.condition(checks::CONDITION);
        finding.condition(checks).since(None)
    }))
}

/// Sites behind NAT have no path to each other unless the owner makes one, and each serves itself.
pub(super) fn no_path_to_site(reader: &Reader<'_>, node: &Value) -> Outcome {
    let fault = path_fault(reader, node, |other| crosses_uplink(node, other))?;
    Ok(fault.map(|fault| {
        let name = node.name();
        let cause = text!(
            "Node {name} has no Pod traffic with another site: {}",
            stored(fault)
        );
        finding(node, cause).intended()
    }))
}

pub(super) fn check_results(node: &Value) -> impl Iterator<Item = CheckResult<'_>> {
    let message = node
        .condition(checks::CONDITION)
        .map_or("", |one| one.text("message"));
    message.lines().filter_map(CheckResult::parse)
}

fn problems(node: &Value) -> impl Iterator<Item = CheckResult<'_>> {
    check_results(node).filter(|result| result.severity == Severity::Error)
}

pub(super) fn describe(result: CheckResult<'_>) -> Text {
    text!("{}: {}", result.check, stored(result.message))
}

fn unfit(node: &Value, problem: &Text, condition: Option<&Value>) -> Finding {
    let cause = text!("Node {} cannot run Pods properly: {}", node.name(), problem);
    finding(node, cause).condition(condition)
}

pub(super) fn failed_check(node: &Value, result: CheckResult<'_>) -> Finding {
    unfit(node, &describe(result), node.holds(checks::CONDITION))
        .keyed(result_key(node.name(), result))
}

/// Its Pods run and pass their probes, which come from the node itself, but their traffic is dropped.
pub(super) fn network_obstructed(_: &Reader<'_>, node: &Value) -> Outcome {
    let kinds = ["NetworkUnavailable", "PodNetworkObstructed"];
    if let Some(condition) = kinds.iter().find_map(|kind| node.holds(kind)) {
        let finding = unfit(node, &stored(condition.text("message")), Some(condition));
        return Ok(Some(
            finding.keyed(check_key(node.name(), checks::FIREWALL)),
        ));
    }
    let problem = problems(node).find(CheckResult::is_about_pod_traffic);
    Ok(problem.map(|problem| failed_check(node, problem)))
}

fn failed_checks(_: &Reader<'_>, node: &Value) -> Outcome {
    let condition = node.holds(checks::CONDITION);
    Ok(condition.map(|condition| match problems(node).next() {
        Some(problem) => failed_check(node, problem),
        None => unfit(node, &stored(condition.text("message")), Some(condition)),
    }))
}

/// Casts doubt on an object or URL that the user has named, for each warning of these checks.
pub(super) fn doubt_by_checks(reader: &Reader<'_>, node: &Value, checks: &[&str]) {
    let results = check_results(node).filter(|one| checks.contains(&one.check));
    for result in results.filter(|_| reader.has_target()) {
        reader.doubt(text!(
            "node {} reports: {}",
            node.name(),
            stored(result.message)
        ));
    }
}

/// A wrong clock or a disabled cgroup harms some running Pods and not others.
pub(super) fn other_problems(reader: &Reader<'_>, node: &Value) -> Outcome {
    let Some(problem) = problems(node).find(|problem| !problem.is_about_pod_traffic()) else {
        return Ok(None);
    };
    let (name, check) = (node.name(), problem.check);
    reader.note(text!("node {name} has a problem: {}", describe(problem)));
    Err(reader.mark_unchecked(format!(
        "the effect of the failed check of node {name} ({check})"
    )))
}

fn cordoned(reader: &Reader<'_>, node: &Value) -> Outcome {
    if node.at("spec.unschedulable") != true {
        let allocatable = |name: &str| {
            let text = node.at("status.allocatable").text(name);
            text.parse::<Quantity>().unwrap_or(Quantity::ZERO)
        };
        let (cpu, memory) = (allocatable("cpu"), size(allocatable("memory").value()));
        reader.note(format!("Ready, with {cpu} CPUs and {memory} for Pods"));
        check_results(node).for_each(|result| reader.note(result.to_string()));
        doubt_by_checks(
            reader,
            node,
            &[DISK_CHECK, MOUNTS_CHECK, INGRESS_PORTS_CHECK],
        );
        return Ok(None);
    }
    if let Some(finding) = scaling::blocked_drain(reader, node) {
        return Ok(Some(finding.intended()));
    }
    let cause = format!("Node {} is cordoned, so it gets no new Pods", node.name());
    let finding = Finding::new(Layer::Node, cause, kubectl("uncordon", Kind::Node, node));
    Ok(Some(finding.intended().with("spec.unschedulable: true")))
}
