//! Why a pod is unschedulable, as data and as upstream's `FailedScheduling` message.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use sampan_reasons::scheduling::NO_NODE;

use crate::plugins::{PluginSet, Reason, Reasons};

/// A node that a plugin refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusedNode {
    pub node: Arc<str>,
    /// The index in [`PLUGINS`](crate::plugins::PLUGINS).
    pub plugin: usize,
    pub reasons: Reasons,
    /// Preemption could help.
    pub resolvable: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Diagnosis {
    /// How many nodes there are.
    pub nodes: usize,
    /// A reason that holds for every node.
    pub general: Option<Reason>,
    pub refused: Vec<RefusedNode>,
    /// The reason for the nodes that were not examined.
    pub unexamined: Option<Reason>,
    pub refused_by: PluginSet,
    /// The part of the message about deallocating ResourceClaims.
    pub devices: &'static str,
    /// Why preemption does not help; empty if it does.
    pub preemption_failure: String,
    /// The pod keeps its nominated node, if it has one.
    pub waits: bool,
}

impl Diagnosis {
    /// Records that there is no preemption now, for a reason that does not invalidate the nomination.
    pub fn keep_waiting(&mut self, why: &str) {
        self.cannot_preempt(why);
        self.waits = true;
    }

    /// Records that preemption does not help.
    pub fn cannot_preempt(&mut self, why: &str) {
        self.preemption_failure = format!("{}, preemption: {why}", self.devices);
    }
}

impl fmt::Display for Diagnosis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.nodes == 0 {
            return f.write_str("no nodes available to schedule pods");
        }
        f.write_str(&NO_NODE.format([&self.nodes]))?;
        match &self.general {
            Some(reason) => write!(f, " {reason}.")?,
            None => {
                let unexamined = self.nodes.saturating_sub(self.refused.len());
                let counted = count_reasons(self.refused.iter().map(|each| &each.reasons));
                write_reasons(f, counted, self.unexamined.as_ref(), unexamined)?;
            }
        }
        if !self.preemption_failure.is_empty() {
            write!(f, " {}", self.preemption_failure)?;
        }
        Ok(())
    }
}

type Histogram = BTreeMap<String, usize>;

fn count_reasons<'a>(reasons: impl Iterator<Item = &'a Reasons>) -> Histogram {
    let mut counts: BTreeMap<&Reason, usize> = BTreeMap::new();
    for reason in reasons.flat_map(Reasons::as_slice) {
        *counts.entry(reason).or_default() += 1;
    }
    counts
        .into_iter()
        .map(|(reason, count)| (reason.to_string(), count))
        .collect()
}

fn write_reasons(
    f: &mut impl fmt::Write,
    mut counts: Histogram,
    of_the_rest: Option<&Reason>,
    rest: usize,
) -> fmt::Result {
    if let Some(reason) = of_the_rest.filter(|_| rest > 0) {
        *counts.entry(reason.to_string()).or_default() += rest;
    }
    if counts.is_empty() {
        return Ok(());
    }
    // Sorted as strings, counts included, as upstream does.
    let mut texts: Vec<String> = counts
        .into_iter()
        .map(|(reason, count)| format!("{count} {reason}"))
        .collect();
    texts.sort_unstable();
    write!(f, " {}.", texts.join(", "))
}

/// The message for a failed preemption: each candidate node's reasons, and the number of nodes that were not
/// candidates.
pub fn preemption_text<'a>(
    nodes: usize,
    candidates: impl ExactSizeIterator<Item = &'a Reasons>,
) -> String {
    let rest = nodes.saturating_sub(candidates.len());
    let mut text = NO_NODE.format([&nodes]);
    let not_helpful = Reason::Text("Preemption is not helpful for scheduling");
    if write_reasons(
        &mut text,
        count_reasons(candidates),
        Some(&not_helpful),
        rest,
    )
    .is_err()
    {
        // Writing to a string does not fail.
        text.clear();
    }
    text
}
