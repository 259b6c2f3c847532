//! Filters nodes by free resources, and by default prefers the least allocated.

use std::sync::Arc;

use super::{Cycle, Event, Normalize, Plugin, Prepared, Reason, Reasons, Scorer, Verdict};
use crate::devices::Devices;
use crate::node_info::NodeInfo;
use crate::pod_info::PodInfo;
use crate::profile::Strategy;
use crate::snapshot::Snapshot;
use sampan_reasons::scheduling::Rejection;

pub const PLUGIN: Plugin = Plugin {
    name: "NodeResourcesFit",
    weight: 1,
    filter: Some(filter),
    score: Some(score),
    wakes,
};

fn filter(cycle: Cycle<'_>) -> Prepared<'_> {
    let pod = cycle.pod;
    let devices = cycle.snapshot.devices();
    Prepared::Filter(Box::new(move |node| {
        if fits(pod, node, devices) {
            return Verdict::Fits;
        }
        explain(pod, node, devices)
    }))
}

fn fits(pod: &PodInfo, node: &NodeInfo, devices: &Devices) -> bool {
    let wanted = &pod.requests.exact;
    let (has, used) = (&node.allocatable, &node.requested);
    let enough = |wanted: i64, has: i64, used: i64| wanted <= 0 || wanted <= has - used;
    pods_on(node) < node.allowed_pods
        && enough(wanted.milli_cpu, has.milli_cpu, used.milli_cpu)
        && enough(wanted.memory, has.memory, used.memory)
        && enough(
            wanted.ephemeral_storage,
            has.ephemeral_storage,
            used.ephemeral_storage,
        )
        && wanted.scalars.iter().all(|(name, amount)| {
            enough(*amount, has.scalar(name), used.scalar(name))
                || is_backed_by_dra(name, node, devices)
        })
}

/// Whether the `DynamicResources` plugin decides on this resource, because the node itself has none of it.
fn is_backed_by_dra(resource: &str, node: &NodeInfo, devices: &Devices) -> bool {
    node.allocatable.scalar(resource) == 0 && devices.class_for(resource).is_some()
}

fn pods_on(node: &NodeInfo) -> i64 {
    i64::try_from(node.pods.len()).unwrap_or(i64::MAX)
}

/// Lists the insufficient resources, and decides whether preemption could help.
fn explain(pod: &PodInfo, node: &NodeInfo, devices: &Devices) -> Verdict {
    let wanted = &pod.requests.exact;
    let (has, used) = (&node.allocatable, &node.requested);
    let mut reasons = Vec::new();
    let mut unresolvable = false;
    if pods_on(node) >= node.allowed_pods {
        reasons.push(Reason::Text("Too many pods"));
    }
    let fixed = [
        (
            const { Rejection::Insufficient("cpu").text() },
            wanted.milli_cpu,
            has.milli_cpu,
            used.milli_cpu,
        ),
        (
            const { Rejection::Insufficient("memory").text() },
            wanted.memory,
            has.memory,
            used.memory,
        ),
        (
            const { Rejection::Insufficient("ephemeral-storage").text() },
            wanted.ephemeral_storage,
            has.ephemeral_storage,
            used.ephemeral_storage,
        ),
    ];
    for (text, wanted, has, used) in fixed {
        if wanted > 0 && wanted > has - used {
            reasons.push(Reason::Text(text));
            unresolvable |= wanted > has;
        }
    }
    for (name, wanted) in &wanted.scalars {
        let has = has.scalar(name);
        if *wanted > 0
            && *wanted > has - used.scalar(name)
            && !is_backed_by_dra(name, node, devices)
        {
            reasons.push(Reason::Insufficient(Arc::clone(name)));
            unresolvable |= *wanted > has;
        }
    }
    let reasons = Reasons::Many(reasons);
    if unresolvable {
        Verdict::Unresolvable(reasons)
    } else {
        Verdict::Rejected(reasons)
    }
}

/// How well the pod fits: by default, the more CPU and memory is left, the better.
fn score<'a>(cycle: Cycle<'a>, _: &[usize]) -> Option<Scorer<'a>> {
    let wanted = &cycle.pod.requests.for_scoring;
    let fit = &cycle.profile.fit;
    let resources: Vec<_> = fit
        .resources
        .iter()
        .filter_map(|(name, weight)| Some((wanted.scored(name)?, *weight)))
        .collect();
    // With `RequestedToCapacityRatio`, upstream rounds and omits resources that score zero.
    let is_shaped = matches!(fit.strategy, Strategy::RequestedToCapacityRatio(_));
    let raw = move |node: &NodeInfo| {
        let (mut sum, mut weights) = (0, 0);
        for &((name, asked), weight) in &resources {
            let capacity = node.allocatable.amount(name);
            if capacity == 0 {
                continue;
            }
            let used = node.requested_for_scoring.amount(name) + asked;
            let score = fit.strategy.score(used, capacity);
            if score > 0 || !is_shaped {
                sum += score * weight;
                weights += weight;
            }
        }
        let half = if is_shaped { weights / 2 } else { 0 };
        if weights == 0 {
            0
        } else {
            (sum + half) / weights
        }
    };
    Some(Scorer {
        raw: Box::new(raw),
        normalize: Normalize::No,
    })
}

fn wakes(pod: &PodInfo, event: &Event<'_>, snapshot: &Snapshot) -> bool {
    let devices = snapshot.devices();
    match event {
        Event::NodeAdded(node) => fits(pod, node, devices),
        Event::NodeChanged { old, new } => {
            (old.allocatable != new.allocatable || old.allowed_pods != new.allowed_pods)
                && fits(pod, new, devices)
        }
        Event::DevicesChanged => pod
            .pending
            .extended_resources
            .iter()
            .any(|resource| devices.class_for(&resource.name).is_some()),
        Event::PodRemoved(_) => true,
        Event::PodChanged { old, new } => old.requests != new.requests,
        _ => false,
    }
}
