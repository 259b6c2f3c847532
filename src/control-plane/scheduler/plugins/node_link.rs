//! Keeps pods at home, on the nodes without a `wan` or `metered` link.
//!
//! Every pod prefers home. A pod of a workload that has run there goes to a remote node only if home reaches that node,
//! or the pod asks for it.

use std::collections::BTreeSet;

use super::taint_toleration::tolerates;
use super::{Cycle, Event, MAX_SCORE, Normalize, Plugin, Prepared, Scorer, Verdict};
use crate::node_info::NodeInfo;
use crate::pod_info::{AffinityTerm, PodInfo};
use crate::selector::NodeTerm;
use crate::snapshot::Snapshot;
use crate::volumes::VolumeShortage;

pub const PLUGIN: Plugin = Plugin {
    name: "NodeLink",
    // More than spreading, free resources and cached images together.
    weight: 6,
    filter: Some(filter),
    score: Some(score),
    wakes,
};

const OUT_OF_REACH: &str = "node(s) were at a remote site that the main site cannot reach \
    (the workload ran at the main site; to let it go give it a node selector for the site \
    or give all nodes of the main site the taint node-role.kubernetes.io/control-plane:NoSchedule)";

/// The taints that reserve a node for the control plane. Any other may be there only for maintenance.
const CONTROL_PLANE_TAINTS: [&str; 3] = [
    "node-role.kubernetes.io/control-plane",
    "node-role.kubernetes.io/master",
    "CriticalAddonsOnly",
];

/// Decides which remote nodes are closed to one pod.
pub struct HomeRule<'a> {
    cycle: Cycle<'a>,
    /// The home nodes that are not reserved for the control plane, whether or not they can take the pod now.
    workers: Vec<&'a NodeInfo>,
}

impl<'a> HomeRule<'a> {
    /// The rule that binds the pod, if its workload has run at home.
    pub(super) fn in_force(cycle: Cycle<'a>) -> Option<Self> {
        let is_own = |plugin: &Plugin| plugin.name == PLUGIN.name;
        let index = super::PLUGINS.iter().position(is_own)?;
        if !cycle.profile.filters(index) || !cycle.snapshot.ran_at_home(cycle.pod.workload?) {
            return None;
        }
        Self::new(cycle)
    }

    /// The rule, whatever the pod's history. `None` without a remote node, or if no worker at home could ever have the
    /// pod's volumes.
    pub fn new(cycle: Cycle<'a>) -> Option<Self> {
        let rule = Self::with_sites(cycle)?;
        let volumes = cycle.snapshot.volumes();
        let needs = volumes.needs(&cycle.pod.namespace, &cycle.pod.claims);
        let needs = needs.unwrap_or_default();
        let has_volumes = |node: &&NodeInfo| {
            let mut bound = needs.nodes.iter();
            bound.all(|nodes| nodes.matches(&node.name, &node.labels))
                && needs.choose(&node.name, &node.labels) != Err(VolumeShortage::Volume)
        };
        rule.workers.iter().any(has_volumes).then_some(rule)
    }

    fn with_sites(cycle: Cycle<'a>) -> Option<Self> {
        if !cycle.nodes().any(|node| node.is_remote) {
            return None;
        }
        let is_worker = |node: &&NodeInfo| !node.is_remote && !is_reserved(node, cycle.pod);
        let workers = cycle.nodes().filter(is_worker).collect();
        Some(Self { cycle, workers })
    }

    pub fn excludes(&self, node: &NodeInfo) -> bool {
        let mut affinity = self.cycle.pod.affinity.terms();
        let mut anti_affinity = self.cycle.pod.anti_affinity.required.iter();
        node.is_remote
            && !self.is_reached(node)
            && !self.is_required(node)
            && !self.is_preferred(node)
            && !affinity.any(|term| self.has_companion(term, node))
            && !anti_affinity.any(|term| self.outgrows_home(term))
    }

    /// Whether the term allows one replica in each domain, all of home's have theirs, and the workload wants more.
    fn outgrows_home(&self, term: &AffinityTerm) -> bool {
        let pod = self.cycle.pod;
        let is_replica = |other: &PodInfo| {
            let namespace_labels = || self.cycle.snapshot.namespace_labels(&other.namespace);
            other.workload == pod.workload
                && !other.terminating
                && term.matches(other, namespace_labels)
        };

        let mut domains = BTreeSet::new();
        let mut taken = BTreeSet::new();
        for worker in &self.workers {
            let Some(domain) = worker.labels.get(&term.topology_key) else {
                return false;
            };
            domains.insert(domain);
            if worker.pods.iter().any(|other| is_replica(other)) {
                taken.insert(domain);
            }
        }
        taken == domains && pod.pending.replicas > domains.len()
    }

