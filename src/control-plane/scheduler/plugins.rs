//! Scheduler plugins: each filters or scores nodes for a pod, and declares which events can change its result.
//!
//! A plugin is a submodule and an entry in [`PLUGINS`]. Order matters: the first plugin that rejects a node provides
//! the reason that users see.

mod balanced_allocation;
pub mod dynamic_resources;
mod image_locality;
mod inter_pod_affinity;
mod node_affinity;
mod node_features;
mod node_link;
mod node_name;
mod node_ports;
mod node_resources;
mod node_unschedulable;
mod taint_toleration;
mod topology_spread;
mod volume_binding;
mod volume_limits;
mod volume_restrictions;
mod volume_zone;

pub use node_link::HomeRule;
pub use taint_toleration::tolerates;

use std::fmt;
use std::sync::Arc;

use sampan_client::ObjectKey;
use sampan_reasons::scheduling::INSUFFICIENT;

use crate::node_info::NodeInfo;
use crate::pod_info::PodInfo;
use crate::profile::Profile;
use crate::selector::Selector;
use crate::snapshot::Snapshot;

pub const MAX_SCORE: i64 = 100;

/// All plugins, in execution order.
pub const PLUGINS: &[Plugin] = &[
    node_unschedulable::PLUGIN,
    node_name::PLUGIN,
    taint_toleration::PLUGIN,
    node_affinity::PLUGIN,
    node_ports::PLUGIN,
    node_resources::PLUGIN,
    volume_restrictions::PLUGIN,
    volume_limits::PLUGIN,
    volume_binding::PLUGIN,
    volume_zone::PLUGIN,
    topology_spread::PLUGIN,
    inter_pod_affinity::PLUGIN,
    dynamic_resources::PLUGIN,
    node_features::PLUGIN,
    balanced_allocation::PLUGIN,
    image_locality::PLUGIN,
    node_link::PLUGIN,
];

pub struct Plugin {
    pub name: &'static str,
    /// The weight of its score.
    pub weight: i64,
    pub filter: Option<fn(Cycle<'_>) -> Prepared<'_>>,
    /// Receives the feasible nodes; returns `None` if all score the same.
    pub score: Option<Score>,
    /// Whether a pod that this plugin refused may fit after the event.
    pub wakes: fn(&PodInfo, &Event<'_>, &Snapshot) -> bool,
}

pub type Score = for<'a> fn(Cycle<'a>, &[usize]) -> Option<Scorer<'a>>;

/// One scheduling cycle.
#[derive(Clone, Copy)]
pub struct Cycle<'a> {
    pub pod: &'a PodInfo,
    pub snapshot: &'a Snapshot,
    /// The topology spread selector for a pod without constraints of its own.
    pub default_spread: Option<&'a Selector>,
    pub profile: &'a Profile,
}

impl<'a> Cycle<'a> {
    pub fn nodes(self) -> impl Iterator<Item = &'a NodeInfo> {
        self.snapshot.nodes().iter()
    }

    /// The snapshot's node, if `node` is a simulated copy with different pods.
    pub fn original(self, node: &NodeInfo) -> Option<&'a NodeInfo> {
        let originals = self.snapshot.nodes().as_ptr_range();
        match originals.contains(&std::ptr::from_ref(node)) {
            true => None,
            false => self.snapshot.node(&node.name),
        }
    }
}

/// The result of a plugin's PreFilter step.
pub enum Prepared<'a> {
    /// The plugin does not apply to this pod.
    Skip,
    /// No node is feasible.
    Reject(Reason),
    /// Only these nodes are candidates; the filter still runs on them.
    Only(Vec<&'a str>, NodeFilter<'a>),
    Filter(NodeFilter<'a>),
}

/// Takes a node of the snapshot, or a simulated copy with different pods.
pub type NodeFilter<'a> = Box<dyn Fn(&NodeInfo) -> Verdict + 'a>;

pub enum Verdict {
    Fits,
    /// Preemption could help.
    Rejected(Reasons),
    /// Preemption cannot help.
    Unresolvable(Reasons),
}

impl Verdict {
    fn unresolvable_unless(fits: bool, reason: &'static str) -> Self {
        if fits {
            Self::Fits
        } else {
            Self::Unresolvable(Reasons::from(reason))
        }
    }

    fn rejected_unless(fits: bool, reason: &'static str) -> Self {
        if fits {
            Self::Fits
        } else {
            Self::Rejected(Reasons::from(reason))
        }
    }
}

