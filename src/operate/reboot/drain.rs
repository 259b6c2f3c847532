//! Decides which Pods leave a node before its reboot, and when. The others stop with the machine, and start again there. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use sampan_client::objects::controller_of;
use sampan_client::site::{self, Relation};
use sampan_client::volume_claims::claims_of;
use sampan_client::{nodes, pod};
use sampan_scheduler::decide::{self, Request};
use sampan_scheduler::pod_info::PodInfo;
use sampan_scheduler::replacement;
use sampan_scheduler::selector::Selector;
use sampan_scheduler::volumes::is_reachable;
use sampan_types::keys;
use sampan_types::reboot::Run;
use sampan_types::replicated::Phase;

use super::cluster::Cluster;

/// The usual annotation by which a Pod declares its `emptyDir` data disposable.
const SAFE_TO_EVICT: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict";

/// The controller of a Pod that is meant to keep running.
fn owner(pod: &Pod) -> Option<&OwnerReference> {
    let mut owners = pod.metadata.owner_references.iter().flatten();
    owners.find(|owner| owner.controller == Some(true) && !["Job", "Node"].contains(&&*owner.kind))
}

fn workload(pod: &Pod) -> Option<&String> {
    owner(pod).map(|owner| &owner.uid)
}

fn is_serving(pod: &Pod) -> bool {
    let conditions = pod.status.iter().flat_map(|status| &status.conditions);
    let mut conditions = conditions.flatten();
    !pod::is_being_deleted(pod)
        && conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

fn claims(pod: &Pod) -> impl Iterator<Item = String> {
    let names = claims_of(pod).into_iter();
    names.map(move |name| format!("{}/{name}", pod::namespace(pod)))
}

/// Whether a replacement would lack data that survives a reboot.
fn has_local_data(pod: &Pod) -> bool {
    let mut volumes = pod::spec(pod).volumes.iter().flatten();
    needs_empty_dir(pod)
        || has_only_retained_files(pod)
        || replacement::writes_to_host(pod)
        || volumes.any(|volume| volume.ephemeral.is_some())
}

/// A Compose service keeps its files outside volumes on its node. One with a claim goes where that goes.
fn has_only_retained_files(pod: &Pod) -> bool {
    let labels = pod.metadata.labels.as_ref();
    labels.is_some_and(|labels| labels.contains_key(keys::COMPOSE_PROJECT))
        && claims(pod).next().is_none()
        && nodes::annotation(&pod.metadata, SAFE_TO_EVICT) != Some("true")
}

/// Whether the Pod has an `emptyDir` on disk, and has not declared it disposable.
fn needs_empty_dir(pod: &Pod) -> bool {
    let volumes = pod::spec(pod).volumes.iter().flatten();
    let mut sources = volumes.filter_map(|volume| volume.empty_dir.as_ref());
    sources.any(|source| matches!(source.medium.as_deref(), None | Some("")))
        && nodes::annotation(&pod.metadata, SAFE_TO_EVICT) != Some("true")
}

fn claim_of(volume: &PersistentVolume) -> Option<String> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    let is_bound = volume.status.as_ref()?.phase.as_deref() == Some("Bound");
    let (namespace, name) = claim.namespace.as_ref().zip(claim.name.as_ref())?;
    is_bound.then(|| format!("{namespace}/{name}"))
}

impl Cluster {
    fn pods_on<'a>(&'a self, node: &'a Node) -> impl Iterator<Item = &'a Pod> {
        let pods = self.pods.iter();
        pods.filter(move |pod| pod::spec(pod).node_name == node.metadata.name)
    }

    /// The UIDs of the Pods that fit on another node of the site, all at the same time.
    pub(super) fn movable_pods(&self, node: &Node) -> BTreeSet<String> {
        let mut snapshot = replacement::snapshot(&self.namespaces, &self.nodes, self.pods.iter());
        let mut movable = BTreeSet::new();
        for pod in self.pods_on(node) {
            if owner(pod).is_none_or(|owner| owner.kind == "DaemonSet") || has_local_data(pod) {
                continue;
            }
            let mut replacement = pod.clone();
            replacement.status = None;
            let spec = replacement.spec.get_or_insert_default();
            spec.node_name = None;
            // The scheduler does not know that a replicated volume would follow.
            spec.volumes = None;
            let replacement = PodInfo::new(&replacement);

            snapshot.remove_pod(pod::uid(pod));
            let feasible = decide::search(&Request::new(&replacement, &snapshot)).feasible;
            let target = feasible
                .into_iter()
                .filter_map(|index| self.node(&snapshot.nodes()[index].name))
                .find(|target| self.can_take(pod, node, target));
            match target {
                Some(target) => {
                    snapshot.assume(Arc::new(replacement), nodes::name(target).into());
                    movable.insert(pod::uid(pod).to_owned());
                }
                None => snapshot.set_pod(Arc::new(PodInfo::new(pod))),
            }
        }
        movable
    }

