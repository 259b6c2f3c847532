//! Pod topology spread across zones and nodes.

use std::sync::{Arc, LazyLock};

use super::node_link::HomeRule;
use super::taint_toleration::has_untolerated;
use super::{Cycle, Event, MAX_SCORE, Normalize, Plugin, Prepared, Reasons, Scorer, Verdict};
use crate::node_info::NodeInfo;
use crate::pod_info::{PodInfo, SpreadConstraint};
use crate::selector::Selector;
use crate::snapshot::Snapshot;
use crate::topology::{Tally, Topology};

pub const PLUGIN: Plugin = Plugin {
    name: "PodTopologySpread",
    weight: 2,
    filter: Some(filter),
    score: Some(score),
    wakes,
};

const HOSTNAME: &str = "kubernetes.io/hostname";
const ZONE: &str = "topology.kubernetes.io/zone";
const NO_MATCH: &str = "node(s) didn't match pod topology spread constraints";
const NO_LABEL: &str =
    "node(s) didn't match pod topology spread constraints (missing required label)";
/// The raw score of a node that lacks a topology label; it ends as 0.
const IGNORED: i64 = -1;

/// A pod's hard or soft constraints, each with its selector and topology.
struct SpreadRules<'a> {
    cycle: Cycle<'a>,
    all: Vec<SpreadRule<'a>>,
    /// Nodes that lack one of the labels are left out for all constraints.
    strict: bool,
    /// The remote nodes that it excludes are left out too, or an empty site would stop the pods at home.
    home: Option<HomeRule<'a>>,
}

#[derive(Clone, Copy)]
struct SpreadRule<'a> {
    constraint: &'a SpreadConstraint,
    selector: &'a Selector,
    topology: &'a Topology,
}

/// The system default constraints.
static USUAL: LazyLock<[SpreadConstraint; 2]> = LazyLock::new(|| {
    [(HOSTNAME, 3), (ZONE, 5)].map(|(key, max_skew)| SpreadConstraint {
        max_skew,
        topology_key: key.to_owned(),
        selector: Selector::nothing(),
        min_domains: 1,
        honor_affinity: true,
        honor_taints: false,
        hard: false,
    })
});

impl<'a> SpreadRules<'a> {
    /// `None` if there are none.
    fn new(cycle: Cycle<'a>, hard: bool) -> Option<Self> {
        let own = &cycle.pod.pending.spread;
        let (given, relatives) = match own.is_empty() {
            true => (
                cycle.profile.default_spread.as_deref(),
                Some(cycle.default_spread.filter(|it| !it.is_empty())?),
            ),
            false => (Some(own.as_slice()), None),
        };
        let rule = |constraint: &'a SpreadConstraint| SpreadRule {
            constraint,
            selector: relatives.unwrap_or(&constraint.selector),
            topology: cycle.snapshot.topology(&constraint.topology_key),
        };
        let constraints = given.unwrap_or(&*USUAL).iter();
        let all: Vec<SpreadRule<'a>> = constraints
            .filter(|each| each.hard == hard)
            .map(rule)
            .collect();
        (!all.is_empty()).then(|| Self {
            cycle,
            all,
            strict: given.is_some(),
            home: hard.then(|| HomeRule::in_force(cycle)).flatten(),
        })
    }

    fn cover(&self, place: usize) -> bool {
        !self.strict
            || self
                .all
                .iter()
                .all(|rule| rule.topology.domain(place).is_some())
    }

    /// Whether the pods of the node at this index count for the constraint.
    fn count(&self, rule: SpreadRule<'_>, place: usize) -> bool {
        let node = &self.cycle.snapshot.nodes()[place];
        self.cover(place)
            && counts_node(self.cycle.pod, node, rule.constraint)
            && !self.home.as_ref().is_some_and(|home| home.excludes(node))
    }

    /// Node indexes and counts of the pods that the constraint selects; an index may repeat.
    fn seats(&self, rule: SpreadRule<'a>) -> impl Iterator<Item = (usize, i64)> {
        let groups = self.cycle.snapshot.groups().maybe_selected(rule.selector);
        groups
            .into_iter()
            .filter(move |(other, _)| is_counted(self.cycle.pod, rule.selector, other))
            .flat_map(|(_, seats)| seats.iter().map(|(place, number)| (*place, *number)))
    }
}

