//! A Pod without a node.

use sampan_api::Quantity;
use serde_json::Value;

use super::{cluster, kubectl, node};
use crate::json::{Json, join, pairs, plain};
use crate::kind::Kind;
use crate::reader::{Outcome, Reader};
use crate::report::{Finding, Layer};

type Explain = fn(&Value, &[Value], &str) -> String;

/// Words in the scheduler's message, what they mean for this Pod, and the next command.
#[rustfmt::skip]
const OBSTACLES: &[(&str, Explain, &str)] = &[
    ("Insufficient ", requests, "kubectl describe nodes"),
    ("untolerated taint", taints, "kubectl get nodes -o custom-columns=NAME:.metadata.name,TAINTS:.spec.taints"),
    ("Pod's node affinity", labels, "kubectl get nodes --show-labels"),
    ("were unschedulable", cordons, "kubectl get nodes"),
    ("free ports", host_ports, "kubectl get pods -A -o wide"),
];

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
        let cause = format!("Pod {name} is held back by the scheduling gate {gates}");
        return Ok(Some(
            Finding::new(Layer::Scheduler, cause, describe).condition(Some(condition)),
        ));
    }
    // Its last message may be out of date.
    if let Ok(Some(finding)) = cluster::stopped(reader, cluster::SCHEDULER) {
        return Ok(Some(finding.condition(Some(condition))));
    }
    let message = condition.text("message");
    let reasons = message
        .split_once("available: ")
        .map_or(message, |one| one.1);
    let reasons = reasons
        .split(". ")
        .next()
        .unwrap_or(reasons)
        .trim_end_matches('.');
    let nodes = reader.list_detail(Kind::Node, "");
    let obstacles = OBSTACLES.iter().filter(|row| reasons.contains(row.0));
    let mut cause = format!("No node can take Pod {name}: {reasons}");
    for (_, explain, _) in obstacles.clone() {
        match explain(pod, nodes, reasons) {
            detail if detail.is_empty() => {}
            detail => cause += &format!("; {detail}"),
        }
    }
    let next = obstacles
        .map(|row| row.2.to_owned())
        .next()
        .unwrap_or(describe);
    let mut finding = Finding::new(Layer::Scheduler, cause, next).condition(Some(condition));
    let is_sick = |node: &&Value| !node.is_ready() || node.holds("DiskPressure").is_some();
    if reasons.contains("taint")
        && let Some(sick) = nodes.iter().find(is_sick)
    {
        finding.next = format!("sampan why node/{}", sick.name());
        let disk = sick
            .is_ready()
            .then(|| node::disk_full(reader, sick).ok()?)
            .flatten();
        finding.evidence.extend(disk.map(|disk| disk.cause));
    }
    Ok(Some(finding))
}

pub(super) fn unattended(reader: &Reader<'_>, pod: &Value) -> Outcome {
    if !is_unscheduled(pod) {
        return Ok(None);
    }
    let (name, scheduler) = (pod.name(), pod.text("spec.schedulerName"));
    let age = reader
        .age(pod, "metadata.creationTimestamp")
        .unwrap_or_default();
    let finding = if !["", "default-scheduler"].contains(&scheduler) {
        let cause =
            format!("Pod {name} asks for the scheduler {scheduler}, which has not looked at it");
        Finding::new(Layer::Scheduler, cause, kubectl("describe", Kind::Pod, pod))
    } else {
        cluster::missing(reader, cluster::SCHEDULER).unwrap_or_else(|| {
            let cause = format!("The scheduler has not looked at Pod {name} yet");
            Finding::new(
                Layer::Scheduler,
                cause,
                "sudo sampan status   # on the leading server",
            )
        })
    };
    Ok(Some(finding.with(format!(
        "Pod {name} has had no node and no PodScheduled condition for {age} s"
    ))))
}

fn requests(pod: &Value, nodes: &[Value], reasons: &str) -> String {
    let resources = reasons
        .split(", ")
        .filter_map(|one| Some(one.split_once("Insufficient ")?.1));
    let explain = |resource: &str| {
        let amount = |list: &Value| list[resource].as_str()?.parse::<Quantity>().ok();
        let request = |one: &Value| amount(one.at("resources.requests"));
        let sum = pod
            .list("spec.containers")
            .iter()
            .filter_map(request)
            .reduce(|a, b| a + b);
        let init = pod
            .list("spec.initContainers")
            .iter()
            .filter_map(request)
            .max();
        let wanted = request(&pod["spec"]).or(sum.max(init))?;
        let largest = nodes
            .iter()
            .filter_map(|node| amount(node.at("status.allocatable")))
            .max();
        Some(match largest {
            Some(largest) if largest < wanted => {
                format!("it requests {wanted} {resource}, and the largest node has {largest}")
            }
            _ => format!("it requests {wanted} {resource}"),
        })
    };
    resources.filter_map(explain).collect::<Vec<_>>().join("; ")
}

fn tolerates(pod: &Value, taint: &Value) -> bool {
    pod.list("spec.tolerations").iter().any(|one| {
        let agrees = |field: &str| one.text(field).is_empty() || one[field] == taint[field];
        let has_value = one["operator"] == "Exists" || one.text("value") == taint.text("value");
        agrees("key") && agrees("effect") && has_value
    })
}

fn taints(pod: &Value, nodes: &[Value], _: &str) -> String {
    let all = nodes.iter().flat_map(|node| {
        node.list("spec.taints")
            .iter()
            .map(move |taint| (node, taint))
    });
    let all: Vec<String> = all
        .filter(|(_, taint)| taint["effect"] != "PreferNoSchedule" && !tolerates(pod, taint))
        .map(|(node, taint)| {
            let value = taint["value"].as_str().map(|value| format!("={value}"));
            let (key, effect) = (taint.text("key"), taint.text("effect"));
            format!(
                "{key}{}:{effect} on {}",
                value.unwrap_or_default(),
                node.name()
            )
        })
        .collect();
    match all.is_empty() {
        true => String::new(),
        false => format!("it does not tolerate {}", join(all)),
    }
}

/// The nodeSelector and required node affinity of a Pod or template.
pub(super) fn wanted_labels(pod: &Value) -> Vec<String> {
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

fn labels(pod: &Value, _: &[Value], _: &str) -> String {
    match wanted_labels(pod) {
        wanted if wanted.is_empty() => String::new(),
        wanted => format!("it needs the node label {}", join(wanted)),
    }
}

fn cordons(_: &Value, nodes: &[Value], _: &str) -> String {
    let cordoned = nodes
        .iter()
        .filter(|node| node.at("spec.unschedulable") == true);
    match nodes {
        [] => "they are cordoned".to_owned(),
        _ => format!("cordoned: {}", join(cordoned.map(Json::name))),
    }
}

fn host_ports(pod: &Value, _: &[Value], _: &str) -> String {
    let ports = pod
        .list("spec.containers")
        .iter()
        .flat_map(|one| one.list("ports"));
    let ports = ports.filter_map(|port| port["hostPort"].as_i64());
    format!("another Pod holds its hostPort {}", join(ports))
}
