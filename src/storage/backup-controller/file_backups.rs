//! Has each Compose project's own files read on the cluster's schedule, and before each backup of one of its volumes.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use k8s_openapi::api::rbac::v1::RoleBinding;
use sampan_client::nodes::{self, is_ready};
use sampan_client::runtime::{self, Plan, Step, WriteMode};
use sampan_client::{Error, ListParams, ObjectKey, Reconciler};
use sampan_types::backup::Status;
use sampan_types::{keys, release};
use sampan_volumes_backup_core::file_snapshot::{FileBackup, SINCE};
use sampan_volumes_backup_core::project_files::{NAME_PREFIX, RecordLocation};
use sampan_volumes_backup_core::schedule::{Calendar, Frequency};
use sampan_volumes_backup_core::task::{self, Action, Outcome, Task};
use sampan_volumes_backup_core::{Volume, file_key, outage};
use sampan_volumes_backup_repository::NAMESPACE;
use sampan_volumes_backup_repository::config::Config;
use sampan_volumes_backup_repository::project_files::FileStatus;
use serde_json::json;

use crate::project_files;
use crate::tasks::{Observed, RECHECK, plan, sleep_until};
use crate::timeouts::{end_of, ending, max_age};

/// The scheduled backups of files that nodes have, each with its node, its ID and its project.
fn posted(seen: &Observed) -> Vec<(&Arc<Node>, String, Task, String)> {
    let mut all = Vec::new();
    for node in &seen.nodes {
        for (id, task) in task::tasks(node) {
            if let Action::BackUpFiles(request) = &task.action
                && task.is_background
            {
                let project = request.project.clone();
                all.push((node, id, task, project));
            }
        }
    }
    all
}

fn set_status(config: &Config, project: &str, status: Option<&FileStatus>) -> Step {
    let change = json!({"data": FileStatus::change(project, status)});
    let key = ObjectKey::of(&config.0.metadata);
    runtime::Action::write::<ConfigMap>(&key, WriteMode::Merge, change).into()
}

/// Records the results. The planner of the volumes removes the tasks that have ended. Pure.
pub(super) fn results(seen: &Observed, config: &Config) -> Vec<Plan> {
    let result = |(node, id, task, project): (&Arc<Node>, String, Task, String)| {
        let max_age = max_age(&task, seen.leading_for, seen.since_jump);
        let outcome = ending(node, &seen.nodes, &id, &task, seen.now, max_age)?;
        let ended = end_of(task.created, seen.now, max_age);
        let status = config.file_status(&project).after(&outcome.read(), ended);
        Some(plan([set_status(config, &project, Some(&status))]))
    };
    posted(seen).into_iter().filter_map(result).collect()
}

/// Why the last backups have failed.
pub(super) fn failures(config: &Config) -> impl Iterator<Item = String> {
    config.projects().filter_map(|project| {
        let error = config.file_status(project).status.error?;
        Some(format!(
            "cannot back up the files of project {project}: {error}"
        ))
    })
}

/// Whether the files were not read since the last backup of a volume whose next one starts now. Pure.
fn lags_behind(files: &Status, volume: &Volume) -> bool {
    let status = volume.status();
    let created = volume.object.metadata.creation_timestamp.as_ref();
    // A volume that keeps failing must not have them read every ten minutes.
    status.failures == 0 && files.last_attempt <= status.last_attempt.or(created.map(|time| time.0))
}

