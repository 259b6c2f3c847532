//! Pod volumes: resolved to a [`VolumeSetup`], then applied to the file system.
//!
//! [`resolve`] turns a volume's source into a [`VolumeSetup`] without touching the disk, requesting
//! tokens as needed. [`apply`] is idempotent: it runs again whenever a referenced object changes,
//! and after an agent restart.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

#[expect(
    clippy::disallowed_methods,
    reason = "files that cannot be compared are written again"
)]
pub mod atomic;
pub mod certificate;
pub(crate) mod deadline;
pub mod helper;
pub mod mount;
pub mod owner;
pub mod path_hold;
pub mod payload;
pub mod resolve;
pub mod subpath;
pub mod token;
pub(crate) mod tree;

mod claim;
pub mod hold;
mod host_path;
#[cfg(test)]
mod tests;
mod trust_bundle;
mod users;

use crate::context::Context;
use crate::dirs::PodDirs;
use crate::plugins::csi::{self, volume::CsiVolume};
use claim::ClaimTerms;
use k8s_openapi::api::core::v1::Pod;
use payload::Payload;
use rustix::mount::MountFlags;
use sampan_cri::containerd::types::Mount;
use sampan_reasons::kubelet::PATH_MISSING;
use sampan_util::disk;
use std::collections::HashMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

pub use resolve::{ResolvedVolumes, VolumeSources, resolve_all};

pub(crate) const IMAGE: &str = "kubernetes.io~image";
const EMPTY_DIR: &str = "kubernetes.io~empty-dir";
const LOCAL: &str = "kubernetes.io~local-volume";
/// The markers of `ReadWriteOncePod` volumes.
const EXCLUSIVE: &str = "exclusive";

/// How to set up one volume.
#[derive(Debug, Clone, PartialEq)]
pub enum VolumeSetup {
    EmptyDir {
        /// `Some` for a tmpfs, with its size limit in bytes if it has one.
        memory: Option<Option<i64>>,
    },
    /// An emptyDir on hugetlbfs.
    HugePages { page_size: i64 },
    HostPath {
        path: PathBuf,
        kind: String,
        read_only: bool,
    },
    /// Files that we write.
    Files {
        payload: Payload,
        /// Secrets are kept off the disk.
        in_memory: bool,
        plugin: &'static str,
    },
    /// An image's content.
    Image { mounts: Vec<Mount> },
    /// A directory that belongs to a persistent volume.
    Existing { path: PathBuf, read_only: bool },
    /// A block device that containers open themselves.
    Block { path: PathBuf, read_only: bool },
    /// [`mount_external`] turns it into one of the others.
    Csi(Box<CsiVolume>),
    /// Mounted by [`mount_external`] before the rest is applied.
    Helper(helper::HelperMount),
}

impl VolumeSetup {
    fn plugin(&self) -> &'static str {
        match self {
            Self::EmptyDir { .. } => EMPTY_DIR,
            Self::HugePages { .. } => "kubernetes.io~huge-pages",
            Self::HostPath { .. } => "kubernetes.io~host-path",
            Self::Files { plugin, .. } => plugin,
            Self::Image { .. } => IMAGE,
            Self::Existing { .. } | Self::Block { .. } => LOCAL,
            Self::Helper(mount) => mount.plugin(),
            Self::Csi(_) => "kubernetes.io~csi",
        }
    }
}

/// A volume that containers can mount.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MountedVolume {
    pub path: PathBuf,
    pub read_only: bool,
    /// The path is a block device, for `volumeDevices`.
    pub is_block: bool,
    /// A supplemental group that the volume gives to all containers of its Pod.
    pub group: Option<i64>,
    /// Flags for each container's mount.
    pub restrictions: Option<MountFlags>,
}

pub type MountedVolumes = HashMap<String, MountedVolume>;

/// A Warning event for the Pod, about a volume that is set up but not quite as written.
#[derive(Debug)]
pub struct Warning {
    pub reason: &'static str,
    pub message: String,
}

/// The result of [`apply_all`].
#[derive(Debug, Default)]
pub struct AppliedVolumes {
    pub mounted: MountedVolumes,
    /// Volumes that cannot be set up, and why.
    pub failed: Vec<(String, String)>,
    pub warnings: Vec<Warning>,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{action} {}: {source}", path.display())]
    File {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error(transparent)]
    Disk(#[from] disk::Error),
    #[error("{0}")]
    Source(String),
}

impl Error {
    pub(crate) fn file(
        action: &'static str,
        path: &Path,
    ) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::File {
            action,
            path,
            source,
        }
    }
}

