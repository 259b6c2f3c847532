//! A Pod without a node, or on the wrong one.

use k8s_openapi::api::core::v1::{Taint, Toleration};
use sampan_api::Quantity;
use sampan_api::node_features::NodeFeatures;
use sampan_message::{Command, Untrusted, command};
use sampan_reasons::scheduling::{Rejection, Unschedulable};
use sampan_scheduler::{home::MISPLACED_CONDITION, plugins::tolerates};
use serde::Deserialize as _;
use serde_json::Value;

use super::{affinity, cluster, kubectl, node, service};
use crate::json::{Json, join, pairs, plain};
use crate::kind::Kind;
use crate::reader::{Outcome, Reader};
use crate::report::{Finding, Layer, QUICK_SECONDS};
use crate::text::{pod_title, text};

/// What a rejection means for this Pod, and the next command.
fn explain(
    reader: &Reader<'_>,
    pod: &Value,
    nodes: &[Value],
    rejection: Rejection<'_>,
) -> Option<(String, &'static str)> {
    const TAINTS: &str =
        "kubectl get nodes -o custom-columns=NAME:.metadata.name,TAINTS:.spec.taints";
    const PODS: &str = "kubectl get pods -A -o wide";
    Some(match rejection {
        Rejection::Insufficient(resource) => (
            requests(pod, nodes, resource).unwrap_or_default(),
            "kubectl describe nodes",
        ),
        Rejection::MissingFeature(feature) => (outdated(nodes, feature), "kubectl get nodes"),
        Rejection::Taint => (taints(pod, nodes), TAINTS),
        Rejection::NodeAffinity => (labels(pod), "kubectl get nodes --show-labels"),
        Rejection::Cordoned => (cordons(nodes), "kubectl get nodes"),
        Rejection::HostPort => (host_ports(reader, pod), PODS),
        Rejection::PodAntiAffinity => (String::new(), PODS),
        _ => return None,
    })
}

/// The scheduler's refusal of a Pod.
pub(super) fn refusal(pod: &Value) -> Option<&Value> {
    let condition = pod.condition("PodScheduled");
    condition.filter(|one| one["status"] == "False" && is_unscheduled(pod))
}

fn is_unscheduled(pod: &Value) -> bool {
    pod.text("spec.nodeName").is_empty() && super::pod::is_pending(pod)
}

pub(super) fn unschedulable(reader: &Reader<'_>, pod: &Value) -> Outcome {
    let Some(condition) = refusal(pod) else {
        return Ok(None);
    };
    let (name, describe) = (pod.name(), kubectl("describe", Kind::Pod, pod));
    let gates = pod.list("spec.schedulingGates");
    if !gates.is_empty() {
        let gates = join(gates.iter().map(|gate| gate.text("name")));
        let cause = text!(
            "{} is held back by the scheduling gate {gates}",
            pod_title(name)
        );
        let finding = Finding::new(Layer::Scheduler, cause, describe);
        return Ok(Some(finding.condition(Some(condition))));
    }
    // Its last message may be out of date.
    if let Ok(Some(finding)) = cluster::stopped(reader, cluster::SCHEDULER) {
        return Ok(Some(finding.condition(Some(condition))));
    }
    let Unschedulable {
        summary,
        rejections,
    } = Unschedulable::parse(condition.text("message"));
    let nodes = reader.list_detail(Kind::Node, "");
    let explained: Vec<_> = rejections
        .iter()
        .filter_map(|one| explain(reader, pod, nodes, *one))
        .collect();
    let mut cause = text!("No node can take {}: {summary}", pod_title(name));
    for (detail, _) in explained.iter().filter(|one| !one.0.is_empty()) {
        cause += &format!("; {detail}");
    }
    // Not every reason of the affinity and spread plugins has a `Rejection`.
    if rejections.contains(&Rejection::PodAntiAffinity)
        || summary.split(", ").count() > rejections.len()
    {
        for obstacle in affinity::obstacles(reader, pod) {
            cause += &format!("; {obstacle}");
        }
    }
    let next = explained
        .first()
        .map_or(describe, |(_, next)| Command::from(*next));
    let mut finding = Finding::new(Layer::Scheduler, cause, next).condition(Some(condition));
    let is_sick = |node: &&Value| !node.is_ready() || node.holds("DiskPressure").is_some();
    if rejections.contains(&Rejection::Taint)
        && let Some(sick) = nodes.iter().find(is_sick)
    {
        finding.next = command!("sampan why node/{}", sick.name());
        let disk = sick
            .is_ready()
            .then(|| node::disk_full(reader, sick).ok()?)
            .flatten();
        finding.evidence.extend(disk.map(|disk| disk.cause));
    }
    Ok(Some(finding))
}

pub(super) fn not_processed(reader: &Reader<'_>, pod: &Value) -> Outcome {
    if !is_unscheduled(pod) {
        return Ok(None);
    }
    let (name, scheduler) = (pod.name(), pod.text("spec.schedulerName"));
    let age = reader
        .age(pod, "metadata.creationTimestamp")
        .unwrap_or_default();
    let finding = if !["", "default-scheduler"].contains(&scheduler) {
        let scheduler = Untrusted::new(scheduler);
        let cause = text!(
            "{} asks for the scheduler {scheduler}, which has not looked at it",
            pod_title(name)
        );
        Finding::about(Layer::Scheduler, cause, Kind::Pod, pod)
    } else {
        cluster::missing(reader, cluster::SCHEDULER).unwrap_or_else(|| {
            let cause = text!("The scheduler has not looked at {} yet", pod_title(name));
            Finding::new(
                Layer::Scheduler,
                cause,
                "sudo sampan status   # on the leading server",
            )
            .grace(QUICK_SECONDS)
        })
    };
    Ok(Some(finding.with(format!(
        "Pod {name} has had no node and no PodScheduled condition for {age} s"
    ))))
}

