//! Removes what Sampan has in a data directory, without crossing mounts.
//!
//! No release marks its directory, and an owner may have chosen one that holds other files. So a directory is judged by its
//! content, and only the entries that Sampan creates are removed.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use sampan_util::{disk, mountinfo};

use super::observe::mounts_below;

/// The entries that any release creates in a data directory, besides [`SCRATCH_PREFIXES`].
const ENTRIES: &[&str] = &[
    "agent",
    "backup-cache",
    "backup-damage",
    "backup-failure",
    "backup-images",
    "backup-locks",
    "backup-upload",
    "backups",
    "failing-parts",
    "k3s-mode",
    sampan_installer::last_start::RECORD_FILE,
    "lock",
    sampan_lock::PRIVATE_FILE,
    "migrate-staging",
    "release.new",
    "release.partial",
    "rollout",
    "server",
    "storage",
    "upgrade.json",
];
/// Each is followed by a time, as in `restore-20260701T120000Z-1a2b`.
const SCRATCH_PREFIXES: &[&str] = &["restore-", "etcd-export-", "sampan-raft-export-"];
/// Paths that only Sampan creates. k3s has `server`, `agent` and `storage` too.
const PROOFS: &[&str] = &[
    "agent/host-journal",
    "agent/tls/server-ca.crt",
    "server/cred/encryption-keys",
    "server/manifests.owned",
    "server/member.json",
    "k3s-mode",
];
/// The file system's own directory, at the top of a disk.
const LOST_AND_FOUND: &str = "lost+found";

fn is_our_entry(name: &str) -> bool {
    let is_scratch = |prefix: &&str| {
        let rest = name.strip_prefix(prefix).unwrap_or_default();
        let shape = rest.replace(|letter: char| letter.is_ascii_digit(), "0");
        shape.starts_with("00000000T000000Z-")
    };
    let is_half_written = |entry: &&str| {
        name.ends_with(".new")
            && name
                .trim_start_matches('.')
                .starts_with(&format!("{entry}."))
    };
    ENTRIES.contains(&name)
        || SCRATCH_PREFIXES.iter().any(is_scratch)
        || ENTRIES.iter().any(is_half_written)
}

/// The entries of a directory: those with Sampan's names, and the others.
fn entries(directory: &Path) -> Result<(Vec<PathBuf>, Vec<PathBuf>), disk::Error> {
    let paths = disk::list(directory)?.unwrap_or_default().into_iter();
    Ok(paths
        .filter(|path| !path.ends_with(LOST_AND_FOUND))
        .partition(|path| is_our_entry(&path.file_name().unwrap_or_default().to_string_lossy())))
}

