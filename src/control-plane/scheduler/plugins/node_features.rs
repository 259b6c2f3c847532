//! Keeps a pod off the nodes whose kubelet lacks a feature that it uses.

use sampan_api::node_features::NodeFeature;
use sampan_reasons::scheduling::MISSING_FEATURE;

use super::{Cycle, Event, Normalize, Plugin, Prepared, Reason, Reasons, Scorer, Verdict};
use crate::node_info::NodeInfo;
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;

pub const PLUGIN: Plugin = Plugin {
    name: "NodeDeclaredFeatures",
    // More than all other plugins together.
    weight: 25,
    filter: Some(filter),
    score: Some(score),
    wakes,
};

/// Preferred but not required: an older kubelet may list these in `allowed-unsafe-sysctls`, which its Node does not show.
const PREFERRED: NodeFeature = NodeFeature::SafeTcpSendSysctls;

fn required(pod: &PodInfo) -> impl Iterator<Item = NodeFeature> {
    pod.pending
        .features
        .iter()
        .filter(|feature| *feature != PREFERRED)
}

fn filter(cycle: Cycle<'_>) -> Prepared<'_> {
    if required(cycle.pod).next().is_none() {
        return Prepared::Skip;
    }
    Prepared::Filter(Box::new(move |node| {
        let reasons: Vec<Reason> = required(cycle.pod)
            .filter(|feature| !node.features.contains(*feature))
            .map(|feature| Reason::Other(MISSING_FEATURE.format([&feature.name()]).into()))
            .collect();
        if reasons.is_empty() {
            Verdict::Fits
        } else {
            Verdict::Unresolvable(Reasons::Many(reasons))
        }
    }))
}

fn score<'a>(cycle: Cycle<'a>, _: &[usize]) -> Option<Scorer<'a>> {
    cycle
        .pod
        .pending
        .features
        .contains(PREFERRED)
        .then(|| Scorer {
            raw: Box::new(|node: &NodeInfo| i64::from(node.features.contains(PREFERRED))),
            normalize: Normalize::ToMax,
        })
}

fn wakes(pod: &PodInfo, event: &Event<'_>, _: &Snapshot) -> bool {
    event.node_newly(|node| required(pod).all(|feature| node.features.contains(feature)))
}
