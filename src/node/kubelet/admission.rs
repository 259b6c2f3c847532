//! Pod admission: checks that a new pod fits on this node. The scheduler may have been wrong, and
//! pods can be bound without it. Upstream counterpart: `lifecycle/predicate`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use k8s_openapi::api::core::v1::{Node, NodeSelectorRequirement, NodeSelectorTerm, Pod};
use sampan_api::is_extended_resource;
use sampan_api::node_features::TCP_SEND_SYSCTLS;

use crate::cgroup::resources::request;
use crate::plan::{ResizePending, Verdict};
use crate::plugins::dra::extended::is_backed;
use crate::pod;
use crate::qos::{self, Amounts, amount};

/// The node and the pods already admitted to it.
pub struct NodeSnapshot<'a> {
    pub node: Option<&'a Node>,
    pub allocatable: &'a Amounts,
    pub pods: &'a [&'a Pod],
    /// Sysctls allowed in addition to the safe ones, if the administrator has listed them.
    pub unsafe_sysctls: Option<&'a [String]>,
}

/// Returns the reason to reject the pod, if any.
pub fn admit(pod: &Pod, room: &NodeSnapshot<'_>) -> Option<Verdict> {
    other_os(pod)
        .or_else(|| unsafe_sysctl(pod, room.unsafe_sysctls))
        .or_else(|| unenforced_groups(pod, room.node?))
        .or_else(|| too_large(pod, room))
        .or_else(|| wrong_node(pod, room))
        .or_else(|| taken_ports(pod, room))
}

/// A runtime without the feature would also give the containers the groups that their image lists.
fn unenforced_groups(pod: &Pod, node: &Node) -> Option<Verdict> {
    let context = pod::spec(pod).security_context.as_ref()?;
    if context.supplemental_groups_policy.as_deref() != Some("Strict") {
        return None;
    }
    let status = node.status.as_ref()?;
    let runtime = &status.node_info.as_ref()?.container_runtime_version;
    let features = status.features.as_ref();
    let reported = features.and_then(|features| features.supplemental_groups_policy);
    // containerd 1.x reports no features at all.
    let is_supported = reported.unwrap_or(!runtime.starts_with("containerd://1."));
    (!is_supported).then(|| {
        let message = format!(
            "supplementalGroupsPolicy: Strict needs containerd 2.0, and this node runs {runtime}"
        );
        refused("SupplementalGroupsPolicyNotSupported", message)
    })
}

fn refused(reason: &str, message: String) -> Verdict {
    Verdict {
        reason: reason.to_owned(),
        message,
        refused: true,
        grace: None,
        is_disruption: false,
    }
}

fn other_os(pod: &Pod) -> Option<Verdict> {
    let message = "Failed to admit pod as the OS field doesn't match node OS";
    (pod::spec(pod).os.as_ref()?.name != "linux")
        .then(|| refused("PodOSNotSupported", message.to_owned()))
}

/// Sysctls that any pod may set, because they only affect its own namespaces.
const SAFE_SYSCTLS: [&str; 12] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_wmem",
];

fn unsafe_sysctl(pod: &Pod, allowed: Option<&[String]>) -> Option<Verdict> {
    let context = pod::spec(pod).security_context.as_ref()?;
    let names = context.sysctls.iter().flatten();
    let mut names = names.map(|s| pod::sysctl_name(&s.name));
    let is_allowed = |name: &str| {
        SAFE_SYSCTLS.contains(&name)
            || TCP_SEND_SYSCTLS.contains(&name)
            || (allowed.is_none() && crate::docker::allows_sysctl(pod, name))
            || allowed
                .unwrap_or_default()
                .iter()
                .map(|pattern| pod::sysctl_name(pattern))
                .any(|a| match a.strip_suffix('*') {
                    Some(prefix) => name.starts_with(prefix),
                    None => a == name,
                })
    };
    let forbidden = names.find(|name| !is_allowed(name))?;
    Some(refused(
        "SysctlForbidden",
        format!("forbidden sysctl: {forbidden:?} not allowlisted"),
    ))
}

