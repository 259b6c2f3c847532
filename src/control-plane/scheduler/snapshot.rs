//! The scheduler's view of the cluster, updated incrementally.
//!
//! A pod counts on its node as soon as the scheduler has decided ([`Snapshot::assume`]); the informer confirms it
//! later. Pods that arrive before their node are held in `homeless`.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;

use crate::devices::Devices;
use crate::home::{HomeHistory, WorkloadId};
use crate::node_info::NodeInfo;
use crate::pod_groups::Groups;
use crate::pod_info::{NO_LABELS, PodInfo};
use crate::selector::Labels;
use crate::topology::{Topologies, Topology};
use crate::volumes::Volumes;

#[derive(Debug, Clone)]
struct Placed {
    node: Arc<str>,
    info: Arc<PodInfo>,
    assumed: bool,
}

#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    nodes: Vec<NodeInfo>,
    index: HashMap<Arc<str>, usize>,
    placed: HashMap<Arc<str>, Placed>,
    homeless: HashMap<Arc<str>, Vec<Arc<PodInfo>>>,
    /// The number of nodes that have each image.
    image_nodes: HashMap<String, usize>,
    namespaces: HashMap<String, Labels>,
    volumes: Volumes,
    devices: Devices,
    /// Nominated pods, by node.
    nominated: HashMap<Arc<str>, Vec<Arc<PodInfo>>>,
    /// The nominated node, by pod UID.
    nominations: HashMap<Arc<str>, Arc<str>>,
    /// The pods on existing nodes.
    groups: Groups,
    topologies: Topologies,
    home_history: HomeHistory,
    pods_with_affinity: usize,
    pods_with_required_anti_affinity: usize,
}

impl Snapshot {
    pub fn nodes(&self) -> &[NodeInfo] {
        &self.nodes
    }

    pub fn node(&self, name: &str) -> Option<&NodeInfo> {
        self.index_of(name).map(|at| &self.nodes[at])
    }

    pub fn index_of(&self, name: &str) -> Option<usize> {
        self.index.get(name).copied()
    }

    pub fn namespace_labels(&self, name: &str) -> &Labels {
        self.namespaces.get(name).unwrap_or(&NO_LABELS)
    }

    pub fn volumes(&self) -> &Volumes {
        &self.volumes
    }

    pub fn volumes_mut(&mut self) -> &mut Volumes {
        &mut self.volumes
    }

    pub fn devices(&self) -> &Devices {
        &self.devices
    }

    pub fn devices_mut(&mut self) -> &mut Devices {
        &mut self.devices
    }

    pub fn nodes_with_image(&self, image: &str) -> usize {
        self.image_nodes.get(image).copied().unwrap_or(0)
    }

    pub fn has_affinity(&self) -> bool {
        self.pods_with_affinity > 0
    }

    pub fn has_required_anti_affinity(&self) -> bool {
        self.pods_with_required_anti_affinity > 0
    }

    /// The scheduled pods, grouped by namespace, labels, affinities and whether they are terminating.
    pub fn groups(&self) -> &Groups {
        &self.groups
    }

    /// How the label with this key divides the nodes.
    pub fn topology(&self, key: &str) -> &Topology {
        self.topologies.get(key, &self.nodes)
    }

    /// A pod's node, and whether the pod is only assumed.
    pub fn placement(&self, uid: &str) -> Option<(&Arc<str>, bool)> {
        self.placed
            .get(uid)
            .map(|placed| (&placed.node, placed.assumed))
    }

    pub fn pod(&self, uid: &str) -> Option<&Arc<PodInfo>> {
        self.placed.get(uid).map(|placed| &placed.info)
    }

    pub fn pods(&self) -> usize {
        self.placed.len()
    }

    // === home ===

    /// Whether the workload has had a pod on a node that is not remote, and has not been declared remote since.
    pub fn ran_at_home(&self, workload: WorkloadId) -> bool {
        let node = self.home_history.node_of(workload);
        node.is_some_and(|node| !self.is_remote(node))
    }

    /// Remembers that the workload has had a pod on the node, unless that is remote.
    pub fn remember_run(&mut self, workload: WorkloadId, node: Arc<str>) {
        if !self.is_remote(&node) {
            self.home_history.insert(workload, node);
        }
    }

    fn is_remote(&self, name: &str) -> bool {
        self.node(name).is_some_and(|node| node.is_remote)
    }

    // === nodes ===

    pub fn set_node(&mut self, node: &Node) {
        let name: Arc<str> = Arc::from(node.metadata.name.as_deref().unwrap_or_default());
        if let Some(at) = self.index_of(&name) {
            self.count_images(at, false);
            let before = std::mem::take(&mut self.nodes[at].labels);
            self.nodes[at].set_node(node);
            self.topologies.relabel(&before, &self.nodes[at].labels);
            self.count_images(at, true);
            return;
        }
        let mut info = NodeInfo::new(node);
        for pod in self.homeless.remove(&name).unwrap_or_default() {
            info.add_pod(pod);
        }
        self.nodes.push(info);
        self.enter(self.nodes.len() - 1);
    }

