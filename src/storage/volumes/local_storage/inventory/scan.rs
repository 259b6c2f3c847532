//! Finds the volume directories on a node's disks. It reads no volume's content.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use sampan_config::VOLUME_TRASH_DIRECTORY as TRASH;
use sampan_util::disk;

use super::plan::FoundDirectory;
use crate::REPLACED;

/// Long enough for a NAS to spin up its disks.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The `statfs` types of NFS, CIFS, SMB2, FUSE, Ceph, 9P, GFS2 and OCFS2.
const NETWORK_FILE_SYSTEMS: [u32; 8] = [
    0x6969,
    0xff53_4d42,
    0xfe53_4d42,
    0x6573_5546,
    0x00c3_6400,
    0x0102_1997,
    0x0116_1970,
    0x7461_636f,
];

#[derive(Default)]
pub(super) struct Disks {
    pub(super) directories: Vec<FoundDirectory>,
    /// The roots of which nothing is known.
    pub(super) unreadable: BTreeSet<PathBuf>,
}

/// Also scans the directories into which volumes are linked, because their replaced data stays there.
pub(super) fn scan(roots: BTreeSet<PathBuf>) -> Disks {
    let mut disks = Disks::default();
    let mut queue = Vec::from_iter(roots);
    let mut next = 0;
    while let Some(root) = queue.get(next).cloned() {
        next += 1;
        let Ok(found) = scan_root(&root) else {
            disks.unreadable.insert(root);
            continue;
        };
        for link in found.iter().filter(|found| found.path.read_link().is_ok()) {
            let target = link.path.canonicalize().unwrap_or_default();
            let other = target.parent().map(Path::to_owned);
            queue.extend(other.filter(|other| !queue.contains(other)));
        }
        disks.directories.extend(found);
    }
    disks
}

fn scan_root(root: &Path) -> io::Result<Vec<FoundDirectory>> {
    let is_present = responds(root)?;
    // Neither a missing directory nor an empty one says anything about a disk that is not mounted.
    sampan_util::fstab::check_volume(root).map_err(io::Error::other)?;
    if !is_present {
        return Ok(Vec::new());
    }

    // The width and the sign of the field differ between targets.
    let kind = rustix::fs::statfs(root)?.f_type as u32;
    let mut found = Vec::new();
    for directory in [root.to_owned(), root.join(REPLACED), root.join(TRASH)] {
        let paths = match disk::list(&directory) {
            Err(error) if error.kind() == ErrorKind::NotADirectory => continue,
            paths => paths?.unwrap_or_default(),
        };
        for path in paths {
            let name = path.file_name().unwrap_or_default();
            if name.as_encoded_bytes().starts_with(b"pvc-") {
                found.extend(inspect(path, NETWORK_FILE_SYSTEMS.contains(&kind))?);
            }
        }
    }
    found.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(found)
}

fn inspect(path: PathBuf, is_on_network: bool) -> io::Result<Option<FoundDirectory>> {
    let is_link = disk::entry(&path)?.is_some_and(|entry| entry.is_symlink());
    if is_link && !responds(&path)? {
        return Ok(None);
    }
    let metadata = match path.metadata() {
        Err(error) if is_absent(&error) => return Ok(None),
        metadata => metadata?,
    };
    Ok(metadata.is_dir().then(|| FoundDirectory {
        position: crate::position::read(&path, None),
        path,
        identity: (metadata.dev(), metadata.ino()),
        changed: Timestamp::from_second(metadata.ctime()).unwrap_or_default(),
        is_on_network,
        is_private: metadata.mode() & 0o777 == 0o700
            && metadata.uid() == rustix::process::geteuid().as_raw(),
    }))
}

/// Whether the path exists. Fails if its file system hangs.
fn responds(path: &Path) -> io::Result<bool> {
    match sampan_host::mounts::stat(path, TIMEOUT) {
        Err(error) if is_absent(&error) => Ok(false),
        result => result.map(|_| true),
    }
}

fn is_absent(error: &io::Error) -> bool {
    [ErrorKind::NotFound, ErrorKind::NotADirectory].contains(&error.kind())
}
