//! The scheduling decision for one pod: a pure function of the snapshot.
//!
//! [`decide`] runs all steps. With extenders ([`crate::extender`]) the steps are called one by one: [`search`],
//! [`refuse`], [`choose`].

use std::sync::Arc;

use crate::diagnosis::{Diagnosis, RefusedNode};
use crate::node_info::NodeInfo;
use crate::plugins::{Cycle, NodeFilter, PLUGINS, PluginSet, Prepared, Reason, Verdict};
use crate::pod_info::PodInfo;
use crate::preemption::{self, Budget, Candidate, Preemption, PreemptionError};
use crate::profile::{self, Profile};
use crate::selector::Selector;
use crate::snapshot::Snapshot;

/// Clusters up to this size are searched completely.
const SEARCH_ALL: usize = 100;
/// Outweighs all plugins together.
const HINT_SCORE: i64 = 1 << 48;

/// Everything a decision depends on.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    pub pod: &'a PodInfo,
    pub snapshot: &'a Snapshot,
    /// The default topology spread selector, from the pod's Services and controller.
    pub default_spread: Option<&'a Selector>,
    pub budgets: &'a [Budget],
    /// The node index at which the search starts, so that over time all nodes are examined.
    pub start: usize,
    /// Breaks ties between nodes with equal scores.
    pub seed: u64,
    pub profile: &'a Profile,
}

impl<'a> Request<'a> {
    pub fn new(pod: &'a PodInfo, snapshot: &'a Snapshot) -> Self {
        Self {
            pod,
            snapshot,
            default_spread: None,
            budgets: &[],
            start: 0,
            seed: 0,
            profile: &profile::DEFAULT,
        }
    }

    pub fn cycle(&self) -> Cycle<'a> {
        Cycle {
            pod: self.pod,
            snapshot: self.snapshot,
            default_spread: self.default_spread,
            profile: self.profile,
        }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub enum Decision {
    Place {
        node: Arc<str>,
        /// How many nodes were examined.
        examined: usize,
    },
    Refuse {
        diagnosis: Diagnosis,
        preemption: Option<Preemption>,
        examined: usize,
    },
}

impl Decision {
    pub fn examined(&self) -> usize {
        match self {
            Self::Place { examined, .. } | Self::Refuse { examined, .. } => *examined,
        }
    }
}

pub fn decide(request: &Request<'_>) -> Decision {
    let found = match nominated(request) {
        Some(found) => found,
        None => search(request),
    };
    if found.feasible.is_empty() {
        let examined = found.examined;
        let mut diagnosis = refuse(request, found);
        let preemption = preempt(request, &mut diagnosis).and_then(preemption::best);
        return Decision::Refuse {
            diagnosis,
            preemption,
            examined,
        };
    }
    let best = choose(request, &found.feasible, &[]);
    Decision::Place {
        node: request.snapshot.nodes()[best].name.clone(),
        examined: found.examined,
    }
}

/// The filter plugins that apply to the pod.
pub struct Filters<'a> {
    rows: Vec<(usize, NodeFilter<'a>)>,
    only: Option<Vec<&'a str>>,
    only_by: PluginSet,
}

impl<'a> Filters<'a> {
    /// Fails with the plugin that rejects every node.
    pub fn prepare(request: &Request<'a>) -> Result<Self, (usize, Reason)> {
        let cycle = request.cycle();
        let mut filters = Self {
            rows: Vec::new(),
            only: None,
            only_by: PluginSet::default(),
        };
        for (plugin, row) in PLUGINS.iter().enumerate() {
            let Some(prepare) = row.filter.filter(|_| cycle.profile.filters(plugin)) else {
                continue;
            };
            match prepare(cycle) {
                Prepared::Skip => {}
                Prepared::Reject(reason) => return Err((plugin, reason)),
                Prepared::Filter(filter) => filters.rows.push((plugin, filter)),
                Prepared::Only(names, filter) => {
                    filters.rows.push((plugin, filter));
                    filters.only = Some(names);
                    filters.only_by.insert(plugin);
                }
            }
        }
        Ok(filters)
    }

