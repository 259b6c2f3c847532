//! Records which Pods of this node have set up a volume.
//!
//! Each Pod has a marker directory for it, until its volumes are released. The file in it names the volume's source.
//! Releases before 0.8.0 made the directory without the file.

use std::path::Path;
use std::sync::LazyLock;

use sampan_util::disk;

use super::{Error, make_dir};
use crate::dirs::PodDirs;
use crate::plugins::KeyedLocks;

const SOURCE_FILE: &str = "source";

/// Records the Pod as a user of `source`, under the marker `kind/name`. Blocking.
///
/// `prepare` runs until it has succeeded once for this Pod, and learns whether another Pod uses the source. Other Pods
/// that want the source wait meanwhile.
pub(super) fn join(
    dirs: &PodDirs,
    (kind, name): (&str, &str),
    source: &str,
    prepare: impl FnOnce(bool) -> Result<(), Error>,
) -> Result<(), Error> {
    static LOCKS: LazyLock<KeyedLocks> = LazyLock::new(KeyedLocks::default);
    let marker = dirs.volume(kind, name);
    if names(&marker, source)? {
        return Ok(());
    }

    let _lock = LOCKS.blocking_lock(source);
    if !disk::exists(&marker)? {
        prepare(has_other_user(dirs, kind, source)?)?;
        make_dir(&marker, 0o750)?;
    }
    let file = marker.join(SOURCE_FILE);
    Ok(disk::write_volatile(
        &file,
        disk::PRIVATE,
        source.as_bytes(),
    )?)
}

fn names(marker: &Path, source: &str) -> Result<bool, disk::Error> {
    let recorded = disk::read(&marker.join(SOURCE_FILE))?;
    Ok(recorded.as_deref() == Some(source.as_bytes()))
}

fn has_other_user(dirs: &PodDirs, kind: &str, source: &str) -> Result<bool, disk::Error> {
    for root in disk::list(&dirs.root.with_file_name(""))?.unwrap_or_default() {
        if root == dirs.root || !disk::is_dir(&root)? {
            continue;
        }
        let other = PodDirs {
            root,
            ..dirs.clone()
        };
        for marker in disk::list(&other.volume(kind, ""))?.unwrap_or_default() {
            if names(&marker, source)? {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
