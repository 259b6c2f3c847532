//! PersistentVolumes that Sampan has not provisioned (CSI, NFS, `hostPath`, `local`), and the objects that convert one. Pure.
//!
//! Only a kubelet can mount such a volume, and only for a Pod. So a conversion runs a reader: a Pod, a claim and a second
//! PersistentVolume for the same storage, which the hold on the first does not affect.

use std::collections::BTreeSet;
use std::path::PathBuf;

use k8s_openapi::api::core::v1::{
    Node, ObjectReference, PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec, Pod,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::nodes::{self, annotation, is_ready};
use sampan_client::{ObjectKey, Resource as _, pod};
use sampan_cri::image::PAUSE_IMAGE;
use sampan_scheduler::selector::NodeTerm;
use sampan_types::keys::VOLUME_NODE;
use sampan_volumes::local_storage::{PROVISIONED_BY, is_ours};
use sampan_volumes::{SYSTEM_NAMESPACE as NAMESPACE, claim_name, claim_of, claims_in_use};
use sampan_volumes_replicated as replicated;
use serde_json::json;

use crate::Volume;

pub const RETAIN: &str = "Retain";
/// Follows the name of a retained PersistentVolume, and that of the claim for which it is reserved.
const ORIGINAL_SUFFIX: &str = "-original";
const MAX_NAME_CHARS: usize = 253;
/// The name of the reader's volume.
pub const READER_VOLUME: &str = "source";

/// Why a PersistentVolume cannot be converted. Each message follows the volume's name.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unconvertible {
    #[error("is a block device without files")]
    Block,
    #[error("is of a type that nodes cannot mount")]
    Type,
    #[error(
        "is a path on more than one node; annotate the PersistentVolume with {VOLUME_NODE}=NODE to say which has the data"
    )]
    AmbiguousNode,
    #[error("cannot be mounted by any node that is ready")]
    NoNode,
}

pub fn is_foreign(object: &PersistentVolume) -> bool {
    !is_ours(object) && replicated::name_in(object).is_none()
}

/// The volume as `node` sees it. Its path is empty, because only the reader mounts it.
pub fn volume(object: PersistentVolume, node: &str) -> Option<Volume> {
    Some(Volume {
        name: object.metadata.name.clone()?,
        claim: claim_of(&object)?,
        node: node.to_owned(),
        path: PathBuf::new(),
        is_static: true,
        object,
    })
}

/// The ready nodes that can read the volume, those of its running Pods first. Never empty.
pub fn source_nodes(
    object: &PersistentVolume,
    nodes: &[Node],
    pods: &[Pod],
) -> Result<Vec<String>, Unconvertible> {
    let spec = object.spec.clone().unwrap_or_default();
    let is_on_disk = spec.host_path.is_some() || spec.local.is_some();
    if spec.volume_mode.as_deref() == Some("Block") {
        return Err(Unconvertible::Block);
    }
    if !is_on_disk && spec.csi.is_none() && spec.nfs.is_none() {
        return Err(Unconvertible::Type);
    }

    let claim = claim_of(object);
    let is_user = |pod: &Pod| {
        claim
            .as_ref()
            .is_some_and(|claim| claims_in_use(pod).contains(claim))
    };
    let users = pods
        .iter()
        .filter(|pod| pod::phase(pod) == "Running" && is_user(pod));
    let in_use = BTreeSet::from_iter(users.filter_map(|pod| pod::spec(pod).node_name.as_deref()));
    let mut nodes = Vec::from_iter(nodes.iter().filter(|node| is_in_reach(&spec, node)));

    // The same path holds other data on another node, so a node that is down has no substitute.
    if is_on_disk {
        match annotation(&object.metadata, VOLUME_NODE) {
            Some(named) => nodes.retain(|node| nodes::name(node) == named),
            None => nodes.retain(|node| in_use.is_empty() || in_use.contains(nodes::name(node))),
        }
        if nodes.len() > 1 {
            return Err(Unconvertible::AmbiguousNode);
        }
    }

    nodes.retain(|node| is_ready(node));
    nodes.sort_by_key(|node| {
        let spec = node.spec.clone().unwrap_or_default();
        let is_tainted = spec.taints.is_some_and(|taints| !taints.is_empty());
        (!in_use.contains(nodes::name(node)), is_tainted)
    });
    if nodes.is_empty() {
        return Err(Unconvertible::NoNode);
    }
    Ok(nodes
        .iter()
        .map(|node| nodes::name(node).to_owned())
        .collect())
}

