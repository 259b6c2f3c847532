//! Enforces CSI drivers' per-node volume limits, and their `preventPodSchedulingIfMissing`.

use super::{Cycle, Event, Plugin, Prepared, Reason, Reasons, Verdict};
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;
use sampan_reasons::scheduling::Rejection;

pub const PLUGIN: Plugin = Plugin {
    name: "NodeVolumeLimits",
    weight: 0,
    filter: Some(filter),
    score: None,
    wakes,
};

fn filter(cycle: Cycle<'_>) -> Prepared<'_> {
    let pod = cycle.pod;
    let volumes = cycle.snapshot.volumes();
    let wanted = volumes.attachable(&pod.namespace, &pod.claims);
    if wanted.is_empty() || !volumes.has_limits() {
        return Prepared::Skip;
    }
    Prepared::Filter(Box::new(move |node| {
        if let Some(driver) = volumes.missing_driver(node, &wanted) {
            let reason = format!("{driver} CSI driver is not installed on the node");
            return Verdict::Unresolvable(Reasons::One(Reason::Other(reason.into())));
        }
        Verdict::rejected_unless(
            volumes.fits_limits(node, &wanted),
            Rejection::VolumeCount.text(),
        )
    }))
}

fn wakes(pod: &PodInfo, event: &Event<'_>, _: &Snapshot) -> bool {
    match event {
        Event::NodeAdded(_) | Event::VolumesChanged => true,
        Event::PodRemoved(gone) => !gone.claims.is_empty(),
        Event::ClaimChanged(claim) => pod.uses_claim(claim),
        _ => false,
    }
}
