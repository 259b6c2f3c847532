//! A node with its pods and their aggregated requests.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Taint};
use sampan_api::node_features::NodeFeatures;

use crate::home::REACHED_CONDITION;
use crate::pod_info::{HostPort, PodInfo, normalize_image};
use crate::resources::{Resources, allowed_pods};
use crate::selector::Labels;

#[derive(Debug, Clone, Default)]
pub struct NodeInfo {
    pub name: Arc<str>,
    /// Its index in the snapshot.
    pub index: usize,
    pub labels: Labels,
    pub taints: Vec<Taint>,
    pub unschedulable: bool,
    /// Whether its link is `wan` or `metered`.
    pub is_remote: bool,
    pub is_ready: bool,
    /// The names of the remote nodes that answer on its pod network, with spaces between.
    pub reached: String,
    /// What its kubelet supports.
    pub features: NodeFeatures,
    pub allocatable: Resources,
    pub allowed_pods: i64,
    /// The sum of its pods' requests.
    pub requested: Resources,
    /// The same, with defaults for containers without requests.
    pub requested_for_scoring: Resources,
    pub pods: Vec<Arc<PodInfo>>,
    pub ports: Vec<HostPort>,
    /// Size of every image on the node by normalised name.
    pub images: HashMap<String, i64>,
}

impl NodeInfo {
    pub fn new(node: &Node) -> Self {
        let mut info = Self {
            name: Arc::from(node.metadata.name.as_deref().unwrap_or_default()),
            ..Self::default()
        };
        info.set_node(node);
        info
    }

    pub fn set_node(&mut self, node: &Node) {
        let status = node.status.as_ref();
        let allocatable = status.and_then(|status| status.allocatable.as_ref());
        self.labels = node.metadata.labels.clone().unwrap_or_default();
        self.is_remote = sampan_client::site::is_remote(node);
        self.is_ready = sampan_client::nodes::is_ready(node);
        self.reached = reached_by(node).unwrap_or_default();
        self.features = features_of(node);
        self.taints = node
            .spec
            .as_ref()
            .and_then(|spec| spec.taints.clone())
            .unwrap_or_default();
        self.unschedulable = node
            .spec
            .as_ref()
            .and_then(|spec| spec.unschedulable)
            .unwrap_or(false);
        self.allocatable = allocatable
            .map(Resources::from_quantities)
            .unwrap_or_default();
        self.allowed_pods = allocatable.map_or(0, allowed_pods);
        self.images = status
            .and_then(|status| status.images.as_ref())
            .into_iter()
            .flatten()
            .flat_map(|image| {
                let size = image.size_bytes.unwrap_or(0);
                image
                    .names
                    .iter()
                    .flatten()
                    .map(move |name| (normalize_image(name), size))
            })
            .collect();
    }

    /// The node without its pods.
    pub fn bare(&self) -> Self {
        Self {
            name: self.name.clone(),
            index: self.index,
            labels: self.labels.clone(),
            taints: self.taints.clone(),
            unschedulable: self.unschedulable,
            is_remote: self.is_remote,
            is_ready: self.is_ready,
            reached: self.reached.clone(),
            features: self.features,
            allocatable: self.allocatable.clone(),
            allowed_pods: self.allowed_pods,
            ..Self::default()
        }
    }

    /// A copy for simulating other pods. It omits the images, which no filter uses.
    pub fn sketch(&self) -> Self {
        Self {
            requested: self.requested.clone(),
            requested_for_scoring: self.requested_for_scoring.clone(),
            pods: self.pods.clone(),
            ports: self.ports.clone(),
            ..self.bare()
        }
    }

    /// Whether the differences between two states of the node can affect scheduling.
    pub fn schedules_differently(&self, other: &Self) -> bool {
        self.allocatable != other.allocatable
            || self.allowed_pods != other.allowed_pods
            || self.unschedulable != other.unschedulable
            || self.taints != other.taints
            || self.features != other.features
            || self.labels != other.labels
            || self.reached != other.reached
    }

    pub fn add_pod(&mut self, pod: Arc<PodInfo>) {
        self.requested.add(&pod.requests.exact);
        self.requested_for_scoring.add(&pod.requests.for_scoring);
        self.ports.extend(pod.ports.iter().cloned());
        self.pods.push(pod);
    }

    pub fn remove_pod(&mut self, uid: &str) -> Option<Arc<PodInfo>> {
        let at = self.pods.iter().position(|pod| &*pod.uid == uid)?;
        let pod = self.pods.swap_remove(at);
        self.requested.subtract(&pod.requests.exact);
        self.requested_for_scoring
            .subtract(&pod.requests.for_scoring);
        for port in &pod.ports {
            if let Some(at) = self.ports.iter().position(|known| known == port) {
                self.ports.swap_remove(at);
            }
        }
        Some(pod)
    }
}

fn reached_by(node: &Node) -> Option<String> {
    let mut conditions = node.status.as_ref()?.conditions.iter().flatten();
    let found = conditions.find(|condition| condition.type_ == REACHED_CONDITION)?;
    found.message.clone()
}

fn features_of(node: &Node) -> NodeFeatures {
    let status = node.status.as_ref();
    let system = status.and_then(|status| status.node_info.as_ref());
    let version = system.map_or("", |system| system.kubelet_version.as_str());
    let declared = status
        .and_then(|status| status.declared_features.as_deref())
        .unwrap_or_default();
    NodeFeatures::of_node(version, |name| declared.iter().any(|entry| entry == name))
}