/// Whether an existing directory is provably a data directory. `is_installed` says that the installer has recorded it.
pub(super) fn is_data_dir(directory: &Path, is_installed: bool) -> Result<bool, disk::Error> {
    let (ours, others) = entries(directory)?;
    // A node that has not come far has left no proof yet.
    let has_lock = ours.iter().any(|path| path.ends_with("lock"));
    if others.is_empty() && (is_installed || has_lock || ours.is_empty()) {
        return Ok(true);
    }
    for proof in PROOFS {
        if sampan_data_dir::unless_foreign(disk::entry(&directory.join(proof)))?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Empties a directory that has passed [`is_data_dir`], and returns the entries that stay because they are not Sampan's.
///
/// Fails if anything is mounted in what it would remove, or if that cannot be told.
pub(super) fn purge(directory: &Path) -> io::Result<Vec<PathBuf>> {
    // The mount table has resolved paths.
    let Some(real) = disk::optional(directory, directory.canonicalize())? else {
        return Ok(Vec::new());
    };
    let (mut ours, others) = entries(&real)?;
    let mut mounts = mounts_below(&mountinfo::read()?, &[&real]).into_iter();
    if let Some(mount) = mounts.find(|mount| ours.iter().any(|path| mount.starts_with(path))) {
        return Err(still_mounted(&mount));
    }

    // The proofs go last, so that another run can finish an interrupted one.
    let last = ["agent", "server", "lock"];
    ours.sort_by_key(|path| last.iter().position(|name| path.ends_with(name)));
    let device = fs::metadata(&real)?.dev();
    for path in &ours {
        remove(path, device)?;
    }

    match fs::remove_dir(&real) {
        // Now it is absent, or a link that leads nowhere.
        Ok(()) => disk::remove(directory)?,
        // It is a mount point itself, or has other entries.
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::ResourceBusy | ErrorKind::DirectoryNotEmpty
            ) => {}
        Err(error) => return Err(disk::Error::unwritable(&real, error).into()),
    }
    Ok(others)
}

fn still_mounted(path: &Path) -> io::Error {
    io::Error::other(format!(
        "something is still mounted at {}; its content would be lost",
        path.display()
    ))
}

fn remove(path: &Path, device: u64) -> io::Result<()> {
    let Some(found) = disk::entry(path)? else {
        return Ok(());
    };
    if !found.is_dir() {
        return Ok(disk::remove(path)?);
    }
    if found.dev() != device {
        let text = format!("{} is another file system", path.display());
        return Err(io::Error::other(text));
    }

    // The kernel refuses a mount point before it looks at the content. That finds a bind mount that the table did not list.
    let failed = |error| disk::Error::unwritable(path, error).into();
    match fs::remove_dir(path) {
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {}
        Err(error) if error.kind() == ErrorKind::ResourceBusy => return Err(still_mounted(path)),
        removed => return removed.map_err(failed),
    }
    for child in disk::list(path)?.unwrap_or_default() {
        remove(&child, device)?;
    }
    fs::remove_dir(path).map_err(failed)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::symlink;

    use super::*;
    use sampan_data_dir::Scratch;

    /// A directory with these empty files.
    fn tree(files: &str) -> Scratch {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-purge").unwrap();
        for path in files.split_whitespace().map(|name| scratch.path.join(name)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        scratch
    }

    #[test]
    fn only_its_content_makes_a_data_directory() {
        for (files, is_installed, expected) in [
            ("", false, true),
            ("lock agent/tls/waiting lost+found/1", false, true),
            ("agent/runtime/current", true, true),
            ("server/cred/encryption-keys photos/a", false, true),
            ("backups/mine storage/mine", false, false),
            ("lock dpkg/status sampan/agent/host-journal", true, false),
            (
                "server/db/state.db server/tls/server-ca.crt agent/containerd/a data/.lock",
                true,
                false,
            ),
        ] {
            let found = is_data_dir(&tree(files).path, is_installed).unwrap();
            assert_eq!(found, expected, "{files}");
        }
    }

    #[test]
    fn the_directories_of_every_release_are_purged() {
        let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/it/data/compat");
        for archive in [
            "data-dir",
            "ha/s1",
            "0.2.0/s2",
            "0.2.0/node",
            "0.2.0/etcd/server",
            "0.3.0/node",
        ] {
            let scratch = tree("");
            let mut tar = std::process::Command::new("tar");
            tar.arg("xf")
                .arg(releases.join(format!("{archive}.tar.gz")));
            assert!(tar.current_dir(&scratch.path).status().unwrap().success());

            assert!(is_data_dir(&scratch.path, false).unwrap(), "{archive}");
            assert_eq!(purge(&scratch.path).unwrap(), [] as [PathBuf; 0]);
            assert!(!scratch.path.exists(), "{archive}");
        }
    }

    #[test]
    fn the_owners_files_and_the_targets_of_links_stay() {
        let scratch = tree(
            "lock agent/a/b .upgrade.json.new restore-20260701T120000Z-1a2b/a restore-notes/a photos/a",
        );
        let path = |name| scratch.path.canonicalize().unwrap().join(name);
        symlink(path("photos"), path("agent/a/link")).unwrap();
        for _ in 0..2 {
            let left = purge(&scratch.path).unwrap();
            assert_eq!(left, ["photos", "restore-notes"].map(path));
            assert_eq!(disk::list(&path("")).unwrap().unwrap(), left);
        }
        assert!(path("photos/a").exists());
    }

    #[test]
    #[ignore = "needs root"]
    fn a_bind_mount_is_not_emptied_even_without_the_mount_table() {
        let scratch = tree("theirs/kept agent/point/a");
        let base = scratch.path.clone();
        let in_own_namespace = std::thread::spawn(move || {
            use rustix::mount::{MountPropagationFlags as Flags, mount_bind, mount_change};
            // SAFETY: the thread shares its file descriptors as before.
            unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNS) }.unwrap();
            mount_change("/", Flags::PRIVATE | Flags::REC).unwrap();
            mount_bind(base.join("theirs"), base.join("agent/point")).unwrap();
            // `/proc/self` shows the mounts of the main thread, which lack this one.
            purge(&base).unwrap_err().to_string()
        });
        let error = in_own_namespace.join().unwrap();
        assert!(error.contains("still mounted"), "{error}");
        assert!(scratch.path.join("theirs/kept").exists());
    }
}