fn is_in_reach(spec: &PersistentVolumeSpec, node: &Node) -> bool {
    let affinity = spec.node_affinity.as_ref();
    let Some(required) = affinity.and_then(|affinity| affinity.required.as_ref()) else {
        return true;
    };
    let labels = node.metadata.labels.clone().unwrap_or_default();
    let mut terms = required.node_selector_terms.iter();
    terms.any(|term| NodeTerm::new(term).matches(nodes::name(node), &labels))
}

/// The name of the reader's Pod, claim and PersistentVolume.
pub fn reader_name(claim: &ObjectKey) -> String {
    let digest = sampan_pki::join::authority_hash(&claim_name(claim));
    format!("sampan-convert-{digest:.16}")
}

/// The objects that mount a volume read-only on its node.
pub struct Reader {
    pub volume: PersistentVolume,
    pub claim: PersistentVolumeClaim,
    pub pod: Pod,
}

impl Reader {
    pub fn new(source: &Volume) -> serde_json::Result<Self> {
        let name = reader_name(&source.claim);
        let mut volume = alias(source, &name, &ObjectKey::new(NAMESPACE, &name));
        let spec = volume.spec.get_or_insert_default();
        spec.storage_class_name = None;
        spec.volume_attributes_class_name = None;

        let metadata = json!({"namespace": NAMESPACE, "name": name});
        let claim = json!({"metadata": metadata, "spec": {
            "accessModes": spec.access_modes, "resources": {"requests": spec.capacity}, "storageClassName": "", "volumeName": name,
        }});
        // The container only sleeps: the node itself reads the files.
        let container = json!({
            "name": "pause", "image": PAUSE_IMAGE, "imagePullPolicy": "Never",
            "volumeMounts": [{"name": READER_VOLUME, "mountPath": "/source", "readOnly": true}],
            "securityContext": {
                "runAsNonRoot": true, "allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]},
                "seccompProfile": {"type": "RuntimeDefault"},
            },
        });
        let pod = json!({"metadata": metadata, "spec": {
            "nodeName": source.node, "tolerations": [{"operator": "Exists"}], "automountServiceAccountToken": false,
            "containers": [container],
            "volumes": [{"name": READER_VOLUME, "persistentVolumeClaim": {"claimName": name, "readOnly": true}}],
        }});
        Ok(Self {
            volume,
            claim: PersistentVolumeClaim::from_tree(&claim)?,
            pod: Pod::from_tree(&pod)?,
        })
    }
}

/// Whether the kubelet has set up the reader's volume. It looks for the image only after that, and may not have ours.
pub fn has_mounted(reader: &Pod) -> bool {
    let statuses = reader
        .status
        .iter()
        .flat_map(|status| &status.container_statuses);
    let mut states = statuses
        .flatten()
        .filter_map(|status| status.state.as_ref());
    states.any(|state| {
        let reason = state
            .waiting
            .as_ref()
            .and_then(|waiting| waiting.reason.as_deref());
        state.running.is_some() || reason == Some("ErrImageNeverPull")
    })
}

/// The path of a `hostPath` or `local` volume.
pub fn host_path(object: &PersistentVolume) -> Option<PathBuf> {
    let spec = object.spec.as_ref()?;
    let local = spec.local.as_ref().map(|local| &local.path);
    let path = local.or(spec.host_path.as_ref().map(|host| &host.path))?;
    Some(path.into())
}

fn original_name(name: &str) -> String {
    let max = MAX_NAME_CHARS - ORIGINAL_SUFFIX.len();
    format!("{name:.max$}{ORIGINAL_SUFFIX}")
}

/// The PersistentVolume that keeps the original storage. It is reserved, so that no claim gets it by chance.
pub fn retained(source: &Volume) -> PersistentVolume {
    let claim = ObjectKey::new(&source.claim.namespace, original_name(&source.claim.name));
    let mut volume = alias(source, &original_name(&source.name), &claim);

    // Its provisioner needs these to delete the storage one day. The others would make GitOps tools prune the object.
    let mut annotations = source
        .object
        .metadata
        .annotations
        .clone()
        .unwrap_or_default();
    annotations.retain(|key, _| key == PROVISIONED_BY || key.starts_with("volume.kubernetes.io/"));
    volume.metadata.annotations = Some(annotations);
    volume
}

