//! Inter-pod affinity and anti-affinity.

use super::{Cycle, Event, MAX_SCORE, Normalize, Plugin, Prepared, Reasons, Scorer, Verdict};
use crate::node_info::NodeInfo;
use crate::pod_groups::CountsByNode;
use crate::pod_info::{AffinityTerm, PodInfo};
use crate::snapshot::Snapshot;
use crate::topology::Tally;
use sampan_reasons::scheduling::Rejection;

pub const PLUGIN: Plugin = Plugin {
    name: "InterPodAffinity",
    weight: 2,
    filter: Some(filter),
    score: Some(score),
    wakes,
};

const NO_AFFINITY: &str = "node(s) didn't match pod affinity rules";
const ANTI_AFFINITY: &str = Rejection::PodAntiAffinity.text();
const EXISTING_ANTI_AFFINITY: &str = "node(s) didn't satisfy existing pods anti-affinity rules";

/// Counts by topology key, of which there are few, and then by domain.
#[derive(Default)]
struct ByDomain<'a>(Vec<(&'a str, Tally<'a>)>);

impl<'a> ByDomain<'a> {
    fn tally(&mut self, snapshot: &'a Snapshot, key: &'a str) -> &mut Tally<'a> {
        let known = self.0.iter().position(|(known, _)| *known == key);
        let at = known.unwrap_or_else(|| {
            self.0.push((key, Tally::new(snapshot.topology(key))));
            self.0.len() - 1
        });
        &mut self.0[at].1
    }

    fn count(&mut self, snapshot: &'a Snapshot, key: &'a str, seats: &CountsByNode, weight: i64) {
        let tally = self.tally(snapshot, key);
        for (place, number) in seats {
            tally.add(*place, number * weight);
        }
    }

    /// The sum over all domains that the node is in.
    fn around(&self, node: &NodeInfo) -> i64 {
        self.0
            .iter()
            .filter_map(|(_, tally)| tally.at(node.index))
            .sum()
    }
}

/// Counts of the existing pods that affect the incoming pod.
#[derive(Default)]
struct Counts<'a> {
    /// Pods whose anti-affinity matches it.
    shunning: ByDomain<'a>,
    /// Pods that match one of its anti-affinity terms.
    shunned: ByDomain<'a>,
    /// Pods that match all its affinity terms, per term's topology.
    wanted: Vec<Tally<'a>>,
    wanted_anywhere: i64,
    wants_itself: bool,
}

/// The same counts for one node.
#[derive(Default)]
struct Neighbours {
    shunning: i64,
    shunned: i64,
    wanted: i64,
}

fn filter(cycle: Cycle<'_>) -> Prepared<'_> {
    let (pod, snapshot) = (cycle.pod, cycle.snapshot);
    let has_own_terms = !pod.affinity.required.is_empty() || !pod.anti_affinity.required.is_empty();
    // The anti-affinity of nominated pods can reject this pod too.
    let is_needed = has_own_terms || snapshot.has_nominations();
    if !is_needed && !snapshot.has_required_anti_affinity() {
        return Prepared::Skip;
    }
    let counts = Counts::new(cycle);
    if !is_needed && counts.shunning.0.is_empty() {
        return Prepared::Skip;
    }
    Prepared::Filter(Box::new(move |node| {
        let mut more = Neighbours::default();
        if let Some(original) = cycle.original(node) {
            more.count(cycle, node, 1);
            more.count(cycle, original, -1);
        }
        counts.judge(node, &more)
    }))
}

impl<'a> Counts<'a> {
    fn new(cycle: Cycle<'a>) -> Self {
        let (pod, snapshot) = (cycle.pod, cycle.snapshot);
        let required = &pod.affinity.required;
        let tally = |term: &AffinityTerm| Tally::new(snapshot.topology(&term.topology_key));
        let mut counts = Self {
            wanted: required.iter().map(tally).collect(),
            wants_itself: matches_all(required, pod, snapshot),
            ..Self::default()
        };
        for (other, seats) in snapshot.groups().maybe_related(pod) {
            for key in shuns(other, pod, snapshot) {
                counts.shunning.count(snapshot, key, seats, 1);
            }
            for key in shuns(pod, other, snapshot) {
                counts.shunned.count(snapshot, key, seats, 1);
            }
            if matches_all(required, other, snapshot) {
                for tally in &mut counts.wanted {
                    seats
                        .iter()
                        .for_each(|(place, number)| tally.add(*place, *number));
                }
            }
        }
        counts.wanted_anywhere = counts.wanted.iter().map(Tally::sum).sum();
        counts
    }

    /// `more` is the difference between a simulated node and the real one.
    fn judge(&self, node: &NodeInfo, more: &Neighbours) -> Verdict {
        if !self.is_near(node, more.wanted) {
            return Verdict::Unresolvable(Reasons::from(NO_AFFINITY));
        }
        if self.shunned.around(node) + more.shunned > 0 {
            return Verdict::Rejected(Reasons::from(ANTI_AFFINITY));
        }
        Verdict::rejected_unless(
            self.shunning.around(node) + more.shunning == 0,
            EXISTING_ANTI_AFFINITY,
        )
    }

    fn is_near(&self, node: &NodeInfo, more: i64) -> bool {
        // The first pod of a group with affinity to itself must be schedulable somewhere.
        let is_first =
            self.wants_itself && self.wanted_anywhere + more * self.wanted.len() as i64 == 0;
        let mut near = self.wanted.iter().map(|tally| tally.at(node.index));
        near.all(|count| count.is_some_and(|count| is_first || count + more > 0))
    }
}

impl Neighbours {
    fn count(&mut self, cycle: Cycle<'_>, node: &NodeInfo, sign: i64) {
        let (pod, snapshot) = (cycle.pod, cycle.snapshot);
        let here = |key: &str| sign * i64::from(node.labels.contains_key(key));
        for other in &node.pods {
            self.shunning += shuns(other, pod, snapshot).map(here).sum::<i64>();
            self.shunned += shuns(pod, other, snapshot).map(here).sum::<i64>();
            self.wanted += sign * i64::from(matches_all(&pod.affinity.required, other, snapshot));
        }
    }
}

/// The topology keys of the pod's anti-affinity terms that match the other pod.
fn shuns<'a>(
    pod: &'a PodInfo,
    other: &'a PodInfo,
    snapshot: &'a Snapshot,
) -> impl Iterator<Item = &'a str> {
    let terms = pod.anti_affinity.required.iter();
    terms
        .filter(|term| matches(term, other, snapshot))
        .map(|term| &*term.topology_key)
}

