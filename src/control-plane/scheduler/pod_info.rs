//! A pod's scheduling data, parsed once for all plugins.

use std::sync::{Arc, LazyLock};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    NodeAffinity, Pod, PodAffinityTerm, PodSpec, PodStatus, Toleration, TopologySpreadConstraint,
    WeightedPodAffinityTerm,
};

use crate::devices;
use sampan_api::node_features::{NodeFeature, NodeFeatures, TCP_SEND_SYSCTLS};
use sampan_client::ObjectKey;

use crate::home::WorkloadId;
use crate::resources::Requests;
use crate::selector::{Labels, NodeTerm, RequiredNodes, Selector};
use crate::volumes::{ClaimRef, claim_refs};

/// An empty label set.
pub static NO_LABELS: Labels = Labels::new();

/// The scheduler of pods that name none.
pub const DEFAULT_SCHEDULER: &str = "default-scheduler";

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct HostPort {
    pub ip: String,
    pub protocol: String,
    pub port: i32,
}

impl HostPort {
    /// Two listeners collide on the same port unless they use different addresses.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        let any = |port: &Self| port.ip == "0.0.0.0";
        self.port == other.port
            && self.protocol == other.protocol
            && (self.ip == other.ip || any(self) || any(other))
    }
}

/// A term of pod affinity or anti-affinity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AffinityTerm {
    pub topology_key: String,
    pub selector: Selector,
    namespaces: Vec<String>,
    namespace_selector: Selector,
}

impl AffinityTerm {
    fn new(term: &PodAffinityTerm, own_namespace: &str) -> Self {
        let mut namespaces = term.namespaces.clone().unwrap_or_default();
        if namespaces.is_empty() && term.namespace_selector.is_none() {
            namespaces.push(own_namespace.to_owned());
        }
        Self {
            topology_key: term.topology_key.clone(),
            selector: Selector::new(term.label_selector.as_ref()),
            namespaces,
            namespace_selector: Selector::new(term.namespace_selector.as_ref()),
        }
    }

    /// `namespace_labels` are those of the pod's namespace.
    pub fn matches<'a>(
        &self,
        pod: &PodInfo,
        namespace_labels: impl FnOnce() -> &'a Labels,
    ) -> bool {
        self.selector.matches(&pod.labels)
            && (self.namespaces.contains(&pod.namespace)
                || self.namespace_selector.matches(namespace_labels()))
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Affinity {
    pub required: Vec<AffinityTerm>,
    pub preferred: Vec<(i64, AffinityTerm)>,
}

impl Affinity {
    fn new(
        required: &Option<Vec<PodAffinityTerm>>,
        preferred: &Option<Vec<WeightedPodAffinityTerm>>,
        namespace: &str,
    ) -> Self {
        Self {
            required: required
                .iter()
                .flatten()
                .map(|term| AffinityTerm::new(term, namespace))
                .collect(),
            preferred: preferred
                .iter()
                .flatten()
                .map(|each| {
                    (
                        i64::from(each.weight),
                        AffinityTerm::new(&each.pod_affinity_term, namespace),
                    )
                })
                .collect(),
        }
    }

    pub fn terms(&self) -> impl Iterator<Item = &AffinityTerm> {
        self.required
            .iter()
            .chain(self.preferred.iter().map(|(_, term)| term))
    }

    pub fn is_empty(&self) -> bool {
        self.required.is_empty() && self.preferred.is_empty()
    }
}

/// A topology spread constraint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpreadConstraint {
    pub max_skew: i64,
    pub topology_key: String,
    pub selector: Selector,
    pub min_domains: i64,
    pub honor_affinity: bool,
    pub honor_taints: bool,
    /// `DoNotSchedule` rather than `ScheduleAnyway`.
    pub hard: bool,
}

impl SpreadConstraint {
    pub(crate) fn new(constraint: &TopologySpreadConstraint, pod_labels: &Labels) -> Self {
        let mut selector = Selector::new(constraint.label_selector.as_ref());
        for key in constraint.match_label_keys.iter().flatten() {
            if let Some(value) = pod_labels.get(key) {
                selector.require(key, value);
            }
        }
        Self {
            max_skew: i64::from(constraint.max_skew),
            topology_key: constraint.topology_key.clone(),
            selector,
            min_domains: i64::from(constraint.min_domains.unwrap_or(1)),
            honor_affinity: constraint.node_affinity_policy.as_deref() != Some("Ignore"),
            honor_taints: constraint.node_taints_policy.as_deref() == Some("Honor"),
            hard: constraint.when_unsatisfiable == "DoNotSchedule",
        }
    }
}

/// The controller of a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owner {
    pub kind: String,
    pub name: String,
    pub uid: String,
}

