//! Names the files that the backups have of a project, and that an `up` is about to drop from them.

use std::path::{Path, PathBuf};

use sampan_message::command;
use sampan_util::disk;
use sampan_volumes_backup_commands::{DataChoice, FileSelection};
use sampan_volumes_backup_core::project_files::{FileKind, ProjectFiles, RecordLocation, is_below};
use sampan_volumes_backup_core::task::SomePaths;

use super::error::Result;
use super::facts::Survey;
use super::files::local_node;
use super::{Session, UpOptions, refuse};

/// The recorded files that the next record lacks.
#[derive(Debug, Default, PartialEq, Eq)]
struct DroppedFiles {
    /// Those that no longer exist, of which the record may have the only copy.
    vanished: Vec<PathBuf>,
    /// Those that the project no longer reads or mounts.
    unused: Vec<PathBuf>,
}

impl Session {
    /// Asks on a terminal, because a vanished file comes back with one command only until the record is replaced.
    pub(super) async fn confirm_dropped_files(
        &self,
        survey: &Survey,
        selection: &FileSelection,
        options: &UpOptions,
    ) -> Result<()> {
        let Some(node) = local_node(survey).filter(|_| options.one_off.is_none()) else {
            return Ok(());
        };
        let location = RecordLocation::of(&self.namespace, node);
        let earlier = match ProjectFiles::load(&self.admin.cluster.client, &location.name).await {
            Ok(Some(earlier)) => earlier,
            Ok(None) => return Ok(()),
            Err(error) => {
                self.warn(&format!(
                    "cannot tell whether a file has vanished since the last `up`, which later backups would lack: {}",
                    sampan_util::chain(&error)
                ));
                return Ok(());
            }
        };
        let is_missing = |path: &Path| disk::exists(path).is_ok_and(|exists| !exists);
        let DroppedFiles { vanished, unused } = dropped(&earlier, selection, is_missing);

        if !unused.is_empty() {
            self.warn(&format!(
                "this run does not use {}, so later backups lack that",
                SomePaths::of(unused)
            ));
        }
        if vanished.is_empty() {
            return Ok(());
        }
        let restore = command!("sampan app restore").about(&self.namespace, &self.namespace);
        let restore = restore.with("--files");
        let lost = lost(&earlier, selection, &vanished, is_missing);
        let cannot_ask = matches!(
            options.newer_data,
            DataChoice::Refuse | DataChoice::BringBack
        );
        if !lost.is_empty() && cannot_ask && !options.dry_run {
            refuse(&[format!(
                "the project would start without {}, which the last `up` had. To bring that back, run `{restore}`. To start without it, run the command with --fresh",
                SomePaths::of(lost)
            )])?;
        }

        let text = format!(
            "{} has vanished since the last `up`, so later backups lack it",
            SomePaths::of(vanished)
        );
        if !options.may_ask || options.dry_run {
            self.warn(&text);
            return Ok(());
        }
        self.confirm(&format!(
            "{text}. Until then, `{restore}` brings it back. Go on without it?"
        ))
        .await
    }
}

/// The sources that are gone whole, although the project would use them. A file that has left a directory is a usual edit.
fn lost(
    earlier: &ProjectFiles,
    selection: &FileSelection,
    vanished: &[PathBuf],
    is_missing: impl Fn(&Path) -> bool,
) -> Vec<PathBuf> {
    let relative = earlier
        .sources
        .iter()
        .filter_map(|source| source.strip_prefix(&earlier.directory).ok());
    let sources = relative.map(|path| selection.directory.join(path));
    let is_lost = |source: &PathBuf| {
        let is_used =
            selection.sources.contains(source) || *source == selection.directory.join(".env");
        is_used && is_missing(source) && vanished.iter().any(|file| file.starts_with(source))
    };
    sources.filter(is_lost).collect()
}

fn dropped(
    earlier: &ProjectFiles,
    selection: &FileSelection,
    is_missing: impl Fn(&Path) -> bool,
) -> DroppedFiles {
    let mut dropped = DroppedFiles::default();
    for entry in earlier
        .entries
        .iter()
        .filter(|entry| entry.kind == FileKind::File)
    {
        let path = selection.directory.join(&entry.path);
        if is_below(&path, &selection.skipped) {
            continue;
        }
        // The target of a link is recorded too, although no source names it.
        let was_source = is_below(&earlier.directory.join(&entry.path), &earlier.sources);
        if is_missing(&path) {
            dropped.vanished.push(path);
        } else if was_source && !selection.keeps_earlier && !is_below(&path, &selection.sources) {
            dropped.unused.push(path);
        }
    }
    dropped
}

#[cfg(test)]
mod tests {
    use sampan_volumes_backup_core::project_files::ProjectFile;

    use super::*;

    #[test]
    fn a_file_is_dropped_if_it_is_gone_or_unused_and_not_if_it_was_left_out() {
        let paths =
            |names: &str| Vec::from_iter(names.split(' ').map(|name| Path::new("/app").join(name)));
        let file = |path: &str| ProjectFile {
            path: path.into(),
            kind: FileKind::File,
            uid: 0,
            gid: 0,
            mode: 0o600,
            content: Vec::new(),
        };
        let earlier = ProjectFiles {
            directory: "/app".into(),
            sources: paths("compose.yaml prod.yaml gone.env conf left"),
            entries: [
                "compose.yaml",
                "prod.yaml",
                "gone.env",
                "conf/a",
                "conf/gone",
                "left/gone",
                "target",
            ]
            .map(file)
            .into(),
            ..ProjectFiles::default()
        };
        let selection = FileSelection {
            directory: "/app".into(),
            applied: Vec::new(),
            sources: paths("compose.yaml conf"),
            skipped: paths("left"),
            keeps_earlier: false,
        };
        let expected = DroppedFiles {
            vanished: paths("gone.env conf/gone"),
            unused: paths("prod.yaml"),
        };
        let is_missing = |path: &Path| path.to_string_lossy().contains("gone");
        assert_eq!(dropped(&earlier, &selection, is_missing), expected);
    }
}
