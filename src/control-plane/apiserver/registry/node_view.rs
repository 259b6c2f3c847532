//! What the components of a node use of an object, so that the rest, and changes to it, need not cross the node's link. Pure.
//!
//! It applies only to a node that asks for it. See `docs/decisions/0375-agent-traffic.md`.

use bytes::Bytes;
use sampan_api::meta::{at, at_mut, items, items_mut, remove, set};
use sampan_api::text::Projection::{self, All, Members};
use sampan_api::{Options, ResourceDef, UserInfo, text};
use sampan_client::node_transport::{COMPRESSED, NODE_VIEW};
use sampan_client::node_trust::is_component_user;
use sampan_types::keys;
use serde_json::{Value, json};

use super::cache::Event;
use crate::auth::revocation::node_of;

type Paths = &'static [&'static [&'static str]];
/// Gives the part of an object that a node uses, or `None` if the object cannot be parsed.
type Reduction = fn(&[u8]) -> Option<Value>;

pub(crate) const IDENTITY: Paths = &[
    &["kind"],
    &["apiVersion"],
    &["metadata", "name"],
    &["metadata", "namespace"],
    &["metadata", "uid"],
    &["metadata", "resourceVersion"],
];
/// The Pod fields that NetworkPolicies need, besides the container ports.
const OF_A_POD: Paths = &[
    &["metadata", "labels"],
    &["metadata", "annotations", "kubernetes.io/config.mirror"],
    &["spec", "nodeName"],
    &["spec", "hostNetwork"],
    &["status", "phase"],
    &["status", "podIPs"],
];
const OF_A_CONTAINER: Paths = &[&["name"], &["ports"], &["restartPolicy"]];
const OF_ANOTHER_NODE: Projection = Members(&[
    ("kind", All),
    ("apiVersion", All),
    ("metadata", All),
    ("spec", All),
    (
        "status",
        Members(&[("addresses", All), ("conditions", OF_A_CONDITION)]),
    ),
]);
/// The prefixes of the annotations in which a node and the servers exchange orders and reports, up to once a second.
const OWN_ANNOTATIONS: [&str; 4] = [
    keys::UNREACHABLE_NODES,
    keys::VOLUME_TASK_PREFIX,
    keys::VOLUME_REPORT_PREFIX,
    keys::UPGRADE,
];
const OF_A_CONDITION: Projection =
    Members(&[("type", All), ("status", All), ("lastTransitionTime", All)]);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NodeView {
    Nodes {
        own: String,
    },
    /// The Pods that a NetworkPolicy may select.
    Peers {
        own: String,
    },
    /// The kubelet only renews its Lease.
    Leases,
    Whole,
}

/// What a watch sends for an update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Delivery {
    Object,
    /// A component may be waiting for the revision of its own write.
    Bookmark,
    Nothing,
}

impl NodeView {
    /// `None` unless a node asks for it.
    pub(crate) fn of(user: &UserInfo, def: &ResourceDef, options: &Options) -> Option<Self> {
        options.other(NODE_VIEW)?;
        let node = node_of(user)?;
        Some(match (def.group(), &*def.plural) {
            ("", "nodes") => Self::Nodes {
                own: node.to_owned(),
            },
            ("", "pods") if is_component_user(&user.username) => Self::Peers {
                own: node.to_owned(),
            },
            ("coordination.k8s.io", "leases") => Self::Leases,
            _ => Self::Whole,
        })
    }

    pub(crate) fn reduce(&self, object: &Bytes) -> Bytes {
        let reduce: Reduction = match self {
            Self::Nodes { own } if name_of(object) != Some(own.as_bytes()) => another_node,
            Self::Leases => |lease| Some(copy(&All.parse(lease)?, IDENTITY, json!({}))),
            Self::Nodes { .. } | Self::Peers { .. } | Self::Whole => {
                return without_managed_fields(object).unwrap_or_else(|| object.clone());
            }
        };
        reduce(object).map_or_else(|| object.clone(), |reduced| reduced.to_string().into())
    }

