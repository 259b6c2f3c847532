//! Collects what belongs to one Pod, and writes its Deployment, StatefulSet or Job.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use ring::hmac;
use sampan_kubelet::docker::interruption::{INTERRUPTED, REPORT_INTERRUPTIONS};
use sampan_types::keys;
use serde_json::{Value, json};

use super::context::compact;
use super::groups::{Group, Restart};
use super::{container, health, networks, placement, ports, resolver, security};
use crate::model::Condition;
use crate::plan::{Container, PROJECT_LABEL, PublishedPort, Workload, WorkloadKind};

const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// A workload in the making, to which each step of the conversion adds its part.
pub(super) struct Draft<'a> {
    pub group: Group<'a>,
    /// Its Secrets, Services and routes.
    pub supporting: Vec<Value>,
    /// The Pod's volumes, by name.
    pub volumes: BTreeMap<String, Value>,
    /// The volume mounts, by service.
    pub mounts: BTreeMap<String, Vec<Value>>,
    pub claims: BTreeSet<String>,
    /// The user's own host paths that it mounts without a claim.
    pub host_paths: Vec<PathBuf>,
    /// Whether two Pods at once could damage data or compete for a device.
    pub is_stateful: bool,
    pub pins: BTreeSet<String>,
    pub ports: Vec<PublishedPort>,
    /// The protocols and ports to which the ingress connects.
    pub routed_ports: BTreeSet<(&'static str, u16)>,
    pub urls: BTreeSet<String>,
    annotations: BTreeMap<&'static str, BTreeSet<String>>,
}

impl<'a> Draft<'a> {
    pub fn new(group: Group<'a>) -> Self {
        Self {
            group,
            supporting: Vec::new(),
            volumes: BTreeMap::new(),
            mounts: BTreeMap::new(),
            claims: BTreeSet::new(),
            host_paths: Vec::new(),
            is_stateful: false,
            pins: BTreeSet::new(),
            ports: Vec::new(),
            routed_ports: BTreeSet::new(),
            urls: BTreeSet::new(),
            annotations: BTreeMap::new(),
        }
    }

    /// Adds an item to the list in an annotation of the Pod.
    pub fn annotate(&mut self, annotation: &'static str, item: String) {
        self.annotations.entry(annotation).or_default().insert(item);
    }

    /// Opens a port to the ingress, and returns the name of the Service that has it.
    pub fn route_to(&mut self, protocol: &'static str, port: u16) -> String {
        self.routed_ports.insert((protocol, port));
        ports::backend_name(&self.group)
    }

    pub fn finish(mut self) -> Workload {
        let mut spec = self.pod_spec();
        let containers = self.add_containers(&mut spec);
        self.annotate_versions();
        if self.group.is_set_up() {
            self.annotate(REPORT_INTERRUPTIONS, "true".to_owned());
        }
        let address = resolver::join_networks(&mut self);
        self.supporting.extend(address);
        let (kind, object) = self.controller(self.template(spec));

        self.supporting
            .push(resolver::headless_service(&self.group));
        self.supporting.extend(ports::services(&self));
        // A route comes after its Service, so that the ingress never finds it missing.
        self.supporting
            .sort_by_key(|object| object["apiVersion"] != "v1");
        Workload {
            replicas: self.group.owner.replicas(),
            name: self.group.name,
            kind,
            containers,
            depends_on: self.group.depends_on,
            supporting: self.supporting,
            object,
            claims: self.claims,
            pins: self.pins.into_iter().collect(),
            ports: self.ports,
            urls: self.urls.into_iter().collect(),
        }
    }

    fn pod_spec(&mut self) -> Value {
        let members = self.group.members.iter();
        let grace_period = members
            .map(|member| member.stop_grace_period.unwrap_or(DEFAULT_GRACE_PERIOD))
            .max();
        let mut spec = json!({
            "automountServiceAccountToken": false,
            "enableServiceLinks": false,
            "hostNetwork": self.group.has_host_network().then_some(true),
            // With 0, the next Pod would start before this one has stopped.
            "terminationGracePeriodSeconds": grace_period.map(|time| health::seconds(time).max(1)),
            "volumes": Vec::from_iter(self.volumes.values()),
        });
        placement::apply_to_pod(self, &mut spec);
        resolver::apply_to_pod(&self.group, &mut spec);
        security::apply_to_pod(self, &mut spec);
        spec
    }

