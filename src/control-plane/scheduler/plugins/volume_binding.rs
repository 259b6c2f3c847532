//! Filters nodes by access to the pod's volumes, which must be bound. `WaitForFirstConsumer` claims are bound for the
//! chosen node.

use super::{Cycle, Event, Plugin, Prepared, Reason, Reasons, Verdict};
use crate::node_info::NodeInfo;
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;
use crate::volumes::{VolumeNeeds, VolumeShortage};
use sampan_reasons::scheduling::Rejection;

const NO_VOLUME: &str = Rejection::NoVolume.text();
const OUT_OF_REACH: &str = Rejection::VolumeAffinity.text();
const NO_SPACE: &str = Rejection::NoStorage.text();
const MISSING: &str = Rejection::VolumeMissing.text();

pub const PLUGIN: Plugin = Plugin {
    name: "VolumeBinding",
    weight: 0,
    filter: Some(filter),
    score: None,
    wakes,
};

fn filter(cycle: Cycle<'_>) -> Prepared<'_> {
    let pod = cycle.pod;
    if pod.claims.is_empty() {
        return Prepared::Skip;
    }
    match cycle.snapshot.volumes().needs(&pod.namespace, &pod.claims) {
        Err(reason) => Prepared::Reject(Reason::Other(reason)),
        Ok(needs) => Prepared::Filter(Box::new(move |node| judge(&needs, node))),
    }
}

fn judge(needs: &VolumeNeeds<'_>, node: &NodeInfo) -> Verdict {
    let reachable =
        |nodes: &&crate::selector::RequiredNodes| nodes.matches(&node.name, &node.labels);
    let lack = needs.choose(&node.name, &node.labels).err();
    let reasons: Vec<Reason> = [
        (!needs.nodes.iter().all(reachable), OUT_OF_REACH),
        (lack == Some(VolumeShortage::Volume), NO_VOLUME),
        (lack == Some(VolumeShortage::Space), NO_SPACE),
        (needs.missing, MISSING),
    ]
    .into_iter()
    .filter(|(holds, _)| *holds)
    .map(|(_, reason)| Reason::Text(reason))
    .collect();
    match reasons.is_empty() {
        true => Verdict::Fits,
        false => Verdict::Unresolvable(Reasons::Many(reasons)),
    }
}

fn wakes(pod: &PodInfo, event: &Event<'_>, _: &Snapshot) -> bool {
    match event {
        Event::ClaimChanged(claim) => pod.uses_claim(claim),
        Event::VolumesChanged | Event::NodeAdded(_) => true,
        Event::NodeChanged { old, new } => old.labels != new.labels,
        _ => false,
    }
}
