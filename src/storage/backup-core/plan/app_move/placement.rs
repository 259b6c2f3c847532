//! How a Compose service names its new node, and why a Pod would not start there.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Node, Pod};
use sampan_api::json::Json as _;
use sampan_client::Resource as _;
use sampan_scheduler::plugins::tolerates;
use sampan_scheduler::selector::NodeTerm;
use serde_json::{Value, json};

use super::Refusal;
use crate::update::workload::{CONTAINER_LISTS, has_ended, pod_spec};

const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";
const PREFERRED: &str = "/affinity/nodeAffinity/preferredDuringSchedulingIgnoredDuringExecution";
const REQUIRED: &str =
    "/affinity/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution/nodeSelectorTerms";

/// The change that `compose up` would make to a Pod template if the project's node were another.
pub struct NewHome {
    hostname: String,
    /// The old and the new value of `host-gateway`.
    gateway: Option<(String, String)>,
}

impl NewHome {
    pub fn of(node: &Value, former: Option<&Value>) -> Self {
        let address = |node: &Value| {
            let mut all = node.list("status.addresses").iter();
            Some(
                all.find(|address| address["type"] == "InternalIP")?
                    .text("address")
                    .to_owned(),
            )
        };
        let label = node["metadata"]["labels"][HOSTNAME_LABEL].as_str();
        Self {
            hostname: label.unwrap_or(node.name()).to_owned(),
            gateway: former.and_then(address).zip(address(node)),
        }
    }

    /// The Pod spec of a workload or Pod, with this node in place of the former one.
    pub fn apply(&self, object: &Value) -> Value {
        let mut spec = pod_spec(object).clone();
        if spec["nodeSelector"][HOSTNAME_LABEL].is_string() {
            spec["nodeSelector"][HOSTNAME_LABEL] = json!(self.hostname);
        }
        for preferred in items_mut(&mut spec, PREFERRED) {
            for rule in items_mut(preferred, "/preference/matchExpressions") {
                if rule["key"] == HOSTNAME_LABEL && rule["operator"] == "In" {
                    rule["values"] = json!([self.hostname]);
                }
            }
        }
        // A service with ports avoids the nodes with a public address, except the project's own.
        for term in items_mut(&mut spec, REQUIRED) {
            let Some(rules) = term
                .get_mut("matchExpressions")
                .and_then(Value::as_array_mut)
            else {
                continue;
            };
            rules.retain_mut(|rule| {
                if rule["key"] != HOSTNAME_LABEL || rule["operator"] != "NotIn" {
                    return true;
                }
                let others = rule
                    .list("values")
                    .iter()
                    .filter(|name| **name != self.hostname);
                rule["values"] = others.cloned().collect();
                !rule.list("values").is_empty()
            });
        }
        // The API lets only a Job's scheduling constraints change.
        if let Some((old, new)) = self.gateway.as_ref().filter(|_| object["kind"] != "Job") {
            let is_taken = spec
                .list("hostAliases")
                .iter()
                .any(|alias| alias["ip"] == *new);
            for alias in items_mut(&mut spec, "/hostAliases")
                .filter(|alias| !is_taken && alias["ip"] == *old)
            {
                alias["ip"] = json!(new);
            }
        }
        spec
    }

    /// Whether the workload or Pod still names another node.
    pub fn changes(&self, object: &Value) -> bool {
        self.apply(object) != *pod_spec(object)
    }
}

fn items_mut<'a>(
    value: &'a mut Value,
    pointer: &str,
) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    value
        .pointer_mut(pointer)
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
}

pub(super) fn containers(spec: &Value) -> impl Iterator<Item = &Value> {
    CONTAINER_LISTS.iter().flat_map(|list| spec.list(list))
}

fn host_ports(spec: &Value) -> impl Iterator<Item = &Value> {
    let ports = containers(spec).flat_map(|container| container.list("ports"));
    ports.filter(|port| port.int("hostPort") != 0)
}

/// The one address that has a port, or `None` for all addresses.
fn host_address(port: &Value) -> Option<IpAddr> {
    port.text("hostIP")
        .parse()
        .ok()
        .filter(|address: &IpAddr| !address.is_unspecified())
}

/// The usual reasons for which a workload's Pods would not start on the node. `others` are the Pods of other apps.
pub(super) fn refusals<'a>(
    name: &str,
    spec: &Value,
    node: &Value,
    others: impl Iterator<Item = &'a Value>,
) -> Vec<Refusal> {
    let mut refusals = Vec::new();
    let pod = Pod::from_tree(&json!({"spec": spec}))
        .unwrap_or_default()
        .spec
        .unwrap_or_default();
    let typed = Node::from_tree(node).unwrap_or_default();

    let labels = typed.metadata.labels.unwrap_or_default();
    let required = pod.affinity.and_then(|affinity| {
        affinity
            .node_affinity?
            .required_during_scheduling_ignored_during_execution
    });
    let is_selected = pod
        .node_selector
        .iter()
        .flatten()
        .all(|(key, value)| labels.get(key) == Some(value))
        && pod
            .node_name
            .is_none_or(|named| named.is_empty() || named == node.name())
        && required.is_none_or(|required| {
            let mut terms = required.node_selector_terms.iter();
            terms.any(|term| NodeTerm::new(term).matches(node.name(), &labels))
        });
    if !is_selected {
        refusals.push(Refusal::NotSelected(name.to_owned()));
    }

    let tolerations = pod.tolerations.unwrap_or_default();
    for taint in typed.spec.and_then(|spec| spec.taints).unwrap_or_default() {
        // A cordon has a refusal of its own.
        let keeps_away =
            taint.effect != "PreferNoSchedule" && taint.key != "node.kubernetes.io/unschedulable";
        if keeps_away && !tolerates(&tolerations, &taint) {
            refusals.push(Refusal::Tainted(name.to_owned(), taint.key));
        }
    }

    for address in host_ports(spec).filter_map(host_address) {
        let is_own = |own: &Value| own.text("address").parse() == Ok(address);
        if !address.is_loopback() && !node.list("status.addresses").iter().any(is_own) {
            refusals.push(Refusal::ForeignAddress(
                name.to_owned(),
                address.to_string(),
            ));
        }
    }
    for other in
        others.filter(|other| other.text("spec.nodeName") == node.name() && !has_ended(other))
    {
        for taken in host_ports(&other["spec"]) {
            let clashes = |port: &Value| {
                let addresses = host_address(port).zip(host_address(taken));
                port["hostPort"] == taken["hostPort"]
                    && port["protocol"] == taken["protocol"]
                    && addresses.is_none_or(|(own, other)| own == other)
            };
            if host_ports(spec).any(clashes) {
                let pod = format!("{}/{}", other.namespace(), other.name());
                refusals.push(Refusal::PortTaken(taken.int("hostPort"), pod));
            }
        }
    }
    refusals
}
