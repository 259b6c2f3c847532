//! Extender requests and responses: `kube-scheduler/extender/v1`.
//!
//! Field names are written like upstream's and, as upstream does, read case-insensitively.

use std::collections::BTreeMap;

use bytes::Bytes;
use sampan_api::meta::{get, text};
use serde::Serialize;
use serde_json::Value;

use crate::pod_info::PodInfo;
use crate::preemption::Candidate;

/// An object as the API server sent it.
fn tree(object: &Bytes) -> Result<Value, serde_json::Error> {
    serde_json::from_slice(object)
}

#[derive(Serialize)]
struct NoMetadata {}

#[derive(Serialize)]
struct List {
    metadata: NoMetadata,
    items: Vec<Value>,
}

/// A pod and its feasible nodes.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ExtenderArgs<'a> {
    pod: Value,
    nodes: Option<List>,
    node_names: Option<&'a [&'a str]>,
}

/// `nodes` holds the Node objects, for an extender that is not `nodeCacheCapable`.
pub fn extender_args(
    pod: &Bytes,
    names: &[&str],
    nodes: Option<&[Bytes]>,
) -> Result<Vec<u8>, serde_json::Error> {
    let items: Option<Result<Vec<_>, _>> = nodes.map(|nodes| nodes.iter().map(tree).collect());
    serde_json::to_vec(&ExtenderArgs {
        pod: tree(pod)?,
        node_names: nodes.is_none().then_some(names),
        nodes: items.transpose()?.map(|items| List {
            metadata: NoMetadata {},
            items,
        }),
    })
}

/// A victim, as its UID or as the whole pod.
#[derive(Serialize)]
#[serde(untagged)]
enum Victim<'a> {
    Known {
        #[serde(rename = "UID")]
        uid: &'a str,
    },
    Whole(Value),
}

#[derive(Serialize)]
struct Victims<'a> {
    #[serde(rename = "Pods")]
    pods: Vec<Victim<'a>>,
    #[serde(rename = "NumPDBViolations")]
    violations: usize,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ExtenderPreemptionArgs<'a> {
    pod: Value,
    node_name_to_victims: Option<BTreeMap<&'a str, Victims<'a>>>,
    node_name_to_meta_victims: Option<BTreeMap<&'a str, Victims<'a>>>,
}

/// `objects` holds the victims by UID, for an extender that is not `nodeCacheCapable`.
pub fn preemption_args(
    pod: &Bytes,
    candidates: &[Candidate],
    objects: Option<&BTreeMap<&str, Bytes>>,
) -> Result<Vec<u8>, serde_json::Error> {
    let mut victims = BTreeMap::new();
    for candidate in candidates {
        let pods = candidate.victims.iter();
        let pods = pods.filter_map(|pod| match objects {
            None => Some(Ok(Victim::Known { uid: &pod.uid })),
            Some(objects) => Some(tree(objects.get(&*pod.uid)?).map(Victim::Whole)),
        });
        let of_node = Victims {
            pods: pods.collect::<Result<_, _>>()?,
            violations: candidate.violations,
        };
        victims.insert(&*candidate.node, of_node);
    }
    let (whole, known) = match objects.is_some() {
        true => (Some(victims), None),
        false => (None, Some(victims)),
    };
    serde_json::to_vec(&ExtenderPreemptionArgs {
        pod: tree(pod)?,
        node_name_to_victims: whole,
        node_name_to_meta_victims: known,
    })
}

pub fn binding(pod: &PodInfo, node: &str) -> Vec<u8> {
    let binding = serde_json::json!({"PodName": pod.name, "PodNamespace": pod.namespace, "PodUID": &*pod.uid,
        "Node": node});
    binding.to_string().into_bytes()
}

fn member<'a>(object: &'a Value, name: &str) -> &'a Value {
    let exact = get(object, name);
    let members = object.as_object().filter(|_| exact.is_null());
    let mut members = members.into_iter().flatten();
    let similar = members.find(|(key, _)| key.eq_ignore_ascii_case(name));
    similar.map_or(exact, |(_, value)| value)
}

fn elements(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// The error in a response, if any.
pub fn error(answer: &Value) -> Option<&str> {
    let error = member(answer, "Error").as_str();
    error.filter(|text| !text.is_empty())
}

/// The nodes that passed an extender's filter.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Filtered {
    pub nodes: Vec<String>,
    /// Why the others failed, and whether preemption could help.
    pub refused: BTreeMap<String, (String, bool)>,
}

pub fn filtered(answer: &Value, knows_nodes: bool) -> Filtered {
    let names = member(answer, "NodeNames");
    let nodes = match knows_nodes && names.is_array() {
        true => elements(names)
            .filter_map(Value::as_str)
            .map(str::to_owned)
            .collect(),
        false => {
            let nodes = member(member(answer, "Nodes"), "items");
            let nodes = elements(nodes).map(|node| text(node, &["metadata", "name"]).to_owned());
            nodes.collect()
        }
    };
    let mut refused = BTreeMap::new();
    // A node in both lists is unresolvable.
    for (list, resolvable) in [("FailedNodes", true), ("FailedAndUnresolvableNodes", false)] {
        let entries = member(answer, list).as_object();
        for (node, why) in entries.into_iter().flatten() {
            let why = why.as_str().unwrap_or_default().to_owned();
            refused.insert(node.clone(), (why, resolvable));
        }
    }
    Filtered { nodes, refused }
}

/// Nodes and their scores, from 0 to 10.
pub fn scores(answer: &Value) -> impl Iterator<Item = (&str, i64)> {
    elements(answer).filter_map(|one| {
        let host = member(one, "Host").as_str()?;
        Some((host, member(one, "Score").as_i64().unwrap_or(0)))
    })
}

/// Each node with its victims' UIDs and the number of PDB violations.
pub fn victims(answer: &Value) -> impl Iterator<Item = (&str, Vec<&str>, usize)> {
    let nodes = member(answer, "NodeNameToMetaVictims").as_object();
    nodes.into_iter().flatten().map(|(node, victims)| {
        let pods = elements(member(victims, "Pods"));
        let uids = pods.filter_map(|pod| member(pod, "UID").as_str());
        let violations = member(victims, "NumPDBViolations").as_u64();
        let violations = usize::try_from(violations.unwrap_or(0)).unwrap_or(0);
        (node.as_str(), uids.collect(), violations)
    })
}