/// Mounts the helper and CSI volumes, and moves the volumes that fail or hang to `failed`.
pub async fn mount_external(
    context: &Context,
    pod: &Pod,
    dirs: &PodDirs,
    resolved: &mut ResolvedVolumes,
    tokens: &mut token::Tokens,
) {
    /// A node may not watch claims, so it checks this often whether one waits to be expanded. Volumes are republished then too.
    const CSI_POLL: jiff::SignedDuration = jiff::SignedDuration::from_secs(60);
    let programs = context.dirs.root.join("bin");
    for (name, work) in std::mem::take(&mut resolved.work) {
        if let Some(terms) = resolved.terms.get(&name)
            && !claim::has_run(pod)
            && (context.node.get(None, &context.node_name)).is_some_and(|node| !terms.allow(&node))
        {
            let problem = "the nodeAffinity of its PersistentVolume excludes this node";
            resolved.failed.push((name, problem.to_owned()));
            continue;
        }
        let left = match &work {
            VolumeSetup::Helper(mount) => {
                let mounted = mount
                    .mount(&programs, &dirs.volume(mount.plugin(), &name))
                    .await;
                mounted.map(|()| work).map_err(|error| error.to_string())
            }
            VolumeSetup::Csi(volume) => {
                let poll = Some(jiff::Timestamp::now() + CSI_POLL);
                resolved.renew_at = resolved.renew_at.into_iter().chain(poll).min();
                context.csi.set_up(pod, dirs, volume, tokens).await
            }
            _ => Ok(work),
        };
        match async { responsive(left?).await }.await {
            Ok(work) => resolved.work.push((name, work)),
            Err(problem) => resolved.failed.push((name, problem)),
        }
    }
}

/// Fails for a path of the host that is held or hangs, so that the Pod's other volumes are still updated.
async fn responsive(work: VolumeSetup) -> Result<VolumeSetup, String> {
    if let VolumeSetup::HostPath { path, .. } | VolumeSetup::Existing { path, .. } = &work {
        if let Some(refusal) = path_hold::refusal(path) {
            return Err(refusal);
        }
        deadline::probe(path)
            .await
            .map_err(|error| error.to_string())?;
    }
    Ok(work)
}

/// Sets up each volume that has been resolved. Blocking.
pub fn apply_all(pod: &Pod, dirs: &PodDirs, mut resolved: ResolvedVolumes) -> AppliedVolumes {
    let mut applied = AppliedVolumes {
        mounted: MountedVolumes::new(),
        failed: resolved.failed,
        warnings: resolved.warnings,
    };
    for (name, work) in resolved.work {
        let terms = resolved.terms.remove(&name).unwrap_or_default();
        let mut set_up = || -> Result<MountedVolume, Error> {
            reserve(pod, dirs, &name, &terms)?;
            let fs_group = resolve::fs_group(pod);
            Ok(MountedVolume {
                group: terms.group,
                restrictions: restrictions(pod, dirs, &name, &terms)?,
                ..apply(dirs, &name, &work, fs_group, &mut applied.warnings)?
            })
        };
        match set_up() {
            Ok(volume) => drop(applied.mounted.insert(name, volume)),
            Err(error) => applied.failed.push((name, error.to_string())),
        }
    }
    applied
}

/// Enforces `ReadWriteOncePod`. The scheduler does not see a Pod that was deleted by force and still runs.
fn reserve(pod: &Pod, dirs: &PodDirs, name: &str, terms: &ClaimTerms) -> Result<(), Error> {
    let Some(volume) = &terms.exclusive else {
        return Ok(());
    };
    users::join(dirs, (EXCLUSIVE, name), volume, |is_shared| {
        if is_shared && !claim::has_run(pod) {
            let problem = "the volume is ReadWriteOncePod, and another Pod still uses it";
            return Err(Error::Source(problem.to_owned()));
        }
        Ok(())
    })
}

/// A Pod that has run without the volume's restrictions, as under releases before 0.8.0, may depend on that.
fn restrictions(
    pod: &Pod,
    dirs: &PodDirs,
    name: &str,
    terms: &ClaimTerms,
) -> Result<Option<MountFlags>, Error> {
    let marker = dirs.volume("restricted", name);
    if terms.restrictions.is_none() || claim::has_run(pod) && !disk::exists(&marker)? {
        return Ok(None);
    }
    make_dir(&marker, 0o750)?;
    Ok(terms.restrictions)
}

