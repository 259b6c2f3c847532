//! The graph of references from nodes to objects.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::RwLock;
use sampan_api::meta::{self, fields};
use sampan_api::text::member;
use sampan_util::interner::Interner;
use serde::Deserialize;
use serde_json::{Value, json};

use super::references::{self, Reference};
use crate::auth::ObjectChange;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ObjectKind {
    Pod,
    Secret,
    ConfigMap,
    Claim,
    Volume,
    ServiceAccount,
    ResourceClaim,
    Attachment,
    ResourceSlice,
    PodCertificateRequest,
}

/// Kind, namespace (empty for cluster-scoped ones) and name.
pub type ObjectId = (ObjectKind, String, String);

#[derive(Default)]
struct Inner {
    /// How many pods of each node refer to the object.
    nodes_of: HashMap<ObjectId, HashMap<String, usize>>,
    /// Each pod's node, and its contribution to `nodes_of`.
    pods: HashMap<(String, String), PodEntry>,
    object_lists: Interner<[ObjectId]>,
    /// The claim that each volume is bound to, and the secrets it needs.
    volumes: HashMap<String, VolumeEntry>,
    /// The volumes that reference each secret.
    secret_volumes: HashMap<(String, String), Vec<String>>,
}

struct PodEntry {
    node: String,
    objects: Arc<[ObjectId]>,
}

struct VolumeEntry {
    claim: Option<(String, String)>,
    secrets: Vec<(String, String)>,
}

#[derive(Default)]
pub struct Graph(RwLock<Inner>);

impl Graph {
    pub fn is_related(&self, node: &str, kind: ObjectKind, namespace: &str, name: &str) -> bool {
        let inner = self.0.read();
        let direct = |kind: ObjectKind, namespace: &str, name: &str| {
            inner
                .nodes_of
                .get(&(kind, namespace.to_owned(), name.to_owned()))
                .is_some_and(|nodes| nodes.contains_key(node))
        };
        let through_volume = |volume: &str| {
            inner
                .volumes
                .get(volume)
                .and_then(|entry| entry.claim.as_ref())
                .is_some_and(|(namespace, name)| direct(ObjectKind::Claim, namespace, name))
        };
        match kind {
            ObjectKind::Pod => {
                let pod = inner.pods.get(&(namespace.to_owned(), name.to_owned()));
                pod.is_some_and(|pod| pod.node == node)
            }
            ObjectKind::Volume => through_volume(name),
            ObjectKind::Secret => {
                direct(kind, namespace, name)
                    || inner
                        .secret_volumes
                        .get(&(namespace.to_owned(), name.to_owned()))
                        .is_some_and(|volumes| volumes.iter().any(|one| through_volume(one)))
            }
            _ => direct(kind, namespace, name),
        }
    }

    pub fn pod_changed(&self, change: &ObjectChange) {
        let new = change.new.as_deref().and_then(ScheduledPod::of);
        if new.is_some() && new == change.old.as_deref().and_then(ScheduledPod::of) {
            return;
        }
        let key = (change.namespace.clone(), change.name.clone());
        let entry = new.and_then(|pod| pod_entry(&key, &pod));
        let mut inner = self.0.write();
        if let Some(old) = inner.pods.remove(&key) {
            for object in &*old.objects {
                inner.release(object, &old.node);
            }
        }
        if let Some(mut entry) = entry {
            entry.objects = inner.object_lists.intern(entry.objects);
            for object in &*entry.objects {
                inner.hold(object.clone(), &entry.node);
            }
            inner.pods.insert(key, entry);
        }
    }

    pub fn volume_changed(&self, change: &ObjectChange) {
        let entry = change.new.as_deref().and_then(|volume| {
            let volume: Value = serde_json::from_slice(volume).ok()?;
            Some(volume_entry(&volume))
        });
        let mut inner = self.0.write();
        if let Some(old) = inner.volumes.remove(&change.name) {
            for secret in old.secrets {
                if let Some(volumes) = inner.secret_volumes.get_mut(&secret) {
                    volumes.retain(|volume| *volume != change.name);
                    if volumes.is_empty() {
                        inner.secret_volumes.remove(&secret);
                    }
                }
            }
        }
        if let Some(entry) = entry {
            for secret in &entry.secrets {
                let volumes = inner.secret_volumes.entry(secret.clone()).or_default();
                volumes.push(change.name.clone());
            }
            inner.volumes.insert(change.name.clone(), entry);
        }
    }

