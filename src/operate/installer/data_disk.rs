//! The file system that holds an installed node's data. On its bare mount point a server would found a second cluster.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use sampan_util::{disk, mountinfo};

use crate::Manifest;
use crate::manifest::{DataLocation, MANIFEST};

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum Error {
    #[error(
        "the disk with this machine's data is not mounted at {0}: mount it, or if it is gone for good, delete the line `data-mount` from {MANIFEST}"
    )]
    NotMounted(PathBuf),
    #[error("cannot tell whether the disk with this machine's data is mounted: {0}")]
    Unknown(String),
}

/// Passes for any directory but that of the installed service.
pub fn check(data_dir: &Path) -> Result<(), Error> {
    let installed = match DataLocation::read() {
        // Root runs the installed service.
        Err(error)
            if error.kind() == ErrorKind::PermissionDenied
                && !rustix::process::geteuid().is_root() =>
        {
            None
        }
        read => read.map_err(|error| Error::Unknown(error.to_string()))?,
    };
    let installed = installed.filter(|installed| installed.directory == data_dir);
    let Some(expected) = installed.and_then(|installed| installed.mount) else {
        return Ok(());
    };

    // A symbolic link may lead to another disk by now. Resolving the path also triggers an automount.
    let has_moved = data_dir
        .canonicalize()
        .is_ok_and(|real| !real.starts_with(&expected));
    if has_moved {
        return Ok(());
    }
    let mounted = mount_points().map_err(|error| Error::Unknown(error.to_string()))?;
    if mounted.contains(&expected) {
        Ok(())
    } else {
        Err(Error::NotMounted(expected))
    }
}

/// Updates the manifest if the data has moved to another disk, or was installed by a release that recorded none.
pub fn record(data_dir: &Path) -> Result<(), crate::Error> {
    let installed = Manifest::read()?.filter(|manifest| manifest.data_dir == data_dir);
    let Some(mut manifest) = installed else {
        return Ok(());
    };
    let current = mount_point_of(data_dir, manifest.data_mount.as_deref())?;
    if current == manifest.data_mount {
        return Ok(());
    }
    manifest.data_mount = current;
    manifest.write()
}

/// The mount point to record; `None` on the root file system. The directory need not exist yet.
///
/// `recorded` counts as mounted, so that only a move of the data takes it off the record.
pub(crate) fn mount_point_of(
    data_dir: &Path,
    recorded: Option<&Path>,
) -> Result<Option<PathBuf>, crate::Error> {
    let mut points = mount_points().map_err(crate::Error::io("read", mountinfo::PATH))?;
    points.extend(recorded.map(Path::to_owned));
    for path in data_dir.ancestors() {
        if let Some(real) = disk::optional(path, path.canonicalize())? {
            let above = points.into_iter().filter(|point| real.starts_with(point));
            return Ok(above.max().filter(|point| point.parent().is_some()));
        }
    }
    Ok(None)
}

/// Without automount points that have nothing mounted on them.
fn mount_points() -> io::Result<Vec<PathBuf>> {
    let mounts = mountinfo::read()?.into_iter();
    let mounted = mounts.filter(|mount| mount.fs_type != "autofs");
    Ok(mounted.map(|mount| mount.mount_point).collect())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_recorded_disk_that_the_mount_table_lacks_stays_recorded() {
        let (point, elsewhere) = (Path::new("/proc/sys/kernel"), Path::new("/mnt/gone"));
        let found = |recorded| mount_point_of(&point.join("absent"), Some(recorded)).unwrap();
        assert_eq!(found(point).as_deref(), Some(point));
        assert!(found(elsewhere).unwrap().starts_with("/proc"));
    }
}