    fn can_take(&self, pod: &Pod, from: &Node, to: &Node) -> bool {
        nodes::name(to) != nodes::name(from)
            && nodes::is_ready(to)
            && site::relation(from, to) != Relation::Different
            && claims(pod).all(|claim| self.can_follow(&claim, from, to) == Some(true))
    }

    fn can_follow(&self, claim: &str, from: &Node, to: &Node) -> Option<bool> {
        let mut volumes = self.volumes.iter();
        let volume = volumes.find(|volume| claim_of(volume).as_deref() == Some(claim))?;
        let uses_it = |pod: &&Pod| claims(pod).any(|used| used == claim);
        let is_shared = self.pods_on(from).filter(uses_it).count() > 1;

        let name = volume.metadata.name.as_ref()?;
        let mut replicated = self.replicated.iter();
        if let Some(pair) = replicated.find(|pair| pair.spec.persistent_volume == *name) {
            return Some(!is_shared && pair.state()?.assignment.standby.node == nodes::name(to));
        }
        let spec = volume.spec.as_ref()?;
        let mut modes = spec.access_modes.iter().flatten();
        let is_held = is_shared && !modes.any(|mode| mode.ends_with("Many"));
        Some(!is_held && spec.host_path.is_none() && is_reachable(volume, to))
    }

    /// The workloads with a Pod on the node, each with its number of ready Pods.
    pub(super) fn workloads(&self, node: &Node) -> BTreeMap<String, usize> {
        let uids = self.pods_on(node).filter_map(workload);
        uids.map(|uid| (uid.clone(), self.serving(uid))).collect()
    }

    fn serving(&self, uid: &String) -> usize {
        let own = self.pods.iter().filter(|pod| workload(pod) == Some(uid));
        own.filter(|pod| is_serving(pod)).count()
    }

    /// The Pods that the run has disturbed, and that are not gone or ready yet.
    pub(super) fn unsettled_pods<'a>(&'a self, run: &'a Run) -> impl Iterator<Item = &'a Pod> {
        self.pods.iter().filter(move |pod| {
            let is_short = |uid: &String| Some(&self.serving(uid)) < run.workloads.get(uid);
            let is_leaving = pod::is_being_deleted(pod) && run.movable_pods.contains(pod::uid(pod));
            is_leaving || (!is_serving(pod) && workload(pod).is_some_and(is_short))
        })
    }

    /// One Pod of each workload whose last replacement is ready.
    pub(super) fn next_evictions(&self, run: &Run) -> Vec<&Pod> {
        let mut disturbed = BTreeSet::from_iter(self.unsettled_pods(run).map(workload));
        let mut next = Vec::new();
        for pod in &self.pods {
            if run.movable_pods.contains(pod::uid(pod)) && disturbed.insert(workload(pod)) {
                next.push(pod);
            }
        }
        next
    }

    /// A Pod that cannot stay with its `emptyDir`, because its replicated volume fails over in any shutdown.
    pub(super) fn empty_dir_obstacle(&self, node: &Node) -> Option<String> {
        let is_replicated = |claim: String| {
            let mut all = self.replicated.iter();
            all.any(|volume| volume.status.phase == Phase::Bound && volume.spec.claim == claim)
        };
        let pod = self
            .pods_on(node)
            // The volume returns to a bare Pod.
            .filter(|pod| controller_of(&pod.metadata).is_some())
            .find(|pod| needs_empty_dir(pod) && claims(pod).any(is_replicated))?;
        Some(format!(
            "Pod {}/{} would follow its replicated volume and lose its emptyDir; if it may, annotate it and its template with {SAFE_TO_EVICT}=true",
            pod::namespace(pod),
            pod::name(pod)
        ))
    }

    /// A disruption budget that cannot spare the Pods that stay on the node.
    pub(super) fn budget_obstacle(&self, node: &Node) -> Option<String> {
        self.budgets.iter().find_map(|budget| {
            let namespace = budget.metadata.namespace.as_deref()?;
            let name = budget.metadata.name.as_deref()?;
            let selector = Selector::new(budget.spec.as_ref()?.selector.as_ref());
            let covered = self.pods_on(node).filter(|pod| {
                let labels = pod.metadata.labels.clone().unwrap_or_default();
                pod::namespace(pod) == namespace && selector.matches(&labels) && is_serving(pod)
            });
            let allowed = budget
                .status
                .as_ref()
                .and_then(|status| status.disruptions_allowed);
            let allowed = usize::try_from(allowed.unwrap_or(0)).unwrap_or(0);
            (covered.count() > allowed).then(|| {
                format!("the disruption budget {namespace}/{name} cannot spare the Pods that stay")
            })
        })
    }
}
