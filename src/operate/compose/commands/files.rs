//! Keeps a project's own files in the backups, and names those that stay out.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sampan_api::json::Json as _;
use sampan_types::keys;
use sampan_volumes_backup_commands::{self as data, Admin, FileSelection, Occasion, file_title};
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::project_files::is_below;
use sampan_volumes_backup_core::real_path::{COMPOSE_REAL_PATH, RealPath};

use super::error::Result;
use super::facts::Survey;
use super::{Session, refuse};
use crate::convert;
use crate::model::Project;
use crate::plan::{ClaimSource, Facts, Options, Plan};

const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// What backups have of a project's files, for the summary.
#[derive(Default)]
pub(super) struct SavedFiles {
    /// The titles of the files and directories that they have.
    pub(super) kept: Vec<String>,
    /// The files and bind mounts that they lack, each with the reason.
    pub(super) left_out: BTreeMap<PathBuf, String>,
}

/// The files that were read, and then the secrets and the mounts in the project's directory. `plan` has all services.
pub(super) fn select(project: &Project, plan: &Plan, options: &Options) -> FileSelection {
    let volumes = Vec::from_iter(plan.claims.iter().filter_map(|claim| match &claim.source {
        // A single file is recorded too, for the time until it has a snapshot.
        ClaimSource::Bind { path } if claim.file().is_none() => Some(path.clone()),
        _ => None,
    }));

    let is_wanted = |path: &PathBuf| {
        path.starts_with(&project.directory)
            && !is_below(path, &volumes)
            && plan
                .left_out
                .iter()
                .all(|entry| entry.path != *path || entry.is_configuration())
    };
    let secrets = project.secrets.values().chain(project.configs.values());
    let mounted = convert::host_paths(project, options)
        .into_iter()
        .map(|query| query.path);

    let mut sources = Vec::new();
    let loaded = project.files.iter().cloned();
    let applied = Vec::from_iter(loaded.chain(secrets.filter_map(|source| source.file.clone())));
    for path in applied.iter().cloned().chain(mounted.filter(is_wanted)) {
        if !sources.contains(&path) && !is_below(&path, &options.left_out) {
            sources.push(path);
        }
    }
    FileSelection {
        directory: project.directory.clone(),
        applied,
        sources,
        // What the owner has left out of a mounted directory stays out too.
        skipped: [volumes, options.left_out.clone()].concat(),
        keeps_earlier: !project.disabled.is_empty(),
    }
}

/// Has these read-only mounts planned like directories that have a claim already, which they keep from then on.
pub(super) fn include(
    facts: &mut Facts,
    project: &Project,
    options: &Options,
    included: &[PathBuf],
) -> Result<()> {
    let mounted = convert::host_paths(project, &Options::default());
    let mut refusals = Vec::new();
    for path in included {
        let shown = path.to_string_lossy();
        if !path.starts_with(&project.directory) || mounted.iter().all(|mount| mount.path != *path)
        {
            refusals.push(format!(
                "--include {shown} names no mount in the project's directory"
            ));
        } else if is_below(path, &options.left_out) {
            refusals.push(format!(
                "{shown} is left out; give --leave-out a list without it"
            ));
        } else if let Some(cluster) = &mut facts.cluster {
            cluster
                .claims
                .insert(convert::claim_of_directory(path), shown.into_owned());
        }
    }
    refuse(&refusals)
}

/// The node whose files are this machine's: the project's own, if that is among them.
pub(super) fn local_node(survey: &Survey) -> Option<&String> {
    let home = survey.options.home_node.as_ref();
    home.filter(|_| survey.is_at_home())
        .or(survey.local_nodes.first())
}

impl Session {
    /// After a move, two nodes have the project's directory. Asks before the older copy takes back what the newer one has applied.
    pub(super) async fn confirm_files(
        &self,
        survey: &Survey,
        selection: &FileSelection,
        is_dry_run: bool,
    ) -> Result<()> {
        let Some(node) = local_node(survey) else {
            return Ok(());
        };
        let outdated = data::outdated_project_files(
            &self.admin.cluster.client,
            &self.namespace,
            node,
            selection,
        )
        .await;
        let outdated = outdated.unwrap_or_else(|error| {
            self.warn(&format!(
                "cannot tell whether another node has newer files of this project: {error:#}"
            ));
            None
        });
        let Some((other, paths)) = outdated else {
            return Ok(());
        };
        let text = format!(
            "Node {other} has a newer version of {paths}, and this `up` would undo it. Copy it here first, or run `up` there."
        );
        if is_dry_run {
            self.warn(&text);
            return Ok(());
        }
        self.confirm(&format!("{text} Use this older version anyway?"))
            .await
    }