    pub fn remove_node(&mut self, name: &str) -> Option<NodeInfo> {
        let at = self.index_of(name)?;
        let last = self.nodes.len() - 1;
        self.leave(at);
        // The last one moves into the gap.
        if at != last {
            self.leave(last);
            self.nodes.swap(at, last);
            self.enter(at);
        }
        let info = self.nodes.pop()?;
        if !info.pods.is_empty() {
            self.homeless.insert(info.name.clone(), info.pods.clone());
        }
        Some(info)
    }

    /// Indexes the node at this position, with its labels, images and pods.
    fn enter(&mut self, at: usize) {
        self.nodes[at].index = at;
        self.index.insert(self.nodes[at].name.clone(), at);
        self.topologies.relabel(&NO_LABELS, &self.nodes[at].labels);
        self.count_contents(at, true);
    }

    fn leave(&mut self, at: usize) {
        self.index.remove(&self.nodes[at].name);
        self.topologies.relabel(&self.nodes[at].labels, &NO_LABELS);
        self.count_contents(at, false);
    }

    fn count_contents(&mut self, at: usize, present: bool) {
        self.count_images(at, present);
        for pod in self.nodes[at].pods.clone() {
            self.count_pod(&pod, at, present);
        }
    }

    fn count_images(&mut self, at: usize, present: bool) {
        for image in self.nodes[at].images.keys() {
            if present {
                *self.image_nodes.entry(image.clone()).or_default() += 1;
            } else if let Some(count) = self.image_nodes.get_mut(image) {
                *count -= 1;
                if *count == 0 {
                    self.image_nodes.remove(image);
                }
            }
        }
    }

    fn count_pod(&mut self, pod: &Arc<PodInfo>, at: usize, present: bool) {
        if let Some(workload) = pod.workload
            && !self.nodes[at].is_remote
        {
            let node = self.nodes[at].name.clone();
            self.home_history.insert(workload, node);
        }

        match present {
            true => self.groups.add(pod, at),
            false => self.groups.remove(pod, at),
        }
        let step = |count: &mut usize, concerned: bool| match (concerned, present) {
            (false, _) => {}
            (true, true) => *count += 1,
            (true, false) => *count -= 1,
        };
        step(&mut self.pods_with_affinity, pod.has_affinity());
        step(
            &mut self.pods_with_required_anti_affinity,
            !pod.anti_affinity.required.is_empty(),
        );
    }

    // === pods ===

    /// Adds or replaces a pod that the API server reports as bound.
    pub fn set_pod(&mut self, info: Arc<PodInfo>) {
        let Some(node) = info.node_name.clone() else {
            return;
        };
        self.place(info, node, false);
    }

    /// Adds a pod to its chosen node before the API server confirms the binding.
    pub fn assume(&mut self, info: Arc<PodInfo>, node: Arc<str>) {
        self.place(info, node, true);
    }

    fn place(&mut self, info: Arc<PodInfo>, node: Arc<str>, assumed: bool) {
        self.remove_pod(&info.uid);
        self.clear_nomination(&info.uid);
        if let Some(at) = self.index_of(&node) {
            self.count_pod(&info, at, true);
            self.nodes[at].add_pod(info.clone());
        } else {
            self.homeless
                .entry(node.clone())
                .or_default()
                .push(info.clone());
        }
        self.placed.insert(
            info.uid.clone(),
            Placed {
                node,
                info,
                assumed,
            },
        );
    }

    pub fn remove_pod(&mut self, uid: &str) -> Option<Arc<PodInfo>> {
        let placed = self.placed.remove(uid)?;
        if let Some(at) = self.index_of(&placed.node) {
            self.nodes[at].remove_pod(uid);
            self.count_pod(&placed.info, at, false);
        } else if let Some(waiting) = self.homeless.get_mut(&placed.node) {
            waiting.retain(|pod| &*pod.uid != uid);
            if waiting.is_empty() {
                self.homeless.remove(&placed.node);
            }
        }
        Some(placed.info)
    }

    // === nominations ===

    pub fn has_nominations(&self) -> bool {
        !self.nominations.is_empty()
    }

    pub fn nominate(&mut self, info: Arc<PodInfo>, node: Arc<str>) {
        self.clear_nomination(&info.uid);
        self.nominations.insert(info.uid.clone(), node.clone());
        self.nominated.entry(node).or_default().push(info);
    }

    /// Returns the previously nominated node.
    pub fn clear_nomination(&mut self, uid: &str) -> Option<Arc<str>> {
        let node = self.nominations.remove(uid)?;
        if let Some(pods) = self.nominated.get_mut(&node) {
            pods.retain(|pod| &*pod.uid != uid);
            if pods.is_empty() {
                self.nominated.remove(&node);
            }
        }
        Some(node)
    }

    pub fn nominated(&self, node: &str) -> &[Arc<PodInfo>] {
        if self.nominated.is_empty() {
            return &[];
        }
        self.nominated
            .get(node)
            .map(Vec::as_slice)
            .unwrap_or_default()
    }

    // === namespaces ===

    /// Returns whether the labels changed.
    pub fn set_namespace(&mut self, name: &str, labels: Labels) -> bool {
        self.namespaces.insert(name.to_owned(), labels.clone()) != Some(labels)
    }

    pub fn remove_namespace(&mut self, name: &str) {
        self.namespaces.remove(name);
    }
}

#[cfg(test)]
pub(crate) mod tests;
