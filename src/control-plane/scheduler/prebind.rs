//! PreBind for volumes: writes the chosen volumes or node for a pod's PVCs, and waits until they are bound.
//!
//! The volume binder controller completes the bindings, and provisioners create volumes for the claims that name a
//! node. Nothing is rolled back on failure: the next attempt finds the volume reserved for its claim.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use sampan_client::{Client, Informers, Lister, ObjectKey, Patch, Resource};
use serde_json::json;

use crate::pod_info::PodInfo;
use crate::volumes::{BOUND, SELECTED_NODE, VolumeChoice, is_reachable};

/// A controller set the volume's `claimRef`, and may clear it.
const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";

/// Why the claims of a pod are not bound, in upstream's words where it has some.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Api(#[from] sampan_client::Error),
    #[error("volume {0:?} already bound to a different claim.")]
    Taken(String),
    #[error("binding volumes: pod does not exist any more")]
    PodGone,
    #[error("binding volumes: failed to check binding: {0} not found")]
    Gone(String),
    #[error("binding volumes: ClaimRef got reset for pv {0:?}")]
    Reset(String),
    #[error("binding volumes: provisioning failed for PVC {0:?}")]
    Provisioning(String),
    #[error(
        "binding volumes: pv {0:?} node affinity doesn't match node {1:?}: no matching NodeSelectorTerms"
    )]
    Elsewhere(String, String),
    #[error("binding volumes: context deadline exceeded")]
    Timeout,
}

#[derive(Clone)]
pub struct Prebinder {
    client: Client,
    pods: Lister<Pod>,
    claims: Lister<PersistentVolumeClaim>,
    volumes: Lister<PersistentVolume>,
    nodes: Lister<Node>,
    /// The binding timeout, by scheduler name.
    timeouts: Arc<HashMap<String, Duration>>,
}

impl Prebinder {
    pub fn new(client: Client, informers: &Informers, timeouts: HashMap<String, Duration>) -> Self {
        Self {
            timeouts: Arc::new(timeouts),
            client,
            pods: informers.lister(),
            claims: informers.lister(),
            volumes: informers.lister(),
            nodes: informers.lister(),
        }
    }

    /// Returns once all claims are bound.
    pub async fn bind(
        &self,
        pod: &PodInfo,
        node: &str,
        choice: &VolumeChoice,
    ) -> Result<(), Error> {
        for (claim, volume) in &choice.bindings {
            self.promise(&key(pod, claim), volume).await?;
        }
        for claim in &choice.provisions {
            self.select_node(&key(pod, claim), node).await?;
        }
        let state = || self.state(pod, node, choice);
        let is_settled = || !matches!(state(), Ok(false));
        let settled = async {
            tokio::select! {
                () = self.claims.wait_until(|_| is_settled()) => {}
                () = self.volumes.wait_until(|_| is_settled()) => {}
                () = self.pods.wait_until(|_| self.is_gone(pod)) => {}
                () = self.nodes.wait_until(|nodes| nodes.get(None, node).is_none()) => {}
            }
        };
        let timeout = self.timeouts.get(&pod.scheduler_name).copied();
        match tokio::time::timeout(timeout.unwrap_or_default(), settled).await {
            Ok(()) => state().map(drop),
            Err(_) => Err(Error::Timeout),
        }
    }

    /// Sets the volume's `claimRef`.
    async fn promise(&self, claim: &ObjectKey, volume: &str) -> Result<(), Error> {
        let gone = |name: &str| Error::Gone(format!("{name:?}"));
        let (Some(claim), Some(current)) =
            (self.claims.get_key(claim), self.volumes.get(None, volume))
        else {
            return Err(gone(volume));
        };
        let reference = current.spec.as_ref().and_then(|it| it.claim_ref.as_ref());
        let same = reference.is_none_or(|it| {
            it.name == claim.metadata.name && it.namespace == claim.metadata.namespace
        });
        let uid = reference.and_then(|it| it.uid.as_deref());
        if uid.is_some() && uid == claim.metadata.uid.as_deref() {
            return Ok(());
        }
        if !same || uid.is_some_and(|uid| !uid.is_empty()) {
            return Err(Error::Taken(volume.to_owned()));
        }
        let mut change = json!({
            // Fails with a conflict if another writer was faster.
            "metadata": {"resourceVersion": current.metadata.resource_version},
            "spec": {"claimRef": {
                "apiVersion": "v1", "kind": "PersistentVolumeClaim",
                "namespace": claim.metadata.namespace, "name": claim.metadata.name,
                "uid": claim.metadata.uid, "resourceVersion": claim.metadata.resource_version}}});
        if reference.is_none() {
            change["metadata"]["annotations"] = json!({BOUND_BY_CONTROLLER: "yes"});
        }
        let change = Patch::Merge(change);
        let written = self.client.patch::<PersistentVolume>(None, volume, &change);
        seen(&self.volumes, &written.await?).await;
        Ok(())
    }