/// The pod's current `PodScheduled` condition.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ScheduledCondition {
    pub status: String,
    pub reason: String,
    pub message: String,
    pub since: Option<Timestamp>,
}

/// The scheduling data of a pod, without the object: thousands of these are cached.
#[derive(Debug, Clone, PartialEq)]
pub struct PodInfo {
    pub uid: Arc<str>,
    pub namespace: String,
    pub name: String,
    pub resource_version: String,
    pub generation: Option<i64>,
    pub labels: Arc<Labels>,
    pub priority: i32,
    pub node_name: Option<Arc<str>>,
    /// Its nominated node.
    pub nominated_node: Option<Arc<str>>,
    /// The nominated node that the API server last reported, which lags behind the scheduler's decisions.
    pub reported_nomination: Option<Arc<str>>,
    pub scheduler_name: String,
    pub started: Option<Timestamp>,
    pub terminating: bool,
    /// Terminating because it was preempted.
    pub preempted: bool,
    pub may_preempt: bool,
    pub requests: Requests,
    pub ports: Vec<HostPort>,
    pub affinity: Affinity,
    pub anti_affinity: Affinity,
    pub claims: Vec<ClaimRef>,
    pub workload: Option<WorkloadId>,
    /// Empty once the pod has a node.
    pub pending: Arc<PendingInfo>,
}

/// Shared by all pods that have a node.
static NOT_PENDING: LazyLock<Arc<PendingInfo>> = LazyLock::new(Arc::default);

/// What matters only while a pod is unscheduled.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PendingInfo {
    pub gates: Vec<String>,
    pub condition: Option<ScheduledCondition>,
    pub owner: Option<Owner>,
    pub tolerations: Vec<Toleration>,
    pub required_nodes: RequiredNodes,
    /// The profile's required `addedAffinity`.
    pub enforced_nodes: Option<Arc<[NodeTerm]>>,
    pub preferred_nodes: Vec<(i64, NodeTerm)>,
    /// From [`crate::PlacementHints`].
    pub hinted_nodes: Vec<Arc<str>>,
    /// How many pods its workload wants. Read only for a pod with a required anti-affinity, and otherwise zero.
    pub replicas: usize,
    pub spread: Vec<SpreadConstraint>,
    /// Normalised names of the images that its containers and volumes use.
    pub images: Vec<String>,
    pub containers: usize,
    /// The kubelet features that it uses on any node.
    pub features: NodeFeatures,
    /// Its ResourceClaims.
    pub devices: Vec<devices::ClaimRef>,
    /// Its requests that a DeviceClass could back.
    pub extended_resources: Box<[devices::ExtendedResource]>,
    /// Whether a failed binding left `status.extendedResourceClaimStatus` set.
    pub names_extended_claim: bool,
}

impl PodInfo {
    pub fn new(pod: &Pod) -> Self {
        let mut info = Self::basics(pod);
        if info.node_name.is_none() {
            let labels = Arc::clone(&info.labels);
            info.pending_mut().read(pod, &labels);
        }
        info
    }

    pub fn pending_mut(&mut self) -> &mut PendingInfo {
        Arc::make_mut(&mut self.pending)
    }

    fn basics(pod: &Pod) -> Self {
        let (empty_spec, empty_status) = (PodSpec::default(), PodStatus::default());
        let spec = pod.spec.as_ref().unwrap_or(&empty_spec);
        let status = pod.status.as_ref().unwrap_or(&empty_status);
        let metadata = &pod.metadata;
        let namespace = metadata.namespace.clone().unwrap_or_default();
        let (affinity, anti_affinity) = pod_affinities(spec, &namespace);
        let terminating = metadata.deletion_timestamp.is_some();
        let named = |name: &Option<String>| {
            name.as_deref()
                .filter(|name| !name.is_empty())
                .map(Arc::from)
        };
        let nominated_node = named(&status.nominated_node_name);
        Self {
            uid: Arc::from(metadata.uid.as_deref().unwrap_or_default()),
            name: metadata.name.clone().unwrap_or_default(),
            resource_version: metadata.resource_version.clone().unwrap_or_default(),
            generation: metadata.generation,
            labels: Arc::new(metadata.labels.clone().unwrap_or_default()),
            priority: spec.priority.unwrap_or(0),
            node_name: named(&spec.node_name),
            reported_nomination: nominated_node.clone(),
            nominated_node,
            scheduler_name: spec
                .scheduler_name
                .clone()
                .unwrap_or_else(|| DEFAULT_SCHEDULER.to_owned()),
            started: status.start_time.as_ref().map(|time| time.0),
            terminating,
            preempted: terminating && is_preempted(status),
            may_preempt: spec.preemption_policy.as_deref() != Some("Never"),
            requests: Requests::of(pod),
            ports: host_ports(spec),
            affinity,
            anti_affinity,
            claims: claim_refs(pod),
            workload: WorkloadId::of_pod(metadata),
            namespace,
            pending: Arc::clone(&NOT_PENDING),
        }
    }