    pub fn attachment_changed(&self, change: &ObjectChange) {
        self.own_changed(ObjectKind::Attachment, change);
    }

    pub fn slice_changed(&self, change: &ObjectChange) {
        self.own_changed(ObjectKind::ResourceSlice, change);
    }

    pub fn certificate_request_changed(&self, change: &ObjectChange) {
        self.own_changed(ObjectKind::PodCertificateRequest, change);
    }

    /// Updates an object that references its node directly, in `spec.nodeName`.
    fn own_changed(&self, kind: ObjectKind, change: &ObjectChange) {
        let id = (kind, change.namespace.clone(), change.name.clone());
        let mut inner = self.0.write();
        inner.nodes_of.remove(&id);
        if let Some(node) = change.new.as_deref().and_then(node_in) {
            inner.hold(id, &node);
        }
    }
}

/// The node that the object's `spec` names.
fn node_in(object: &[u8]) -> Option<String> {
    let mut found = fields(object, &["spec.nodeName"]).ok()?;
    found.pop().filter(|node| !node.is_empty())
}

impl Inner {
    fn hold(&mut self, object: ObjectId, node: &str) {
        let nodes = self.nodes_of.entry(object).or_default();
        *nodes.entry(node.to_owned()).or_default() += 1;
    }

    fn release(&mut self, object: &ObjectId, node: &str) {
        let Some(nodes) = self.nodes_of.get_mut(object) else {
            return;
        };
        if let Some(count) = nodes.get_mut(node) {
            *count -= 1;
            if *count == 0 {
                nodes.remove(node);
            }
        }
        if nodes.is_empty() {
            self.nodes_of.remove(object);
        }
    }
}

/// The fields of a pod that hold references. Parsed while the store commits; most updates change none of them.
#[derive(Deserialize, PartialEq)]
struct ScheduledPod<'a> {
    #[serde(default)]
    metadata: MirrorMetadata,
    #[serde(skip)]
    spec: &'a [u8],
    #[serde(default)]
    status: Claims,
}

#[derive(Default, Deserialize, PartialEq)]
struct MirrorMetadata {
    annotations: Option<Mirror>,
}

#[derive(Deserialize, PartialEq)]
struct Mirror {
    #[serde(rename = "kubernetes.io/config.mirror")]
    hash: Option<String>,
}

#[derive(Default, Deserialize, PartialEq)]
struct Claims {
    #[serde(default, rename = "resourceClaimStatuses")]
    claims: Value,
    #[serde(default, rename = "extendedResourceClaimStatus")]
    extended: Value,
}

impl<'a> ScheduledPod<'a> {
    /// `None` for most pods that have no node.
    fn of(pod: &'a [u8]) -> Option<Self> {
        let text = str::from_utf8(pod)
            .ok()
            .filter(|text| text.contains("\"nodeName\""))?;
        Some(Self {
            spec: member(pod, "spec")?,
            ..serde_json::from_str(text).ok()?
        })
    }
}

fn pod_entry(key: &(String, String), placed: &ScheduledPod<'_>) -> Option<PodEntry> {
    let pod = &mut json!({"status": {"resourceClaimStatuses": placed.status.claims}});
    pod["status"]["extendedResourceClaimStatus"] = placed.status.extended.clone();
    pod["spec"] = serde_json::from_slice(placed.spec).ok()?;
    let node = meta::text(pod, &["spec", "nodeName"]);
    if node.is_empty() {
        return None;
    }
    let mut objects = Vec::new();
    // A node must not gain permissions through the mirror pods that it creates.
    let annotations = placed.metadata.annotations.as_ref();
    if annotations.is_none_or(|mirror| mirror.hash.is_none()) {
        for Reference { kind, name } in references::of_pod(&key.1, pod) {
            let object = (kind, key.0.clone(), name);
            if !objects.contains(&object) {
                objects.push(object);
            }
        }
    }
    Some(PodEntry {
        node: node.to_owned(),
        objects: objects.into(),
    })
}

fn volume_entry(volume: &Value) -> VolumeEntry {
    let claim = meta::at(volume, &["spec", "claimRef"]);
    let name = meta::text(claim, &["name"]);
    VolumeEntry {
        claim: (!name.is_empty()).then(|| {
            (
                meta::text(claim, &["namespace"]).to_owned(),
                name.to_owned(),
            )
        }),
        secrets: references::secrets_of_volume(volume),
    }
}