    /// Annotates the claim with the node for which to provision a volume.
    async fn select_node(&self, claim: &ObjectKey, node: &str) -> Result<(), Error> {
        let Some(current) = self.claims.get_key(claim) else {
            return Err(Error::Gone(format!(
                "persistentvolumeclaim {:?}",
                claim.name
            )));
        };
        if selected_node(&current) == Some(node) {
            return Ok(());
        }
        let change = Patch::Merge(json!({"metadata": {
            "resourceVersion": current.metadata.resource_version,
            "annotations": {SELECTED_NODE: node}}}));
        let written = self.client.patch::<PersistentVolumeClaim>(
            Some(&claim.namespace),
            &claim.name,
            &change,
        );
        seen(&self.claims, &written.await?).await;
        Ok(())
    }

    fn is_gone(&self, pod: &PodInfo) -> bool {
        let current = self.pods.get(Some(&pod.namespace), &pod.name);
        current.is_none_or(|it| {
            it.metadata.uid.as_deref() != Some(&*pod.uid)
                || it.metadata.deletion_timestamp.is_some()
        })
    }

    /// Whether all claims are bound, or why they will not be.
    fn state(&self, pod: &PodInfo, node: &str, choice: &VolumeChoice) -> Result<bool, Error> {
        if self.is_gone(pod) {
            return Err(Error::PodGone);
        }
        if self.nodes.get(None, node).is_none() {
            return Err(Error::Gone(format!("node {node:?}")));
        }
        let claim = |name: &str| {
            let claim = self.claims.get_key(&key(pod, name));
            claim.ok_or_else(|| Error::Gone(format!("persistentvolumeclaim {name:?}")))
        };
        let mut all = true;
        for (name, volume) in &choice.bindings {
            let current = self.volumes.get(None, volume);
            let current =
                current.ok_or_else(|| Error::Gone(format!("persistentvolume {volume:?}")))?;
            let reference = current.spec.as_ref().and_then(|it| it.claim_ref.as_ref());
            if reference.is_none_or(|it| it.uid.is_none()) {
                return Err(Error::Reset(volume.clone()));
            }
            self.check_place(&current, node)?;
            all &= is_bound(&*claim(name)?);
        }
        for name in &choice.provisions {
            let claim = claim(name)?;
            // A provisioner that fails removes the annotation.
            if selected_node(&claim) != Some(node) {
                return Err(Error::Provisioning(name.clone()));
            }
            let volume = claim.spec.as_ref().and_then(|it| it.volume_name.as_deref());
            let volume = volume.and_then(|name| self.volumes.get(None, name));
            // A claim may name its volume before the volume is seen.
            if let Some(volume) = &volume {
                self.check_place(volume, node)?;
            }
            all &= volume.is_some() && is_bound(&claim);
        }
        Ok(all)
    }

    /// Not every provisioner honours the selected node.
    fn check_place(&self, volume: &PersistentVolume, node: &str) -> Result<(), Error> {
        let known = self.nodes.get(None, node);
        let known = known.ok_or_else(|| Error::Gone(format!("node {node:?}")))?;
        match is_reachable(volume, &known) {
            true => Ok(()),
            false => {
                let volume = volume.metadata.name.clone().unwrap_or_default();
                Err(Error::Elsewhere(volume, node.to_owned()))
            }
        }
    }
}

fn key(pod: &PodInfo, claim: &str) -> ObjectKey {
    ObjectKey::new(pod.namespace.clone(), claim)
}

fn annotation<'a>(claim: &'a PersistentVolumeClaim, key: &str) -> Option<&'a str> {
    let all = claim.metadata.annotations.as_ref()?;
    all.get(key).map(String::as_str)
}

fn selected_node(claim: &PersistentVolumeClaim) -> Option<&str> {
    annotation(claim, SELECTED_NODE)
}

fn is_bound(claim: &PersistentVolumeClaim) -> bool {
    let volume = claim.spec.as_ref().and_then(|it| it.volume_name.as_deref());
    volume.is_some_and(|name| !name.is_empty()) && annotation(claim, BOUND).is_some()
}

/// Waits until the cache shows the write: an older state says nothing about its outcome.
pub async fn seen<K: Resource>(lister: &Lister<K>, written: &K) {
    let version = written.metadata().resource_version.as_deref();
    if let Some(revision) = version.and_then(|version| version.parse().ok()) {
        lister.wait_for(revision).await;
    }
}