/// Why a node was refused, in upstream's words.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Reason {
    Text(&'static str),
    Insufficient(Arc<str>),
    Other(Arc<str>),
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => f.write_str(text),
            Self::Insufficient(resource) => f.write_str(&INSUFFICIENT.format([resource])),
            Self::Other(text) => f.write_str(text),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reasons {
    One(Reason),
    Many(Vec<Reason>),
}

impl Reasons {
    pub fn as_slice(&self) -> &[Reason] {
        match self {
            Self::One(reason) => std::slice::from_ref(reason),
            Self::Many(reasons) => reasons,
        }
    }
}

impl From<&'static str> for Reasons {
    fn from(text: &'static str) -> Self {
        Self::One(Reason::Text(text))
    }
}

/// Scores the feasible nodes.
pub struct Scorer<'a> {
    pub raw: Box<dyn Fn(&NodeInfo) -> i64 + 'a>,
    pub normalize: Normalize,
}

pub enum Normalize {
    /// The raw score already runs from 0 to 100.
    No,
    /// The largest becomes 100.
    ToMax,
    /// The largest becomes 0.
    Reverse,
    With(fn(&mut [i64])),
}

impl Normalize {
    pub fn apply(&self, scores: &mut [i64]) {
        match self {
            Self::No => {}
            Self::ToMax => to_max(scores, false),
            Self::Reverse => to_max(scores, true),
            Self::With(normalize) => normalize(scores),
        }
    }
}

fn to_max(scores: &mut [i64], reverse: bool) {
    let max = scores.iter().copied().max().unwrap_or(0);
    for score in scores {
        let scaled = if max == 0 {
            0
        } else {
            MAX_SCORE * *score / max
        };
        *score = if reverse { MAX_SCORE - scaled } else { scaled };
    }
}

/// A cluster change that could make an unschedulable pod fit.
pub enum Event<'a> {
    NodeAdded(&'a NodeInfo),
    NodeChanged {
        old: &'a NodeInfo,
        new: &'a NodeInfo,
    },
    NodeRemoved,
    PodPlaced(&'a PodInfo),
    /// Labels or requests of a pod on a node changed, or it began to terminate.
    PodChanged {
        old: &'a PodInfo,
        new: &'a PodInfo,
    },
    PodRemoved(&'a PodInfo),
    NamespaceChanged,
    ClaimChanged(&'a ObjectKey),
    /// A PersistentVolume, StorageClass or CSI object changed.
    VolumesChanged,
    /// A ResourceSlice, ResourceClaim, DeviceClass or DeviceTaintRule changed.
    DevicesChanged,
    /// A ResourceClaim changed in a way that affects only its consumers.
    DeviceClaimChanged(&'a ObjectKey),
}

impl Event<'_> {
    /// Whether `fits` holds on a node now and did not before the event.
    fn node_newly(&self, fits: impl Fn(&NodeInfo) -> bool) -> bool {
        match self {
            Self::NodeAdded(node) => fits(node),
            Self::NodeChanged { old, new } => fits(new) && !fits(old),
            _ => false,
        }
    }
}

/// The pseudo-index in [`PLUGINS`] that represents all extenders.
pub const EXTENDER: usize = u32::BITS as usize - 1;

/// A bit set of indexes into [`PLUGINS`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PluginSet(u32);

const _: () = assert!(PLUGINS.len() <= EXTENDER);

impl PluginSet {
    pub fn insert(&mut self, plugin: usize) {
        self.0 |= 1 << plugin;
    }

    pub fn set(&mut self, plugin: usize, present: bool) {
        match present {
            true => self.insert(plugin),
            false => self.0 &= !(1 << plugin),
        }
    }

    pub fn contains(self, plugin: usize) -> bool {
        self.0 & (1 << plugin) != 0
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub fn iter(self) -> impl Iterator<Item = &'static Plugin> {
        PLUGINS
            .iter()
            .enumerate()
            .filter(move |(at, _)| self.contains(*at))
            .map(|(_, plugin)| plugin)
    }

    /// Whether the event warrants retrying a pod that these plugins rejected.
    pub fn woken_by(self, pod: &PodInfo, event: &Event<'_>, snapshot: &Snapshot) -> bool {
        if self.is_empty() {
            return matches!(event, Event::NodeAdded(_));
        }
        // An extender's inputs are unknown, so any event may matter.
        self.contains(EXTENDER)
            || self
                .iter()
                .any(|plugin| (plugin.wakes)(pod, event, snapshot))
    }
}

fn never_wakes(_: &PodInfo, _: &Event<'_>, _: &Snapshot) -> bool {
    false
}
