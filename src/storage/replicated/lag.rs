//! How far one node's copy of a replicated volume is behind. Pure.

use sampan_types::replicated::ReplicatedVolume;

/// What the copy on a node lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lag {
    /// It has every write that the cluster knows of.
    None,
    /// It lacks the writes since this revision of the datastore.
    Since(u64),
    Unknown,
}

impl Lag {
    pub fn of(volume: &ReplicatedVolume, node: &str) -> Self {
        let Some(state) = volume.state() else {
            return Self::Unknown;
        };
        let is_suspect = state
            .report(node)
            .is_some_and(|report| report.trust.suspect);
        let [primary, standby] = state.assignment.nodes();
        if state.recovering || is_suspect || ![primary, standby].contains(&node) {
            return Self::Unknown;
        }
        if node == primary || state.in_sync {
            return Self::None;
        }
        volume
            .status
            .degraded_revision
            .map_or(Self::Unknown, Self::Since)
    }
}