fn matches(term: &AffinityTerm, pod: &PodInfo, snapshot: &Snapshot) -> bool {
    term.matches(pod, || snapshot.namespace_labels(&pod.namespace))
}

fn matches_all(terms: &[AffinityTerm], pod: &PodInfo, snapshot: &Snapshot) -> bool {
    !terms.is_empty() && terms.iter().all(|term| matches(term, pod, snapshot))
}

fn score<'a>(cycle: Cycle<'a>, _: &[usize]) -> Option<Scorer<'a>> {
    let pod = cycle.pod;
    let wishes = !pod.affinity.preferred.is_empty() || !pod.anti_affinity.preferred.is_empty();
    if !wishes
        && (cycle.profile.ignores_preferred_terms_of_existing_pods
            || !cycle.snapshot.has_affinity())
    {
        return None;
    }
    let mut scores = ByDomain::default();
    for (other, seats) in cycle.snapshot.groups().maybe_related(pod) {
        for (key, weight) in wishes_between(cycle, other) {
            scores.count(cycle.snapshot, key, seats, weight);
        }
    }
    if scores.0.is_empty() {
        return None;
    }
    Some(Scorer {
        raw: Box::new(move |node| scores.around(node)),
        normalize: Normalize::With(normalize),
    })
}

/// The topology keys and weights of the terms that match between the incoming pod and an existing one.
fn wishes_between<'a>(cycle: Cycle<'a>, other: &'a PodInfo) -> Vec<(&'a str, i64)> {
    let (pod, snapshot) = (cycle.pod, cycle.snapshot);
    let mut all = Vec::new();
    let wishes = [
        (&pod.affinity.preferred, other, 1),
        (&pod.anti_affinity.preferred, other, -1),
        (&other.affinity.preferred, pod, 1),
        (&other.anti_affinity.preferred, pod, -1),
    ];
    for (terms, target, sign) in wishes {
        for (weight, term) in terms {
            if matches(term, target, snapshot) {
                all.push((&*term.topology_key, sign * weight));
            }
        }
    }
    for term in &other.affinity.required {
        if matches(term, pod, snapshot) {
            all.push((&*term.topology_key, cycle.profile.hard_pod_affinity_weight));
        }
    }
    all
}

fn normalize(scores: &mut [i64]) {
    let (least, most) = (
        scores.iter().copied().min().unwrap_or(0),
        scores.iter().copied().max().unwrap_or(0),
    );
    for score in scores {
        *score = if most > least {
            (MAX_SCORE as f64 * ((*score - least) as f64 / (most - least) as f64)) as i64
        } else {
            0
        };
    }
}

fn wakes(pod: &PodInfo, event: &Event<'_>, snapshot: &Snapshot) -> bool {
    let wanted = |other: &PodInfo| {
        pod.affinity
            .required
            .iter()
            .any(|term| matches(term, other, snapshot))
    };
    let shunned = |other: &PodInfo| {
        let mut keys = shuns(pod, other, snapshot).chain(shuns(other, pod, snapshot));
        keys.next().is_some()
    };
    match event {
        Event::NodeAdded(_) | Event::NodeRemoved | Event::NamespaceChanged => true,
        Event::ClaimChanged(_)
        | Event::VolumesChanged
        | Event::DevicesChanged
        | Event::DeviceClaimChanged(_) => false,
        Event::NodeChanged { old, new } => old.labels != new.labels,
        Event::PodPlaced(other) => wanted(other),
        // Once the last pod that its affinity matches is gone, it may be the first of its group.
        Event::PodRemoved(other) => shunned(other) || wanted(other),
        Event::PodChanged { old, new } => {
            old.labels != new.labels && (wanted(new) || wanted(old) || shunned(old))
        }
    }
}
