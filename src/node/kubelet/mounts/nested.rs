//! Creates the mount points of mounts that lie inside a ConfigMap, Secret, projected or downward API volume.
//!
//! Those volumes are read-only, so runc cannot create them. Upstream counterpart: `MakeNestedMountpoints`, which creates
//! only directories.

use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use k8s_openapi::api::core::v1::Volume;
use sampan_cri::runtime::v1::Mount;

use super::MountInputs;
use crate::pod;
use crate::volumes::{Error, atomic, resolve};

/// Creates each such mount point of a container's `mounts`. Blocking.
pub(super) fn create_mount_points(inputs: &MountInputs<'_>, mounts: &[Mount]) -> Result<(), Error> {
    let volumes = pod::spec(inputs.pod).volumes.iter().flatten();
    let roots: Vec<&Path> = volumes
        .filter(|volume| holds_our_files(volume))
        .filter_map(|volume| Some(inputs.volumes.get(&volume.name)?.path.as_path()))
        .collect();

    for mount in mounts {
        if let Some((outer, relative)) = enclosing(mount, mounts)
            && let Some(root) = roots
                .iter()
                .find(|root| is_same_directory(root, outer.host_path.as_ref()))
        {
            // The runtime makes a directory of a source that is missing.
            let source = std::fs::metadata(&mount.host_path);
            let is_file = source.is_ok_and(|source| !source.is_dir());
            atomic::create_mount_point(
                root,
                &relative,
                is_file,
                resolve::fs_group(inputs.pod).gid,
            )?;
        }
    }
    Ok(())
}

/// Compares by inode, since `subPath: .` binds a whole volume at another path.
fn is_same_directory(left: &Path, right: &Path) -> bool {
    let inode = |path: &Path| path.metadata().map(|found| (found.dev(), found.ino()));
    matches!((inode(left), inode(right)), (Ok(left), Ok(right)) if left == right)
}

pub(super) fn holds_our_files(volume: &Volume) -> bool {
    volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.projected.is_some()
        || volume.downward_api.is_some()
}

/// The nearest mount above `inner`, and the path of `inner` within it.
fn enclosing<'a>(inner: &Mount, mounts: &'a [Mount]) -> Option<(&'a Mount, PathBuf)> {
    let path = normalize(&inner.container_path);
    let above = mounts.iter().filter_map(|outer| {
        let relative = path.strip_prefix(normalize(&outer.container_path)).ok()?;
        Some((outer, relative.to_owned()))
    });
    above
        .filter(|(_, relative)| relative.file_name().is_some())
        .min_by_key(|(_, relative)| relative.components().count())
}

/// A path in a container, without `..`. Nearly all images link `/var/run`, where the API token is mounted, to `/run`.
fn normalize(path: &str) -> PathBuf {
    let mut normal = PathBuf::from("/");
    for component in Path::new(path).components() {
        match component {
            Component::Normal(name) => normal.push(name),
            Component::ParentDir => drop(normal.pop()),
            _ => {}
        }
    }
    match normal.strip_prefix("/var/run") {
        Ok(rest) => Path::new("/run").join(rest),
        Err(_) => normal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_point_belongs_to_the_nearest_mount_above_it() {
        let mount = |path: &str| Mount {
            container_path: path.to_owned(),
            ..Mount::default()
        };
        let mounts = ["/app/", "/app/conf.d", "/run/secrets"].map(mount);
        for (path, expected) in [
            ("/app", None),
            ("/app-data", None),
            ("/app/conf.d", Some(("/app/", "conf.d"))),
            ("/app/conf.d.old/", Some(("/app/", "conf.d.old"))),
            ("/app/conf.d/a/b", Some(("/app/conf.d", "a/b"))),
            ("/app/./x/../y", Some(("/app/", "y"))),
            ("/app/../../etc", None),
            ("/var/run/secrets/api", Some(("/run/secrets", "api"))),
        ] {
            let found = enclosing(&mount(path), &mounts);
            assert_eq!(
                found.map(|(outer, relative)| (outer.container_path.as_str(), relative)),
                expected.map(|(outer, relative)| (outer, PathBuf::from(relative))),
                "{path}"
            );
        }
    }
}
