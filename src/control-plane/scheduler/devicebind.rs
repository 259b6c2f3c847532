//! PreBind for ResourceClaims: writes the allocation and the pod's reservation before the pod is bound.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{AllocationResult, ResourceClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use sampan_client::claims::is_reserved_for;
use sampan_client::{Client, DeleteOptions, Informers, Lister, ObjectKey, Patch};
use serde_json::json;

use crate::devices::{ClaimAssignment, DeviceAssignments};
use crate::pod_info::PodInfo;
use crate::prebind::seen;

/// Set on allocated claims.
const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// Max attempts when a claim update conflicts.
const ATTEMPTS: usize = 5;

/// Why a claim could not be reserved, in upstream's words.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Api(#[from] sampan_client::Error),
    #[error("claim {0} got deleted in the meantime")]
    Deleted(ObjectKey),
    #[error("claim {0} got allocated elsewhere in the meantime")]
    Taken(ObjectKey),
    #[error("claim {0} got deallocated elsewhere in the meantime")]
    Freed(ObjectKey),
}

#[derive(Clone)]
pub struct DeviceBinder {
    client: Client,
    claims: Lister<ResourceClaim>,
}

impl DeviceBinder {
    pub fn new(client: Client, informers: &Informers) -> Self {
        Self {
            client,
            claims: informers.lister(),
        }
    }

    /// Reserves all claims for the pod, or none on failure.
    pub async fn bind(&self, pod: &PodInfo, choice: &DeviceAssignments) -> Result<(), Error> {
        for served in choice {
            let result = if served.mappings.is_some() {
                self.create(pod, served).await
            } else {
                self.serve(pod, served).await
            };
            if let Err(error) = result {
                self.release(pod, choice).await;
                return Err(error);
            }
        }
        Ok(())
    }

    /// Removes the pod's reservations after a failed binding. The claims stay allocated for the next attempt.
    pub async fn release(&self, pod: &PodInfo, choice: &DeviceAssignments) {
        // The binding may have succeeded after all, and nothing would reserve a generated claim again.
        for served in choice.iter().filter(|served| served.mappings.is_none()) {
            let key = ObjectKey::of(&served.claim.metadata);
            let current = self.claims.get_key(&key);
            if !current.is_some_and(|claim| is_reserved_for(&claim, &pod.uid)) {
                continue;
            }
            let patch = Patch::Strategic(json!({
                "metadata": {"uid": served.claim.metadata.uid},
                "status": {"reservedFor": [{"$patch": "delete", "uid": &*pod.uid}]}}));
            let written =
                self.client
                    .patch_status::<ResourceClaim>(key.namespace(), &key.name, &patch);
            if let Err(error) = written.await {
                tracing::warn!(claim = %key, %error, "failed to release a ResourceClaim reservation");
            }
        }
    }

    /// Deallocates an unused claim, so that it can be allocated elsewhere.
    pub async fn free(&self, claim: &ResourceClaim) -> Result<(), sampan_client::Error> {
        let key = ObjectKey::of(&claim.metadata);
        let patch = Patch::Merge(json!({
            "metadata": {"resourceVersion": claim.metadata.resource_version},
            "status": {"allocation": null, "reservedFor": null, "devices": null}}));
        let written = self
            .client
            .patch_status::<ResourceClaim>(key.namespace(), &key.name, &patch);
        written.await.map(drop)
    }

    /// Deletes a generated claim, unless its pod is bound. The claim controller then removes the finalizer.
    pub async fn discard(
        &self,
        pod: &PodInfo,
        claim: &ResourceClaim,
    ) -> Result<(), sampan_client::Error> {
        let live: Pod = self.client.get(Some(&pod.namespace), &pod.name).await?;
        if live.spec.is_some_and(|spec| spec.node_name.is_some()) {
            return Ok(());
        }
        self.free(claim).await?;

        let key = ObjectKey::of(&claim.metadata);
        let options = DeleteOptions::uid(claim.metadata.uid.clone().unwrap_or_default());
        self.client
            .delete::<ResourceClaim>(key.namespace(), &key.name, &options)
            .await
    }

