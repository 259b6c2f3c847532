//! Holds the pods of a `wan` or `metered` node through an outage, unless they have somewhere else to go.
//!
//! Such a node most likely still runs them. An evicted pod would be stopped as soon as the link is back.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{
    Node, NodeSelector, PersistentVolume, PersistentVolumeClaim, Pod, ReplicationController,
};
use parking_lot::Mutex;
use sampan_api::link;
use sampan_client::runtime::Watches;
use sampan_client::site::{self, Relation};
use sampan_client::{Change, Lister, ObjectKey};
use tokio::time::Instant;

use super::evicting_taints;
use crate::{affinity, labels, nodes, owner, pods};

/// The nodes of a site lose and regain their uplink together, but the servers notice it for each at another time.
const SITE_SETTLE_TIME: Duration = Duration::from_secs(120);
/// These taints come and go with a node's state.
const STATE_TAINT_PREFIX: &str = "node.kubernetes.io/";

/// Why an outage does not count for a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Hold {
    /// No other node could run it.
    Indefinite,
    /// Only a node of the same site could, which may just be faster to reconnect.
    For(Duration),
}

/// Where a pod's replacement could run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Refuge {
    Nowhere,
    SameSite,
    Elsewhere,
}

pub(super) struct SiteHolds {
    nodes: Lister<Node>,
    pods: Lister<Pod>,
    claims: Lister<PersistentVolumeClaim>,
    volumes: Lister<PersistentVolume>,
    replica_sets: Lister<ReplicaSet>,
    stateful_sets: Lister<StatefulSet>,
    jobs: Lister<Job>,
    replication_controllers: Lister<ReplicationController>,
    /// Since when a node of the same site could run each pod.
    settling: Mutex<HashMap<ObjectKey, Instant>>,
}

impl SiteHolds {
    pub(super) fn new(watches: &mut Watches<'_>) -> Self {
        Self {
            nodes: watches.reads(),
            pods: watches.reads(),
            claims: watches.reads(),
            volumes: watches.reads(),
            replica_sets: watches.reads(),
            stateful_sets: watches.reads(),
            jobs: watches.reads(),
            replication_controllers: watches.reads(),
            settling: Mutex::default(),
        }
    }

    /// `outage` is the pod and its node, if that is not ready.
    pub(super) fn hold(&self, key: &ObjectKey, outage: Option<(&Pod, &Node)>) -> Option<Hold> {
        let since = self.settling.lock().remove(key);
        let (pod, node) = outage.filter(|(_, node)| site::is_remote(node))?;
        match self.refuge(pod, node) {
            Refuge::Nowhere => Some(Hold::Indefinite),
            Refuge::Elsewhere => None,
            Refuge::SameSite => {
                let since = since.unwrap_or_else(Instant::now);
                self.settling.lock().insert(key.clone(), since);
                SITE_SETTLE_TIME.checked_sub(since.elapsed()).map(Hold::For)
            }
        }
    }

    /// A pod can go no further than the pods that it must run beside.
    fn refuge(&self, pod: &Pod, node: &Node) -> Refuge {
        let all = self.nodes.list(None);
        let alone = |pod: &Pod| {
            if self.is_replaceable(pod) {
                refuge_among(pod, node, &self.volume_selectors(pod), &all)
            } else {
                Refuge::Nowhere
            }
        };
        let of_companion = |companion: &Arc<Pod>| {
            if pods::node_name(companion) == pods::node_name(pod) {
                alone(companion)
            } else {
                Refuge::Elsewhere
            }
        };
        let groups = self.companions(pod);
        let limits = groups
            .iter()
            .filter_map(|group| group.iter().map(of_companion).max());
        limits.fold(alone(pod), Refuge::min)
    }

    /// For each term of the required pod affinity, the pods of its namespace that it selects.
    fn companions(&self, pod: &Pod) -> Vec<Vec<Arc<Pod>>> {
        let spec = pod.spec.as_ref();
        let affinity = spec.and_then(|spec| spec.affinity.as_ref()?.pod_affinity.as_ref());
        let terms = affinity
            .into_iter()
            .flat_map(|affinity| &affinity.required_during_scheduling_ignored_during_execution);
        let selectors = terms.flatten().flat_map(|term| &term.label_selector);
        let selected = selectors.map(labels::selector_of).map(|selector| {
            let namespace = pod.metadata.namespace.as_deref();
            self.pods
                .select(namespace, |labels| selector.matches(labels))
        });
        selected.collect()
    }

    /// Whether a controller would create another pod, and leave its node to the scheduler.
    fn is_replaceable(&self, pod: &Pod) -> bool {
        let Some(controller) = owner::controller_of(&pod.metadata) else {
            return false;
        };
        let key = ObjectKey::new(ObjectKey::of(&pod.metadata).namespace, &controller.name);
        let template = || match controller.kind.as_str() {
            "ReplicaSet" => self.replica_sets.get_key(&key)?.spec.template.clone(),
            "StatefulSet" => Some(self.stateful_sets.get_key(&key)?.spec.template.clone()),
            "Job" => Some(self.jobs.get_key(&key)?.spec.clone()?.template),
            "ReplicationController" => {
                let owner = self.replication_controllers.get_key(&key)?;
                owner.spec.clone()?.template
            }
            _ => None,
        };
        let pinned = template().and_then(|template| template.spec?.node_name);
        pinned.is_none_or(|name| name.is_empty())
    }

