//! Resolves a claim to its PersistentVolume, and checks that the Pod may use it.

use std::os::unix::fs::FileTypeExt;
use std::path::PathBuf;

use k8s_openapi::api::core::v1::{
    Node, NodeSelector, PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec, Pod, Volume,
};
use rustix::mount::MountFlags;
use sampan_client::nodes::{self, annotation};

use super::helper::{HelperMount, MountSource};
use super::resolve::{VolumeSources, host_path, nfs};
use super::{Error, VolumeSetup, hold};
use crate::plugins::csi::volume::CsiVolume;
use crate::{admission, pod};

const GID: &str = "pv.beta.kubernetes.io/gid";
const MOUNT_OPTIONS: &str = "volume.beta.kubernetes.io/mount-options";

/// What a PersistentVolume demands of its Pods, apart from how it is mounted.
#[derive(Debug, Default, PartialEq)]
pub struct ClaimTerms {
    /// The PersistentVolume's name, if it is `ReadWriteOncePod`.
    pub exclusive: Option<String>,
    /// A supplemental group for the Pod's containers.
    pub group: Option<i64>,
    /// The options `noexec`, `nosuid` and `nodev` of a local directory.
    pub restrictions: Option<MountFlags>,
    pub ignored_options: Vec<String>,
    pub nodes: Option<NodeSelector>,
}

impl ClaimTerms {
    /// Sorts the options that `setup` does not carry out itself.
    fn add_options(&mut self, setup: &VolumeSetup, options: &[String]) {
        if matches!(setup, VolumeSetup::Helper(_)) {
            return;
        }
        let is_local = matches!(setup, VolumeSetup::Existing { .. });
        for option in single_options(options) {
            let flag = match option {
                "ro" | "rw" | "bind" | "defaults" => continue,
                "noexec" if is_local => MountFlags::NOEXEC,
                "nosuid" if is_local => MountFlags::NOSUID,
                "nodev" if is_local => MountFlags::NODEV,
                _ => {
                    self.ignored_options.push(option.to_owned());
                    continue;
                }
            };
            self.restrictions.get_or_insert(flag).insert(flag);
        }
    }

    /// On a node that the volume excludes, its path would lead to other data or to an empty directory.
    pub(super) fn allow(&self, node: &Node) -> bool {
        let labels = node.metadata.labels.clone().unwrap_or_default();
        self.nodes.as_ref().is_none_or(|selector| {
            let mut terms = selector.node_selector_terms.iter();
            terms.any(|term| admission::matches(term, &labels, nodes::name(node)))
        })
    }
}

