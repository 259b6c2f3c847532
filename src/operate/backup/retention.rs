//! The backups of one kind and server in the backup directory: their order, and which of them expire.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use sampan_cluster::backup::{Error, Manifest, read_manifest};
use sampan_config::Settings;
use sampan_util::disk;

use super::{Capture, SUFFIX};

/// A backup that was written.
pub struct Saved {
    pub path: PathBuf,
    pub bytes: u64,
}

/// Backups with damaged keys are a kind of their own, so that they never displace a good one.
pub fn kind_of(kind: &str, capture: &Capture) -> String {
    if capture.problem().is_some() {
        format!("damaged-{kind}")
    } else {
        kind.to_owned()
    }
}

/// Writes a backup into the backup directory, and deletes all but the newest `retention` of its kind; 0 deletes none.
pub fn save(
    capture: &mut Capture,
    settings: &Settings,
    kind: &str,
    retention: usize,
) -> anyhow::Result<Saved> {
    let kind = kind_of(kind, capture);
    let mut earlier = list(&settings.backup_dir(), &kind, &capture.manifest.server)?;
    let last = earlier.last().and_then(|(_, manifest)| manifest.sequence);
    capture.manifest.sequence = Some(last.unwrap_or(0).saturating_add(1));
    let path = super::default_path(settings, &kind, &capture.manifest.server);
    let bytes = capture.write(&path, None)?;

    earlier.retain(|(other, _)| *other != path);
    if let Some(retained) = retention.checked_sub(1) {
        for (expired, _) in earlier.iter().rev().skip(retained) {
            disk::remove(expired).context("cannot delete old backups")?;
        }
    }
    Ok(Saved { path, bytes })
}

/// The files that [`super::default_path`] has named, oldest first.
///
/// A file whose start cannot be read is left out: it counts as no backup, and is not deleted either.
pub(super) fn list(
    directory: &Path,
    kind: &str,
    server: &str,
) -> Result<Vec<(PathBuf, Manifest)>, disk::Error> {
    let prefix = format!("{kind}-{server}-");
    let is_ours = |path: &Path| {
        let name = path.file_name()?.to_str()?;
        let time = name.strip_prefix(&prefix)?.strip_suffix(SUFFIX)?;
        let shape = time.replace(|letter: char| letter.is_ascii_digit(), "0");
        Some(shape == "00000000T000000Z")
    };

    let mut backups = Vec::new();
    for path in disk::list(directory)?.unwrap_or_default() {
        if is_ours(&path) != Some(true) {
            continue;
        }
        match File::open(&path)
            .map_err(Error::from)
            .and_then(|file| read_manifest(file, None))
        {
            Ok(manifest) => backups.push((path, manifest)),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot read a backup; it is not counted, and not deleted")
            }
        }
    }
    // The names, which hold the clock's time, only order the backups of releases that wrote no sequence.
    backups.sort_by_key(|(_, manifest)| manifest.sequence);
    Ok(backups)
}
