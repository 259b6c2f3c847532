//! Stores the record of a Compose project's own files, and has nodes restore and compare them.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{Namespace, Node, Secret};
use sampan_api::json::Json as _;
use sampan_api::link::Link;
use sampan_client::nodes::annotation;
use sampan_client::{Client, DeleteOptions, Patch, optional};
use sampan_message::{Title, Untrusted, command};
use sampan_types::backup::RECOVER_IN_USE;
use sampan_types::keys;
use sampan_volumes_backup_core::file_snapshot::{FileChoice, FileCoverage};
use sampan_volumes_backup_core::project_files::{
    ProjectFiles, RecordError, RecordLocation, grant_to_home, is_below,
};
use sampan_volumes_backup_core::task::{FileReport, SomePaths, request};
use sampan_volumes_backup_core::workloads::target;
use sampan_volumes_backup_core::{Volume, file_key};
use sampan_volumes_backup_node::project_files::read::{self, Reading};
use sampan_volumes_backup_repository::config::Config;
use sampan_volumes_backup_repository::project_files::FileStatus;
use sampan_volumes_backup_repository::{NAMESPACE, blocking};

use crate::{Dialog, Tasks};

const FIELD_MANAGER: &str = "sampan-project-files";

/// The files that `up` wants in the backups. All paths are absolute.
pub struct FileSelection {
    pub directory: PathBuf,
    /// The files whose content `up` puts into the cluster's objects.
    pub applied: Vec<PathBuf>,
    /// The most important first, in case not all fit.
    pub sources: Vec<PathBuf>,
    /// The directories that have snapshots of their own, and what the owner has left out.
    pub skipped: Vec<PathBuf>,
    /// Whether the earlier record's sources stay too, because some services are not part of this run.
    pub keeps_earlier: bool,
}

/// What the nodes have done with a project's files.
#[derive(Default)]
pub(crate) struct FileRestore {
    /// How many nodes were asked.
    pub(crate) nodes: usize,
    /// Empty if no file was missing.
    pub(crate) lines: Vec<String>,
    pub(crate) errors: Vec<String>,
}

/// Records the files of this machine, which is `node`, and has the cluster backed up if they have changed.
pub async fn save_project_files(
    client: &Client,
    project: &str,
    node: &str,
    mut selection: FileSelection,
) -> anyhow::Result<Reading> {
    let location = RecordLocation::of(project, node);
    let earlier = match ProjectFiles::load(client, &location.name).await {
        Err(RecordError::Api(error)) => return Err(error.into()),
        // The files themselves are here, so a record that cannot be read is no loss.
        loaded => loaded.unwrap_or_default(),
    };
    if let Some(earlier) = earlier.as_ref().filter(|_| selection.keeps_earlier) {
        let is_other = |source: &&PathBuf| {
            source.starts_with(&selection.directory)
                && !selection.sources.contains(source)
                && !is_below(source, &selection.skipped)
        };
        let others = Vec::from_iter(earlier.sources.iter().filter(is_other).cloned());
        selection.sources.extend(others);
    }

    let name = project.to_owned();
    let reading = blocking(move || {
        Ok(read::record(
            &name,
            &selection.directory,
            &selection.sources,
            &selection.skipped,
        )?)
    });
    let reading = reading.await?;
    // Always, since an interrupted run may have left only the Secret.
    store_files(client, &location, &reading.files).await?;
    if earlier.as_ref() != Some(&reading.files) && Config::load(client).await?.policy().is_some() {
        // This makes their snapshot due.
        Config::write(client, FileStatus::change(project, None)).await?;
        Config::request_backup(client).await?;
    }
    Ok(reading)
}

/// What the backups on this machine, which is `node`, will have of the paths of its record.
pub async fn survey_project_files(
    client: &Client,
    node: &str,
    record: ProjectFiles,
) -> anyhow::Result<FileCoverage> {
    let node: Node = client.get(None, node).await?;
    let is_metered = sampan_client::site::location(&node).link == Link::Metered;
    blocking(move || sampan_volumes_backup_node::project_files::survey(record, is_metered)).await
}

