//! Groups the scheduled pods that are equivalent for affinity and topology spread. Most pods come from a few templates,
//! so each group is evaluated once. Groups are indexed by their labels and by the labels that their affinity terms
//! select, so a scheduling cycle visits only the relevant ones.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use crate::pod_info::{Affinity, PodInfo};
use crate::selector::{Labels, Selector};

/// Represents all pods that are equivalent to it, apart from their node.
#[derive(Debug, Clone)]
struct GroupKey(Arc<PodInfo>);

impl GroupKey {
    fn traits(&self) -> (&str, &Labels, bool, [&Affinity; 2]) {
        let pod = &*self.0;
        let affinities = [&pod.affinity, &pod.anti_affinity];
        (&pod.namespace, &pod.labels, pod.terminating, affinities)
    }
}

impl PartialEq for GroupKey {
    fn eq(&self, other: &Self) -> bool {
        self.traits() == other.traits()
    }
}

impl Eq for GroupKey {}

impl Hash for GroupKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (&self.0.namespace, &self.0.labels).hash(state);
    }
}

/// A group's pod count on each node that has any, by node index.
pub type CountsByNode = BTreeMap<usize, i64>;

/// The hash of a label; `None` matches every pod. A collision only adds groups to check.
type LabelHash = Option<u64>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum GroupIndexKey {
    Has(LabelHash),
    Seeks(LabelHash),
}

#[derive(Debug, Clone, Default)]
pub struct Groups {
    numbers: HashMap<GroupKey, u64>,
    groups: BTreeMap<u64, (Arc<PodInfo>, CountsByNode)>,
    index: BTreeSet<(GroupIndexKey, u64)>,
    last_number: u64,
}

impl Groups {
    pub fn add(&mut self, pod: &Arc<PodInfo>, place: usize) {
        let number = *self
            .numbers
            .entry(GroupKey(pod.clone()))
            .or_insert_with(|| {
                self.last_number += 1;
                self.index
                    .extend(headings(pod).map(|heading| (heading, self.last_number)));
                self.last_number
            });
        let (_, seats) = self
            .groups
            .entry(number)
            .or_insert_with(|| (pod.clone(), CountsByNode::new()));
        *seats.entry(place).or_default() += 1;
    }

    pub fn remove(&mut self, pod: &Arc<PodInfo>, place: usize) {
        let sample = GroupKey(pod.clone());
        let Some(&number) = self.numbers.get(&sample) else {
            return;
        };
        let Some((_, seats)) = self.groups.get_mut(&number) else {
            return;
        };
        if let Some(count) = seats.get_mut(&place) {
            *count -= 1;
            if *count == 0 {
                seats.remove(&place);
            }
        }
        if seats.is_empty() {
            self.numbers.remove(&sample);
            self.groups.remove(&number);
            for heading in headings(pod) {
                self.index.remove(&(heading, number));
            }
        }
    }

    /// A superset of the groups that the selector matches: one pod of each, and the group's counts per node.
    pub fn maybe_selected(&self, selector: &Selector) -> Vec<(&PodInfo, &CountsByNode)> {
        self.under(sought_by(selector).into_iter().map(GroupIndexKey::Has))
    }

    /// A superset of the groups that the pod's affinity terms match, or whose terms match the pod.
    pub fn maybe_related(&self, pod: &PodInfo) -> Vec<(&PodInfo, &CountsByNode)> {
        self.under(headings(pod).map(|heading| match heading {
            GroupIndexKey::Has(mark) => GroupIndexKey::Seeks(mark),
            GroupIndexKey::Seeks(mark) => GroupIndexKey::Has(mark),
        }))
    }

    fn under(
        &self,
        headings: impl Iterator<Item = GroupIndexKey>,
    ) -> Vec<(&PodInfo, &CountsByNode)> {
        let filed =
            headings.flat_map(|heading| self.index.range((heading, 0)..=(heading, u64::MAX)));
        let numbers: BTreeSet<u64> = filed.map(|(_, number)| *number).collect();
        let groups = numbers.iter().filter_map(|number| self.groups.get(number));
        groups.map(|(pod, seats)| (&**pod, seats)).collect()
    }

    #[cfg(test)]
    pub fn sizes(&self) -> [usize; 3] {
        [self.numbers.len(), self.groups.len(), self.index.len()]
    }
}

fn headings(pod: &PodInfo) -> impl Iterator<Item = GroupIndexKey> {
    let has = pod
        .labels
        .iter()
        .map(|(key, value)| mark(key, value))
        .chain([None]);
    let terms = pod.affinity.terms().chain(pod.anti_affinity.terms());
    let seeks = terms.flat_map(|term| sought_by(&term.selector));
    has.map(GroupIndexKey::Has)
        .chain(seeks.map(GroupIndexKey::Seeks))
}

/// Every pod that the selector matches has one of these labels.
fn sought_by(selector: &Selector) -> Vec<LabelHash> {
    match selector.needed_label() {
        Some((key, values)) => values.iter().map(|value| mark(key, value)).collect(),
        None => vec![None],
    }
}

fn mark(key: &str, value: &str) -> LabelHash {
    let mut hasher = DefaultHasher::new();
    (key, value).hash(&mut hasher);
    Some(hasher.finish())
}
