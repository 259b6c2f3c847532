//! Filters nodes by the devices that the pod's claims and extended resources need. Unallocated claims are allocated on the chosen node.

use std::sync::Arc;

use sampan_api::devices::extended_claim_name;

use super::{Cycle, Event, Normalize, Plugin, Prepared, Reason, Reasons, Scorer, Verdict};
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;

pub const NAME: &str = "DynamicResources";

pub const PLUGIN: Plugin = Plugin {
    name: NAME,
    weight: 2,
    filter: Some(filter),
    score: Some(score),
    wakes,
};

fn filter(cycle: Cycle<'_>) -> Prepared<'_> {
    if !cycle.pod.may_need_devices() {
        return Prepared::Skip;
    }
    match cycle.snapshot.devices().needs(cycle.pod) {
        Err(reason) => Prepared::Reject(Reason::Other(reason)),
        Ok(needs) => Prepared::Filter(Box::new(move |node| match needs.check(node) {
            Ok(()) => Verdict::Fits,
            Err(reason) => refuse(reason),
        })),
    }
}

fn refuse(reason: Arc<str>) -> Verdict {
    Verdict::Unresolvable(Reasons::One(Reason::Other(reason)))
}

fn score<'a>(cycle: Cycle<'a>, _: &[usize]) -> Option<Scorer<'a>> {
    if cycle.pod.pending.devices.is_empty() {
        return None;
    }
    let needs = cycle.snapshot.devices().needs(cycle.pod).ok()?;
    needs.has_preferences().then(|| Scorer {
        raw: Box::new(move |node| needs.preference(node)),
        normalize: Normalize::ToMax,
    })
}

fn wakes(pod: &PodInfo, event: &Event<'_>, _: &Snapshot) -> bool {
    match event {
        Event::DevicesChanged | Event::NodeAdded(_) | Event::NodeChanged { .. } => true,
        Event::DeviceClaimChanged(claim) => {
            pod.namespace == claim.namespace
                && (pod
                    .pending
                    .devices
                    .iter()
                    .any(|used| used.name == claim.name)
                    || claim.name == extended_claim_name(&pod.name, &pod.uid))
        }
        _ => false,
    }
}
