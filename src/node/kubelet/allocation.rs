//! The resources that the node has granted to a Pod. They differ from its spec while a resize does not fit.
//!
//! Workers and admission see each Pod with its allocation in place of the spec's resources, so that a pending resize reaches no
//! container and takes nothing from other Pods. Upstream counterpart: `allocation`.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};

use crate::pod;

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Allocation {
    /// By container name.
    containers: BTreeMap<String, Option<ResourceRequirements>>,
    pod_level: Option<ResourceRequirements>,
}

impl Allocation {
    /// The resources in the Pod's spec.
    pub fn of_spec(pod: &Pod) -> Self {
        let spec = pod::spec(pod);
        let containers = pod::init_containers(pod).iter().chain(&spec.containers);
        Self {
            containers: containers
                .map(|container| (container.name.clone(), container.resources.clone()))
                .collect(),
            pod_level: spec.resources.clone(),
        }
    }

    /// What an earlier kubelet has granted, if a resize may still await admission: it was pending, or came in between.
    ///
    /// The status does not tell pod-level resources from the sum of the containers, so those of the spec stay.
    pub fn before_pending_resize(pod: &Pod) -> Option<Self> {
        let status = pod.status.as_ref()?;
        let mut conditions = status.conditions.iter().flatten();
        let is_pending = conditions.any(|condition| condition.type_ == "PodResizePending");
        let is_unseen = status
            .observed_generation
            .is_some_and(|seen| Some(seen) != pod.metadata.generation);
        if !is_pending && !is_unseen {
            return None;
        }

        let requested = Self::of_spec(pod);
        let mut granted = requested.clone();
        let rows = status
            .init_container_statuses
            .iter()
            .chain(&status.container_statuses);
        for row in rows.flatten().filter(|row| row.resources.is_some()) {
            if let Some(resources) = granted.containers.get_mut(&row.name) {
                resources.clone_from(&row.resources);
            }
        }
        (is_pending || granted != requested).then_some(granted)
    }

    /// The Pod with these resources in its spec.
    pub fn apply(&self, mut pod: Arc<Pod>) -> Arc<Pod> {
        if *self == Self::of_spec(&pod) {
            return pod;
        }
        let spec = Arc::make_mut(&mut pod).spec.get_or_insert_default();
        spec.resources.clone_from(&self.pod_level);
        for container in spec
            .init_containers
            .iter_mut()
            .flatten()
            .chain(&mut spec.containers)
        {
            if let Some(resources) = self.containers.get(&container.name) {
                container.resources.clone_from(resources);
            }
        }
        pod
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::fixture::pod_of;

    #[test]
    fn a_resize_that_was_not_admitted_before_a_restart_is_not_granted_by_it() {
        let cpu = |amount: &str| json!({"requests": {"cpu": amount}});
        let with =
            |amount: &str| pod_of(json!({"containers": [{"name": "a", "resources": cpu(amount)}]}));
        let row = json!({"name": "a", "image": "", "imageID": "", "ready": true, "restartCount": 0, "resources": cpu("1")});
        let pending = json!([{"type": "PodResizePending", "status": "True"}]);

        for (seen, conditions, is_granted) in [
            (1, json!([]), true),
            (0, json!([]), false),
            (1, pending, false),
        ] {
            let mut pod = with("9");
            let status = json!({"observedGeneration": seen, "conditions": conditions, "containerStatuses": [row]});
            pod.status = serde_json::from_value(status).unwrap();

            let before = Allocation::before_pending_resize(&pod);
            assert_eq!(before.is_none(), is_granted);
            if let Some(before) = before {
                assert_eq!(before.apply(Arc::new(pod)).spec, with("1").spec);
            }
        }
    }
}
