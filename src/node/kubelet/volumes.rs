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

pub mod hold;
mod host_path;
mod trust_bundle;

use crate::context::Context;
use crate::dirs::PodDirs;
use crate::plugins::csi::volume::CsiVolume;
use k8s_openapi::api::core::v1::Pod;
use payload::Payload;
use sampan_cri::containerd::types::Mount;
use sampan_reasons::kubelet::PATH_MISSING;
use sampan_util::disk;
use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};

pub use resolve::{ResolvedVolumes, VolumeSources, resolve_all};

pub(crate) const IMAGE: &str = "kubernetes.io~image";

/// How to set up one volume.
#[derive(Debug, Clone, PartialEq)]
pub enum VolumeSetup {
    EmptyDir {
        /// `Some` for a tmpfs, with its size limit in bytes if it has one.
        memory: Option<Option<i64>>,
    },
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
            Self::EmptyDir { .. } => "kubernetes.io~empty-dir",
            Self::HostPath { .. } => "kubernetes.io~host-path",
            Self::Files { plugin, .. } => plugin,
            Self::Image { .. } => IMAGE,
            Self::Existing { .. } | Self::Block { .. } => "kubernetes.io~local-volume",
            Self::Helper(mount) => mount.plugin(),
            Self::Csi(_) => "kubernetes.io~csi",
        }
    }
}

/// A volume that containers can mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountedVolume {
    pub path: PathBuf,
    pub read_only: bool,
    /// The path is a block device, for `volumeDevices`.
    pub is_block: bool,
}

pub type MountedVolumes = HashMap<String, MountedVolume>;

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

/// Sets up one volume. Blocking.
pub fn apply(
    dirs: &PodDirs,
    name: &str,
    work: &VolumeSetup,
    fs_group: FsGroup,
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
            Ok(ours(own, false))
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
            Ok(ours(own, true))
        }
        VolumeSetup::HostPath {
            path,
            kind,
            read_only,
        } => {
            host_path::check(path, kind)?;
            Ok(MountedVolume {
                path: path.clone(),
                read_only: *read_only,
                is_block: false,
            })
        }
        VolumeSetup::Block { path, read_only } => {
            host_path::check(path, "BlockDevice")?;
            Ok(MountedVolume {
                path: path.clone(),
                read_only: *read_only,
                is_block: true,
            })
        }
        VolumeSetup::Csi(_) => Err(Error::Source("the volume is not published".to_owned())),
        VolumeSetup::Helper(mount) => {
            // As upstream, fsGroup leaves NFS alone. Elsewhere it is applied once per Pod.
            let done = dirs.volume("fs-group", name);
            if matches!(mount.source, helper::MountSource::Device { .. })
                && !mount.read_only
                && !disk::exists(&done)?
            {
                fs_group.take_over(&own)?;
                make_dir(&done, 0o750)?;
            }
            Ok(MountedVolume {
                path: own,
                read_only: mount.read_only,
                is_block: false,
            })
        }
        VolumeSetup::Image { mounts } => {
            make_dir(&own, 0o755)?;
            mount::layers(&own, mounts).map_err(Error::file("cannot mount an image on", &own))?;
            Ok(ours(own, true))
        }
        VolumeSetup::Existing { path, read_only } => {
            host_path::require_disk(path)?;
            // It may be a link to another disk, which fsGroup would not follow.
            let Ok(path) = &path.canonicalize() else {
                let message = PATH_MISSING.format([&path.display()]);
                return Err(Error::Source(message));
            };
            // This marker directory records that fsGroup was applied; later mode changes by the
            // workload are preserved.
            if !disk::exists(&own)? {
                if !read_only {
                    fs_group.take_over(path)?;
                }
                make_dir(&own, 0o750)?;
            }
            Ok(MountedVolume {
                path: path.clone(),
                read_only: *read_only,
                is_block: false,
            })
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
    fn take_over(self, path: &Path) -> Result<(), Error> {
        match self.gid {
            Some(gid) if self.trusts_root && owner::is_set(path, gid) => Ok(()),
            gid => owner::set(path, gid, false),
        }
    }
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

fn ours(path: PathBuf, read_only: bool) -> MountedVolume {
    MountedVolume {
        path,
        read_only,
        is_block: false,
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
    mount::unmount_below(&dirs.root).map_err(Error::file("cannot unmount below", &dirs.root))?;
    // A helper that was killed may complete its mount even now. rmdir then fails, where a recursive
    // removal would go in.
    for plugin in helper::PLUGINS {
        for point in disk::list(&dirs.volume(plugin, ""))?.unwrap_or_default() {
            std::fs::remove_dir(&point).map_err(Error::file("cannot remove", &point))?;
        }
    }
    for part in ["volumes", "volume-subpaths"] {
        let path = dirs.root.join(part);
        remove(&path)?;
    }
    Ok(())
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
