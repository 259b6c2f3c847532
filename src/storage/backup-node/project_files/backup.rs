//! Takes a snapshot of a project's own files and read-only mounts, unless the last one has the same.

use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use k8s_openapi::jiff::Timestamp;
use sampan_types::backup::Consistency;
use sampan_util::disk;
use sampan_volumes_backup_core::file_snapshot::{self, FileCoverage};
use sampan_volumes_backup_core::plan::history;
use sampan_volumes_backup_core::project_files::ProjectFiles;
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_repository::restic::{Call, Restic};

use super::read::{self, Content, Omission, Reading};
use super::write;
use crate::stage::entry::unless_gone;
use sampan_volumes_backup_repository::project_files::archive::{self, CHUNKS, INDEX, Index};
use sampan_volumes_backup_repository::project_files::chunks::ChunkCipher;

/// The repository, as one project's node uses it for that project's files.
pub(super) struct FileStore {
    pub(super) restic: Restic,
    pub(super) cipher: ChunkCipher,
    /// Holds an upload or a download. Tasks run one at a time, so what a crash has left there is removed by the next.
    pub(super) work: PathBuf,
}

/// What a snapshot is to have.
pub(super) struct Scope {
    pub(super) record: ProjectFiles,
    /// The single files that have snapshots of their own.
    pub(super) volumes: Vec<PathBuf>,
    pub(super) skips_directories: bool,
}

impl Scope {
    /// Blocking.
    fn read(&self, sources: &[PathBuf], content: Content<'_>) -> io::Result<Reading> {
        let record = &self.record;
        let skipped = [&record.skipped[..], &self.volumes].concat();
        read::with_content(
            &record.project,
            &record.directory,
            sources,
            &skipped,
            content,
        )
    }

    /// What is covered, judged without reading a file. Blocking.
    pub(super) fn survey(&self) -> anyhow::Result<FileCoverage> {
        write::locate(&self.record)?;
        let mut coverage = FileCoverage::default();
        let mut sources = Vec::new();
        for path in self.record.requested() {
            let omission = match disk::metadata(path) {
                _ if self.volumes.contains(path) => continue,
                _ if !path.starts_with(&self.record.directory) => Omission::Outside,
                Ok(None) => Omission::Missing,
                Ok(Some(found)) if found.is_dir() && self.skips_directories => Omission::Metered,
                // The reading names any other error.
                _ => {
                    sources.push(path.clone());
                    continue;
                }
            };
            coverage
                .uncovered
                .insert(path.clone(), omission.to_string());
        }
        if !sources.is_empty() {
            note(&mut coverage, &self.read(&sources, Content::SizeOnly)?);
        }
        Ok(coverage)
    }
}

fn note(coverage: &mut FileCoverage, reading: &Reading) {
    coverage.covered.clone_from(&reading.files.sources);
    for (path, omission) in &reading.omitted {
        coverage
            .uncovered
            .insert(path.clone(), omission.to_string());
    }
}

impl FileStore {
    /// Those of the project's snapshots in `all` that this cluster and this key can use.
    pub(super) fn usable(&self, mut all: Vec<Snapshot>, project: &str) -> Vec<Snapshot> {
        all.retain(|snapshot| {
            snapshot.host == file_snapshot::host(project)
                && snapshot.static_uid == self.cipher.fingerprint
                && !snapshot.is_foreign(&self.restic.repository.cluster)
        });
        all
    }

    /// Runs `job` with an empty work directory, and removes that again.
    pub(super) fn with_work<T>(
        &self,
        job: impl FnOnce() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        unless_gone(fs::remove_dir_all(&self.work))?;
        disk::create_dir(&self.work, disk::PRIVATE_DIRECTORY)?;
        let result = job();
        let removed = fs::remove_dir_all(&self.work);
        result.and_then(|value| Ok(removed.map(|()| value)?))
    }