    /// A failure is named in the summary, and does not stop the app.
    pub(super) async fn save_files(
        &self,
        project: &Project,
        plan: &Plan,
        survey: &Survey,
        selection: FileSelection,
    ) -> SavedFiles {
        let mounts = plan
            .left_out
            .iter()
            .map(|entry| (entry.path.clone(), entry.reason.to_owned()));
        let mut saved = SavedFiles {
            kept: Vec::new(),
            left_out: mounts.collect(),
        };
        if selection.sources.is_empty() {
            return saved;
        }

        // The summary has these among the volumes.
        let is_volume = |path: &PathBuf| plan.claims.iter().any(|claim| claim.file() == Some(path));
        let mut sources = selection.sources.clone();
        sources.retain(|path| !is_volume(path));
        let reading = match local_node(survey) {
            Some(node) => {
                let saved = data::save_project_files(
                    &self.admin.cluster.client,
                    &self.namespace,
                    node,
                    selection,
                );
                saved
                    .await
                    .map_err(|error| format!("it cannot be saved: {error:#}"))
            }
            None => Err("this machine is no node of the cluster".to_owned()),
        };
        let reading = match reading {
            Ok(reading) => reading,
            Err(reason) => {
                saved
                    .left_out
                    .extend(sources.into_iter().map(|path| (path, reason.clone())));
                return saved;
            }
        };

        if let Some(home) = &survey.options.home_node
            && let Err(error) =
                data::delete_orphaned_files(&self.admin.cluster.client, &self.namespace, home).await
        {
            self.warn(&format!(
                "a node that has left may still read the project's files: {error:#}"
            ));
        }

        let mut kept = reading.files.sources.clone();
        let omitted = reading.omitted.iter();
        let mut omitted =
            BTreeMap::from_iter(omitted.map(|(path, reason)| (path.clone(), reason.to_string())));
        if let Some(node) = local_node(survey).filter(|_| survey.is_at_home()) {
            let client = &self.admin.cluster.client;
            let found = match data::share_file_key(client, &self.namespace, &[node]).await {
                Ok(()) => data::survey_project_files(client, node, reading.files).await,
                Err(error) => Err(error),
            };
            match found {
                Ok(coverage) => {
                    kept = coverage.covered;
                    omitted.retain(|path, _| !kept.contains(path));
                    omitted.extend(coverage.uncovered);
                }
                Err(error) => self.warn(&format!(
                    "backups may not read the project's files: {error:#}"
                )),
            }
        }

        for path in kept.iter().filter(|path| !is_volume(path)) {
            match saved.left_out.get_mut(path) {
                Some(reason) if !survey.is_at_home() => {
                    "the app mounts the copy on the project's node, which backups read once an `up` has run there"
                        .clone_into(reason)
                }
                _ => {
                    saved.left_out.remove(path);
                    saved.kept.push(file_title(&project.directory, path));
                }
            }
        }
        omitted.retain(|path, _| !is_volume(path));
        saved.left_out.extend(omitted);
        saved
    }

    /// Records where the project's bind mounts lead on this machine, if it is their node.
    pub(super) async fn record_real_paths(&self, plan: &Plan, survey: &Survey) -> Result<()> {
        let directory = plan.namespace_object.annotation(keys::COMPOSE_DIRECTORY);
        let directory = Path::new(directory.unwrap_or_default());
        for volume in Volume::list(&self.admin.cluster.client).await? {
            let is_own = volume.is_bind_mount() && volume.claim.namespace == self.namespace;
            if !is_own || !survey.local_nodes.contains(&volume.node) {
                continue;
            }
            match RealPath::observe(&volume, directory) {
                Ok(present) if RealPath::of(&volume).as_ref() == Some(&present) => {}
                Ok(present) => {
                    let text = present.annotation();
                    self.annotate(
                        "PersistentVolume",
                        &volume.name,
                        COMPOSE_REAL_PATH,
                        Some(&text),
                    )
                    .await?;
                }
                Err(error) => self.warn(&format!(
                    "cannot tell where {} leads: {error}",
                    volume.path.display()
                )),
            }
        }
        Ok(())
    }

    /// Reads the files before an update. A repository that is down or slow must not hold that up, and the record has the
    /// small ones already.
    pub(super) async fn back_up_files(&self) {
        let Admin { cluster, tasks, .. } = &self.admin;
        let backup = data::back_up_files(&cluster.client, tasks, &self.namespace, Occasion::Backup);
        let reason = match tokio::time::timeout(SNAPSHOT_TIMEOUT, backup).await {
            Ok(Ok(_)) => return,
            Ok(Err(error)) => error.to_string(),
            Err(_) => {
                self.admin.abandon().await;
                "it would take over a minute".to_owned()
            }
        };
        self.note(&format!(
            "The project's files get their snapshot with the next backup, and not now: {reason}"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::testing::planned;

    #[test]
    fn loaded_files_and_read_only_mounts_are_selected_and_volumes_are_not() {
        let (mut project, plan) = planned(
            "services:
  web:
    image: web
    volumes: [./data:/data, ./data/theme:/theme:ro, ./conf:/conf:ro, /mnt/films:/films:ro, './disks:/disks:rshared']
",
        );
        project.files = vec!["/srv/app/compose.yaml".into(), "/srv/shared.env".into()];
        let selection = select(&project, &plan, &Options::default());
        let expected = ["/srv/app/compose.yaml", "/srv/shared.env", "/srv/app/conf"];
        assert_eq!(selection.sources, expected.map(PathBuf::from));
        assert_eq!(selection.skipped, [PathBuf::from("/srv/app/data")]);
    }
}
