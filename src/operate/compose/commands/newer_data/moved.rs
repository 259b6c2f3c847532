//! Finds the data that a project leaves behind if it starts from another directory, such as a fresh checkout.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use sampan_api::json::Json as _;
use sampan_message::command;
use sampan_types::keys;
use sampan_volumes::position;
use sampan_volumes_backup_commands::file_title;
use sampan_volumes_backup_core::Volume;

use crate::commands::facts::Survey;
use crate::commands::storage::walk;
use crate::model::Project;
use crate::plan::{ClaimSource, Plan};

/// What an empty directory occupies, and the most that the placeholders of a checkout are taken to hold.
const EMPTY_BYTES: u64 = 4096;

/// One refusal for each new bind mount that has far less data than the same path in the project's former directory. `volumes` are
/// the project's, and this machine is its node.
pub(super) fn left_behind(
    project: &Project,
    plan: &Plan,
    survey: &Survey,
    volumes: &[Volume],
    discarded: &BTreeSet<&str>,
) -> Vec<String> {
    let Some(former) = survey.record.annotation(keys::COMPOSE_DIRECTORY) else {
        return Vec::new();
    };
    let refusal = |path: &Path| {
        let earlier = Path::new(former).join(path.strip_prefix(&project.directory).ok()?);
        let volume = volumes.iter().find(|volume| {
            volume.is_static && volume.path == earlier && !discarded.contains(&*volume.claim.name)
        })?;
        let present = bytes_in(path).ok()?.unwrap_or(0);
        let way = match bytes_in(&earlier) {
            Ok(Some(bytes)) if present >= bytes.div_ceil(2) => return None,
            // Its position has moved with it.
            Ok(None) if present > 0 && position::last_recorded(path, None).is_some() => {
                return None;
            }
            Ok(None) if present > EMPTY_BYTES || volume.status().bytes <= Some(EMPTY_BYTES) => {
                return None;
            }
            Ok(None) => format!(
                "the snapshots of {}. To use it, run `{}` and move it here",
                earlier.display(),
                command!(
                    "sampan volume restore {} -n {}",
                    volume.claim.name,
                    volume.claim.namespace
                )
            ),
            Ok(Some(_)) | Err(_) => format!(
                "{}. To use it, stop the project and move it here",
                earlier.display()
            ),
        };
        Some(format!(
            "{} is new, and the project's data is in {way}. To start without it, run the command with --fresh",
            file_title(&project.directory, path)
        ))
    };

    let new = plan
        .claims
        .iter()
        .filter(|claim| survey.claim(&claim.name).is_none());
    new.filter_map(|claim| match &claim.source {
        ClaimSource::Bind { path } => refusal(path),
        _ => None,
    })
    .collect()
}

/// The length of a file, or of all files below a directory. `None` if it is missing.
fn bytes_in(path: &Path) -> io::Result<Option<u64>> {
    let top = match path.metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        top => top?,
    };
    if !top.is_dir() {
        return Ok(Some(top.len()));
    }
    let mut bytes = 0_u64;
    walk(path, |_, entry| {
        if entry.is_file() {
            bytes = bytes.saturating_add(entry.len());
        }
    })?;
    Ok(Some(bytes))
}