    /// Adds the containers. Those up to the last awaited one are init containers, which start one after another.
    fn add_containers(&mut self, spec: &mut Value) -> Vec<Container> {
        let members = self.group.members.clone();
        let last_awaited = members.iter().rposition(|&member| {
            self.group.awaits(member, Condition::ServiceHealthy)
                || self
                    .group
                    .awaits(member, Condition::ServiceCompletedSuccessfully)
        });
        let init_count = last_awaited.map_or(0, |index| index + 1);

        let mut manifests = Vec::new();
        let mut summaries = Vec::new();
        for (index, member) in members.into_iter().enumerate() {
            let (mut manifest, summary) = container::build(member, self);
            if self
                .group
                .awaits(member, Condition::ServiceCompletedSuccessfully)
            {
                manifest["readinessProbe"].take();
                manifest["startupProbe"].take();
            } else if index < init_count {
                manifest["restartPolicy"] = json!("Always");
            }
            if index == init_count {
                manifest["ports"] = ports::of_container(self);
            }
            manifests.push(manifest);
            summaries.push(summary);
        }
        spec["containers"] = manifests.split_off(init_count).into();
        spec["initContainers"] = manifests.into();
        summaries
    }

    /// Makes the template change with the images and the Secrets. The digest has a key, so it confirms no guess.
    fn annotate_versions(&mut self) {
        for member in self.group.members.clone() {
            if let Some(image) = member.image_facts().filter(|image| !image.id.is_empty()) {
                self.annotate(keys::COMPOSE_IMAGE_IDS, image.id.clone());
            }
        }

        let secrets = self
            .supporting
            .iter()
            .filter(|object| object["kind"] == "Secret");
        let data = String::from_iter(secrets.map(|secret| secret["data"].to_string()));
        let key = self.group.owner.context.options.digest_key.as_ref();
        if let Some(key) = key.filter(|_| !data.is_empty()) {
            let digest = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), data.as_bytes());
            self.annotate(
                keys::COMPOSE_SECRETS_DIGEST,
                BASE64_URL_SAFE_NO_PAD.encode(digest),
            );
        }
    }

    fn template(&self, spec: Value) -> Value {
        let mut metadata = json!({"labels": self.group.selector()});
        metadata["labels"][PROJECT_LABEL] = json!(self.group.owner.context.namespace);
        for network in networks::of(&self.group) {
            metadata["labels"][network.label] = json!("true");
        }
        for (annotation, items) in &self.annotations {
            metadata["annotations"][annotation] =
                json!(Vec::from_iter(items.iter().cloned()).join(","));
        }
        json!({"metadata": metadata, "spec": spec})
    }

    fn controller(&self, mut template: Value) -> (WorkloadKind, Value) {
        let replicas = self.group.owner.replicas();
        let mut job = |policy: &str, retries: i32| {
            template["spec"]["restartPolicy"] = json!(policy);
            let count = (replicas != 1).then_some(replicas);
            let spec = json!({
                "backoffLimit": retries,
                "completions": count,
                "parallelism": count,
                "podFailurePolicy": (policy == "Never" && self.group.is_set_up()).then(ignore_interruptions),
                "podReplacementPolicy": "Failed",
            });
            (WorkloadKind::Job, "Job", spec)
        };
        let (kind, kind_name, mut spec) = match self.group.restart() {
            Restart::Never => job("Never", 0),
            Restart::OnFailure { max_retries } => job("OnFailure", max_retries),
            Restart::Always if self.is_stateful => {
                let spec =
                    json!({"serviceName": self.group.name, "podManagementPolicy": "Parallel"});
                (WorkloadKind::StatefulSet, "StatefulSet", spec)
            }
            // `Recreate` would rule out the early failover.
            Restart::Always => {
                let spec =
                    json!({"strategy": {"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}}});
                (WorkloadKind::Deployment, "Deployment", spec)
            }
        };
        if kind != WorkloadKind::Job {
            spec["replicas"] = json!(replicas);
            spec["selector"]["matchLabels"] = self.group.selector();
        }
        spec["template"] = template;

        let mut object = self.group.object(kind_name, &self.group.name);
        object["spec"] = compact(spec);
        (kind, object)
    }
}

/// Returns the policy by which a Job replaces a Pod that a reboot, a drain or a power cut has ended.
fn ignore_interruptions() -> Value {
    // Not 137 or 255: a script that runs out of memory or dies ends so by itself, and would repeat its writes.
    json!({"rules": [
        {"action": "Ignore", "onExitCodes": {"operator": "In", "values": [INTERRUPTED]}},
        {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]},
    ]})
}

/// Returns the draft that has a service's container.
pub(super) fn draft_of<'d, 'a>(
    drafts: &'d mut [Draft<'a>],
    service: &str,
) -> Option<&'d mut Draft<'a>> {
    drafts
        .iter_mut()
        .find(|draft| draft.group.contains(service))
}