    /// The node affinity of each of the pod's volumes that has one.
    fn volume_selectors(&self, pod: &Pod) -> Vec<NodeSelector> {
        let volumes = pod.spec.iter().flat_map(|spec| &spec.volumes).flatten();
        let sources = volumes.flat_map(|volume| &volume.persistent_volume_claim);
        let selectors = sources.filter_map(|source| {
            let namespace = pod.metadata.namespace.as_deref();
            let claim = self.claims.get(namespace, &source.claim_name)?;
            let bound = claim.spec.as_ref()?.volume_name.as_ref()?;
            let volume = self.volumes.get(None, bound)?;
            volume.spec.as_ref()?.node_affinity.clone()?.required
        });
        selectors.collect()
    }
}

/// Free capacity does not count: a pod that is pending for it will run once there is some.
fn refuge_among(pod: &Pod, node: &Node, volumes: &[NodeSelector], all: &[Arc<Node>]) -> Refuge {
    let mut refuge = Refuge::Nowhere;
    for other in all {
        let is_same_site = site::relation(node, other) == Relation::Same;
        let is_cut_off = (is_same_site || site::is_remote(other)) && !nodes::is_ready(other);
        if is_cut_off || other.metadata.name == node.metadata.name || !fits(pod, volumes, other) {
            continue;
        }
        if !is_same_site {
            return Refuge::Elsewhere;
        }
        refuge = Refuge::SameSite;
    }
    refuge
}

fn fits(pod: &Pod, volumes: &[NodeSelector], node: &Node) -> bool {
    let Some(spec) = &pod.spec else {
        return false;
    };
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.clone());
    let mut taints = taints.unwrap_or_default();
    taints.retain(|taint| !taint.key.starts_with(STATE_TAINT_PREFIX));
    let tolerations = spec.tolerations.as_deref().unwrap_or_default();
    let reaches = |volume: &NodeSelector| {
        let mut terms = volume.node_selector_terms.iter();
        terms.any(|term| affinity::term_matches(term, node))
    };
    !is_cordoned(node)
        && affinity::matches_node(spec, node)
        && affinity::tolerates_all(tolerations, &taints, &["NoSchedule", "NoExecute"])
        && volumes.iter().all(reaches)
}

fn is_cordoned(node: &Node) -> bool {
    node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true)
}

/// The names of the nodes in an outage whose holds may begin or end with this change.
pub(super) fn affected_nodes(change: &Change<Node>, all: &Lister<Node>) -> Vec<String> {
    let Change::Applied {
        old: Some(old),
        new,
    } = change
    else {
        return Vec::new();
    };
    let is_relabelled = old.metadata.labels != new.metadata.labels;
    let state = |node: &Node| (nodes::is_ready(node), is_cordoned(node));
    if !is_relabelled && state(old) == state(new) {
        return Vec::new();
    }

    // The states of other remote sites change too often to follow.
    let is_concerned = |node: &Node| {
        is_relabelled || !site::is_remote(new) || site::relation(node, new) == Relation::Same
    };
    let mut remote = all.select(None, |labels| labels.get(link::LABEL).is_some());
    remote.retain(|node| is_concerned(node));
    // Its link label may just have been removed.
    remote.extend(is_relabelled.then(|| Arc::clone(new)));
    let tainted = remote
        .iter()
        .filter(|node| !evicting_taints(node).is_empty());
    let names = tainted.map(|node| owner::name(&node.metadata));
    names.map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::fixtures::object;

    fn node(name: &str, site: &str, ready: &str) -> Arc<Node> {
        let link = if site == "home" { "lan" } else { "wan" };
        Arc::new(object(json!({
            "metadata": {
                "name": name,
                "labels": {"name": name, "site": site, "sampan.io/link": link},
                "annotations": {"sampan.io/site": site},
            },
            "status": {"conditions": [{"type": "Ready", "status": ready}]},
        })))
    }

    #[test]
    fn a_refuge_must_fit_the_pod_and_not_be_cut_off_itself() {
        let own = node("a", "shed", "Unknown");
        let refuge = |selector: Value, volumes: Value, other: Arc<Node>| {
            let pod: Pod = object(json!({"spec": {"containers": [], "nodeSelector": selector}}));
            let volumes: Vec<NodeSelector> = object(volumes);
            refuge_among(&pod, &own, &volumes, &[Arc::clone(&own), other])
        };
        for (selector, site, ready, expected) in [
            (json!({}), "home", "True", Refuge::Elsewhere),
            (json!({}), "van", "True", Refuge::Elsewhere),
            (json!({}), "van", "Unknown", Refuge::Nowhere),
            (json!({"site": "shed"}), "home", "True", Refuge::Nowhere),
            (json!({"site": "shed"}), "shed", "True", Refuge::SameSite),
            (json!({"site": "shed"}), "shed", "Unknown", Refuge::Nowhere),
            (json!({"name": "a"}), "shed", "True", Refuge::Nowhere),
        ] {
            let found = refuge(selector.clone(), json!([]), node("b", site, ready));
            assert_eq!(found, expected, "{selector} {site} {ready}");
        }

        let on_a = json!({"key": "name", "operator": "In", "values": ["a"]});
        let volumes = json!([{"nodeSelectorTerms": [{"matchExpressions": [on_a]}]}]);
        let found = refuge(json!({}), volumes, node("b", "home", "True"));
        assert_eq!(found, Refuge::Nowhere);

        let mut cordoned = Node::clone(&node("b", "home", "True"));
        cordoned.spec.get_or_insert_default().unschedulable = Some(true);
        let found = refuge(json!({}), json!([]), Arc::new(cordoned));
        assert_eq!(found, Refuge::Nowhere);
    }
}
