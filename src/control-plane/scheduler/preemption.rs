//! Preemption: finds the lower-priority pods to evict so that a pod fits.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use jiff::Timestamp;

use crate::decide::{Filters, Request};
use crate::diagnosis::{Diagnosis, preemption_text};
use crate::node_info::NodeInfo;
use crate::plugins::{Reason, Reasons};
use crate::pod_info::PodInfo;
use crate::selector::Selector;

/// A disruption budget.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Budget {
    pub namespace: String,
    pub selector: Selector,
    pub allowed: i32,
    /// Pods that are already being disrupted.
    pub disrupted: BTreeSet<String>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Preemption {
    pub node: Arc<str>,
    pub victims: Vec<Arc<PodInfo>>,
}

/// A node on which the pod fits once the victims are evicted.
#[derive(Debug, Clone, PartialEq)]
pub struct Candidate {
    pub node: Arc<str>,
    pub victims: Vec<Arc<PodInfo>>,
    /// How many victims violate a disruption budget.
    pub violations: usize,
}

/// Why there is no preemption, as a message.
pub enum PreemptionError {
    /// The pod is not allowed to preempt, or does not need to.
    NotEligible(&'static str),
    Helpless(String),
}

/// The nodes on which preemption would make the pod fit.
pub fn candidates(
    request: &Request<'_>,
    diagnosis: &Diagnosis,
) -> Result<Vec<Candidate>, PreemptionError> {
    eligible(request, diagnosis).map_err(PreemptionError::NotEligible)?;
    let refused = diagnosis.refused.iter().filter(|node| node.resolvable);
    let resolvable: Vec<&NodeInfo> = refused
        .filter_map(|node| request.snapshot.node(&node.node))
        .collect();
    let enough = (resolvable.len() * request.profile.candidates_percent / 100)
        .max(request.profile.candidates);
    let mut candidates: Vec<Candidate> = Vec::new();
    let mut failures: Vec<Reasons> = Vec::new();
    let filters = match resolvable.is_empty() {
        true => None,
        false => Filters::prepare(request).ok(),
    };
    for node in resolvable {
        let Some(filters) = &filters else {
            break;
        };
        match victims_on(request, filters, node) {
            Ok(candidate) => candidates.push(candidate),
            Err(reasons) => failures.push(reasons),
        }
        if candidates.len() >= enough && candidates.iter().any(|each| each.violations == 0) {
            break;
        }
    }
    match candidates.is_empty() {
        true => Err(PreemptionError::Helpless(preemption_text(
            diagnosis.nodes,
            failures.iter(),
        ))),
        false => Ok(candidates),
    }
}

/// The least disruptive candidate.
pub fn best(candidates: Vec<Candidate>) -> Option<Preemption> {
    let best = candidates.into_iter().min_by_key(disturbance)?;
    Some(Preemption {
        node: best.node,
        victims: best.victims,
    })
}

fn eligible(request: &Request<'_>, diagnosis: &Diagnosis) -> Result<(), &'static str> {
    let pod = request.pod;
    if !pod.may_preempt {
        return Err("not eligible due to preemptionPolicy=Never.");
    }
    let Some(nominated) = pod.nominated_node.as_deref() else {
        return Ok(());
    };
    let may_fit = diagnosis
        .refused
        .iter()
        .any(|each| &*each.node == nominated && each.resolvable);
    let leaving = |node: &NodeInfo| {
        node.pods
            .iter()
            .any(|each| each.preempted && each.priority < pod.priority)
    };
    if may_fit && request.snapshot.node(nominated).is_some_and(leaving) {
        return Err("not eligible due to a terminating pod on the nominated node.");
    }
    Ok(())
}

/// The lowest-priority pods to evict from a node so that the pod fits.
fn victims_on(
    request: &Request<'_>,
    filters: &Filters<'_>,
    node: &NodeInfo,
) -> Result<Candidate, Reasons> {
    let pod = request.pod;
    let mut lesser: Vec<Arc<PodInfo>> = node
        .pods
        .iter()
        .filter(|each| each.priority < pod.priority)
        .cloned()
        .collect();
    if lesser.is_empty() {
        return Err(Reasons::from(
            "No preemption victims found for incoming pod",
        ));
    }
    let mut node = node.sketch();
    for each in &lesser {
        node.remove_pod(&each.uid);
    }
    let fits_on = |node: &NodeInfo| filters.judge_with_nominated(request, node);
    fits_on(&node).map_err(|refused| refused.reasons)?;
    lesser.sort_by_key(|each| importance(each));
    let (violating, harmless) = split_by_budget(lesser, request.budgets);
    let mut victims = Vec::new();
    let mut violations = 0;
    for (group, violates) in [(violating, true), (harmless, false)] {
        for each in group {
            node.add_pod(each.clone());
            if fits_on(&node).is_err() {
                node.remove_pod(&each.uid);
                violations += usize::from(violates);
                victims.push(each);
            }
        }
    }
    if victims.is_empty() {
        let why = format!("expected at least one victim pod on node {:?}", node.name);
        return Err(Reasons::One(Reason::Other(why.into())));
    }
    victims.sort_by_key(|each| importance(each));
    Ok(Candidate {
        node: node.name,
        victims,
        violations,
    })
}

/// Sort key: highest priority first, then earliest start.
fn importance(pod: &PodInfo) -> (Reverse<i32>, Timestamp) {
    (Reverse(pod.priority), pod.started.unwrap_or(Timestamp::MAX))
}

/// Splits the pods, in order, into those whose eviction would violate a budget and the others.
fn split_by_budget(
    pods: Vec<Arc<PodInfo>>,
    budgets: &[Budget],
) -> (Vec<Arc<PodInfo>>, Vec<Arc<PodInfo>>) {
    let mut left: Vec<i32> = budgets.iter().map(|budget| budget.allowed).collect();
    pods.into_iter().partition(|pod| {
        if pod.labels.is_empty() {
            return false;
        }
        let concerned = budgets.iter().zip(&mut left).filter(|(budget, _)| {
            budget.namespace == pod.namespace
                && !budget.selector.is_empty()
                && budget.selector.matches(&pod.labels)
                && !budget.disrupted.contains(&pod.name)
        });
        let mut violates = false;
        for (_, left) in concerned {
            *left -= 1;
            violates |= *left < 0;
        }
        violates
    })
}

/// The cost of a candidate, most significant criterion first.
fn disturbance(candidate: &Candidate) -> (usize, i32, i64, usize, Reverse<Timestamp>) {
    let highest = candidate
        .victims
        .iter()
        .map(|each| each.priority)
        .max()
        .unwrap_or(i32::MIN);
    let sum = candidate
        .victims
        .iter()
        .map(|each| i64::from(each.priority) + i64::from(i32::MAX) + 1)
        .sum();
    let highest_ones = candidate
        .victims
        .iter()
        .filter(|each| each.priority == highest);
    let oldest = highest_ones
        .map(|each| each.started.unwrap_or(Timestamp::MAX))
        .min()
        .unwrap_or(Timestamp::MAX);
    (
        candidate.violations,
        highest,
        sum,
        candidate.victims.len(),
        Reverse(oldest),
    )
}
