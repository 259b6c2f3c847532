//! Carries a project's own files and read-only mounts to the destination by a snapshot.

use anyhow::Context as _;
use k8s_openapi::api::core::v1::Node;
use sampan_client::Client;
use sampan_types::release;
use sampan_volumes_backup_core::file_snapshot::{FileChoice, FileCoverage, SINCE};
use sampan_volumes_backup_core::project_files::ProjectFiles;
use sampan_volumes_backup_repository::config::Config;

use super::Journey;
use crate::parts::file_backups::{FileBackupError, Occasion, back_up_files};
use crate::parts::project_files::restore_files_on;
use crate::{Admin, Tasks};

/// What a snapshot can carry from `home`. `None` if there is to be none, and the record moves alone.
pub(super) async fn survey(
    client: &Client,
    tasks: &Tasks,
    record: &ProjectFiles,
    home: &str,
    to: &str,
) -> anyhow::Result<Option<FileCoverage>> {
    let mut coverage = None;
    if tasks.is_alive(home).await? {
        match back_up_files(client, tasks, &record.project, Occasion::Survey).await {
            // Such a node has taken no snapshots, and its record is compared instead.
            Err(FileBackupError::OlderNode(_)) => {}
            found => coverage = found?,
        }
    } else {
        let last = Config::load(client).await?.file_status(&record.project);
        // Otherwise each path has to come from the last snapshot that has it, or from the record.
        let is_whole = |last: &FileCoverage| {
            !last.snapshot.is_empty() && !last.uncovered.keys().any(|path| record.covers(path))
        };
        coverage = last.coverage.filter(is_whole);
    }
    if coverage.is_some() {
        release::require(&client.get::<Node>(None, to).await?, SINCE)?;
    }
    Ok(coverage)
}

/// Takes the snapshot, and returns its ID. A move that has exchanged data, or whose old node is dead, uses the last one.
pub(super) async fn snapshot(
    admin: &Admin,
    journey: &Journey<'_>,
) -> anyhow::Result<Option<String>> {
    let is_dead = journey
        .home
        .as_ref()
        .is_some_and(|home| journey.dead.contains(home));
    let Some(planned) = journey
        .coverage
        .as_ref()
        .filter(|_| !is_dead && !journey.is_resumed)
    else {
        return Ok(None);
    };
    let project = &journey.app.app.namespace;
    let taken = back_up_files(
        &admin.cluster.client,
        &admin.tasks,
        project,
        Occasion::Departure,
    );
    let taken = taken
        .await
        .context("cannot back up the project's own files")?;
    let taken = taken.context("backups were turned off meanwhile")?;
    for (path, reason) in &taken.uncovered {
        anyhow::ensure!(
            !planned.covered.contains(path),
            "the snapshot of the project's files lacks {}, because {}",
            path.display(),
            sampan_message::Untrusted::from_node(reason)
        );
    }
    Ok(Some(taken.snapshot).filter(|id| !id.is_empty()))
}

/// Writes the files on the destination, if that has a record of them.
pub(super) async fn restore(
    admin: &Admin,
    journey: &Journey<'_>,
    snapshot: Option<String>,
) -> anyhow::Result<()> {
    let (client, location) = (&admin.cluster.client, journey.record_on(journey.to));
    let record = ProjectFiles::load(client, &location.name).await?;
    if record.is_none() && journey.files.is_none() {
        return Ok(());
    }

    let mut choice = FileChoice::default();
    if let Some(moving) = journey
        .files
        .as_ref()
        .filter(|_| journey.coverage.is_some())
    {
        // The destination's record has its own version of the files that it keeps.
        let own = record.iter().flat_map(|record| &record.entries);
        let adopted = own.filter(|entry| !moving.entries.contains(entry));
        choice = FileChoice {
            snapshot,
            replaces: true,
            kept: Vec::from_iter(adopted.map(|entry| moving.directory.join(&entry.path))),
            at: None,
        };
    }
    let report = restore_files_on(client, &admin.tasks, &admin.dialog, &location, &choice).await?;
    anyhow::ensure!(
        report.conflicts.is_empty() && !report.awaits_volumes,
        report.describe_restore(journey.to).join(" ")
    );
    Ok(())
}
