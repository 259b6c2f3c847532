//! Restricts a pod to the zone and region in its volumes' labels.

use super::{Cycle, Event, Plugin, Prepared, Verdict};
use crate::node_info::NodeInfo;
use crate::pod_info::PodInfo;
use crate::selector::Labels;
use crate::snapshot::Snapshot;
use sampan_reasons::scheduling::Rejection;

pub const PLUGIN: Plugin = Plugin {
    name: "VolumeZone",
    weight: 0,
    filter: Some(filter),
    score: None,
    wakes,
};

/// The legacy labels and their current names.
const KEYS: [(&str, &str); 2] = [
    (
        "failure-domain.beta.kubernetes.io/zone",
        "topology.kubernetes.io/zone",
    ),
    (
        "failure-domain.beta.kubernetes.io/region",
        "topology.kubernetes.io/region",
    ),
];
/// Separates the zones of a multi-zone volume.
const SEPARATOR: &str = "__";

fn filter(cycle: Cycle<'_>) -> Prepared<'_> {
    let (pod, volumes) = (cycle.pod, cycle.snapshot.volumes());
    let places: Vec<(&str, &str, &str)> = volumes
        .labels_of_bound(&pod.namespace, &pod.claims)
        .flat_map(places_of)
        .collect();
    if places.is_empty() {
        return Prepared::Skip;
    }
    Prepared::Filter(Box::new(move |node| {
        let fits = !has_place(node) || places.iter().all(|place| is_in(node, *place));
        Verdict::unresolvable_unless(fits, Rejection::VolumeZone.text())
    }))
}

/// A volume's topology labels, each with its current name and its value.
fn places_of(labels: &Labels) -> impl Iterator<Item = (&'static str, &'static str, &str)> {
    let keys = KEYS
        .iter()
        .flat_map(|(old, new)| [(*old, *new), (*new, *new)]);
    keys.filter_map(|(key, newer)| Some((key, newer, labels.get(key)?.as_str())))
}

/// In a cluster of one zone nodes need no such labels.
fn has_place(node: &NodeInfo) -> bool {
    let mut keys = KEYS.iter().flat_map(|(old, new)| [*old, *new]);
    keys.any(|key| node.labels.contains_key(key))
}

fn is_in(node: &NodeInfo, (key, newer, zones): (&str, &str, &str)) -> bool {
    let place = node.labels.get(key).or_else(|| node.labels.get(newer));
    place.is_some_and(|place| zones.split(SEPARATOR).any(|zone| zone.trim() == place))
}

fn wakes(pod: &PodInfo, event: &Event<'_>, _: &Snapshot) -> bool {
    match event {
        Event::NodeAdded(_) | Event::VolumesChanged => true,
        Event::NodeChanged { old, new } => old.labels != new.labels,
        Event::ClaimChanged(claim) => pod.uses_claim(claim),
        _ => false,
    }
}
