//! Finds paths whose disk is listed in `/etc/fstab` but not mounted. What is written there lands on the system disk, and the
//! mount hides it later.

use std::fs;
use std::path::{Path, PathBuf};

use crate::mountinfo;

const FSTAB: &str = "/etc/fstab";

#[derive(Debug, thiserror::Error)]
#[error("{0} is listed in {FSTAB}, but is not mounted; mount it first")]
pub struct NotMounted(PathBuf);

/// Fails if any disk above the path is not mounted.
pub fn check(path: &Path) -> Result<(), NotMounted> {
    check_in(Path::new(FSTAB), path, |_| true)
}

/// Like [`check`], but passes for a path that holds data and for a disk that is mounted only by hand, so that a stale entry stops
/// no app that works.
pub fn check_volume(path: &Path) -> Result<(), NotMounted> {
    check_volume_in(Path::new(FSTAB), path)
}

/// The mount points of the listed disks that are mounted now, except the root. No disk is touched.
pub fn mounted() -> Vec<PathBuf> {
    mounted_in(Path::new(FSTAB))
}

fn mounted_in(fstab: &Path) -> Vec<PathBuf> {
    let (table, mounts) = (
        fs::read_to_string(fstab).unwrap_or_default(),
        mountinfo::read().unwrap_or_default(),
    );
    let points = table
        .lines()
        .filter_map(parse_entry)
        .map(|(point, _)| point);
    points
        .filter(|point| mounts.iter().any(|one| one.mount_point == *point))
        .collect()
}

fn check_volume_in(fstab: &Path, path: &Path) -> Result<(), NotMounted> {
    let is_empty = || fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none());
    if path.exists() && !is_empty() {
        return Ok(());
    }
    check_in(fstab, path, |options| {
        options.split(',').all(|one| one != "noauto")
    })
}

/// `select` gets the mount options of each entry.
fn check_in(fstab: &Path, path: &Path, select: fn(&str) -> bool) -> Result<(), NotMounted> {
    let (table, real) = (fs::read_to_string(fstab).unwrap_or_default(), resolve(path));
    for (point, options) in table.lines().filter_map(parse_entry) {
        // Only disks above the path are touched: an unrelated one may hang.
        if select(options) && (path.starts_with(&point) || real.starts_with(&point)) {
            let point = resolve(&point);
            if mountinfo::read().is_ok_and(|all| all.iter().all(|one| one.mount_point != point)) {
                return Err(NotMounted(point));
            }
        }
    }
    Ok(())
}

/// Follows symbolic links as far as the path exists.
fn resolve(path: &Path) -> PathBuf {
    let through = |above: &Path| {
        let mut real = above.canonicalize().ok()?;
        real.extend(path.strip_prefix(above).ok()?);
        Some(real)
    };
    path.ancestors()
        .find_map(through)
        .unwrap_or_else(|| path.to_owned())
}

/// The mount point and the options in a line of fstab(5), except those of the root.
fn parse_entry(line: &str) -> Option<(PathBuf, &str)> {
    let mut fields = line.split_whitespace();
    let (source, point) = (fields.next()?, fields.next()?);
    let options = fields.nth(1).unwrap_or_default();
    (!source.starts_with('#') && point != "/")
        .then(|| (point.replace(r"\040", " ").into(), options))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn no_volume_starts_empty_on_a_bare_mount_point() {
        let top = std::env::temp_dir().join(format!("sampan-fstab-{}", std::process::id()));
        fs::create_dir_all(top.join("my disk/used/empty")).unwrap();
        std::os::unix::fs::symlink("my disk", top.join("link")).unwrap();
        let table = "LABEL=a @/my\\040disk/ ext4 nofail 0 2\n#LABEL=b @/old ext4 defaults\n\n\
                     LABEL=c\t@/manual ext4 ro,noauto\nproc /proc proc defaults\n/swap none swap sw\n";
        let fstab = top.join("fstab");
        fs::write(&fstab, table.replace('@', top.to_str().unwrap())).unwrap();

        for held in ["my disk/new/app", "my disk/used/empty", "link/new"] {
            assert!(check_volume_in(&fstab, &top.join(held)).is_err(), "{held}");
        }
        for free in [
            "my disk/used",
            "my disk2",
            "old/a",
            "manual/a",
            "/proc/absent",
        ] {
            assert!(check_volume_in(&fstab, &top.join(free)).is_ok(), "{free}");
        }
        assert!(check_in(&fstab, &top.join("manual/a"), |_| true).is_err());
        assert_eq!(mounted_in(&fstab), [Path::new("/proc")]);
        fs::remove_dir_all(top).unwrap();
    }
}