    /// Whether it has claims, or requests that could need one.
    pub fn may_need_devices(&self) -> bool {
        !self.pending.devices.is_empty() || !self.pending.extended_resources.is_empty()
    }

    pub fn has_affinity(&self) -> bool {
        !self.affinity.is_empty() || !self.anti_affinity.is_empty()
    }

    /// A copy with another nominated node, or none.
    pub fn nominated(&self, node: Option<Arc<str>>) -> Self {
        Self {
            nominated_node: node,
            ..self.clone()
        }
    }

    pub fn uses_claim(&self, claim: &ObjectKey) -> bool {
        self.namespace == claim.namespace && self.claims.iter().any(|own| own.name == claim.name)
    }

    pub fn shares_claim_with(&self, other: &Self) -> bool {
        let mut claims = self.claims.iter();
        self.namespace == other.namespace
            && claims.any(|claim| other.claims.iter().any(|each| each.name == claim.name))
    }

    /// Whether the differences between two states of the pod can affect scheduling.
    pub fn schedules_differently(&self, other: &Self) -> bool {
        let facts = |info: &Self| Self {
            resource_version: String::new(),
            generation: None,
            nominated_node: None,
            reported_nomination: None,
            pending: Arc::new(PendingInfo {
                condition: None,
                ..PendingInfo::clone(&info.pending)
            }),
            started: None,
            ..info.clone()
        };
        facts(self) != facts(other)
    }
}

impl PendingInfo {
    fn read(&mut self, pod: &Pod, labels: &Labels) {
        let Some(spec) = pod.spec.as_ref() else {
            return;
        };
        self.gates = spec
            .scheduling_gates
            .iter()
            .flatten()
            .map(|gate| gate.name.clone())
            .collect();
        self.condition = pod.status.as_ref().and_then(scheduled_condition);
        self.owner = controller_of(pod);
        self.tolerations = spec.tolerations.clone().unwrap_or_default();
        self.required_nodes = required_nodes(spec);
        self.preferred_nodes = node_affinity(spec).map(preferred_terms).unwrap_or_default();
        let constraints = spec.topology_spread_constraints.iter().flatten();
        self.spread = constraints
            .map(|each| SpreadConstraint::new(each, labels))
            .collect();
        match devices::claims_of_pod(pod) {
            Some(claims) => self.devices = claims,
            None => self
                .gates
                .push("its ResourceClaims have not been created yet".to_owned()),
        }
        self.extended_resources = devices::ExtendedResource::all_of(pod).into();
        self.names_extended_claim = pod
            .status
            .as_ref()
            .is_some_and(|status| status.extended_resource_claim_status.is_some());
        self.images = images(spec);
        self.features = used_features(pod, spec);
        self.containers = spec.containers.len() + spec.init_containers.as_ref().map_or(0, Vec::len);
    }
}

fn is_preempted(status: &PodStatus) -> bool {
    status.conditions.iter().flatten().any(|each| {
        each.type_ == "DisruptionTarget"
            && each.status == "True"
            && each.reason.as_deref() == Some("PreemptionByScheduler")
    })
}

fn scheduled_condition(status: &PodStatus) -> Option<ScheduledCondition> {
    let found = status
        .conditions
        .iter()
        .flatten()
        .find(|each| each.type_ == "PodScheduled")?;
    Some(ScheduledCondition {
        status: found.status.clone(),
        reason: found.reason.clone().unwrap_or_default(),
        message: found.message.clone().unwrap_or_default(),
        since: found.last_transition_time.as_ref().map(|time| time.0),
    })
}

fn controller_of(pod: &Pod) -> Option<Owner> {
    let owners = pod.metadata.owner_references.as_ref()?;
    let owner = owners.iter().find(|owner| owner.controller == Some(true))?;
    Some(Owner {
        kind: owner.kind.clone(),
        name: owner.name.clone(),
        uid: owner.uid.clone(),
    })
}

