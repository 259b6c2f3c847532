//! Writes a project's files from its snapshots, and from its record where that is newer or has the only copy.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;

use anyhow::Context as _;
use sampan_util::disk;
use sampan_volumes_backup_core::file_snapshot::FileChoice;
use sampan_volumes_backup_core::project_files::{FileKind, ProjectFile, ProjectFiles, is_below};
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_repository::restic::Call;

use super::backup::FileStore;
use super::read::{self, Content};
use super::write::{self, RestoredFiles};
use crate::static_volume::content::holds_files;
use sampan_volumes_backup_repository::project_files::archive::{self, CHUNKS, INDEX, Index};

/// The restore of one project's files. All of it blocks.
pub(super) struct FileRestorer<'a> {
    pub(super) store: &'a FileStore,
    pub(super) record: &'a ProjectFiles,
    pub(super) choice: &'a FileChoice,
    /// The directories of the volumes that still wait for their snapshots.
    pub(super) unrestored: &'a [PathBuf],
}

impl FileRestorer<'_> {
    pub(super) fn run(&self) -> anyhow::Result<RestoredFiles> {
        write::locate(self.record)?;
        let listing = self.store.restic.list()?;
        if self.choice.at.is_none() && self.choice.snapshot.is_none() {
            listing.check_project_files(&self.record.project)?;
        }
        let all = self
            .store
            .usable(listing.project_files, &self.record.project);
        let candidates = self.choice.candidates(&all);
        anyhow::ensure!(
            self.choice.snapshot.is_none() || !candidates.is_empty(),
            "the repository lacks the snapshot of the project's files"
        );
        match candidates.first() {
            Some(snapshot) if self.choice.replaces => Ok(RestoredFiles {
                is_exact: true,
                ..self.store.with_work(|| self.replace(snapshot))?
            }),
            _ => self.fill(&candidates),
        }
    }

    /// Writes what is missing. A path that has vanished before the newest snapshot comes from the last one that has it.
    fn fill(&self, newest_first: &[&Snapshot]) -> anyhow::Result<RestoredFiles> {
        let record = self.record;
        let digest = archive::digest(record);
        let mut restored = RestoredFiles::default();
        let mut pending = Vec::from_iter(record.requested().cloned());
        pending.retain(|path| path.starts_with(&record.directory));
        let mut from_record = record.sources.clone();

        for snapshot in newest_first {
            if pending.is_empty() {
                break;
            }
            self.store.with_work(|| {
                let index = self.index(snapshot)?;
                if index.record != digest {
                    // An `up` has recorded these since.
                    pending.retain(|path| !record.sources.contains(path));
                }
                let mut found = pending.clone();
                found.retain(|path| index.files.sources.contains(path));
                let files = archive::select(&index.files, &found);
                restored.add(self.write(snapshot, &files, &Cell::new(false))?);

                found.retain(|path| archive::has_content(&files, path));
                from_record.retain(|path| !found.contains(path));
                pending.retain(|path| !found.contains(path) && !files.skipped.contains(path));
                Ok(())
            })?;
            pending.retain(|path| matches!(holds_files(path), Ok(false)));
        }

        let rest = archive::select(record, &from_record);
        restored.add(write::missing(&rest, self.unrestored)?);
        Ok(restored)
    }

    /// Makes the snapshot's paths equal to it.
    fn replace(&self, snapshot: &Snapshot) -> anyhow::Result<RestoredFiles> {
        let mut files = self.index(snapshot)?.files;
        if self.choice.at.is_none() {
            // This is a move. Another node has written the snapshot, which must not add paths.
            let mut sources = files.sources.clone();
            sources.retain(|path| self.record.requested().any(|requested| requested == path));
            files = archive::select(&files, &sources);
        }
        // These have become volumes, or were left out, since.
        let mut kept = self.record.skipped.clone();
        kept.retain(|path| !files.skipped.contains(path));
        kept.extend_from_slice(&self.choice.kept);
        files.leave_out(&kept);

        let differing = self.differing(&files, &kept)?;
        let is_downloaded = Cell::new(false);
        if differing.is_empty() {
            return self.write(snapshot, &files, &is_downloaded);
        }
        // Nothing leaves its place until its replacement is known to be whole.
        self.download(snapshot, CHUNKS)?;
        is_downloaded.set(true);
        let chunks = self.store.work.join(CHUNKS);
        for entry in files
            .entries
            .iter()
            .filter(|entry| entry.kind == FileKind::File)
        {
            self.store
                .cipher
                .join(&entry.content, &chunks, &mut io::sink())?;
        }

        let aside = write::set_aside(&files, &differing)?;
        let written = self.write(snapshot, &files, &is_downloaded);
        let mut restored =
            written.with_context(|| format!("the earlier files are in {}", aside.display()))?;
        restored.set_aside =
            Vec::from_iter(differing.iter().map(|path| files.directory.join(path)));
        restored.aside = Some(aside);
        Ok(restored)
    }

    /// The relative paths of the files and links below the sources that `wanted` lacks, or has in another version.
    fn differing(&self, wanted: &ProjectFiles, kept: &[PathBuf]) -> anyhow::Result<Vec<PathBuf>> {
        if !disk::exists(&wanted.directory)? {
            return Ok(Vec::new());
        }
        let split = |input: &mut dyn Read| self.store.cipher.split(input, None);
        let present = read::with_content(
            &wanted.project,
            &wanted.directory,
            &wanted.sources,
            &wanted.skipped,
            Content::Chunks(&split),
        )?;
        for (path, omission) in &present.omitted {
            anyhow::ensure!(
                matches!(omission, read::Omission::Missing),
                "cannot compare {} with its snapshot, because {omission}; move it away first",
                path.display()
            );
        }

        let by_path = BTreeMap::from_iter(wanted.entries.iter().map(|entry| (&entry.path, entry)));
        let differs = |found: &ProjectFile| {
            let path = wanted.directory.join(&found.path);
            found.kind != FileKind::Directory
                && !is_below(&path, kept)
                && !is_below(&path, self.unrestored)
                && by_path
                    .get(&found.path)
                    .is_none_or(|entry| entry.kind != found.kind || entry.content != found.content)
        };
        let entries = present.files.entries.into_iter();
        Ok(entries.filter(differs).map(|entry| entry.path).collect())
    }

    /// Writes the missing ones of a snapshot's files. The first of them starts the download.
    fn write(
        &self,
        snapshot: &Snapshot,
        files: &ProjectFiles,
        is_downloaded: &Cell<bool>,
    ) -> anyhow::Result<RestoredFiles> {
        let chunks = self.store.work.join(CHUNKS);
        let fill = |entry: &ProjectFile, output: &mut File| {
            if !is_downloaded.replace(true) {
                self.download(snapshot, CHUNKS)
                    .map_err(|error| io::Error::other(format!("{error:#}")))?;
            }
            self.store.cipher.join(&entry.content, &chunks, output)
        };
        Ok(write::missing_from(files, self.unrestored, &fill)?)
    }

    fn index(&self, snapshot: &Snapshot) -> anyhow::Result<Index> {
        self.download(snapshot, INDEX)?;
        let mut index = Index::open(&self.store.cipher, &self.store.work)
            .with_context(|| format!("cannot read snapshot {}", snapshot.short_id()))?;
        index.relocate(self.record);
        Ok(index)
    }

    /// Downloads one directory of a snapshot into the work directory.
    fn download(&self, snapshot: &Snapshot, part: &str) -> anyhow::Result<()> {
        let FileStore { restic, work, .. } = self.store;
        let include = format!("--include=/{part}");
        restic.call(&Call {
            arguments: &["restore", "--no-lock", "--target=.", &include, &snapshot.id],
            directory: Some(work),
            writes_to: Some(work),
            is_long: true,
            ..Call::default()
        })?;
        Ok(())
    }
}
