//! The pods on nodes by what other pods see of them. Most come from a few templates, and what one of those means to a pod
//! that looks for a node, all of them mean.

use std::collections::{BTreeMap, HashMap};
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use crate::pod_info::{Affinity, PodInfo};
use crate::selector::Labels;

/// Stands for all pods that differ from it in nothing that matters to other pods but their node.
#[derive(Debug, Clone)]
struct Sample(Arc<PodInfo>);

impl Sample {
    fn traits(&self) -> (&str, &Labels, bool, [&Affinity; 2]) {
        let pod = &*self.0;
        let affinities = [&pod.affinity, &pod.anti_affinity];
        (&pod.namespace, &pod.labels, pod.terminating, affinities)
    }
}

impl PartialEq for Sample {
    fn eq(&self, other: &Self) -> bool {
        self.traits() == other.traits()
    }
}

impl Eq for Sample {}

impl Hash for Sample {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (&self.0.namespace, &self.0.labels).hash(state);
    }
}

/// How many pods of a group sit on each node that has any, by its place in the snapshot.
pub type Seats = BTreeMap<usize, i64>;

#[derive(Debug, Clone, Default)]
pub struct Groups(HashMap<Sample, Seats>);

impl Groups {
    pub fn add(&mut self, pod: &Arc<PodInfo>, place: usize) {
        let seats = self.0.entry(Sample(pod.clone())).or_default();
        *seats.entry(place).or_default() += 1;
    }

    pub fn remove(&mut self, pod: &Arc<PodInfo>, place: usize) {
        let sample = Sample(pod.clone());
        let Some(seats) = self.0.get_mut(&sample) else {
            return;
        };
        if let Some(count) = seats.get_mut(&place) {
            *count -= 1;
            if *count == 0 {
                seats.remove(&place);
            }
        }
        if seats.is_empty() {
            self.0.remove(&sample);
        }
    }

    /// One pod of each group, and where all of them are.
    pub fn iter(&self) -> impl Iterator<Item = (&PodInfo, &Seats)> {
        self.0.iter().map(|(sample, seats)| (&*sample.0, seats))
    }
}