/// The number of matching pods in each domain of a hard constraint.
struct Domains<'a> {
    rule: SpreadRule<'a>,
    /// `None` for a domain without eligible nodes.
    counts: Vec<Option<i64>>,
    /// The global minimum.
    least: i64,
    /// Whether the pod itself would count.
    own: i64,
}

impl<'a> Domains<'a> {
    fn new(rules: &SpreadRules<'a>, rule: SpreadRule<'a>) -> Self {
        let mut counts: Vec<Option<i64>> = vec![None; rule.topology.domains()];
        for (place, number) in rules.seats(rule) {
            if let Some(domain) = rule.topology.domain(place)
                && rules.count(rule, place)
            {
                *counts[domain].get_or_insert(0) += number;
            }
        }
        // Domains without matching pods count too.
        for place in 0..rules.cycle.snapshot.nodes().len() {
            if let Some(domain) = rule.topology.domain(place)
                && counts[domain].is_none()
                && rules.count(rule, place)
            {
                counts[domain] = Some(0);
            }
        }
        Self {
            rule,
            least: least(&counts, rule.constraint),
            counts,
            own: i64::from(rule.selector.matches(&rules.cycle.pod.labels)),
        }
    }

    /// The skew with the pod in this domain, after `more` other pods are added to it.
    fn skew(&self, domain: usize, more: i64) -> i64 {
        let count = self.counts[domain].unwrap_or(0) + more;
        if more == 0 {
            return count + self.own - self.least;
        }
        let mut counts = self.counts.clone();
        counts[domain] = Some(count);
        count + self.own - least(&counts, self.rule.constraint)
    }
}

fn least(counts: &[Option<i64>], constraint: &SpreadConstraint) -> i64 {
    let counts = || counts.iter().flatten().copied();
    match (counts().count() as i64) < constraint.min_domains {
        true => 0,
        false => counts().min().unwrap_or(i64::from(i32::MAX)),
    }
}

fn filter(cycle: Cycle<'_>) -> Prepared<'_> {
    let Some(rules) = SpreadRules::new(cycle, true) else {
        return Prepared::Skip;
    };
    let all: Vec<Domains<'_>> = rules
        .all
        .iter()
        .map(|rule| Domains::new(&rules, *rule))
        .collect();
    Prepared::Filter(Box::new(move |node| {
        let original = cycle.original(node);
        for domains in &all {
            let rule = domains.rule;
            let Some(domain) = rule.topology.domain(node.index) else {
                return Verdict::Unresolvable(Reasons::from(NO_LABEL));
            };
            let counted = original.filter(|_| rules.count(rule, node.index));
            let more = counted.map_or(0, |original| {
                matching(node, rule.selector, cycle.pod)
                    - matching(original, rule.selector, cycle.pod)
            });
            if domains.skew(domain, more) > rule.constraint.max_skew {
                return Verdict::Rejected(Reasons::from(NO_MATCH));
            }
        }
        Verdict::Fits
    }))
}

/// Whether the node's pods count at all, by the constraint's inclusion policies.
fn counts_node(pod: &PodInfo, node: &NodeInfo, constraint: &SpreadConstraint) -> bool {
    (!constraint.honor_affinity || pod.pending.required_nodes.matches(&node.name, &node.labels))
        && (!constraint.honor_taints || !has_untolerated(node, &pod.pending.tolerations))
}

/// Whether a constraint of the pod counts the other one.
fn is_counted(pod: &PodInfo, selector: &Selector, other: &PodInfo) -> bool {
    !selector.is_empty()
        && other.namespace == pod.namespace
        && !other.terminating
        && selector.matches(&other.labels)
}

fn matching(node: &NodeInfo, selector: &Selector, pod: &PodInfo) -> i64 {
    let counted = |each: &&Arc<PodInfo>| is_counted(pod, selector, each);
    i64::try_from(node.pods.iter().filter(counted).count()).unwrap_or(i64::MAX)
}

/// A soft constraint with the counts needed for scoring.
struct SoftConstraint<'a> {
    rule: SpreadRule<'a>,
    /// Matching pods in each node's domain, by node index.
    counts: Vec<i64>,
    weight: f64,
}

