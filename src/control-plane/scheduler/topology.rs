//! Numbers the topology domains: spreading and affinity need the domain of every node for every pod, without comparing
//! or hashing strings.
//!
//! A [`Topology`] is computed when a pod first uses its key, and cached until a node is added, removed or changes that
//! label. Keys that no node has use no memory, whatever pods request.

use std::collections::HashMap;
use std::sync::OnceLock;

use crate::node_info::NodeInfo;
use crate::selector::Labels;

/// How one label divides the nodes into domains, which are numbered from zero.
#[derive(Debug, Clone)]
pub struct Topology {
    /// By node index.
    domain_of: Vec<Option<u32>>,
    domains: usize,
}

/// The topology of a label that no node has.
static NOWHERE: Topology = Topology {
    domain_of: Vec::new(),
    domains: 0,
};

impl Topology {
    fn new(key: &str, nodes: &[NodeInfo]) -> Self {
        let mut numbers: HashMap<&str, usize> = HashMap::new();
        let domain_of = nodes.iter().map(|node| {
            let next = numbers.len();
            u32::try_from(*numbers.entry(node.labels.get(key)?).or_insert(next)).ok()
        });
        Self {
            domain_of: domain_of.collect(),
            domains: numbers.len(),
        }
    }

    /// `None` if the node at this index lacks the label.
    #[inline]
    pub fn domain(&self, place: usize) -> Option<usize> {
        Some((*self.domain_of.get(place)?)? as usize)
    }

    pub fn domains(&self) -> usize {
        self.domains
    }
}

/// A count for each domain of a topology, accessed by node index.
pub struct Tally<'a> {
    topology: &'a Topology,
    counts: Vec<i64>,
}

impl<'a> Tally<'a> {
    pub fn new(topology: &'a Topology) -> Self {
        Self {
            topology,
            counts: vec![0; topology.domains],
        }
    }

    /// A node without the label counts nowhere.
    pub fn add(&mut self, place: usize, number: i64) {
        if let Some(domain) = self.topology.domain(place) {
            self.counts[domain] += number;
        }
    }

    #[inline]
    pub fn at(&self, place: usize) -> Option<i64> {
        Some(self.counts[self.topology.domain(place)?])
    }

    pub fn sum(&self) -> i64 {
        self.counts.iter().sum()
    }
}

/// By the keys of all labels that nodes have.
#[derive(Debug, Clone, Default)]
pub struct Topologies(HashMap<String, Label>);

#[derive(Debug, Clone, Default)]
struct Label {
    /// How many nodes have it.
    nodes: usize,
    topology: OnceLock<Topology>,
}

impl Topologies {
    pub fn get(&self, key: &str, nodes: &[NodeInfo]) -> &Topology {
        match self.0.get(key) {
            Some(label) => label.topology.get_or_init(|| Topology::new(key, nodes)),
            None => &NOWHERE,
        }
    }

    /// Records that the labels at a node index changed; an absent node has no labels.
    pub fn relabel(&mut self, old: &Labels, new: &Labels) {
        for key in differing(new, old) {
            let label = self.0.entry(key.clone()).or_default();
            label.nodes += 1;
            label.topology.take();
        }
        for key in differing(old, new) {
            let Some(label) = self.0.get_mut(key) else {
                continue;
            };
            label.nodes -= 1;
            label.topology.take();
            if label.nodes == 0 {
                self.0.remove(key);
            }
        }
    }

    #[cfg(test)]
    pub fn keys(&self) -> std::collections::BTreeSet<String> {
        self.0.keys().cloned().collect()
    }
}

/// Keys of `these` labels that the `others` lack or have with another value.
fn differing<'a>(these: &'a Labels, others: &'a Labels) -> impl Iterator<Item = &'a String> {
    let differing = these
        .iter()
        .filter(|(key, value)| others.get(*key) != Some(*value));
    differing.map(|(key, _)| key)
}