/// The files that `up` is about to apply from this machine, which is `node`, although an `up` on another node has since
/// applied other versions. Also returns that node.
pub async fn outdated_project_files(
    client: &Client,
    project: &str,
    node: &str,
    selection: &FileSelection,
) -> anyhow::Result<Option<(String, SomePaths)>> {
    let locations = RecordLocation::list(client, Some(project)).await?;
    if locations.len() < 2 {
        return Ok(None);
    }
    let mut records = Vec::new();
    for location in locations {
        let secret: Secret = client.get(Some(NAMESPACE), &location.name).await?;
        let revision = secret
            .metadata
            .resource_version
            .as_deref()
            .unwrap_or_default();
        records.push((
            revision.parse::<u64>()?,
            location.node,
            ProjectFiles::parse(secret)?,
        ));
    }
    records.sort_by_key(|(revision, ..)| *revision);
    let own = records.iter().find(|(_, owner, _)| owner == node);
    let Some(((.., own), (_, other, latest))) = own.zip(records.last()) else {
        return Ok(None);
    };

    let (directory, applied) = (selection.directory.clone(), selection.applied.clone());
    let present = blocking(move || Ok(read::record("", &directory, &applied, &[])?)).await?;
    let outdated = SomePaths::of(present.files.outdated(own, latest));
    Ok((!outdated.is_empty()).then(|| (other.clone(), outdated)))
}

pub(crate) async fn store_files(
    client: &Client,
    location: &RecordLocation,
    files: &ProjectFiles,
) -> anyhow::Result<()> {
    let namespace: Namespace = client.get(None, &files.project).await?;
    let client = client.with_field_manager(FIELD_MANAGER);
    for object in location.objects(files, &namespace.metadata.uid.unwrap_or_default()) {
        let target = target(object.text("kind"), NAMESPACE, Some(&location.name))?;
        client.patch_raw(&target, &Patch::Apply(object)).await?;
    }
    Ok(())
}

/// Creates the key of the project's files if it has none, and lets only these nodes read it.
pub async fn share_file_key(client: &Client, project: &str, nodes: &[&str]) -> anyhow::Result<()> {
    match client.create(&file_key::generate(project)).await {
        Err(error) if error.is_already_exists() => {}
        Err(error) => return Err(error.into()),
        // Only the cluster's backup has it.
        Ok(_) if Config::load(client).await?.policy().is_some() => {
            Config::request_backup(client).await?;
        }
        Ok(_) => {}
    }

    let namespace: Namespace = client.get(None, project).await?;
    let client = client.with_field_manager(FIELD_MANAGER);
    for object in file_key::access(project, &namespace.metadata.uid.unwrap_or_default(), nodes) {
        let target = target(object.text("kind"), NAMESPACE, Some(object.name()))?;
        client.patch_raw(&target, &Patch::Apply(object)).await?;
    }
    Ok(())
}

/// Deletes the project's records on nodes that have left the cluster, which a later machine of that name could read.
/// That of its `home` stays, for the machine that replaces it.
pub async fn delete_orphaned_files(
    client: &Client,
    project: &str,
    home: &str,
) -> anyhow::Result<()> {
    let mut records = RecordLocation::list(client, Some(project)).await?;
    records.retain(|record| record.node != home);
    for record in records {
        if client.get_opt::<Node>(None, &record.node).await?.is_none() {
            delete_files(client, &record).await?;
        }
    }
    Ok(())
}

pub(crate) async fn delete_files(client: &Client, location: &RecordLocation) -> anyhow::Result<()> {
    for kind in ["RoleBinding", "Role", "Secret"] {
        let target = target(kind, NAMESPACE, Some(&location.name))?;
        optional(client.delete_raw(&target, &DeleteOptions::default()).await)?;
    }
    Ok(())
}