pub(super) fn misplaced(_: &Reader<'_>, pod: &Value) -> Outcome {
    Ok(pod.holds(MISPLACED_CONDITION).map(|condition| {
        let (name, node) = (pod.name(), pod.text("spec.nodeName"));
        let cause = text!(
            "{} is on the remote node {node} by accident, and the main site cannot reach it there",
            pod_title(name)
        );
        let next =
            kubectl("delete", Kind::Pod, pod).comment("its replacement starts at the main site");
        let finding = Finding::new(Layer::Scheduler, cause, next);
        finding.condition(Some(condition)).warning()
    }))
}

fn amount(list: &Value, resource: &str) -> Option<Quantity> {
    list[resource].as_str()?.parse().ok()
}

pub(super) fn request(pod: &Value, resource: &str) -> Option<Quantity> {
    let own = |one: &Value| amount(one.at("resources.requests"), resource);
    let sum = pod
        .list("spec.containers")
        .iter()
        .filter_map(own)
        .reduce(|a, b| a + b);
    let init = pod.list("spec.initContainers").iter().filter_map(own).max();
    own(&pod["spec"]).or(sum.max(init))
}

fn requests(pod: &Value, nodes: &[Value], resource: &str) -> Option<String> {
    let wanted = request(pod, resource)?;
    let largest = nodes
        .iter()
        .filter_map(|node| amount(node.at("status.allocatable"), resource))
        .max();
    Some(match largest {
        Some(largest) if largest < wanted => {
            format!("it requests {wanted} {resource}, and the largest node has {largest}")
        }
        _ => format!("it requests {wanted} {resource}"),
    })
}

pub(super) fn taints(pod: &Value, nodes: &[Value]) -> String {
    let tolerations =
        Vec::<Toleration>::deserialize(pod.at("spec.tolerations")).unwrap_or_default();
    let repels = |taint: &&Value| {
        taint["effect"] != "PreferNoSchedule"
            && !Taint::deserialize(*taint).is_ok_and(|taint| tolerates(&tolerations, &taint))
    };
    let mut all = Vec::new();
    for node in nodes {
        for taint in node.list("spec.taints").iter().filter(repels) {
            let value = taint["value"].as_str().map(|value| format!("={value}"));
            let name = taint.text("key").to_owned() + &value.unwrap_or_default();
            let effect = taint.text("effect");
            all.push(format!("{name}:{effect} on {}", node.name()));
        }
    }
    match all.is_empty() {
        true => String::new(),
        false => format!("it does not tolerate {}", join(all)),
    }
}

/// The nodeSelector and required node affinity of a Pod or template.
pub(super) fn required_labels(pod: &Value) -> Vec<String> {
    let terms = pod.list("spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms");
    let expressions = terms.iter().flat_map(|term| term.list("matchExpressions"));
    let expressions = expressions.map(|one| {
        let values: Vec<String> = one.list("values").iter().map(plain).collect();
        format!(
            "{} {} ({})",
            one.text("key"),
            one.text("operator"),
            values.join(",")
        )
    });
    let selector = Some(pairs(pod.at("spec.nodeSelector"))).filter(|text| !text.is_empty());
    selector.into_iter().chain(expressions).collect()
}

fn labels(pod: &Value) -> String {
    match required_labels(pod) {
        wanted if wanted.is_empty() => String::new(),
        wanted => format!("it needs the node label {}", join(wanted)),
    }
}

/// Names the nodes whose kubelet lacks the feature.
fn outdated(nodes: &[Value], missing: &str) -> String {
    let lacking = join(nodes.iter().filter_map(|node| {
        let version = node.text("status.nodeInfo.kubeletVersion");
        let declared = node.list("status.declaredFeatures");
        let features =
            NodeFeatures::of_node(version, |name| declared.iter().any(|entry| entry == name));
        let lacks_it = features.iter().all(|feature| feature.name() != missing);
        lacks_it.then(|| format!("{} ({version})", node.name()))
    }));
    if lacking.is_empty() {
        format!("{missing} needs a newer release on the node")
    } else {
        format!("for {missing}, upgrade {lacking}")
    }
}

fn cordons(nodes: &[Value]) -> String {
    let cordoned = nodes
        .iter()
        .filter(|node| node.at("spec.unschedulable") == true);
    match nodes {
        [] => "they are cordoned".to_owned(),
        _ => format!("cordoned: {}", join(cordoned.map(Json::name))),
    }
}

fn host_ports(reader: &Reader<'_>, pod: &Value) -> String {
    let ports = |pod: &Value| -> Vec<i64> {
        service::declared_ports(pod)
            .filter_map(|port| port["hostPort"].as_i64())
            .collect()
    };
    let own = ports(pod);
    let holds = |other: &&Value| {
        other.has("spec.nodeName")
            && !super::pod::is_finished(other)
            && ports(other).iter().any(|port| own.contains(port))
    };
    let holders = reader.list_detail(Kind::Pod, "").iter().filter(holds);
    let name = |other: &Value| format!("{}/{}", other.namespace(), other.name());
    let cause = format!("another Pod holds its hostPort {}", join(&own));
    match Vec::from_iter(holders.map(name)) {
        names if names.is_empty() => cause,
        names => format!("{cause} ({})", join(names)),
    }
}