fn apply(
    dirs: &PodDirs,
    name: &str,
    work: &VolumeSetup,
    fs_group: FsGroup,
    warnings: &mut Vec<Warning>,
) -> Result<MountedVolume, Error> {
    let own = dirs.volume(work.plugin(), name);
    match work {
        VolumeSetup::EmptyDir { memory } => {
            match memory {
                None => make_group_dir(&own, fs_group.gid)?,
                Some(limit) => {
                    make_dir(&own, 0o777)?;
                    mount::tmpfs(&own, *limit, fs_group.gid)
                        .map_err(Error::file("cannot mount tmpfs on", &own))?;
                }
            }
            Ok(mounted(own, false))
        }
        VolumeSetup::HugePages { page_size } => {
            // Releases before 0.8.0 made a directory on disk, which the Pod's containers may be using.
            let on_disk = dirs.volume(EMPTY_DIR, name);
            if disk::exists(&on_disk)? {
                return Ok(mounted(on_disk, false));
            }
            make_dir(&own, 0o750)?;
            mount::hugetlbfs(&own, *page_size, fs_group.gid)
                .map_err(Error::file("cannot mount hugetlbfs on", &own))?;
            Ok(mounted(own, false))
        }
        VolumeSetup::Files {
            payload, in_memory, ..
        } => {
            make_dir(&own, 0o777)?;
            if *in_memory {
                mount::tmpfs(&own, None, None)
                    .map_err(Error::file("cannot mount tmpfs on", &own))?;
            }
            let finish = |dir: &Path| owner::set(dir, fs_group.gid, true);
            atomic::write(&own, payload, finish)?;
            Ok(mounted(own, true))
        }
        VolumeSetup::HostPath {
            path,
            kind,
            read_only,
        } => {
            host_path::check(path, kind)?;
            Ok(mounted(path.clone(), *read_only))
        }
        VolumeSetup::Block { path, read_only } => {
            host_path::check(path, "BlockDevice")?;
            Ok(MountedVolume {
                is_block: true,
                ..mounted(path.clone(), *read_only)
            })
        }
        VolumeSetup::Csi(_) => Err(Error::Source("the volume is not published".to_owned())),
        VolumeSetup::Helper(mount) => {
            let volume = mounted(own, mount.read_only);
            // As upstream, fsGroup leaves NFS alone.
            if let helper::MountSource::Device { path, .. } = &mount.source {
                let source = path.to_string_lossy();
                users::join(dirs, ("fs-group", name), &source, |is_shared| {
                    fs_group.apply(name, &volume, is_shared, warnings)
                })?;
            }
            Ok(volume)
        }
        VolumeSetup::Image { mounts } => {
            make_dir(&own, 0o755)?;
            mount::layers(&own, mounts).map_err(Error::file("cannot mount an image on", &own))?;
            Ok(mounted(own, true))
        }
        VolumeSetup::Existing { path, read_only } => {
            host_path::require_disk(path)?;
            // It may be a link to another disk, which fsGroup would not follow.
            let Ok(path) = path.canonicalize() else {
                let message = PATH_MISSING.format([&path.display()]);
                return Err(Error::Source(message));
            };
            let volume = mounted(path, *read_only);
            let source = volume.path.to_string_lossy().into_owned();
            // Once for each Pod: later mode changes by the workload are preserved.
            users::join(dirs, (LOCAL, name), &source, |is_shared| {
                fs_group.apply(name, &volume, is_shared, warnings)
            })?;
            Ok(volume)
        }
    }
}

/// A pod's `fsGroup` settings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FsGroup {
    pub gid: Option<u32>,
    /// `fsGroupChangePolicy: OnRootMismatch`: skip a volume whose root already has the group and
    /// mode.
    pub trusts_root: bool,
}