/// Returns why an in-place resize is infeasible or deferred, if it is.
pub fn admit_resize(pod: &Pod, allocatable: &Amounts, others: &[&Pod]) -> Option<ResizePending> {
    let short = |others: &[&Pod]| shortage(pod, allocatable, others);
    let pending = |reason: &'static str, short: Shortage| ResizePending {
        reason,
        message: short.message,
    };
    short(&[])
        .map(|s| pending("Infeasible", s))
        .or_else(|| short(others).map(|s| pending("Deferred", s)))
}

/// Returns the UIDs of pods with a deferred resize, in the order in which they get freed resources:
/// by priority, then Guaranteed pods first, then by how long each has waited.
pub fn resize_order(mut deferred: Vec<(&Pod, Instant)>) -> Vec<String> {
    deferred.sort_by_key(|&(pod, since)| {
        let priority = pod::spec(pod).priority.unwrap_or(0);
        (Reverse(priority), qos::class(pod) != qos::GUARANTEED, since)
    });
    let uids = deferred.iter().map(|(pod, _)| pod::uid(pod).to_owned());
    uids.collect()
}

/// The extended resources among `amounts`.
pub fn devices(amounts: Option<&Amounts>) -> Amounts {
    let all = amounts.into_iter().flatten();
    all.filter(|(name, _)| is_extended_resource(name))
        .map(|(name, amount)| (name.clone(), amount.clone()))
        .collect()
}

struct Shortage {
    resource: String,
    message: String,
}

fn too_large(pod: &Pod, room: &NodeSnapshot<'_>) -> Option<Verdict> {
    let count = i64::try_from(room.pods.len()).unwrap_or(i64::MAX);
    let capacity = amount(Some(room.allocatable), "pods").value();
    if capacity > 0 && count + 1 > capacity {
        let message = format!(
            "Node didn't have enough resource: pods, requested: 1, used: {count}, capacity: {capacity}"
        );
        return Some(refused("OutOfpods", message));
    }
    let mut allocatable = room.allocatable.clone();
    // Extended resources are advertised by other components, so read them from the Node.
    let status = room.node.and_then(|node| node.status.as_ref());
    allocatable.extend(devices(status.and_then(|s| s.allocatable.as_ref())));
    shortage(pod, &allocatable, room.pods)
        .map(|short| refused(&format!("OutOf{}", short.resource), short.message))
}

fn shortage(pod: &Pod, allocatable: &Amounts, others: &[&Pod]) -> Option<Shortage> {
    for name in requested(pod) {
        let wanted = request(pod, &name);
        // Trust the scheduler on extended resources that the node does not list yet.
        let is_unknown = is_extended_resource(&name) && !allocatable.contains_key(&name);
        if wanted.is_zero() || is_unknown || is_backed(pod, &name) {
            continue;
        }
        let users = others.iter().filter(|other| !is_backed(other, &name));
        let used: i128 = users.map(|other| request(other, &name).nano_value()).sum();
        let available = amount(Some(allocatable), &name);
        if used + wanted.nano_value() <= available.nano_value() {
            continue;
        }
        let scale: i128 = if name == "cpu" {
            1_000_000
        } else {
            1_000_000_000
        };
        let message = format!(
            "Node didn't have enough resource: {name}, requested: {}, used: {}, capacity: {}",
            wanted.nano_value() / scale,
            used / scale,
            available.nano_value() / scale
        );
        return Some(Shortage {
            resource: name,
            message,
        });
    }
    None
}

fn requested(pod: &Pod) -> BTreeSet<String> {
    let containers = pod::containers(pod).filter_map(|(_, c)| c.resources.clone());
    let mut names: BTreeSet<String> = containers
        .filter_map(|r| r.requests)
        .flat_map(|list| list.into_keys())
        .collect();
    let whole = pod::spec(pod).resources.as_ref();
    let whole = whole.and_then(|r| r.requests.as_ref());
    names.extend(whole.into_iter().flat_map(|list| list.keys().cloned()));
    names
}

fn wrong_node(pod: &Pod, room: &NodeSnapshot<'_>) -> Option<Verdict> {
    let node = room.node?;
    let labels = node.metadata.labels.clone().unwrap_or_default();
    let spec = pod::spec(pod);
    let selector = spec.node_selector.iter().flatten();
    let selects = selector.into_iter().all(|(k, v)| labels.get(k) == Some(v));
    let required = spec
        .affinity
        .as_ref()
        .and_then(|a| a.node_affinity.as_ref())
        .and_then(|a| {
            a.required_during_scheduling_ignored_during_execution
                .as_ref()
        });
    let name = node.metadata.name.as_deref().unwrap_or_default();
    let fits = required.is_none_or(|selector| {
        let mut terms = selector.node_selector_terms.iter();
        terms.any(|term| matches(term, &labels, name))
    });
    (!selects || !fits).then(|| {
        let words =
            "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector";
        refused("NodeAffinity", words.to_owned())
    })
}

