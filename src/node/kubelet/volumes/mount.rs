//! Mounts below the agent's directory.

use super::tree;
use crate::dirs::PodDirs;
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_bind_recursive, mount_change,
    mount_remount, unmount,
};
use sampan_cri::containerd::types::Mount;
use sampan_util::mountinfo;
use std::ffi::CString;
use std::fs;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

pub fn is_mount_point(path: &Path) -> io::Result<bool> {
    Ok(mountinfo::read()?.iter().any(|row| row.mount_point == path))
}

/// Like [`is_mount_point`], for a path that cannot hang. It spares the mount table, which grows with every Pod.
pub(crate) fn is_local_mount_point(path: &Path) -> io::Result<bool> {
    match statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty()) {
        Ok(found)
            if found
                .stx_attributes_mask
                .contains(StatxAttributes::MOUNT_ROOT) =>
        {
            Ok(found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
        }
        _ => is_mount_point(path),
    }
}

/// Mounts a tmpfs, unless `path` is already a mount point. Its root belongs to `group`.
pub fn tmpfs(path: &Path, limit: Option<i64>, group: Option<u32>) -> io::Result<()> {
    if is_local_mount_point(path)? {
        return Ok(());
    }
    let mut options = match group {
        Some(group) => format!("mode=3777,gid={group}"),
        None => "mode=1777".to_owned(),
    };
    if let Some(limit) = limit.filter(|limit| *limit > 0) {
        options.push_str(&format!(",size={limit}"));
    }

    // `noswap` keeps Secrets off the disk. Kernels before 6.4 refuse it, each time with a line in their log.
    static HAS_NOSWAP: AtomicBool = AtomicBool::new(true);
    if HAS_NOSWAP.load(Ordering::Relaxed)
        && mount_new("tmpfs", path, format!("{options},noswap")).is_ok()
    {
        return Ok(());
    }
    mount_new("tmpfs", path, options)?;
    HAS_NOSWAP.store(false, Ordering::Relaxed);
    Ok(())
}

/// Mounts a hugetlbfs, unless `path` is already a mount point. Its root belongs to `group`.
pub fn hugetlbfs(path: &Path, page_size: i64, group: Option<u32>) -> io::Result<()> {
    if is_local_mount_point(path)? {
        return Ok(());
    }
    let options = format!("pagesize={page_size},mode=777,gid={}", group.unwrap_or(0));
    mount_new("hugetlbfs", path, options)
}

fn mount_new(fs_type: &str, path: &Path, options: String) -> io::Result<()> {
    let options = CString::new(options).unwrap_or_default();
    Ok(mount(
        fs_type,
        path,
        fs_type,
        MountFlags::empty(),
        Some(&*options),
    )?)
}

/// Performs containerd's mounts for an image read-only, unless `path` is already a mount point.
pub fn layers(path: &Path, mounts: &[Mount]) -> io::Result<()> {
    if is_mount_point(path)? {
        return Ok(());
    }
    for one in mounts {
        let is = |name: &str| one.options.iter().any(|option| option == name);
        if is("bind") || is("rbind") {
            mount_bind_recursive(&*one.source, path)?;
            mount_remount(path, MountFlags::BIND | MountFlags::RDONLY, "")?;
            continue;
        }
        let options = one
            .options
            .iter()
            .filter(|o| !matches!(o.as_str(), "ro" | "rw"));
        let options = options.cloned().collect::<Vec<_>>().join(",");
        // The kernel takes a page of options at most, and an image may have more than a hundred layers.
        let folder = snapshots_dir(&options);
        let open = folder.as_ref().map(fs::File::open).transpose()?;
        let options = match (&folder, &open) {
            (Some(folder), Some(open)) => {
                let short = format!("/proc/self/fd/{}", open.as_raw_fd());
                options.replace(&*folder.to_string_lossy(), &short)
            }
            _ => options,
        };
        let options = CString::new(options).unwrap_or_default();
        mount(
            &*one.source,
            path,
            &*one.r#type,
            MountFlags::RDONLY,
            Some(&*options),
        )?;
    }
    Ok(())
}

/// The directory that holds the snapshots of an overlay's lower layers.
fn snapshots_dir(options: &str) -> Option<PathBuf> {
    let lower = options
        .split(',')
        .find_map(|o| o.strip_prefix("lowerdir="))?;
    let first = Path::new(lower.split(':').next()?);
    first.ancestors().nth(2).map(Path::to_owned)
}

/// Bind-mounts an open file at `target`, regardless of later changes to its path.
pub fn bind_open(source: BorrowedFd<'_>, target: &Path) -> io::Result<()> {
    let path = format!("/proc/self/fd/{}", source.as_raw_fd());
    rustix::mount::mount_bind(path, target)?;
    Ok(())
}

/// Bind-mounts `source` at `target`.
pub fn bind(source: &Path, target: &Path) -> io::Result<()> {
    rustix::mount::mount_bind(source, target)?;
    Ok(())
}

/// Unmounts `path` if the mount's source has been deleted.
pub fn unmount_if_lost(path: &Path) -> io::Result<()> {
    if mountinfo::read()?
        .iter()
        .any(|row| row.mount_point == path && row.is_deleted())
    {
        unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
    }
    Ok(())
}

/// Ensures shared mount propagation at `path`; true if that needed a new bind mount.
pub fn ensure_shared(path: &Path) -> io::Result<bool> {
    let rows = mountinfo::read()?;
    let own = rows.iter().rfind(|row| row.mount_point == path);
    if own.is_some_and(|row| row.is_shared) {
        return Ok(false);
    }
    let nearest = rows
        .iter()
        .filter(|row| path.starts_with(&row.mount_point))
        .max_by_key(|row| row.mount_point.components().count());
    if own.is_none() && nearest.is_some_and(|row| row.is_shared) {
        return Ok(false);
    }
    if own.is_none() {
        mount_bind_recursive(path, path)?;
    }
    mount_change(
        path,
        MountPropagationFlags::SHARED | MountPropagationFlags::REC,
    )?;
    Ok(own.is_none())
}

/// Unmounts everything below `root`, the deepest first; not `root` itself.
pub fn unmount_below(root: &Path) -> io::Result<()> {
    unmount_below_except(root, &[])
}

/// Like [`unmount_below`], but leaves the mounts in the directories `spared`.
pub fn unmount_below_except(root: &Path, spared: &[PathBuf]) -> io::Result<()> {
    let mut points: Vec<PathBuf> = mountinfo::read()?
        .into_iter()
        .map(|row| row.mount_point)
        .filter(|point| point.starts_with(root) && point != root)
        .filter(|point| !spared.iter().any(|directory| point.starts_with(directory)))
        .collect();

    // The mounts below the bind of a `subPath` are the host's disks.
    let is_tree = |bind: &&PathBuf| {
        let mut others = points.iter().filter(|point| point != bind);
        PodDirs::is_subpath(bind) && others.any(|point| point.starts_with(bind))
    };
    for bind in Vec::from_iter(points.iter().filter(is_tree).cloned()) {
        tree::unbind(&bind)?;
        points.retain(|point| !point.starts_with(&bind));
    }

    points.sort_by_key(|point| std::cmp::Reverse(point.components().count()));
    for point in points {
        if unmount(&point, UnmountFlags::NOFOLLOW).is_err() {
            unmount(&point, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layers_lie_in_one_folder() {
        let options = "index=off,lowerdir=/a/snapshots/12/fs:/a/snapshots/7/fs";
        assert_eq!(snapshots_dir(options), Some("/a/snapshots".into()));
        assert_eq!(snapshots_dir("ro"), None);
    }
}