/// The backups that are due. They are posted before those of the `due` volumes, so that the time of a volume's snapshot
/// also finds the files.
pub(super) async fn plans(
    api: &Reconciler,
    seen: &Observed,
    config: &Config,
    calendar: &Calendar,
    due: &[&Volume],
) -> Vec<Plan> {
    let projects = recorded_projects(api, seen.now).await;
    let removed = config
        .projects()
        .filter(|name| !projects.contains_key(*name));
    let mut plans = Vec::from_iter(removed.map(|name| plan([set_status(config, name, None)])));

    let posted = posted(seen);
    let unrestored = project_files::pending(config);
    for (project, created) in &projects {
        let is_unrestored = |(name, _): &(&str, &str)| {
            sampan_volumes_backup_core::project_files::is_record_of(project, name)
        };
        if posted.iter().any(|(.., other)| other == project) || unrestored.iter().any(is_unrestored)
        {
            continue;
        }
        let files = config.file_status(project);
        let time = calendar.due(Frequency::OnSchedule, &files.status, *created, seen.now);
        let mut own = due
            .iter()
            .filter(|volume| volume.claim.namespace == *project);
        if time > seen.now && !own.any(|volume| lags_behind(&files.status, volume)) {
            api.again_after(sleep_until(time, seen.now));
            continue;
        }
        api.again_after(RECHECK);
        // One project's failure must hold up neither the others nor the volumes.
        let started = start(api, seen, config, project).await;
        plans.push(plan(started.unwrap_or_else(|error| {
            let failed = files.after(&Outcome::failed(error.to_string()), seen.now);
            Some(set_status(config, project, Some(&failed)))
        })));
    }
    plans
}

/// `None` unless it is the RoleBinding of a record.
fn project_of(binding: &RoleBinding) -> Option<String> {
    let labels = binding.metadata.labels.as_ref()?;
    labels.get(keys::COMPOSE_FILES_OF).cloned()
}

/// The projects that have a record of their files, each with the time of its first.
async fn recorded_projects(api: &Reconciler, now: Timestamp) -> BTreeMap<String, Timestamp> {
    let is_record = |binding: &RoleBinding| project_of(binding).is_some();
    let bindings = api
        .follow_with(Some(NAMESPACE), ListParams::default(), is_record)
        .await;

    let mut projects = BTreeMap::new();
    for binding in bindings.named(Some(NAMESPACE), NAME_PREFIX) {
        let created = binding.metadata.creation_timestamp.as_ref();
        let created = created.map_or(now, |time| time.0);
        if let Some(project) = project_of(&binding) {
            let first = projects.entry(project).or_insert(created);
            *first = created.min(*first);
        }
    }
    projects
}

/// Posts the task, or records why there is none. `None` while the node's site is cut off.
async fn start(
    api: &Reconciler,
    seen: &Observed,
    config: &Config,
    project: &str,
) -> Result<Option<Step>, Error> {
    let skip = |status: FileStatus| Ok(Some(set_status(config, project, Some(&status))));
    let Some(record) = RecordLocation::at_home(&api.client, project).await? else {
        return skip(FileStatus::without_record(seen.now));
    };
    let mut all = seen.nodes.iter();
    let node = all.find(|node| nodes::name(node) == record.node);
    if node.is_some_and(|node| outage::is_cut_off(node, &seen.nodes, seen.now)) {
        return Ok(None);
    }
    let Some(node) = node.filter(|node| is_ready(node)) else {
        let outcome = Outcome::failed(format!("node {} is not ready", record.node));
        return skip(config.file_status(project).after(&outcome, seen.now));
    };
    if let Err(lack) = release::require(node, SINCE) {
        return skip(FileStatus::skipped(seen.now, lack.to_string()));
    }

    if file_key::provide(&api.client, &record).await? {
        Config::request_backup(&api.client).await?;
    }
    let request = FileBackup::new(project, &seen.volumes);
    Ok(Some(seen.post(&record.node, Action::BackUpFiles(request))))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use k8s_openapi::api::core::v1::PersistentVolume;

    use super::*;

    #[test]
    fn files_are_read_once_for_each_round_of_a_projects_volumes() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let failed = Status::default().failed(at(20), "full".to_owned());
        for (files, of_volume, expected) in [
            (Status::default(), Status::default(), true),
            (Status::succeeded(at(10)), Status::succeeded(at(20)), true),
            (Status::succeeded(at(30)), Status::succeeded(at(20)), false),
            (Status::succeeded(at(10)), failed, false),
        ] {
            let mut object = PersistentVolume::default();
            let text = json!(of_volume).to_string();
            object.metadata.annotations = Some([(keys::BACKUP_STATUS.to_owned(), text)].into());
            let volume = Volume {
                name: "wiki--data".to_owned(),
                claim: ObjectKey::new("wiki", "data"),
                node: "pi".to_owned(),
                path: "/srv/wiki/data".into(),
                is_static: true,
                object,
            };
            assert_eq!(lags_behind(&files, &volume), expected, "{files:?}");
        }
    }
}
