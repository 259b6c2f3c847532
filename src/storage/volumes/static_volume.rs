//! Where a static `local` or hostPath PersistentVolume is that has opted in to backups.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeSpec};
use sampan_client::nodes::annotation;
use sampan_types::keys::{BACKUP, VOLUME_NODE};

use crate::is_enabled;

/// Why a PersistentVolume is not backed up. Each message follows the volume's name.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotCovered {
    #[error("is not a local-path volume")]
    NoDirectory,
    #[error("is a static volume; to include it, annotate the PersistentVolume with {BACKUP}=true")]
    NotOptedIn,
    #[error("is not pinned to one node; annotate the PersistentVolume with {VOLUME_NODE}=NODE")]
    NoNode,
}

/// The volume's node and directory.
pub fn locate(object: &PersistentVolume) -> Result<(&str, &str), NotCovered> {
    let spec = object
        .spec
        .as_ref()
        .filter(|spec| spec.volume_mode.as_deref() != Some("Block"))
        .ok_or(NotCovered::NoDirectory)?;
    let local = spec.local.as_ref().map(|local| &local.path);
    let path = local
        .or(spec.host_path.as_ref().map(|host| &host.path))
        .ok_or(NotCovered::NoDirectory)?;
    if !is_enabled(&object.metadata, BACKUP) {
        return Err(NotCovered::NotOptedIn);
    }
    let node = annotation(&object.metadata, VOLUME_NODE).or_else(|| pinned_node(spec));
    Ok((node.ok_or(NotCovered::NoNode)?, path))
}

fn pinned_node(spec: &PersistentVolumeSpec) -> Option<&str> {
    let [term] = &spec
        .node_affinity
        .as_ref()?
        .required
        .as_ref()?
        .node_selector_terms[..]
    else {
        return None;
    };
    let mut requirements = term
        .match_expressions
        .iter()
        .chain(&term.match_fields)
        .flatten();
    requirements.find_map(|one| {
        match (
            one.key.as_str(),
            one.operator.as_str(),
            one.values.as_deref()?,
        ) {
            ("kubernetes.io/hostname" | "metadata.name", "In", [node]) => Some(node.as_str()),
            _ => None,
        }
    })
}
