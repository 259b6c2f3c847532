//! The file system that holds an installed node's data. On its bare mount point a server would found a second cluster.

use std::path::{Path, PathBuf};

use sampan_util::mountinfo;

use crate::manifest::MANIFEST;
use crate::{Error, Manifest};

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error(
    "the disk with this machine's data is not mounted at {0}: mount it, or if it is gone for good, delete the line `data-mount` from {MANIFEST}"
)]
pub struct NotMounted(PathBuf);

/// Passes for any directory but that of the installed service.
pub fn check(data_dir: &Path) -> Result<(), NotMounted> {
    let Some(expected) = installed(data_dir).and_then(|manifest| manifest.data_mount) else {
        return Ok(());
    };
    // A symbolic link may lead to another disk by now. Resolving the path also triggers an automount.
    let has_moved = data_dir
        .canonicalize()
        .is_ok_and(|real| !real.starts_with(&expected));
    match has_moved || mount_points().contains(&expected) {
        true => Ok(()),
        false => Err(NotMounted(expected)),
    }
}

/// Updates the manifest if the data has moved to another disk, or was installed by a release that recorded none.
pub fn record(data_dir: &Path) -> Result<(), Error> {
    let Some(mut manifest) = installed(data_dir) else {
        return Ok(());
    };
    let before = std::mem::replace(&mut manifest.data_mount, mount_point_of(data_dir));
    match before == manifest.data_mount {
        true => Ok(()),
        false => manifest.write(),
    }
}

/// `None` on the root file system. The directory need not exist yet.
pub(crate) fn mount_point_of(data_dir: &Path) -> Option<PathBuf> {
    let real = data_dir
        .ancestors()
        .find_map(|path| path.canonicalize().ok())?;
    let above = mount_points()
        .into_iter()
        .filter(|point| real.starts_with(point));
    above.max().filter(|point| point.parent().is_some())
}

fn installed(data_dir: &Path) -> Option<Manifest> {
    let manifest = Manifest::read().ok()??;
    (manifest.data_dir == data_dir).then_some(manifest)
}

/// Without automount points that have nothing mounted on them.
fn mount_points() -> Vec<PathBuf> {
    let mounts = mountinfo::read().unwrap_or_default().into_iter();
    mounts
        .filter(|mount| mount.fs_type != "autofs")
        .map(|mount| mount.mount_point)
        .collect()
}