    /// For an object that is created, or that the watch sees before and after an update.
    pub(super) fn delivery(&self, event: &Event) -> Delivery {
        if let Self::Peers { own } = self {
            let mut states = event.old.iter().chain(&event.new);
            if !states.any(|pod| is_peer_of(own, &pod.bytes())) {
                return Delivery::Nothing;
            }
        }
        let (Some(old), Some(new)) = (&event.old, &event.new) else {
            return Delivery::Object;
        };
        let differs = |reduce| differs(reduce, &old.bytes(), &new.bytes());
        let reduce: Reduction = match self {
            Self::Nodes { own } if name_of(&new.bytes()) == Some(own.as_bytes()) => {
                return if differs(without_heartbeats) {
                    Delivery::Object
                } else {
                    Delivery::Bookmark
                };
            }
            Self::Nodes { .. } => another_node,
            Self::Peers { .. } => |pod| All.parse(pod).map(peer),
            Self::Leases | Self::Whole => return Delivery::Object,
        };
        if *event.concerns_other_nodes.get_or_init(|| differs(reduce)) {
            Delivery::Object
        } else {
            Delivery::Nothing
        }
    }
}

/// The node that makes a request, if it asks for the view of a metered link.
pub(super) fn metered_node<'a>(user: &'a UserInfo, options: &Options) -> Option<&'a str> {
    node_of(user).filter(|_| options.other(NODE_VIEW) == Some(COMPRESSED))
}

/// A Pod on another node is in no rule until it has an address.
fn is_peer_of(node: &str, pod: &[u8]) -> bool {
    let field = |parent, name| text::member(text::member(pod, parent)?, name);
    field("status", "podIPs").is_some()
        || field("spec", "nodeName") == Some(format!("\"{node}\"").as_bytes())
}

fn name_of(object: &[u8]) -> Option<&[u8]> {
    let quoted = text::member(text::member(object, "metadata")?, "name")?;
    quoted.strip_prefix(b"\"")?.strip_suffix(b"\"")
}

/// What cannot be parsed counts as different.
fn differs(reduce: Reduction, old: &[u8], new: &[u8]) -> bool {
    let comparable = |object| {
        let mut reduced = reduce(object)?;
        remove(&mut reduced, &["metadata", "resourceVersion"]);
        remove(&mut reduced, &["metadata", "managedFields"]);
        Some(reduced)
    };
    comparable(old).is_none_or(|old| Some(old) != comparable(new))
}

/// Works on the text, because every object of a list passes here.
fn without_managed_fields(object: &[u8]) -> Option<Bytes> {
    let fields = text::member(text::member(object, "metadata")?, "managedFields")?;
    let start = fields.as_ptr().addr() - object.as_ptr().addr();
    let parts = [&object[..start], b"null", &object[start + fields.len()..]];
    Some(parts.concat().into())
}

fn without_heartbeats(node: &[u8]) -> Option<Value> {
    let mut node = All.parse(node)?;
    for condition in items_mut(&mut node, &["status", "conditions"]) {
        remove(condition, &["lastHeartbeatTime"]);
    }
    Some(node)
}

/// Parses no more than it keeps, because each agent that starts lists all nodes.
fn another_node(whole: &[u8]) -> Option<Value> {
    let lean = without_managed_fields(whole);
    let mut node = OF_ANOTHER_NODE.parse(lean.as_deref().unwrap_or(whole))?;
    remove(&mut node, &["metadata", "managedFields"]);
    if let Some(Value::Object(annotations)) = at_mut(&mut node, &["metadata", "annotations"]) {
        annotations.retain(|key, _| !OWN_ANNOTATIONS.iter().any(|own| key.starts_with(own)));
    }
    Some(node)
}