pub(crate) fn matches(
    term: &NodeSelectorTerm,
    labels: &BTreeMap<String, String>,
    node_name: &str,
) -> bool {
    let expressions = term.match_expressions.as_deref().unwrap_or_default();
    let fields = term.match_fields.as_deref().unwrap_or_default();
    if expressions.is_empty() && fields.is_empty() {
        return false;
    }
    expressions
        .iter()
        .all(|r| holds(r, labels.get(&r.key).map(String::as_str)))
        && fields
            .iter()
            .all(|r| r.key == "metadata.name" && holds(r, Some(node_name)))
}

fn holds(requirement: &NodeSelectorRequirement, value: Option<&str>) -> bool {
    let values = requirement.values.as_deref().unwrap_or_default();
    let listed = value.is_some_and(|v| values.iter().any(|w| w == v));
    let number = |text: &str| text.parse::<i64>().ok();
    let compared = value
        .and_then(number)
        .zip(values.first().and_then(|v| number(v)));
    match requirement.operator.as_str() {
        "In" => listed,
        "NotIn" => !listed,
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        "Gt" => compared.is_some_and(|(have, want)| have > want),
        "Lt" => compared.is_some_and(|(have, want)| have < want),
        _ => false,
    }
}

/// Protocol, address and port on the node.
type HostPort = (String, String, i32);

fn host_ports(pod: &Pod) -> Vec<HostPort> {
    // The scheduler counts the same ones. A Pod that it places and we refuse would be created again and again.
    let sidecars = pod::init_containers(pod)
        .iter()
        .filter(|container| pod::is_sidecar(container));
    let containers = sidecars.chain(&pod::spec(pod).containers);
    let ports = containers.flat_map(|container| container.ports.clone().unwrap_or_default());
    ports
        .filter_map(|port| {
            let number = port.host_port.filter(|p| *p > 0)?;
            let protocol = port.protocol.unwrap_or_else(|| "TCP".to_owned());
            let ip = port.host_ip.filter(|ip| !ip.is_empty());
            Some((protocol, ip.unwrap_or_else(|| "0.0.0.0".to_owned()), number))
        })
        .collect()
}