fn pod_affinities(spec: &PodSpec, namespace: &str) -> (Affinity, Affinity) {
    let Some(affinity) = &spec.affinity else {
        return Default::default();
    };
    let pods = affinity.pod_affinity.as_ref().map(|each| {
        let preferred = &each.preferred_during_scheduling_ignored_during_execution;
        Affinity::new(
            &each.required_during_scheduling_ignored_during_execution,
            preferred,
            namespace,
        )
    });
    let anti = affinity.pod_anti_affinity.as_ref().map(|each| {
        let preferred = &each.preferred_during_scheduling_ignored_during_execution;
        Affinity::new(
            &each.required_during_scheduling_ignored_during_execution,
            preferred,
            namespace,
        )
    });
    (pods.unwrap_or_default(), anti.unwrap_or_default())
}

fn node_affinity(spec: &PodSpec) -> Option<&NodeAffinity> {
    spec.affinity.as_ref()?.node_affinity.as_ref()
}

fn required_nodes(spec: &PodSpec) -> RequiredNodes {
    RequiredNodes {
        labels: spec
            .node_selector
            .as_ref()
            .map(Selector::from_labels)
            .unwrap_or_default(),
        terms: node_affinity(spec).and_then(required_terms),
    }
}

pub(crate) fn required_terms(affinity: &NodeAffinity) -> Option<Vec<NodeTerm>> {
    let required = &affinity.required_during_scheduling_ignored_during_execution;
    let terms = &required.as_ref()?.node_selector_terms;
    Some(terms.iter().map(NodeTerm::new).collect())
}

pub(crate) fn preferred_terms(affinity: &NodeAffinity) -> Vec<(i64, NodeTerm)> {
    affinity
        .preferred_during_scheduling_ignored_during_execution
        .iter()
        .flatten()
        .filter(|each| each.weight != 0)
        .map(|each| (i64::from(each.weight), NodeTerm::new(&each.preference)))
        .collect()
}

fn host_ports(spec: &PodSpec) -> Vec<HostPort> {
    let sidecars = spec
        .init_containers
        .iter()
        .flatten()
        .filter(|each| each.restart_policy.as_deref() == Some("Always"));
    let ports = spec
        .containers
        .iter()
        .chain(sidecars)
        .flat_map(|container| container.ports.iter().flatten());
    ports
        .filter_map(|port| {
            let number = port.host_port.filter(|number| *number > 0)?;
            let ip = port
                .host_ip
                .as_deref()
                .filter(|ip| !ip.is_empty())
                .unwrap_or("0.0.0.0");
            let protocol = port
                .protocol
                .as_deref()
                .filter(|text| !text.is_empty())
                .unwrap_or("TCP");
            Some(HostPort {
                ip: ip.to_owned(),
                protocol: protocol.to_owned(),
                port: number,
            })
        })
        .collect()
}

fn used_features(pod: &Pod, spec: &PodSpec) -> NodeFeatures {
    let mut features = Vec::new();

    let mut annotations = pod.metadata.annotations.iter().flatten();
    if annotations.any(|(key, _)| key.starts_with("docker.sampan.io/")) {
        features.push(NodeFeature::DockerSemantics);
    }

    let volumes = spec.volumes.iter().flatten();
    let projections = volumes.filter_map(|volume| volume.projected.as_ref()?.sources.as_ref());
    for source in projections.flatten() {
        if source.cluster_trust_bundle.is_some() {
            features.push(NodeFeature::ClusterTrustBundleProjection);
        }
        if source.pod_certificate.is_some() {
            features.push(NodeFeature::PodCertificateProjection);
        }
    }

    let containers = spec
        .init_containers
        .iter()
        .flatten()
        .chain(&spec.containers);
    let mut rules =
        containers.flat_map(|container| container.restart_policy_rules.iter().flatten());
    if rules.any(|rule| rule.action == "RestartAllContainers") {
        features.push(NodeFeature::RestartAllContainers);
    }

    let mut sysctls = spec
        .security_context
        .iter()
        .flat_map(|context| context.sysctls.iter().flatten());
    if sysctls.any(|sysctl| TCP_SEND_SYSCTLS.contains(&sysctl.name.replace('/', ".").as_str())) {
        features.push(NodeFeature::SafeTcpSendSysctls);
    }
    features.into_iter().collect()
}

fn images(spec: &PodSpec) -> Vec<String> {
    let containers = spec
        .init_containers
        .iter()
        .flatten()
        .chain(&spec.containers);
    let volumes = spec
        .volumes
        .iter()
        .flatten()
        .filter_map(|volume| volume.image.as_ref()?.reference.as_deref());
    containers
        .filter_map(|container| container.image.as_deref())
        .chain(volumes)
        .map(normalize_image)
        .collect()
}

/// An image name with its tag spelled out.
pub fn normalize_image(name: &str) -> String {
    let last = name.rsplit('/').next().unwrap_or(name);
    if last.contains(':') {
        name.to_owned()
    } else {
        format!("{name}:latest")
    }
}