/// Writes the project's missing files on its node, or else on each node that has had them. One that fails does not stop the others.
pub(crate) async fn restore_project_files(
    client: &Client,
    tasks: &Tasks,
    dialog: &Dialog,
    project: &str,
    is_only_at_home: bool,
    choice: &FileChoice,
) -> anyhow::Result<FileRestore> {
    let mut records = RecordLocation::list(client, Some(project)).await?;
    if !records.is_empty() {
        grant_to_home(client, project).await?;
    }
    if is_only_at_home && !records.is_empty() {
        // The owner may have cleared the node that the project has left.
        let namespace: Namespace = client.get(None, project).await?;
        records.retain(|record| {
            annotation(&namespace.metadata, keys::COMPOSE_HOME_NODE) == Some(&record.node)
        });
    }
    let mut restore = FileRestore {
        nodes: records.len(),
        ..FileRestore::default()
    };
    for record in &records {
        match restore_files_on(client, tasks, dialog, record, choice).await {
            Ok(mut report) => {
                // The restore of those volumes is under way, and reports by itself.
                report.awaits_volumes &= !is_only_at_home;
                restore.lines.extend(report.describe_restore(&record.node));
            }
            Err(error) => restore.errors.push(format!(
                "cannot restore the project's own files on node {}: {error:#}",
                record.node
            )),
        }
    }
    Ok(restore)
}

/// Like [`restore_project_files`] on the project's node, beside other work that must go on. Returns the failures.
pub(crate) async fn restore_and_note_files(
    client: &Client,
    tasks: &Tasks,
    dialog: &Dialog,
    project: &str,
    choice: &FileChoice,
) -> Vec<String> {
    match restore_project_files(client, tasks, dialog, project, true, choice).await {
        Ok(restore) => {
            for line in &restore.lines {
                dialog.note(line);
            }
            restore.errors
        }
        Err(error) => vec![format!("cannot restore the project's own files: {error:#}")],
    }
}

pub(crate) async fn restore_files_on(
    client: &Client,
    tasks: &Tasks,
    dialog: &Dialog,
    record: &RecordLocation,
    choice: &FileChoice,
) -> anyhow::Result<FileReport> {
    let mut volumes = Volume::list(client).await?;
    let mut saved_files = volumes.clone();
    saved_files.retain(|volume| volume.is_file() && volume.status().expects_snapshot());
    volumes.retain(|volume| {
        volume.node == record.node
            && volume.is_static
            && volume
                .recovery()
                .is_some_and(|state| state != RECOVER_IN_USE)
    });
    let action = request::RestoreFiles {
        record: record.name.clone(),
        unrestored: volumes.into_iter().map(|volume| volume.path).collect(),
        choice: choice.clone(),
    };
    let outcome = tasks.run(&record.node, action).await?;
    let report = outcome.files.context("the node has sent no report")?;
    if let Some(aside) = &outcome.replaced {
        dialog.note(&format!(
            "Set aside on node {}, in {}: {}.",
            record.node,
            Untrusted::new(&aside.to_string_lossy()),
            report.set_aside
        ));
    }
    if let Some(at) = choice.at.filter(|_| report.lacks_snapshot) {
        dialog.note(&format!(
            "The project's own files stay as they are, because they have no snapshot from before {at:.0}."
        ));
    }

    for volume in saved_files
        .iter()
        .filter(|volume| report.written.first.contains(&volume.path))
    {
        dialog.note(&format!(
            "warning: {} is as the last `up` saw it; `{}` brings back its last snapshot",
            volume.path.display(),
            command!(
                "sampan volume restore {} -n {}",
                Title::of(&volume.claim.namespace, &volume.claim.name),
                volume.claim.namespace
            )
        ));
    }
    Ok(report)
}

/// Compares the files on the record's node with it, apart from those at or below the `ignored` paths.
pub(crate) async fn compare_files(
    tasks: &Tasks,
    record: &RecordLocation,
    ignored: &[PathBuf],
) -> anyhow::Result<FileReport> {
    let action = request::CompareFiles {
        record: record.name.clone(),
        ignored: ignored.to_vec(),
    };
    let outcome = tasks.run(&record.node, action).await?;
    outcome.files.context("the node has sent no report")
}

/// A path as the owner would type it in the project's directory.
pub fn file_title(directory: &Path, path: &Path) -> String {
    match path.strip_prefix(directory) {
        Ok(relative) => Path::new(".").join(relative).display().to_string(),
        Err(_) => path.display().to_string(),
    }
}