fn taken_ports(pod: &Pod, room: &NodeSnapshot<'_>) -> Option<Verdict> {
    let wanted = host_ports(pod);
    if wanted.is_empty() {
        return None;
    }
    let taken: Vec<HostPort> = room.pods.iter().flat_map(|p| host_ports(p)).collect();
    let clashes = |a: &HostPort, b: &HostPort| {
        let any = |ip: &str| ip == "0.0.0.0";
        a.0 == b.0 && a.2 == b.2 && (a.1 == b.1 || any(&a.1) || any(&b.1))
    };
    let clash = wanted.iter().any(|w| taken.iter().any(|t| clashes(w, t)));
    clash.then(|| {
        let words = "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports";
        refused("NodePorts", words.to_owned())
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_types::keys;

    use super::*;
    use crate::fields::amounts;
    use crate::fixture::pod_of;
    use serde_json::json;

    fn reason(pod: &Pod, others: &[&Pod]) -> Option<(String, String)> {
        let node: Node =
            serde_json::from_value(json!({"metadata": {"name": "n1", "labels": {"disk": "ssd"}}}))
                .unwrap();
        let allocatable = amounts([("cpu", "1".to_owned()), ("pods", "3".to_owned())]);
        let room = NodeSnapshot {
            node: Some(&node),
            allocatable: &allocatable,
            pods: others,
            unsafe_sysctls: None,
        };
        admit(pod, &room).map(|v| (v.reason, v.message))
    }

    #[test]
    fn resources_must_fit_beside_the_others() {
        let pod = |cpu: &str| {
            pod_of(json!({"containers": [{"name": "a", "resources": {"requests": {"cpu": cpu}}}]}))
        };
        let (small, big) = (pod("300m"), pod("800m"));
        assert_eq!(reason(&big, &[]), None);
        let (reason_text, message) = reason(&big, &[&small]).unwrap();
        assert_eq!(reason_text, "OutOfcpu");
        assert_eq!(
            message,
            "Node didn't have enough resource: cpu, requested: 800, used: 300, capacity: 1000"
        );
        let none = pod("0");
        let full = [&none, &none, &none];
        assert_eq!(reason(&none, &full).unwrap().0, "OutOfpods");
    }

    #[test]
    fn deferred_resizes_go_by_priority_then_class_then_age() {
        let start = Instant::now();
        let waiting = [
            ("newer", 0, qos::BURSTABLE, 2),
            ("guaranteed", 0, qos::GUARANTEED, 3),
            ("unimportant", -1, qos::GUARANTEED, 0),
            ("older", 0, qos::BURSTABLE, 1),
            ("important", 1000, qos::BURSTABLE, 4),
        ]
        .map(|(uid, priority, class, seconds)| {
            let mut pod = pod_of(json!({"containers": [], "priority": priority}));
            pod.metadata.uid = Some(uid.to_owned());
            pod.status = serde_json::from_value(json!({"qosClass": class})).unwrap();
            (pod, start + std::time::Duration::from_secs(seconds))
        });

        let order = resize_order(waiting.iter().map(|(pod, since)| (pod, *since)).collect());
        assert_eq!(
            order,
            ["important", "guaranteed", "older", "newer", "unimportant"]
        );
    }

    #[test]
    fn a_resource_that_a_claim_backs_takes_nothing_of_the_node() {
        let plain = pod_of(
            json!({"containers": [{"name": "a", "resources": {"requests": {"x.test/gpu": "1"}}}]}),
        );
        let status = json!({"extendedResourceClaimStatus": {"requestMappings": [{"resourceName": "x.test/gpu"}]}});
        let mut backed = plain.clone();
        backed.status = serde_json::from_value(status).unwrap();

        let allocatable = amounts([("x.test/gpu", "1".to_owned())]);
        assert!(shortage(&plain, &allocatable, &[&plain]).is_some());
        assert!(shortage(&plain, &allocatable, &[&backed]).is_none());
        assert!(shortage(&backed, &allocatable, &[&plain]).is_none());
    }

    #[test]
    fn devices_are_counted_once_the_node_offers_them() {
        let pod = pod_of(
            json!({"containers": [{"name": "a", "resources": {"requests": {"example.com/rod": "2"}}}]}),
        );
        let judged = |offered: serde_json::Value, others: &[&Pod]| {
            let node = json!({"metadata": {"name": "n1"}, "status": {"allocatable": offered}});
            let node: Node = serde_json::from_value(node).unwrap();
            let room = NodeSnapshot {
                node: Some(&node),
                allocatable: &amounts([("pods", "9".to_owned())]),
                pods: others,
                unsafe_sysctls: None,
            };
            admit(&pod, &room).map(|v| v.reason)
        };
        assert_eq!(judged(json!({}), &[]), None, "not heard of yet");
        assert_eq!(judged(json!({"example.com/rod": "3"}), &[]), None);
        let reason = judged(json!({"example.com/rod": "3"}), &[&pod]).unwrap();
        assert_eq!(reason, "OutOfexample.com/rod");
    }

    #[test]
    fn strict_groups_need_a_runtime_that_enforces_them() {
        for (policy, runtime, feature, is_refused) in [
            ("Strict", "containerd://1.6.20", None, true),
            ("Strict", "cri-o://1.30.0", Some(false), true),
            ("Strict", "containerd://2.1.0", Some(true), false),
            ("Merge", "containerd://1.6.20", None, false),
        ] {
            let context = json!({"supplementalGroupsPolicy": policy});
            let pod = json!({"spec": {"containers": [], "securityContext": context}});
            let pod: Pod = serde_json::from_value(pod).unwrap();
            let status = json!({"nodeInfo": {"containerRuntimeVersion": runtime}, "features": {"supplementalGroupsPolicy": feature}});
            let node: Node = serde_json::from_value(json!({"status": status})).unwrap();
            let verdict = unenforced_groups(&pod, &node);
            assert_eq!(verdict.is_some(), is_refused, "{policy} on {runtime}");
        }
    }

    #[test]
    fn unsafe_sysctls_are_refused() {
        let sets = |name: &str| {
            let sysctls = json!([{"name": name, "value": "1"}]);
            pod_of(json!({"containers": [], "securityContext": {"sysctls": sysctls}}))
        };
        assert_eq!(reason(&sets("kernel/shm_rmid_forced"), &[]), None);
        let refused = reason(&sets("kernel.msgmax"), &[]).unwrap();
        assert_eq!(
            refused,
            (
                "SysctlForbidden".to_owned(),
                "forbidden sysctl: \"kernel.msgmax\" not allowlisted".to_owned()
            )
        );
    }

    #[test]
    fn labels_and_ports_must_match() {
        let wants =
            |label: &str| pod_of(json!({"containers": [], "nodeSelector": {"disk": label}}));
        assert_eq!(reason(&wants("ssd"), &[]), None);
        assert_eq!(reason(&wants("hdd"), &[]).unwrap().0, "NodeAffinity");
        let port = pod_of(
            json!({"containers": [{"name": "a", "ports": [{"containerPort": 1, "hostPort": 80}]}]}),
        );
        assert_eq!(reason(&port, &[]), None);
        assert_eq!(reason(&port, &[&port]).unwrap().0, "NodePorts");
    }

    #[test]
    fn a_pod_for_another_os_is_refused() {
        let reason = |name| {
            other_os(&crate::fixture::pod_of(
                serde_json::json!({"containers": [], "os": {"name": name}}),
            ))
            .map(|v| v.reason)
        };
        assert_eq!(
            (reason("linux"), reason("windows").as_deref()),
            (None, Some("PodOSNotSupported"))
        );
    }

    #[test]
    fn the_annotation_allows_namespaced_sysctls_unless_the_node_has_a_list() {
        let list = ["net.core.*".to_owned()];
        for (name, flag, annotation, allowed, expected) in [
            ("net/ipv4/ip_forward", "hostIPC", "true", None, true),
            ("kernel.shmmax", "hostNetwork", "true", None, true),
            ("net.ipv4.ip_forward", "hostIPC", "false", None, false),
            ("net.ipv4.ip_forward", "hostNetwork", "true", None, false),
            ("kernel.shmmax", "hostIPC", "true", None, false),
            ("vm.max_map_count", "hostPID", "true", None, false),
            (
                "net.ipv4.ip_forward",
                "hostIPC",
                "true",
                Some(&list[..]),
                false,
            ),
            ("net.ipv4.ip_forward", "hostIPC", "true", Some(&[]), false),
        ] {
            let sysctls = json!([{"name": name, "value": "1"}]);
            let mut pod = pod_of(
                json!({flag: true, "containers": [], "securityContext": {"sysctls": sysctls}}),
            );
            pod.metadata.annotations =
                Some([(keys::DOCKER_SYSCTLS.into(), annotation.into())].into());
            assert_eq!(
                unsafe_sysctl(&pod, allowed).is_none(),
                expected,
                "{name} {flag} {allowed:?}"
            );
        }
    }

    #[test]
    fn host_ports_clash_only_where_the_scheduler_sees_a_clash() {
        let container = |ip: &str| json!({"name": "a", "ports": [{"containerPort": 1, "hostPort": 80, "hostIP": ip}]});
        let on = |ip: &str| pod_of(json!({"containers": [container(ip)]}));
        let in_init = pod_of(json!({"initContainers": [container("")], "containers": []}));
        assert_eq!(reason(&on(""), &[&in_init]), None);
        assert_eq!(reason(&on("::"), &[&on("192.0.2.1")]), None);
        assert_eq!(reason(&on("::"), &[&on("")]).unwrap().0, "NodePorts");
    }

    #[test]
    fn a_sysctl_may_name_an_interface_with_a_dot() {
        let dotted = "net.ipv4.conf.eth0/100.rp_filter";
        for name in [dotted, "net/ipv4/conf/eth0.100/rp_filter"] {
            assert_eq!(pod::sysctl_name(name), dotted);
            let sysctls = json!({"sysctls": [{"name": name, "value": "0"}]});
            let pod = pod_of(json!({"containers": [], "securityContext": sysctls}));
            assert_eq!(
                unsafe_sysctl(&pod, Some(&["net/ipv4/conf/*".to_owned()])),
                None
            );
        }
    }
}
