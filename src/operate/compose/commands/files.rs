//! Keeps a project's own files in the backups, and names those that stay out.

use std::collections::BTreeMap;
use std::path::PathBuf;

use sampan_volumes_backup_commands::{self as data, FileSelection, file_title};
use sampan_volumes_backup_core::project_files::is_below;

use super::Session;
use super::error::Result;
use super::facts::Survey;
use crate::convert;
use crate::model::Project;
use crate::plan::{ClaimSource, Options, Plan};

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

        for path in reading.files.sources.iter().filter(|path| !is_volume(path)) {
            match saved.left_out.get_mut(path) {
                Some(reason) if !survey.is_at_home() => {
                    "the app mounts the copy on the project's node, whose changes only an `up` there saves"
                        .clone_into(reason)
                }
                _ => {
                    saved.left_out.remove(path);
                    saved.kept.push(file_title(&project.directory, path));
                }
            }
        }
        let omitted = reading
            .omitted
            .into_iter()
            .filter(|(path, _)| !is_volume(path));
        saved
            .left_out
            .extend(omitted.map(|(path, omission)| (path, omission.to_string())));
        saved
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
