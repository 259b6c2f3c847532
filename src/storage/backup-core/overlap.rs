//! How a path lies to a volume's directory, whatever symbolic links and bind mounts lead to either.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use sampan_util::mountinfo::{self, MountInfo};
use serde::{Deserialize, Serialize};

/// Where a path is that shares files with a directory.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Overlap {
    /// At this relative path, which is empty for the directory itself. A mount of it would stay on the old copy.
    Inside(PathBuf),
    /// Inside, by way of the host's bind mount at this path. That stays on the old copy, even if its users restart.
    HostMount(PathBuf),
    /// It is a parent. A mount of it shows the new data by itself.
    Above,
}

impl Overlap {
    /// Compares the names alone.
    pub fn by_name(directory: &Path, path: &Path) -> Option<Self> {
        match path.strip_prefix(directory) {
            Ok(relative) => Some(Self::Inside(relative.to_owned())),
            Err(_) => directory.starts_with(path).then_some(Self::Above),
        }
    }
}

/// Those of `paths` that overlap the directory on this machine. Blocking.
pub fn find(directory: &Path, paths: &[PathBuf]) -> io::Result<BTreeMap<PathBuf, Overlap>> {
    let mounts = mountinfo::read()?;
    let directories = names_of(directory, &mounts);
    let overlap = |path: &PathBuf| {
        let names = names_of(path, &mounts);
        let all = directories.iter().flat_map(|directory| {
            names
                .iter()
                .filter_map(|name| Overlap::by_name(directory, name))
        });
        Some((path.clone(), all.min()?))
    };
    Ok(paths.iter().filter_map(overlap).collect())
}

/// The host's bind mount by which `path` reaches a part of the directory that an exchange renames. Blocking.
pub fn host_mount(directory: &Path, path: &Path, keeps_root: bool) -> io::Result<Option<PathBuf>> {
    let Some((directory, real)) = resolve(directory)
        .zip(resolve(path))
        .filter(|(directory, real)| !real.starts_with(directory))
    else {
        return Ok(None);
    };
    let mount_points = mountinfo::read()?
        .into_iter()
        .map(|mount| mount.mount_point);
    let holder = mount_points.filter(|point| real.starts_with(point)).max();

    let is_renamed = |overlap: &Overlap| matches!(overlap, Overlap::Inside(part) if !keeps_root || part.file_name().is_some());
    let found = find(&directory, holder.as_slice())?;
    Ok(holder.filter(|_| found.values().any(is_renamed)))
}

/// Every name without links that leads to `path`. One that cannot be resolved has only its own.
fn names_of(path: &Path, mounts: &[MountInfo]) -> Vec<PathBuf> {
    let Some(real) = resolve(path) else {
        return vec![path.to_owned()];
    };
    let holders = mounts
        .iter()
        .filter_map(|mount| Some((mount, real.strip_prefix(&mount.mount_point).ok()?)));
    let Some((own, relative)) =
        holders.max_by_key(|(mount, _)| mount.mount_point.as_os_str().len())
    else {
        return vec![real];
    };

    let in_file_system = own.root.join(relative);
    let similar = mounts
        .iter()
        .filter(|mount| mount.fs_type == own.fs_type && mount.mount_point != own.mount_point);
    let candidates = similar.filter_map(|mount| {
        Some(
            mount
                .mount_point
                .join(in_file_system.strip_prefix(&mount.root).ok()?),
        )
    });
    let own_inode = inode(&real);
    let aliases = candidates.filter(|name| own_inode.is_some() && inode(name) == own_inode);
    aliases.chain([real.clone()]).collect()
}

/// Resolves the links in the part of the path that exists. `None` if its disk hangs or fails.
fn resolve(path: &Path) -> Option<PathBuf> {
    match sampan_volumes::deadline::stat(path).and_then(|_| path.canonicalize()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Some(resolve(path.parent()?)?.join(path.file_name()?))
        }
        real => real.ok(),
    }
}

fn inode(path: &Path) -> Option<(u64, u64)> {
    let found = sampan_volumes::deadline::stat(path)
        .and_then(|_| path.metadata())
        .ok()?;
    Some((found.dev(), found.ino()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_data_dir::Scratch;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_bind_mount_of_a_part_is_found() {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-alias").unwrap();
        let top = scratch.path.canonicalize().unwrap();
        let [share, letters, alias] =
            ["share", "share/letters", "alias"].map(|name| top.join(name));
        std::fs::create_dir_all(&letters).unwrap();
        std::fs::create_dir(&alias).unwrap();

        rustix::mount::mount_bind(&letters, &alias).unwrap();
        let found = [(&share, true), (&letters, false), (&letters, true)]
            .map(|(directory, keeps_root)| host_mount(directory, &alias, keeps_root));
        rustix::mount::unmount(&alias, rustix::mount::UnmountFlags::DETACH).unwrap();
        assert_eq!(
            found.map(Result::unwrap),
            [Some(alias.clone()), Some(alias), None]
        );
    }

    #[test]
    fn links_are_followed_and_similar_names_are_not_confused() {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-overlap").unwrap();
        let share = scratch.path.join("share");
        std::fs::create_dir_all(share.join("letters")).unwrap();
        std::os::unix::fs::symlink("share/letters", scratch.path.join("link")).unwrap();

        let inside = |relative: &str| Some(Overlap::Inside(relative.into()));
        for (name, expected) in [
            ("share/", inside("")),
            ("link", inside("letters")),
            ("link/not/yet", inside("letters/not/yet")),
            ("share/..", Some(Overlap::Above)),
            ("share2", None),
        ] {
            let found = find(&share, &[scratch.path.join(name)]).unwrap();
            assert_eq!(found.into_values().next(), expected, "{name}");
        }
    }
}