    /// Whether the pod network leads to the node from all of home. A node that is down cannot object, but its last
    /// report counts.
    fn is_reached(&self, node: &NodeInfo) -> bool {
        let home = || self.cycle.nodes().filter(|other| !other.is_remote);
        let reaches = |other: &NodeInfo| other.reached.split(' ').any(|name| *name == *node.name);
        home().any(reaches) && home().all(|other| !other.is_ready || reaches(other))
    }

    /// Whether the node selector and the required node affinity rule out home, or single out the node.
    fn is_required(&self, node: &NodeInfo) -> bool {
        let required = &self.cycle.pod.pending.required_nodes;
        let allows = |node: &&NodeInfo| required.matches(&node.name, &node.labels);
        let mut terms = required.terms.iter().flatten();
        !self.workers.iter().any(allows) || terms.any(|term| self.singles_out(term, node))
    }

    /// The same for a term of the preferred node affinity.
    fn is_preferred(&self, node: &NodeInfo) -> bool {
        self.cycle
            .pod
            .pending
            .preferred_nodes
            .iter()
            .any(|(_, term)| {
                let matches = |node: &&NodeInfo| term.matches(&node.name, &node.labels);
                self.singles_out(term, node)
                    || (matches(&node) && !self.workers.iter().any(matches))
            })
    }

    fn singles_out(&self, term: &NodeTerm, node: &NodeInfo) -> bool {
        let at_home = self.workers.iter().map(|worker| &worker.labels);
        term.singles_out(&node.name, &node.labels, at_home)
    }

    /// Whether the term draws the pod to another workload that runs near the node, and not at home.
    fn has_companion(&self, term: &AffinityTerm, node: &NodeInfo) -> bool {
        let Some(domain) = node.labels.get(&term.topology_key) else {
            return false;
        };
        let is_companion = |other: &PodInfo| {
            let namespace_labels = || self.cycle.snapshot.namespace_labels(&other.namespace);
            other.workload != self.cycle.pod.workload && term.matches(other, namespace_labels)
        };
        let hosts = |host: &NodeInfo| host.pods.iter().any(|other| is_companion(other));
        let is_near = |host: &&NodeInfo| host.labels.get(&term.topology_key) == Some(domain);
        self.cycle.nodes().filter(is_near).any(hosts) && !self.workers.iter().copied().any(hosts)
    }
}

fn is_reserved(node: &NodeInfo, pod: &PodInfo) -> bool {
    node.taints.iter().any(|taint| {
        CONTROL_PLANE_TAINTS.contains(&taint.key.as_str())
            && taint.effect != "PreferNoSchedule"
            && !tolerates(&pod.pending.tolerations, taint)
    })
}

fn filter(cycle: Cycle<'_>) -> Prepared<'_> {
    let Some(rule) = HomeRule::in_force(cycle) else {
        return Prepared::Skip;
    };
    Prepared::Filter(Box::new(move |node| {
        Verdict::unresolvable_unless(!rule.excludes(node), OUT_OF_REACH)
    }))
}

fn score<'a>(cycle: Cycle<'a>, _: &[usize]) -> Option<Scorer<'a>> {
    let rule = HomeRule::with_sites(cycle)?;
    let raw = move |node: &NodeInfo| {
        if !node.is_remote || rule.is_preferred(node) {
            MAX_SCORE
        } else {
            0
        }
    };
    Some(Scorer {
        raw: Box::new(raw),
        normalize: Normalize::No,
    })
}

fn wakes(pod: &PodInfo, event: &Event<'_>, _: &Snapshot) -> bool {
    match event {
        Event::NodeAdded(_) | Event::NodeChanged { .. } | Event::NodeRemoved => true,
        Event::PodPlaced(_)
        | Event::PodChanged { .. }
        | Event::PodRemoved(_)
        | Event::NamespaceChanged => pod.has_affinity(),
        Event::ClaimChanged(claim) => pod.uses_claim(claim),
        Event::VolumesChanged => !pod.claims.is_empty(),
        Event::DevicesChanged | Event::DeviceClaimChanged(_) => false,
    }
}