/// Another PersistentVolume for the same storage, which is never deleted through it.
fn alias(source: &Volume, name: &str, claim: &ObjectKey) -> PersistentVolume {
    let spec = PersistentVolumeSpec {
        claim_ref: Some(ObjectReference {
            namespace: Some(claim.namespace.clone()),
            name: Some(claim.name.clone()),
            ..ObjectReference::default()
        }),
        persistent_volume_reclaim_policy: Some(RETAIN.to_owned()),
        ..source.object.spec.clone().unwrap_or_default()
    };
    PersistentVolume {
        metadata: ObjectMeta {
            name: Some(name.to_owned()),
            ..ObjectMeta::default()
        },
        spec: Some(spec),
        status: None,
    }
}

/// What the volume's replacement takes over: all but the storage.
pub fn without_storage(object: &PersistentVolume) -> PersistentVolume {
    let old = object.spec.clone().unwrap_or_default();
    let policy = old.persistent_volume_reclaim_policy;
    let spec = PersistentVolumeSpec {
        access_modes: old.access_modes,
        capacity: old.capacity,
        claim_ref: old.claim_ref,
        storage_class_name: old.storage_class_name,
        // The default, Retain, takes the place of Recycle.
        persistent_volume_reclaim_policy: policy.filter(|policy| policy == "Delete"),
        ..PersistentVolumeSpec::default()
    };
    PersistentVolume {
        metadata: object.metadata.clone(),
        spec: Some(spec),
        status: None,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, from_value};

    use super::*;

    #[test]
    fn only_a_node_that_has_the_data_reads_it() {
        let nodes = [("a", "True"), ("b", "True"), ("down", "Unknown")].map(|(name, ready)| {
            let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
            from_value(json!({"metadata": {"name": name}, "status": status})).unwrap()
        });
        let choose = |mut spec: Value, named: Option<&str>, users: &[&str]| {
            spec["claimRef"] = json!({"namespace": "home", "name": "db"});
            let annotations = named.map(|node| json!({VOLUME_NODE: node}));
            let object = json!({"metadata": {"annotations": annotations}, "spec": spec});
            let pods = Vec::from_iter(users.iter().map(|node| {
                let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "db"}}]);
                let spec = json!({"nodeName": node, "containers": [], "volumes": volumes});
                let pod = json!({"metadata": {"namespace": "home"}, "spec": spec, "status": {"phase": "Running"}});
                from_value(pod).unwrap()
            }));
            source_nodes(&from_value(object).unwrap(), &nodes, &pods).map(|nodes| nodes.join(" "))
        };
        let nfs = || json!({"nfs": {"server": "nas", "path": "/"}});
        let path = || json!({"hostPath": {"path": "/srv"}});
        let on_b =
            json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["b"]}]});
        let pinned = json!({"local": {"path": "/srv"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [on_b]}}});

        assert_eq!(choose(nfs(), None, &[]).unwrap(), "a b");
        assert_eq!(choose(nfs(), None, &["b", "down"]).unwrap(), "b a");
        assert_eq!(choose(pinned, None, &[]).unwrap(), "b");
        assert_eq!(choose(path(), None, &["b", "b"]).unwrap(), "b");
        assert_eq!(choose(path(), Some("b"), &["a", "b"]).unwrap(), "b");
        assert_eq!(choose(path(), None, &[]), Err(Unconvertible::AmbiguousNode));
        assert_eq!(
            choose(path(), None, &["a", "b"]),
            Err(Unconvertible::AmbiguousNode)
        );
        assert_eq!(choose(path(), None, &["down"]), Err(Unconvertible::NoNode));
        assert_eq!(
            choose(json!({"volumeMode": "Block"}), None, &[]),
            Err(Unconvertible::Block)
        );
        assert_eq!(
            choose(json!({"fc": {}}), None, &[]),
            Err(Unconvertible::Type)
        );
    }
}
