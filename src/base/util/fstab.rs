//! Finds paths whose disk is listed in `/etc/fstab` but not mounted. What is written there lands on the system disk, and the
//! mount hides it later.

use std::fs;
use std::path::{Path, PathBuf};

use crate::{disk, mountinfo};

const FSTAB: &str = "/etc/fstab";

/// Why a path's disk is not known to be mounted.
#[derive(Debug, thiserror::Error)]
pub enum NotMounted {
    #[error("{0} is listed in {FSTAB}, but is not mounted; mount it first")]
    Listed(PathBuf),
    #[error("cannot tell whether the disk is mounted: {0}")]
    Unknown(std::io::Error),
}

impl From<disk::Error> for NotMounted {
    fn from(error: disk::Error) -> Self {
        Self::Unknown(error.into())
    }
}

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
    let holds_data = match fs::read_dir(path) {
        Ok(mut entries) => entries.next().is_some_and(|entry| entry.is_ok()),
        Err(_) => fs::metadata(path).is_ok_and(|found| !found.is_dir()),
    };
    if holds_data {
        return Ok(());
    }
    check_in(fstab, path, |options| {
        options.split(',').all(|one| one != "noauto")
    })
}

/// `select` gets the mount options of each entry.
fn check_in(fstab: &Path, path: &Path, select: fn(&str) -> bool) -> Result<(), NotMounted> {
    // A comment may be in any encoding.
    let table = disk::read(fstab)?.unwrap_or_default();
    let table = String::from_utf8_lossy(&table);
    let real = resolve(path);
    for (point, options) in table.lines().filter_map(parse_entry) {
        // Only disks above the path are touched: an unrelated one may hang.
        if select(options) && (path.starts_with(&point) || real.starts_with(&point)) {
            let point = resolve(&point);
            let mounts = mountinfo::read().map_err(NotMounted::Unknown)?;
            if mounts.iter().all(|mount| mount.mount_point != point) {
                return Err(NotMounted::Listed(point));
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
    fn a_table_that_cannot_be_read_is_not_empty() {
        let top = std::env::temp_dir().join(format!("sampan-fstab-bad-{}", std::process::id()));
        fs::create_dir_all(&top).unwrap();
        let volume = top.join("disk/app");
        let fstab = top.join("fstab");
        assert!(check_volume_in(&fstab, &volume).is_ok());

        let unreadable = check_volume_in(&top, &volume).unwrap_err();
        assert!(matches!(unreadable, NotMounted::Unknown(_)));

        let entry = format!("LABEL=a {}/disk ext4 nofail\n", top.display());
        fs::write(&fstab, [b"# f\xfcr Fotos\n", entry.as_bytes()].concat()).unwrap();
        let unmounted = check_volume_in(&fstab, &volume).unwrap_err();
        assert!(matches!(unmounted, NotMounted::Listed(_)));
        fs::remove_dir_all(top).unwrap();
    }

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