/// A Pod as NetworkPolicies need it.
pub(crate) fn peer(whole: Value) -> Value {
    let mut pod = copy(&whole, OF_A_POD, copy(&whole, IDENTITY, json!({})));
    for list in ["containers", "initContainers"] {
        let containers = items(&whole, &["spec", list]).iter();
        let reduced = containers.map(|container| copy(container, OF_A_CONTAINER, json!({})));
        set(&mut pod, &["spec", list], reduced.collect::<Value>());
    }
    pod
}

pub(crate) fn copy(from: &Value, paths: &[&[&str]], mut to: Value) -> Value {
    for path in paths {
        let value = at(from, path);
        if !value.is_null() {
            set(&mut to, path, value.clone());
        }
    }
    to
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn node(name: &str) -> Value {
        let annotations = json!({"sampan.io/site": "s", "sampan.io/upgrade-status": "u", "volume-report.sampan.io/1": "r"});
        json!({
            "kind": "Node",
            "metadata": {"name": name, "resourceVersion": "1", "managedFields": [{"manager": "m"}], "annotations": annotations},
            "spec": {"podCIDR": "10.42.1.0/24"},
            "status": {
                "addresses": [{"type": "InternalIP", "address": "192.0.2.1"}],
                "conditions": [{"type": "Ready", "status": "True", "lastHeartbeatTime": "t", "message": "m"}],
                "images": [{"names": ["web"]}],
            },
        })
    }

    #[test]
    fn a_node_gets_changes_to_what_it_uses() {
        for (pointer, matters_to_itself, matters_to_others) in [
            ("/metadata/resourceVersion", false, false),
            ("/metadata/managedFields/0/manager", false, false),
            ("/status/conditions/0/lastHeartbeatTime", false, false),
            ("/status/conditions/0/message", true, false),
            ("/status/images/0/names/0", true, false),
            ("/status/conditions/0/status", true, true),
            ("/status/addresses/0/address", true, true),
            ("/spec/podCIDR", true, true),
            ("/metadata/annotations/sampan.io~1site", true, true),
            (
                "/metadata/annotations/sampan.io~1upgrade-status",
                true,
                false,
            ),
            (
                "/metadata/annotations/volume-report.sampan.io~11",
                true,
                false,
            ),
        ] {
            let mut changed = node("a");
            *changed.pointer_mut(pointer).unwrap() = "other".into();
            let [old, new] = [node("a"), changed].map(|node| node.to_string().into_bytes());
            assert_eq!(
                differs(without_heartbeats, &old, &new),
                matters_to_itself,
                "{pointer}"
            );
            assert_eq!(
                differs(another_node, &old, &new),
                matters_to_others,
                "{pointer}"
            );
        }
    }

    #[test]
    fn a_pod_is_a_peer_on_its_own_node_and_elsewhere_with_an_address() {
        let pending = br#"{"spec":{"nodeName":"a"},"status":{"phase":"Pending"}}"#;
        let running = br#"{"spec":{"nodeName":"a"},"status":{"podIPs":[{"ip":"10.42.0.5"}]}}"#;
        assert!(is_peer_of("a", pending) && is_peer_of("b", running));
        assert!(!is_peer_of("b", pending));
    }

    #[test]
    fn its_own_node_lacks_only_the_managed_fields() {
        let view = NodeView::Nodes { own: "a".into() };
        let reduced = |name| -> Value {
            serde_json::from_slice(&view.reduce(&node(name).to_string().into())).unwrap()
        };
        let mut own = node("a");
        own["metadata"]["managedFields"] = Value::Null;
        assert_eq!(reduced("a"), own);

        let other = reduced("ab");
        assert_eq!(other["spec"], own["spec"]);
        let conditions = json!([{"type": "Ready", "status": "True"}]);
        let status = json!({"addresses": own["status"]["addresses"], "conditions": conditions});
        assert_eq!(other["status"], status);
    }
}
