//! Checks the type of a hostPath volume, and creates the path for the `OrCreate` types.

use super::Error;
use sampan_reasons::kubelet::HOST_PATH_TYPE;
use std::fs::{self, FileType};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

pub(super) fn check(path: &Path, kind: &str) -> Result<(), Error> {
    require_disk(path)?;
    match kind {
        "" => Ok(()),
        "DirectoryOrCreate" => {
            if !path.exists() {
                super::make_dir(path, 0o755)?;
            }
            demand(path, "directory", FileType::is_dir)
        }
        "FileOrCreate" => {
            if !path.exists() {
                fs::File::create(path).map_err(Error::file("cannot create", path))?;
            }
            demand(path, "file", FileType::is_file)
        }
        "Directory" => demand(path, "directory", FileType::is_dir),
        "File" => demand(path, "file", FileType::is_file),
        "Socket" => demand(path, "socket file", FileTypeExt::is_socket),
        "CharDevice" => demand(path, "character device", FileTypeExt::is_char_device),
        "BlockDevice" => demand(path, "block device", FileTypeExt::is_block_device),
        other => Err(Error::Source(format!("{other} is an invalid volume type"))),
    }
}

/// Fails for a missing or empty directory on a disk that `/etc/fstab` lists and that is not mounted. An app would
/// otherwise start afresh there, and write to the system disk.
pub(super) fn require_disk(path: &Path) -> Result<(), Error> {
    require_disk_in(Path::new("/etc/fstab"), path)
}

fn require_disk_in(fstab: &Path, path: &Path) -> Result<(), Error> {
    let is_empty = || fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none());
    if path.exists() && !is_empty() {
        return Ok(());
    }
    let resolve = |path: &Path| {
        let through = |above: &Path| {
            Some(
                above
                    .canonicalize()
                    .ok()?
                    .join(path.strip_prefix(above).ok()?),
            )
        };
        path.ancestors()
            .find_map(through)
            .unwrap_or_else(|| path.to_owned())
    };

    let (table, real) = (fs::read_to_string(fstab).unwrap_or_default(), resolve(path));
    let is_missing = |point: &PathBuf| {
        // Only disks above the path are touched: an unrelated one may hang.
        (path.starts_with(point) || real.starts_with(point))
            && matches!(super::mount::is_mount_point(&resolve(point)), Ok(false))
    };
    match table.lines().filter_map(boot_mount_point).find(is_missing) {
        None => Ok(()),
        Some(point) => Err(Error::Source(format!(
            "{} is on the disk that {} lists for {}, which is not mounted",
            path.display(),
            fstab.display(),
            point.display()
        ))),
    }
}

/// The mount point in a line of fstab(5), if it is mounted at boot and is not the root.
fn boot_mount_point(line: &str) -> Option<PathBuf> {
    let mut fields = line.split_whitespace();
    let (source, point) = (fields.next()?, fields.next()?);
    let mut options = fields.nth(1).unwrap_or_default().split(',');
    let is_skipped = source.starts_with('#') || point == "/" || options.any(|one| one == "noauto");
    (!is_skipped).then(|| point.replace(r"\040", " ").into())
}

fn demand(path: &Path, what: &str, is: impl Fn(&FileType) -> bool) -> Result<(), Error> {
    let kind = fs::metadata(path).map(|m| m.file_type());
    if kind.is_ok_and(|kind| is(&kind)) {
        return Ok(());
    }
    Err(Error::Source(
        HOST_PATH_TYPE.format([&path.display(), &what]),
    ))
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
            assert!(require_disk_in(&fstab, &top.join(held)).is_err(), "{held}");
        }
        for free in [
            "my disk/used",
            "my disk2",
            "old/a",
            "manual/a",
            "/proc/absent",
        ] {
            assert!(require_disk_in(&fstab, &top.join(free)).is_ok(), "{free}");
        }
        fs::remove_dir_all(top).unwrap();
    }
}
