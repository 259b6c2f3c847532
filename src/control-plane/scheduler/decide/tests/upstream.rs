//! Random clusters for which upstream's scheduler (v1.36) has said which nodes will do, why others will not, how good they
//! are, and who would have to go. `cases.jsonl` holds a cluster and its answers a line.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use serde::de::DeserializeOwned;

use super::*;
use crate::plugins::Reasons;

const CASES: &str = include_str!("cases.jsonl");

fn all<K: DeserializeOwned>(list: &Value) -> Vec<K> {
    serde_json::from_value(list.clone()).unwrap_or_default()
}

fn budget(budget: &PodDisruptionBudget) -> Budget {
    let spec = budget.spec.as_ref().unwrap();
    Budget {
        namespace: budget.metadata.namespace.clone().unwrap(),
        selector: Selector::new(spec.selector.as_ref()),
        allowed: budget
            .status
            .as_ref()
            .unwrap()
            .disruptions_allowed
            .unwrap_or(0),
        disrupted: BTreeSet::new(),
    }
}

/// By node: plugin, whether taking pods off it could help, and the reasons.
type Refused = BTreeMap<String, (String, bool, Vec<String>)>;

fn refused_by_us(found: &NodeSearchResult) -> Refused {
    let texts = |reasons: &Reasons| {
        let mut texts: Vec<String> = reasons.as_slice().iter().map(ToString::to_string).collect();
        texts.sort();
        texts
    };
    let entry = |one: &RefusedNode| {
        let plugin = PLUGINS[one.plugin].name.to_owned();
        (
            one.node.to_string(),
            (plugin, one.resolvable, texts(&one.reasons)),
        )
    };
    found.refused.iter().map(entry).collect()
}

fn refused_upstream(case: &Value) -> Refused {
    let entry = |one: &Value| {
        let mut reasons: Vec<String> = all(&one["reasons"]);
        reasons.sort();
        let text = |field: &str| one[field].as_str().unwrap().to_owned();
        (
            text("node"),
            (text("plugin"), one["resolvable"] == true, reasons),
        )
    };
    case["refused"]
        .as_array()
        .unwrap()
        .iter()
        .map(entry)
        .collect()
}

/// By plugin, then by node. What is the same for all nodes decides nothing, and is left out.
type Scores = BTreeMap<String, BTreeMap<String, i64>>;

fn that_decide(mut scores: Scores) -> Scores {
    scores.retain(|_, nodes| {
        let mut values = nodes.values();
        let first = values.next();
        values.any(|value| Some(value) != first)
    });
    scores
}

fn scores_by_us(request: &Request<'_>, feasible: &[usize]) -> Scores {
    let mut scores = Scores::new();
    for (at, row) in PLUGINS.iter().enumerate() {
        let Some(scorer) = row.score.and_then(|score| score(request.cycle(), feasible)) else {
            continue;
        };
        let nodes = feasible.iter().map(|at| &request.snapshot.nodes()[*at]);
        let mut raw: Vec<i64> = nodes.clone().map(|node| (scorer.raw)(node)).collect();
        scorer.normalize.apply(&mut raw);
        for (node, score) in nodes.zip(raw) {
            let nodes = scores.entry(row.name.to_owned()).or_default();
            nodes.insert(node.name.to_string(), score * request.profile.weight(at));
        }
    }
    that_decide(scores)
}

fn scores_upstream(case: &Value) -> Scores {
    let by_node: Scores = serde_json::from_value(case["scores"].clone()).unwrap();
    let mut scores = Scores::new();
    for (node, plugins) in by_node {
        for (plugin, score) in plugins {
            scores
                .entry(plugin)
                .or_default()
                .insert(node.clone(), score);
        }
    }
    that_decide(scores)
}

fn check(line: &str) -> Result<(), String> {
    let case: Value = serde_json::from_str(line).unwrap();
    let mut snapshot = Snapshot::default();
    for namespace in all::<Namespace>(&case["namespaces"]) {
        let labels = namespace.metadata.labels.unwrap_or_default();
        snapshot.set_namespace(&namespace.metadata.name.unwrap(), labels);
    }
    all::<Node>(&case["nodes"])
        .iter()
        .for_each(|node| snapshot.set_node(node));
    for pod in all::<Pod>(&case["pods"]) {
        snapshot.set_pod(Arc::new(PodInfo::new(&pod)));
    }
    let pod = PodInfo::new(&serde_json::from_value::<Pod>(case["pod"].clone()).unwrap());
    let budgets: Vec<Budget> = all(&case["budgets"]).iter().map(budget).collect();
    let service: Option<BTreeMap<String, String>> =
        serde_json::from_value(case["service"].clone()).unwrap();
    let spread = service
        .filter(|_| pod.pending.spread.is_empty())
        .map(|labels| Selector::from_labels(&labels));
    let request = Request {
        budgets: &budgets,
        default_spread: spread.as_ref(),
        ..Request::new(&pod, &snapshot)
    };
    let differs = |what: &str, ours: &dyn std::fmt::Debug, theirs: &dyn std::fmt::Debug| {
        Err(format!("{what}\n  ours:   {ours:?}\n  theirs: {theirs:?}"))
    };
    let found = search(&request);
    let (ours, theirs) = (refused_by_us(&found), refused_upstream(&case));
    if ours != theirs {
        return differs("refused", &ours, &theirs);
    }
    if !found.feasible.is_empty() {
        let (ours, theirs) = (
            scores_by_us(&request, &found.feasible),
            scores_upstream(&case),
        );
        return match ours == theirs {
            true => Ok(()),
            false => differs("scores", &ours, &theirs),
        };
    }
    let Decision::Refuse {
        diagnosis,
        preemption,
        ..
    } = decide(&request)
    else {
        return Err("it is placed".to_owned());
    };
    let node = preemption.as_ref().map_or("", |it| &it.node).to_owned();
    let victims = preemption.iter().flat_map(|it| &it.victims);
    let mut victims: Vec<String> = victims.map(|pod| pod.name.clone()).collect();
    victims.sort();
    let ours = (diagnosis.to_string(), node, victims);
    let text = |field: &str| case[field].as_str().unwrap_or_default().to_owned();
    let theirs = (
        text("message"),
        text("nominated"),
        all::<String>(&case["victims"]),
    );
    match ours == theirs {
        true => Ok(()),
        false => differs("refusal", &ours, &theirs),
    }
}

#[test]
fn decisions_are_those_of_upstream() {
    // More of them can be given by the name of a file.
    let more = std::env::var("SAMPAN_TEST_DECISIONS").ok();
    let more = more.map(|path| std::fs::read_to_string(path).unwrap());
    let lines = CASES
        .lines()
        .chain(more.iter().flat_map(|more| more.lines()));
    let mut wrong = Vec::new();
    let mut count = 0;
    for (number, line) in lines.enumerate() {
        count += 1;
        if let Err(difference) = check(line) {
            wrong.push(format!("line {}: {difference}", number + 1));
        }
    }
    assert!(
        wrong.is_empty(),
        "{} of {count} differ\n{}",
        wrong.len(),
        wrong.join("\n")
    );
}
