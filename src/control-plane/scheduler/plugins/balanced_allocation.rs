//! Prefers nodes whose resources, by default CPU and memory, are evenly utilized.

use super::{Cycle, MAX_SCORE, Normalize, Plugin, Scorer, never_wakes};
use crate::node_info::NodeInfo;

pub const PLUGIN: Plugin = Plugin {
    name: "NodeResourcesBalancedAllocation",
    weight: 1,
    filter: None,
    score: Some(score),
    wakes: never_wakes,
};

fn score<'a>(cycle: Cycle<'a>, _: &[usize]) -> Option<Scorer<'a>> {
    let wanted = &cycle.pod.requests.exact;
    let resources: Vec<_> = cycle
        .profile
        .balanced
        .iter()
        .filter_map(|name| wanted.scored(name))
        .collect();
    if resources.iter().all(|(_, asked)| *asked == 0) {
        return None;
    }
    let raw = move |node: &NodeInfo| {
        let with = |pods: i64| {
            balance(resources.iter().filter_map(|&(name, asked)| {
                let (used, has) = (
                    node.requested.amount(name) + pods * asked,
                    node.allocatable.amount(name),
                );
                (has != 0).then(|| (used as f64 / has as f64).min(1.0))
            }))
        };
        let (with_pod, without_pod) = (with(1), with(0));
        MAX_SCORE / 2 + (MAX_SCORE / 2 + with_pod - without_pod) / 2
    };
    Some(Scorer {
        raw: Box::new(raw),
        normalize: Normalize::No,
    })
}

/// 100 when all resources are used to the same degree, 50 when one of two is full and the other empty.
fn balance(degrees: impl Iterator<Item = f64> + Clone) -> i64 {
    let mut first = degrees.clone();
    let deviation = match (first.next(), first.next(), first.next()) {
        (Some(one), Some(other), None) => ((one - other) / 2.0).abs(),
        (_, _, Some(_)) => standard_deviation(degrees),
        _ => 0.0,
    };
    ((1.0 - deviation) * MAX_SCORE as f64) as i64
}

fn standard_deviation(values: impl Iterator<Item = f64> + Clone) -> f64 {
    let count = values.clone().count() as f64;
    let mean = values.clone().sum::<f64>() / count;
    (values.map(|value| (value - mean).powi(2)).sum::<f64>() / count).sqrt()
}
