//! The Pods and terms behind a rejection by inter-pod affinity or topology spread.

use serde_json::Value;

use super::pod::is_finished;
use crate::json::{Json, join, pairs, selects};
use crate::kind::Kind;
use crate::reader::Reader;

fn terms<'v>(pod: &'v Value, field: &str) -> &'v [Value] {
    pod.at("spec.affinity")[field].list("requiredDuringSchedulingIgnoredDuringExecution")
}

/// Whether a term of `owner` selects `other`.
fn matches(reader: &Reader<'_>, owner: &Value, term: &Value, other: &Value) -> bool {
    if !selects(&term["labelSelector"], other.at("metadata.labels")) {
        return false;
    }
    let named = term.list("namespaces");
    if named.iter().any(|one| one == other.namespace()) {
        return true;
    }
    if !term.has("namespaceSelector") {
        return named.is_empty() && owner.namespace() == other.namespace();
    }
    let mut namespaces = reader.list_detail(Kind::Namespace, "").iter();
    namespaces.any(|one| {
        one.name() == other.namespace()
            && selects(&term["namespaceSelector"], one.at("metadata.labels"))
    })
}

fn describe(term: &Value) -> String {
    let selector = &term["labelSelector"];
    let labels = match selector.has("matchExpressions") {
        true => selector.to_string(),
        false => pairs(&selector["matchLabels"]),
    };
    format!("{labels} per {}", term.text("topologyKey"))
}

/// Whether the required anti-affinity of either Pod keeps the other away.
pub(super) fn repel(reader: &Reader<'_>, one: &Value, other: &Value) -> bool {
    [(one, other), (other, one)]
        .into_iter()
        .any(|(owner, target)| {
            let mut all = terms(owner, "podAntiAffinity").iter();
            all.any(|term| matches(reader, owner, term, target))
        })
}

pub(super) fn obstacles(reader: &Reader<'_>, pod: &Value) -> Vec<String> {
    let all = reader.list_detail(Kind::Pod, "").iter();
    let placed: Vec<&Value> = all
        .filter(|one| one.has("spec.nodeName") && !is_finished(one))
        .collect();
    let title = |one: &Value| {
        format!(
            "{}/{} on {}",
            one.namespace(),
            one.name(),
            one.text("spec.nodeName")
        )
    };
    let selected = |term: &Value| -> Vec<String> {
        let others = placed
            .iter()
            .copied()
            .filter(|one| matches(reader, pod, term, one));
        others.map(title).collect()
    };
    let mut found = Vec::new();
    for term in terms(pod, "podAntiAffinity") {
        let others = selected(term);
        if !others.is_empty() {
            found.push(format!(
                "its podAntiAffinity ({}) keeps it away from Pod {}",
                describe(term),
                join(others)
            ));
        }
    }
    // Replicas repel each other both ways, which is said once.
    if found.is_empty() {
        found.extend(placed.iter().copied().find_map(|other| {
            let term = terms(other, "podAntiAffinity").iter().find(|term| matches(reader, other, term, pod))?;
            Some(format!("its labels match the podAntiAffinity ({}) of Pod {}: change the labels, or narrow that term", describe(term), title(other)))
        }));
    }
    for term in terms(pod, "podAffinity") {
        let others = selected(term);
        found.push(match others.is_empty() {
            true => format!("its podAffinity ({}) matches no scheduled Pod; without namespaces, a term covers only {}", describe(term), pod.namespace()),
            false => format!("its podAffinity ({}) ties it to Pod {}", describe(term), join(others)),
        });
    }
    for constraint in pod.list("spec.topologySpreadConstraints") {
        if constraint["whenUnsatisfiable"] != "DoNotSchedule" {
            continue;
        }
        let (key, nodes) = (
            constraint.text("topologyKey"),
            reader.list_detail(Kind::Node, ""),
        );
        let is_unknown = !nodes.is_empty()
            && nodes
                .iter()
                .all(|node| node.at("metadata.labels")[key].is_null());
        found.push(match is_unknown {
            true => {
                format!("no node has the label {key}, which its topologySpreadConstraint needs")
            }
            false => format!(
                "its topologySpreadConstraint ({}) allows a skew of {}",
                describe(constraint),
                constraint.int("maxSkew")
            ),
        });
    }
    found
}