#[derive(Debug, thiserror::Error)]
enum ClaimError {
    #[error(transparent)]
    Api(#[from] sampan_client::Error),
    #[error("PVC is not bound")]
    Unbound,
    #[error("the PVC was not created for this Pod, which is not its owner")]
    NotOwned,
    #[error("its PersistentVolume is bound to another claim")]
    Misbound,
}

/// Resolves `volume`, whose claim has the name `claim`.
pub(super) async fn resolve(
    sources: &VolumeSources<'_>,
    volume: &Volume,
    claim: &str,
) -> Result<(VolumeSetup, ClaimTerms), Error> {
    // Before the volume is read: the file goes once all volumes are annotated.
    let is_just_restored = match sources.recovery_file {
        Some(file) => tokio::fs::try_exists(file).await.unwrap_or(true),
        None => false,
    };
    let failed = |error: ClaimError| {
        let namespace = pod::namespace(sources.pod);
        Error::Source(format!("error processing PVC {namespace}/{claim}: {error}"))
    };
    let (claim, persistent) = fetch(sources, claim).await.map_err(failed)?;

    let node = pod::spec(sources.pod).node_name.as_deref();
    let refusal = hold::refusal(&persistent, node.unwrap_or_default())
        .or_else(|| hold::recovery_refusal(&persistent, is_just_restored));
    if let Some(refusal) = refusal {
        return Err(Error::Source(refusal));
    }
    let spec = persistent.spec.clone().unwrap_or_default();
    if !has_run(sources.pod) {
        check_binding(sources.pod, volume, &claim, &spec).map_err(failed)?;
    }

    let source = volume.persistent_volume_claim.as_ref();
    let read_only = source.is_some_and(|source| source.read_only == Some(true));
    let mut terms = terms(&persistent);
    if let Some(volume) = CsiVolume::persistent(&claim, &spec, read_only) {
        return Ok((VolumeSetup::Csi(Box::new(volume)), terms));
    }

    let is_device = match &spec.local {
        Some(local) => (tokio::fs::metadata(&local.path).await)
            .is_ok_and(|found| found.file_type().is_block_device()),
        None => false,
    };
    let options = mount_options(&persistent);
    let setup = setup(spec, &options, read_only, is_device)?;
    terms.add_options(&setup, &options);
    Ok((setup, terms))
}

async fn fetch(
    sources: &VolumeSources<'_>,
    name: &str,
) -> Result<(PersistentVolumeClaim, PersistentVolume), ClaimError> {
    let namespace = Some(pod::namespace(sources.pod));
    let claim: PersistentVolumeClaim = sources.client.get(namespace, name).await?;
    let phase = claim
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    let volume = claim
        .spec
        .as_ref()
        .and_then(|spec| spec.volume_name.as_deref());
    let volume = volume.filter(|_| phase == Some("Bound"));
    let volume = sources
        .client
        .get(None, volume.ok_or(ClaimError::Unbound)?)
        .await?;
    Ok((claim, volume))
}

/// Whether a container of the Pod has been created. The Pod then keeps its volumes, whatever changes in the cluster.
pub(super) fn has_run(pod: &Pod) -> bool {
    let lists = pod
        .status
        .iter()
        .flat_map(|status| [&status.init_container_statuses, &status.container_statuses]);
    lists
        .flatten()
        .flatten()
        .any(|container| container.container_id.is_some())
}

/// The scheduler checks this too, but a Pod with a `nodeName` does not pass it.
fn check_binding(
    pod: &Pod,
    volume: &Volume,
    claim: &PersistentVolumeClaim,
    spec: &PersistentVolumeSpec,
) -> Result<(), ClaimError> {
    let mut owners = claim.metadata.owner_references.iter().flatten();
    if volume.ephemeral.is_some()
        && !owners.any(|owner| owner.controller == Some(true) && owner.uid == pod::uid(pod))
    {
        return Err(ClaimError::NotOwned);
    }

    let bound_to = spec.claim_ref.as_ref().and_then(|bound| bound.uid.as_ref());
    if bound_to.is_some_and(|uid| !uid.is_empty() && Some(uid) != claim.metadata.uid.as_ref()) {
        return Err(ClaimError::Misbound);
    }
    Ok(())
}

fn terms(volume: &PersistentVolume) -> ClaimTerms {
    let mut modes = volume
        .spec
        .iter()
        .flat_map(|spec| spec.access_modes.iter().flatten());
    let is_exclusive = modes.any(|mode| mode == "ReadWriteOncePod");
    let group = annotation(&volume.metadata, GID).and_then(|gid| gid.parse::<i32>().ok());
    let affinity = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.node_affinity.as_ref());
    ClaimTerms {
        exclusive: volume.metadata.name.clone().filter(|_| is_exclusive),
        group: group.filter(|gid| *gid >= 0).map(i64::from),
        nodes: affinity.and_then(|affinity| affinity.required.clone()),
        ..ClaimTerms::default()
    }
}

/// The deprecated annotation takes precedence over the field, as upstream.
fn mount_options(volume: &PersistentVolume) -> Vec<String> {
    let listed = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.mount_options.as_ref());
    match annotation(&volume.metadata, MOUNT_OPTIONS) {
        Some(options) => vec![options.to_owned()],
        None => listed.cloned().unwrap_or_default(),
    }
}

/// An entry of `mountOptions` may hold several.
fn single_options(options: &[String]) -> impl Iterator<Item = &str> {
    let all = options.iter().flat_map(|entry| entry.split(','));
    all.map(str::trim).filter(|option| !option.is_empty())
}

/// How to set up a volume other than CSI. `is_device` says whether its `local` path is a block device.
fn setup(
    spec: PersistentVolumeSpec,
    options: &[String],
    read_only: bool,
    is_device: bool,
) -> Result<VolumeSetup, Error> {
    let is_block = spec.volume_mode.as_deref() == Some("Block");
    let has_ro_option = !is_block && single_options(options).any(|option| option == "ro");
    if let Some(local) = spec.local {
        let path = PathBuf::from(local.path);
        let read_only = read_only || has_ro_option;
        if is_block {
            return Ok(VolumeSetup::Block { path, read_only });
        }
        if !is_device {
            return Ok(VolumeSetup::Existing { path, read_only });
        }
        let fs_type = local.fs_type.filter(|name| !name.is_empty());
        let fs_type = fs_type.unwrap_or_else(|| "ext4".to_owned());
        return Ok(VolumeSetup::Helper(HelperMount {
            source: MountSource::Device { path, fs_type },
            options: options.to_vec(),
            read_only,
        }));
    }

    let problem = match (spec.host_path, spec.nfs) {
        _ if is_block => "only local and csi volumes can have volumeMode Block on this node",
        (Some(source), _) => return Ok(host_path(&source, read_only || has_ro_option)),
        (_, Some(source)) => return Ok(nfs(&source, options.to_vec(), read_only)),
        _ => "only local, hostPath, nfs and csi volumes are supported on this node",
    };
    Err(Error::Source(format!(
        "no volume plugin matched: {problem}"
    )))
}

#[cfg(test)]
mod tests;