    /// `revision` is one of the datastore from after the task was posted. Blocking.
    pub(super) fn back_up(
        &self,
        scope: &Scope,
        node: &str,
        revision: u64,
    ) -> anyhow::Result<FileCoverage> {
        let mut coverage = scope.survey()?;
        if coverage.covered.is_empty() {
            return Ok(coverage);
        }
        let project = &scope.record.project;
        let cluster = &self.restic.repository.cluster;
        let earlier = self.usable(self.restic.list()?.project_files, project);

        // This pass writes nothing, which spares the disk when nothing has changed.
        let (run, bytes) = self.pack(scope, &mut coverage, None)?;
        let is_current = |last: &&Snapshot| last.run == run && last.is_owned_by(cluster);
        if let Some(last) = earlier.last().filter(is_current) {
            coverage.snapshot.clone_from(&last.id);
            return Ok(coverage);
        }

        self.with_work(|| {
            self.restic.reserve.check_temporary(&self.work, bytes)?;
            for name in [CHUNKS, INDEX] {
                disk::create_dir(&self.work.join(name), disk::PRIVATE_DIRECTORY)?;
            }
            let time = Timestamp::now();
            let (run, bytes) = self.pack(scope, &mut coverage, Some(&self.work))?;
            coverage.snapshot = self.upload(&Snapshot {
                host: file_snapshot::host(project),
                volume: file_snapshot::volume_name(project),
                // Retention goes by this, so the snapshots of a new key never displace the earlier ones.
                static_uid: self.cipher.fingerprint.clone(),
                node: node.to_owned(),
                consistency: Consistency::Stopped,
                cluster: cluster.clone(),
                order: history::next(&earlier, cluster, revision),
                time,
                run,
                bytes,
                ..Snapshot::default()
            })?;
            Ok(coverage)
        })
    }

    /// Reads the covered paths, into the `stage` if there is one. Returns the name of their index, and their size.
    fn pack(
        &self,
        scope: &Scope,
        coverage: &mut FileCoverage,
        stage: Option<&Path>,
    ) -> anyhow::Result<(String, u64)> {
        let chunks = stage.map(|stage| stage.join(CHUNKS));
        let split = |input: &mut dyn Read| {
            if self.restic.control.is_cancelled() {
                return Ok((Vec::new(), 0));
            }
            self.cipher.split(input, chunks.as_deref())
        };
        let reading = scope.read(&coverage.covered, Content::Chunks(&split))?;
        anyhow::ensure!(!self.restic.control.is_cancelled(), "cancelled");
        // The survey has found these to fit, so the stage's disk may be what has failed.
        for (path, omission) in &reading.omitted {
            if let Omission::Unreadable(error) = omission {
                anyhow::bail!("cannot copy {}: {error}", path.display());
            }
        }
        note(coverage, &reading);

        let index = Index {
            record: archive::digest(&scope.record),
            files: reading.files,
        };
        Ok((index.seal(&self.cipher, stage)?, reading.bytes as u64))
    }

    /// Returns the snapshot's ID.
    fn upload(&self, snapshot: &Snapshot) -> anyhow::Result<String> {
        let control = &self.restic.control;
        control.begin("uploading the project's files", snapshot.bytes);
        let [host, tags] = snapshot.arguments();
        self.restic.call(&Call {
            arguments: &["backup", "--json", "--force", &host, &tags, INDEX, CHUNKS],
            directory: Some(&self.work),
            writes_to: self.restic.shared_disk(&self.work),
            ..Call::default()
        })?;

        // restic 0.14 prints only the start of the ID.
        let listed = self.restic.list()?.project_files.into_iter().rev();
        let mut own =
            listed.filter(|other| other.run == snapshot.run && other.host == snapshot.host);
        let stored = own.next().map(|stored| stored.id);
        stored.ok_or_else(|| anyhow::anyhow!("the repository does not list the new snapshot"))
    }
}
