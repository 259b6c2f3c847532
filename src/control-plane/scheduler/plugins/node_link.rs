//! Nodes on the LAN are preferred to those on a `wan` or `metered` link, unless the pod's node affinity prefers such a node.

use super::{Cycle, MAX_SCORE, Normalize, Plugin, Scorer, never_wakes};
use crate::node_info::NodeInfo;

pub const PLUGIN: Plugin = Plugin {
    name: "NodeLink",
    // More than spreading, free resources and cached images together.
    weight: 6,
    filter: None,
    score: Some(score),
    wakes: never_wakes,
};

fn score<'a>(cycle: Cycle<'a>, _: &[usize]) -> Option<Scorer<'a>> {
    if !cycle.nodes().any(|node| node.is_remote) {
        return None;
    }
    let raw = move |node: &NodeInfo| {
        let mut preferred = cycle.pod.preferred_nodes.iter();
        if !node.is_remote || preferred.any(|(_, term)| term.matches(&node.name, &node.labels)) {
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