impl<'a> SoftConstraint<'a> {
    fn new(rules: &SpreadRules<'a>, rule: SpreadRule<'a>, scored: &[usize]) -> Self {
        let mut counts = vec![0; rules.cycle.snapshot.nodes().len()];
        // Each node is its own domain, whatever its hostname label.
        let domains = if rule.constraint.topology_key == HOSTNAME {
            rules
                .seats(rule)
                .for_each(|(place, number)| counts[place] += number);
            scored.len()
        } else {
            let mut tally = Tally::new(rule.topology);
            let counted = rules
                .seats(rule)
                .filter(|(place, _)| rules.count(rule, *place));
            counted.for_each(|(place, number)| tally.add(place, number));
            for place in scored {
                counts[*place] = tally.at(*place).unwrap_or(0);
            }
            domains_among(rule.topology, scored)
        };
        Self {
            rule,
            counts,
            weight: ((domains + 2) as f64).ln(),
        }
    }

    fn score(&self, place: usize) -> f64 {
        match self.rule.topology.domain(place) {
            Some(_) => {
                self.counts[place] as f64 * self.weight + (self.rule.constraint.max_skew - 1) as f64
            }
            None => 0.0,
        }
    }
}

fn domains_among(topology: &Topology, places: &[usize]) -> usize {
    // Nodes without the label form one more domain.
    let none = topology.domains();
    let mut seen = vec![false; none + 1];
    let domains = places
        .iter()
        .map(|place| topology.domain(*place).unwrap_or(none));
    domains
        .filter(|domain| !std::mem::replace(&mut seen[*domain], true))
        .count()
}

fn score<'a>(cycle: Cycle<'a>, feasible: &[usize]) -> Option<Scorer<'a>> {
    let rules = SpreadRules::new(cycle, false)?;
    let mut scored = feasible.to_vec();
    scored.retain(|place| rules.cover(*place));
    let wishes: Vec<SoftConstraint<'_>> = rules
        .all
        .iter()
        .map(|rule| SoftConstraint::new(&rules, *rule, &scored))
        .collect();
    let raw = move |node: &NodeInfo| {
        if !rules.cover(node.index) {
            return IGNORED;
        }
        let scores = wishes.iter().map(|wish| wish.score(node.index));
        scores.sum::<f64>().round() as i64
    };
    Some(Scorer {
        raw: Box::new(raw),
        normalize: Normalize::With(normalize),
    })
}

/// Few matching pods make a high score.
fn normalize(scores: &mut [i64]) {
    let counted = || scores.iter().copied().filter(|score| *score != IGNORED);
    let (least, most) = (counted().min().unwrap_or(0), counted().max().unwrap_or(0));
    for score in scores {
        *score = match *score {
            IGNORED => 0,
            _ if most == 0 => MAX_SCORE,
            score => MAX_SCORE * (most + least - score) / most,
        };
    }
}

fn wakes(pod: &PodInfo, event: &Event<'_>, _: &Snapshot) -> bool {
    let concerned = |other: &PodInfo| {
        let selects = |each: &SpreadConstraint| each.hard && each.selector.matches(&other.labels);
        // A pod without constraints was rejected by the profile's defaults, whose selector is not known here.
        other.namespace == pod.namespace
            && (pod.pending.spread.is_empty() || pod.pending.spread.iter().any(selects))
    };
    let has_keys = |node: &NodeInfo| {
        pod.pending
            .spread
            .iter()
            .filter(|each| each.hard)
            .all(|each| node.labels.contains_key(&each.topology_key))
    };
    match event {
        Event::NodeAdded(node) => has_keys(node),
        Event::NodeChanged { old, new } => old.labels != new.labels || old.taints != new.taints,
        Event::NodeRemoved => true,
        Event::PodPlaced(other) | Event::PodRemoved(other) => concerned(other),
        Event::PodChanged { old, new } => {
            let counts_differently = old.labels != new.labels || old.terminating != new.terminating;
            counts_differently && (concerned(old) || concerned(new))
        }
        Event::NamespaceChanged
        | Event::ClaimChanged(_)
        | Event::VolumesChanged
        | Event::DevicesChanged
        | Event::DeviceClaimChanged(_) => false,
    }
}
