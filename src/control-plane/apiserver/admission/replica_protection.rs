//! ReplicaProtection: refuses the requests by which an owner would lose a replicated volume by accident.
//!
//! A finalizer is not enough, because a deletion cannot be taken back, and a CRD that is being deleted admits no new volume.
//! A PodDisruptionBudget of ours would break evictions for every Pod that has one of its own.

use std::sync::Arc;

use sampan_api::meta::{at, items, text};
use sampan_api::{Reason, Status};
use serde_json::Value;

use super::{all, cached, is};
use crate::registry::hooks::{Admission, AdmissionRequest, Operation};
use crate::registry::server::Core;

const GROUP: &str = "storage.sampan.io";
const VOLUMES: &str = "replicatedvolumes";
const CRD_NAME: &str = "replicatedvolumes.storage.sampan.io";

pub(super) struct ReplicaProtection(pub(super) Arc<Core>);

impl Admission for ReplicaProtection {
    fn name(&self) -> &'static str {
        "ReplicaProtection"
    }

    fn handles(&self, operation: Operation) -> bool {
        matches!(operation, Operation::Create | Operation::Delete)
    }

    fn validate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        if request.subresource == "eviction" {
            let why = self.eviction_refusal(request.namespace, request.name);
            // kubectl repeats an eviction that gets this status.
            return why.map_or(Ok(()), |why| Err(Status::new(Reason::TooManyRequests, why)));
        }

        let is_deletion = request.operation == Operation::Delete;
        let Some(old) = request.old.filter(|old| is_deletion && !is_deleted(old)) else {
            return Ok(());
        };
        let name = text(old, &["metadata", "name"]);
        let why = if is(request, GROUP, VOLUMES) {
            self.volume_refusal(old)
        } else if is(request, "apiextensions.k8s.io", "customresourcedefinitions")
            && name == CRD_NAME
        {
            self.crd_refusal()
        } else {
            None
        };
        why.map_or(Ok(()), |why| {
            Err(Status::forbidden(
                request.def.group(),
                &request.def.plural,
                name,
                &why,
            ))
        })
    }
}

impl ReplicaProtection {
    fn volume_refusal(&self, volume: &Value) -> Option<String> {
        let name = text(volume, &["spec", "persistentVolume"]);
        let persistent = cached(&self.0, "", "persistentvolumes", None, name)?;
        let path = text(&persistent, &["spec", "local", "path"]);
        let is_referenced = path.rsplit('/').nth(1) == Some(text(volume, &["metadata", "name"]));
        let is_live = matches!(text(volume, &["status", "phase"]), "Pending" | "Bound");
        (is_referenced && is_live).then(|| {
            format!(
                "it holds the data of claim {}; delete that instead, and PersistentVolume {name} if it is retained",
                text(volume, &["spec", "claim"])
            )
        })
    }

    fn crd_refusal(&self) -> Option<String> {
        let mut volumes = all(&self.0, GROUP, VOLUMES);
        volumes.retain(|volume| !is_deleted(volume));
        let claim = text(volumes.first()?, &["spec", "claim"]);
        Some(format!(
            "this would delete every replicated volume, such as that of claim {claim}; delete the claims first, and run `sampan volume trash --empty`"
        ))
    }

    /// Makes a drain wait until the Pod's volumes can switch over. A node that is down already has nothing to wait for.
    fn eviction_refusal(&self, namespace: &str, name: &str) -> Option<String> {
        let pod = cached(&self.0, "", "pods", Some(namespace), name)?;
        if is_deleted(&pod) || matches!(text(&pod, &["status", "phase"]), "Succeeded" | "Failed") {
            return None;
        }
        let node = text(&pod, &["spec", "nodeName"]);
        self.ready_node(node)
            .filter(|node| *at(node, &["spec", "unschedulable"]) == true)?;

        items(&pod, &["spec", "volumes"]).iter().find_map(|entry| {
            let claim = text(entry, &["persistentVolumeClaim", "claimName"]);
            let volume = self.volume_of(namespace, claim)?;
            let state = at(&volume, &["status", "replication"]);
            let standby = text(state, &["assignment", "standby", "node"]);
            let is_primary = text(state, &["assignment", "primary", "node"]) == node;
            let has_second_copy =
                *at(state, &["inSync"]) == true && self.ready_node(standby).is_some();
            (is_primary && !has_second_copy).then(|| {
                format!(
                    "node {node} has the only current copy of claim {claim}, so the Pod could not start elsewhere; see `sampan why pvc/{claim} -n {namespace}`, or drain with --disable-eviction"
                )
            })
        })
    }

    /// The ReplicatedVolume of a claim.
    fn volume_of(&self, namespace: &str, claim: &str) -> Option<Value> {
        let claim = cached(
            &self.0,
            "",
            "persistentvolumeclaims",
            Some(namespace),
            claim,
        )?;
        let persistent = text(&claim, &["spec", "volumeName"]);
        all(&self.0, GROUP, VOLUMES).into_iter().find(|volume| {
            text(volume, &["spec", "persistentVolume"]) == persistent
                && text(volume, &["status", "phase"]) == "Bound"
        })
    }

    fn ready_node(&self, name: &str) -> Option<Value> {
        cached(&self.0, "", "nodes", None, name).filter(|node| {
            let mut conditions = items(node, &["status", "conditions"]).iter();
            conditions.any(|condition| {
                text(condition, &["type"]) == "Ready" && text(condition, &["status"]) == "True"
            })
        })
    }
}

fn is_deleted(object: &Value) -> bool {
    !at(object, &["metadata", "deletionTimestamp"]).is_null()
}
