//! The file in which a node keeps a volume's history. All of it blocks.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use sampan_client::ObjectKey;
use sampan_util::disk;

use super::{FORMAT, ImageHistory};
use crate::WORK_DIRECTORY;
use crate::update::KEEP_FOR;
use crate::update::workload::Images;

/// In the agent directory.
const DIRECTORY: &str = "volume-images";

/// The file with the history of a claim's volume at `path`. Two projects that mount one directory have a history each, and a
/// directory keeps its history when its parent moves.
fn file(agent_dir: &Path, claim: &ObjectKey, path: &Path) -> PathBuf {
    if sampan_replication::host::volume_at(path).is_some() {
        return path.with_file_name(WORK_DIRECTORY).join("images.json");
    }
    let name = real(path)
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned();
    file_named(agent_dir, &format!("{}/{name}", crate::claim_name(claim)))
}

fn file_named(agent_dir: &Path, identity: &str) -> PathBuf {
    let digest = crate::repository::sha256(identity);
    agent_dir.join(DIRECTORY).join(format!("{digest:.32}.json"))
}

fn real(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

/// `None` if there is neither the file nor what a failed write has left of it.
fn read(file: &Path) -> Result<Option<ImageHistory>, disk::Error> {
    match disk::read_record(file, FORMAT) {
        Err(error @ disk::Error::Damaged { .. }) => {
            tracing::warn!(%error, "a volume's earlier updates can be undone only if their snapshots are uploaded");
            Ok(Some(ImageHistory::default()))
        }
        Ok(None) => {
            let outdated = disk::read_record(&file.with_extension("outdated"), FORMAT)?;
            Ok(outdated.map(|history| ImageHistory {
                images: Images::new(),
                ..history
            }))
        }
        read => read,
    }
}

/// Reads a volume's history, and writes it if `change` has changed it.
pub(crate) fn edit<T>(
    agent_dir: &Path,
    claim: &ObjectKey,
    path: &Path,
    change: impl FnOnce(&mut ImageHistory) -> T,
) -> io::Result<T> {
    let file = file(agent_dir, claim, path);
    let directory = file.with_file_name("");
    disk::create_dir(&directory, disk::PRIVATE_DIRECTORY)?;
    let lock = File::open(directory)?;
    rustix::fs::flock(&lock, rustix::fs::FlockOperation::LockExclusive)?;

    let outdated = file.with_extension("outdated");
    // Version 0.5 named the file by the path alone.
    let released = file_named(agent_dir, &real(path).to_string_lossy());
    let stored = read(&file)?;
    let mut history = match &stored {
        Some(history) => history.clone(),
        None => read(&released)?.unwrap_or_default(),
    };
    let was_empty = history == ImageHistory::default();
    let images = history.images.clone();
    let result = change(&mut history);
    if history.images != images && disk::exists(&released)? {
        // A later claim of this directory must not take its images for current.
        std::fs::rename(&released, released.with_extension("outdated"))?;
    }
    if was_empty && history == ImageHistory::default() {
        return Ok(result);
    }

    history.format = FORMAT;
    history.path = real(path);
    if stored.as_ref() != Some(&history) {
        // If this fails, only the updates stay valid: by the images, the next restart would pass migrated data off as that of the old version.
        disk::write(&file, disk::PRIVATE, &serde_json::to_vec(&history)?[..])
            .inspect_err(|_| drop(std::fs::rename(&file, &outdated)))?;
        disk::remove(&outdated)?;
    }
    Ok(result)
}

/// Removes the old histories of directories that are gone.
pub(crate) fn remove_orphans(agent_dir: &Path) -> io::Result<()> {
    for file in disk::list(&agent_dir.join(DIRECTORY))?.unwrap_or_default() {
        let age = disk::metadata(&file)?.and_then(|found| found.modified().ok()?.elapsed().ok());
        if age > Some(KEEP_FOR.unsigned_abs())
            && let Ok(Some(ImageHistory { path, .. })) = disk::read_record(&file, FORMAT)
            && sampan_util::fstab::check_volume(&path).is_ok()
            && crate::deadline::stat(&path)
                .is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
        {
            disk::remove(&file)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_data_dir::Scratch;

    use super::*;

    #[test]
    fn a_history_of_version_0_5_is_found_and_then_follows_its_claim() {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-history").unwrap();
        let released = scratch
            .path
            .join("volume-images/1780bf60727adcd97707c261914a7326.json");
        std::fs::create_dir(released.with_file_name("")).unwrap();
        std::fs::write(
            released,
            r#"{"format":1,"path":"/no-disk/share","pod":"released"}"#,
        )
        .unwrap();
        let swap = |namespace: &str, path: &str| {
            let mark = |history: &mut ImageHistory| {
                std::mem::replace(&mut history.pod, namespace.to_owned())
            };
            edit(
                &scratch.path,
                &ObjectKey::new(namespace, "share"),
                Path::new(path),
                mark,
            )
            .unwrap()
        };
        assert_eq!(swap("player", "/no-disk/share"), "released");
        assert_eq!(swap("archive", "/no-disk/share"), "released");
        assert_eq!(swap("player", "/moved/share"), "player");
    }
}