    /// Creates and allocates the claim for the pod's extended resources, and records it in the pod's status.
    async fn create(&self, pod: &PodInfo, generated: &ClaimAssignment) -> Result<(), Error> {
        let claim = self.client.create(&*generated.claim).await?;
        seen(&self.claims, &claim).await;
        let stored = ClaimAssignment {
            claim: Arc::new(claim),
            ..generated.clone()
        };
        self.serve(pod, &stored).await?;

        let patch = Patch::Merge(json!({
            "metadata": {"uid": &*pod.uid},
            "status": {"extendedResourceClaimStatus": {
                "resourceClaimName": stored.claim.metadata.name, "requestMappings": stored.mappings}}}));
        self.client
            .patch_status::<Pod>(Some(&pod.namespace), &pod.name, &patch)
            .await?;
        Ok(())
    }

    async fn serve(&self, pod: &PodInfo, served: &ClaimAssignment) -> Result<(), Error> {
        let key = ObjectKey::of(&served.claim.metadata);
        let mut current = self
            .claims
            .get_key(&key)
            .ok_or_else(|| Error::Deleted(key.clone()))?;
        let mut attempt = 1;
        loop {
            match self.write(pod, served, &key, &current).await {
                Err(Error::Api(error)) if error.is_conflict() && attempt < ATTEMPTS => {
                    let newest = self.client.get(key.namespace(), &key.name);
                    current = Arc::new(newest.await?);
                    attempt += 1;
                }
                result => return result,
            }
        }
    }

    async fn write(
        &self,
        pod: &PodInfo,
        served: &ClaimAssignment,
        key: &ObjectKey,
        current: &ResourceClaim,
    ) -> Result<(), Error> {
        let (new, old) = (&current.metadata, &served.claim.metadata);
        if new.uid != old.uid || new.deletion_timestamp.is_some() {
            return Err(Error::Deleted(key.clone()));
        }
        let status = current.status.as_ref();
        let has_devices = status.is_some_and(|status| status.allocation.is_some());
        let user = json!({"resource": "pods", "name": pod.name, "uid": &*pod.uid});
        let patch = match &served.allocation {
            Some(_) if has_devices => return Err(Error::Taken(key.clone())),
            None if !has_devices => return Err(Error::Freed(key.clone())),
            None => Patch::Strategic(json!({
                "metadata": {"uid": new.uid}, "status": {"reservedFor": [user]}})),
            Some(allocation) => {
                let allocation = AllocationResult {
                    allocation_timestamp: Some(Time(Timestamp::now())),
                    ..allocation.clone()
                };
                Patch::Merge(json!({
                    "metadata": {"resourceVersion": self.protect(key, current).await?},
                    "status": {"allocation": allocation, "reservedFor": [user]}}))
            }
        };
        let written = self
            .client
            .patch_status::<ResourceClaim>(key.namespace(), &key.name, &patch);
        seen(&self.claims, &written.await?).await;
        Ok(())
    }

    /// Adds the finalizer that blocks deletion of an allocated claim. Returns the claim's resourceVersion.
    async fn protect(
        &self,
        key: &ObjectKey,
        current: &ResourceClaim,
    ) -> Result<Option<String>, Error> {
        let version = &current.metadata.resource_version;
        let mut finalizers = current.metadata.finalizers.clone().unwrap_or_default();
        if finalizers.iter().any(|one| one == FINALIZER) {
            return Ok(version.clone());
        }
        finalizers.push(FINALIZER.to_owned());
        let patch = Patch::Merge(
            json!({"metadata": {"resourceVersion": version, "finalizers": finalizers}}),
        );
        let written = self
            .client
            .patch::<ResourceClaim>(key.namespace(), &key.name, &patch);
        Ok(written.await?.metadata.resource_version)
    }
}