impl FsGroup {
    /// Gives a volume to the group, unless another Pod uses it: that would change the files of a running app.
    fn apply(
        self,
        name: &str,
        volume: &MountedVolume,
        is_shared: bool,
        warnings: &mut Vec<Warning>,
    ) -> Result<(), Error> {
        let Some(gid) = self.gid else {
            return Ok(());
        };
        if is_shared {
            let current = disk::metadata(&volume.path)?.map(|root| root.gid());
            if let Some(current) = current.filter(|current| *current != gid) {
                let message = format!(
                    "Volume {name:?} keeps its group {current}: fsGroup {gid} is applied only if no other Pod \
                     uses the volume when this one starts"
                );
                let reason = "AlreadyMountedVolume";
                warnings.push(Warning { reason, message });
            }
            return Ok(());
        }
        if volume.read_only || self.trusts_root && owner::is_set(&volume.path, gid) {
            return Ok(());
        }
        owner::set(&volume.path, Some(gid), false)
    }
}

/// Has `fsGroup` applied to a published volume again, after its content was made anew. Blocking.
pub(crate) fn forget_fs_group(dirs: &PodDirs, name: &str) -> Result<(), Error> {
    remove(&dirs.volume(LOCAL, name))
}

/// Creates an emptyDir directory atomically with its group; later content is never chowned.
fn make_group_dir(path: &Path, group: Option<u32>) -> Result<(), Error> {
    if disk::is_dir(path)? {
        return Ok(());
    }
    // No volume has such a name.
    let new = path.with_extension("new");
    remove(&new)?;
    make_dir(&new, 0o777)?;
    owner::set(&new, group, false)?;
    std::fs::rename(&new, path).map_err(Error::file("cannot create", path))
}

/// The names of a pod's image volumes.
pub fn of_images(dirs: &PodDirs) -> Result<Vec<String>, disk::Error> {
    let paths = disk::list(&dirs.volume(IMAGE, ""))?.unwrap_or_default();
    let name = |path: &PathBuf| Some(path.file_name()?.to_str()?.to_owned());
    Ok(paths.iter().filter_map(name).collect())
}

fn mounted(path: PathBuf, read_only: bool) -> MountedVolume {
    MountedVolume {
        path,
        read_only,
        ..MountedVolume::default()
    }
}

/// Makes a directory with exactly this mode, whatever the process's umask.
pub(crate) fn make_dir(path: &Path, mode: u32) -> Result<(), Error> {
    use std::os::unix::fs::PermissionsExt;
    if disk::is_dir(path)? {
        return Ok(());
    }
    std::fs::create_dir_all(path).map_err(Error::file("cannot create", path))?;
    let permissions = std::fs::Permissions::from_mode(mode);
    std::fs::set_permissions(path, permissions).map_err(Error::file("cannot set the mode of", path))
}

/// Unmounts everything below the pod's directory and removes it. Blocking.
pub fn release(dirs: &PodDirs) -> Result<(), Error> {
    release_except(dirs, &[])?;
    remove(&dirs.root.join("volumes"))
}

/// Releases all volumes but those of CSI drivers, which only the driver may unmount. Blocking.
pub fn release_all_but_csi(dirs: &PodDirs) -> Result<(), Error> {
    let spared = [csi::PLUGIN, EXCLUSIVE].map(|kind| dirs.root.join("volumes").join(kind));
    release_except(dirs, &spared)
}

fn release_except(dirs: &PodDirs, spared: &[PathBuf]) -> Result<(), Error> {
    mount::unmount_below_except(&dirs.root, spared)
        .map_err(Error::file("cannot unmount below", &dirs.root))?;
    // A helper that was killed may complete its mount even now. rmdir then fails, where a recursive
    // removal would go in.
    for plugin in helper::PLUGINS {
        for point in disk::list(&dirs.volume(plugin, ""))?.unwrap_or_default() {
            std::fs::remove_dir(&point).map_err(Error::file("cannot remove", &point))?;
        }
    }
    for kind in disk::list(&dirs.root.join("volumes"))?.unwrap_or_default() {
        if !spared.contains(&kind) {
            remove(&kind)?;
        }
    }
    remove(&dirs.root.join("volume-subpaths"))
}

/// Removes a directory, unless anything is mounted in it: that data is not ours.
pub(crate) fn remove(path: &Path) -> Result<(), Error> {
    if disk::entry(path)?.is_none() {
        return Ok(());
    }
    let mounts = sampan_util::mountinfo::read()
        .map_err(Error::file("cannot list the mounts below", path))?;
    if let Some(mount) = mounts
        .iter()
        .find(|mount| mount.mount_point.starts_with(path))
    {
        return Err(Error::Source(format!(
            "{} is still mounted",
            mount.mount_point.display()
        )));
    }
    match std::fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Error::file("cannot remove", path)(error))
        }
        _ => Ok(()),
    }
}
