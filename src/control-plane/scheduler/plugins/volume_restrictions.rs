//! Enforces the `ReadWriteOncePod` access mode.

use super::{Cycle, Event, Plugin, Prepared, Verdict};
use crate::node_info::NodeInfo;
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;
use sampan_reasons::scheduling::Rejection;

pub const PLUGIN: Plugin = Plugin {
    name: "VolumeRestrictions",
    weight: 0,
    filter: Some(filter),
    score: None,
    wakes,
};

const IN_USE: &str = Rejection::VolumeInUse.text();

fn filter(cycle: Cycle<'_>) -> Prepared<'_> {
    let pod = cycle.pod;
    let volumes = cycle.snapshot.volumes();
    let claims = pod.claims.iter().map(|claim| claim.name.as_str());
    let exclusive: Vec<&str> = claims
        .filter(|name| volumes.is_for_one_pod(&pod.namespace, name))
        .collect();
    if exclusive.is_empty() {
        return Prepared::Skip;
    }
    let users = move |node: &NodeInfo| {
        let same = node.pods.iter().filter(|other| {
            let mut claims = other.claims.iter();
            other.namespace == pod.namespace
                && claims.any(|claim| exclusive.contains(&claim.name.as_str()))
        });
        same.count()
    };
    let everywhere: usize = cycle.nodes().map(&users).sum();
    // A pod that uses the claim on any node excludes this pod from every node.
    Prepared::Filter(Box::new(move |node| {
        let left = match cycle.original(node) {
            Some(original) => everywhere + users(node) - users(original),
            None => everywhere,
        };
        Verdict::rejected_unless(left == 0, IN_USE)
    }))
}

fn wakes(pod: &PodInfo, event: &Event<'_>, _: &Snapshot) -> bool {
    match event {
        Event::PodRemoved(gone) => gone.shares_claim_with(pod),
        Event::ClaimChanged(claim) => pod.uses_claim(claim),
        _ => false,
    }
}
