//! The resources that a pod and its containers have been given, which may not be those of its spec.

use super::jobs::ResizeOutcome;
use crate::plan::ResizePending;
use crate::pod;
use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};
use std::collections::HashMap;

#[derive(Default)]
pub(super) struct ResizeState {
    /// By container id.
    pub containers: HashMap<String, ResourceRequirements>,
    /// By container id: the pod-level resources at the time, whose limits apply where the container
    /// has none.
    pub inherited: HashMap<String, ResourceRequirements>,
    /// The pod-level resources that its cgroup has.
    pub pod: Option<ResourceRequirements>,
    pub pending: Option<ResizePending>,
    /// Of the last attempt.
    pub error: Option<String>,
    pub failures: u32,
}

impl ResizeState {
    pub fn new(pod: &Pod) -> Self {
        // A resize may have come while the agent was stopped.
        let seen = pod
            .status
            .as_ref()
            .and_then(|status| status.observed_generation);
        let is_current = seen.is_none() || seen == pod.metadata.generation;
        Self {
            pod: pod::spec(pod).resources.clone().filter(|_| is_current),
            ..Self::default()
        }
    }

    pub fn is_pod_resize_due(&self, pod: &Pod) -> bool {
        self.pod != pod::spec(pod).resources
    }

    pub fn note(
        &mut self,
        id: String,
        own: ResourceRequirements,
        of_pod: Option<ResourceRequirements>,
    ) {
        self.inherited
            .extend(of_pod.map(|of_pod| (id.clone(), of_pod)));
        self.containers.insert(id, own);
    }

    pub fn finish(&mut self, outcome: ResizeOutcome) {
        for (id, own) in outcome.applied {
            self.note(id, own, outcome.pod_resources.clone());
        }
        self.error = outcome.error;
        if self.error.is_some() {
            self.failures += 1;
        } else {
            self.failures = 0;
            self.pod = outcome.pod_resources;
        }
    }
}