    fn judge(&self, node: &NodeInfo) -> Result<(), RefusedNode> {
        for (plugin, filter) in &self.rows {
            let (reasons, resolvable) = match filter(node) {
                Verdict::Fits => continue,
                Verdict::Rejected(reasons) => (reasons, true),
                Verdict::Unresolvable(reasons) => (reasons, false),
            };
            return Err(RefusedNode {
                node: node.name.clone(),
                plugin: *plugin,
                reasons,
                resolvable,
            });
        }
        Ok(())
    }

    /// The pod must fit both with and without the pods of equal or higher priority that are nominated for the node.
    pub fn judge_with_nominated(
        &self,
        request: &Request<'_>,
        node: &NodeInfo,
    ) -> Result<(), RefusedNode> {
        self.judge(node)?;
        match with_nominated(request, node) {
            Some(crowded) => self.judge(&crowded),
            None => Ok(()),
        }
    }
}

fn with_nominated(request: &Request<'_>, node: &NodeInfo) -> Option<NodeInfo> {
    let pod = request.pod;
    let nominated = request.snapshot.nominated(&node.name).iter();
    let mut rivals = nominated
        .filter(|each| each.uid != pod.uid && each.priority >= pod.priority)
        .peekable();
    rivals.peek()?;
    let mut crowded = node.sketch();
    rivals.for_each(|each| crowded.add_pod(each.clone()));
    Some(crowded)
}

/// The result of filtering the nodes.
#[derive(Debug, Default)]
pub struct NodeSearchResult {
    /// Indexes of the feasible nodes in the snapshot.
    pub feasible: Vec<usize>,
    pub refused: Vec<RefusedNode>,
    pub examined: usize,
    /// A plugin that refuses every node, and why.
    general: Option<(usize, Reason)>,
    /// The plugins that ruled out the nodes that were not examined.
    only_by: PluginSet,
}

/// The pod's nominated node, if it is feasible now.
pub fn nominated(request: &Request<'_>) -> Option<NodeSearchResult> {
    let name = request.pod.nominated_node.as_deref()?;
    let at = request.snapshot.index_of(name)?;
    let filters = Filters::prepare(request).ok()?;
    let node = &request.snapshot.nodes()[at];
    let fits = filters.judge_with_nominated(request, node).is_ok();
    fits.then(|| NodeSearchResult {
        feasible: vec![at],
        examined: 1,
        ..NodeSearchResult::default()
    })
}

pub fn search(request: &Request<'_>) -> NodeSearchResult {
    let mut found = NodeSearchResult::default();
    let nodes = request.snapshot.nodes();
    if nodes.is_empty() {
        return found;
    }
    let filters = match Filters::prepare(request) {
        Ok(filters) => filters,
        Err(general) => {
            found.general = Some(general);
            return found;
        }
    };
    found.only_by = filters.only_by;
    // Remote nodes do not end the search, or a sample of a large fleet could miss every node of the LAN.
    let mut feasible_on_lan = 0;
    let mut look_at = |at: usize| {
        found.examined += 1;
        match filters.judge_with_nominated(request, &nodes[at]) {
            Ok(()) => {
                found.feasible.push(at);
                feasible_on_lan += usize::from(!nodes[at].is_remote);
            }
            Err(refused) => found.refused.push(refused),
        }
        feasible_on_lan
    };
    if let Some(names) = &filters.only {
        let known = names.iter();
        for at in known.filter_map(|name| request.snapshot.index_of(name)) {
            look_at(at);
        }
        return found;
    }
    let enough = enough_nodes(nodes.len(), request.profile.percentage_of_nodes);
    for step in 0..nodes.len() {
        if look_at((request.start + step) % nodes.len()) >= enough {
            break;
        }
    }
    found
}

/// How many feasible nodes end the search: all in small clusters, a shrinking share in large ones.
fn enough_nodes(total: usize, percent: usize) -> usize {
    if total <= SEARCH_ALL {
        return total;
    }
    let percent = match percent {
        0 => 50usize.saturating_sub(total / 125).max(5),
        percent => percent,
    };
    (total * percent / 100).max(SEARCH_ALL)
}

/// The best of these nodes; `more` holds the extenders' score for each.
pub fn choose(request: &Request<'_>, feasible: &[usize], more: &[i64]) -> usize {
    let [first, rest @ ..] = feasible else {
        return 0;
    };
    if rest.is_empty() {
        return *first;
    }
    let mut totals = scores(request, feasible);
    for (total, more) in totals.iter_mut().zip(more) {
        *total += more;
    }
    for (total, at) in totals.iter_mut().zip(feasible) {
        if request
            .pod
            .pending
            .hinted_nodes
            .contains(&request.snapshot.nodes()[*at].name)
        {
            *total = total.saturating_add(HINT_SCORE);
        }
    }
    let best = totals.iter().copied().max().unwrap_or(0);
    let ties: Vec<usize> = feasible
        .iter()
        .zip(&totals)
        .filter(|(_, total)| **total == best)
        .map(|(at, _)| *at)
        .collect();
    let pick = usize::try_from(request.seed % ties.len() as u64).unwrap_or(0);
    ties[pick]
}

fn scores(request: &Request<'_>, feasible: &[usize]) -> Vec<i64> {
    let nodes = request.snapshot.nodes();
    let mut totals = vec![0; feasible.len()];
    for (at, row) in PLUGINS.iter().enumerate() {
        let weight = request.profile.weight(at);
        let score = row.score.filter(|_| weight > 0);
        let Some(scorer) = score.and_then(|score| score(request.cycle(), feasible)) else {
            continue;
        };
        let mut scores: Vec<i64> = feasible
            .iter()
            .map(|at| (scorer.raw)(&nodes[*at]))
            .collect();
        scorer.normalize.apply(&mut scores);
        for (total, score) in totals.iter_mut().zip(scores) {
            *total += weight * score;
        }
    }
    totals
}

/// Explains why no node is feasible.
pub fn refuse(request: &Request<'_>, found: NodeSearchResult) -> Diagnosis {
    let mut refused_by = found.only_by;
    for node in &found.refused {
        refused_by.insert(node.plugin);
    }
    let general = found.general.map(|(plugin, reason)| {
        refused_by.insert(plugin);
        reason
    });
    let names: Vec<&str> = found.only_by.iter().map(|plugin| plugin.name).collect();
    Diagnosis {
        nodes: request.snapshot.nodes().len(),
        general,
        unexamined: (!names.is_empty()).then(|| {
            Reason::Other(format!("node(s) didn't satisfy plugin(s) [{}]", names.join(" ")).into())
        }),
        refused: found.refused,
        refused_by,
        devices: match request.pod.pending.devices.is_empty() {
            true => "no new claims to deallocate",
            false => "still not schedulable",
        },
        ..Diagnosis::default()
    }
}

/// The preemption candidates; if there are none, the diagnosis records why.
pub fn preempt(request: &Request<'_>, diagnosis: &mut Diagnosis) -> Option<Vec<Candidate>> {
    if diagnosis.nodes == 0 {
        return None;
    }
    if !request.profile.preempts {
        diagnosis.preemption_failure = diagnosis.devices.to_owned();
        return None;
    }
    match preemption::candidates(request, diagnosis) {
        Ok(candidates) => Some(candidates),
        Err(PreemptionError::NotEligible(why)) => {
            diagnosis.keep_waiting(why);
            None
        }
        Err(PreemptionError::Helpless(why)) => {
            diagnosis.cannot_preempt(&why);
            None
        }
    }
}

#[cfg(test)]
mod tests;
