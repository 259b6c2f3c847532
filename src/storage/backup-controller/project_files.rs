//! Has nodes write the missing files of Compose projects, after `sampan restore --from`.
//!
//! The backups' ConfigMap has a key for each record that is yet to be written, because a replaced machine gets a new Node. The task
//! runs before those of the node's volumes, so that an app with data never starts without its configuration.

use std::collections::HashMap;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use sampan_client::runtime::{self, EventNote, Plan, Step, WriteMode};
use sampan_client::{Client, Error, ObjectKey, nodes};
use sampan_types::backup::RECOVER_IN_USE;
use sampan_volumes_backup_core::file_snapshot::FileChoice;
use sampan_volumes_backup_core::project_files::RecordLocation;
use sampan_volumes_backup_core::task::reply::Files;
use sampan_volumes_backup_core::task::{self, Action, Outcome};
use sampan_volumes_backup_repository::config::Config;
use serde_json::{Value, json};

use crate::tasks::{Observed, RECHECK, plan, wait};
use crate::timeouts::{ending, max_age};

const KEY_PREFIX: &str = "restore.";
/// The time that the owner has named for the restore, if any.
const TIME_KEY: &str = "restore-files-at";
const UNTRIED: &str = "untried";
const AWAITS_VOLUMES: &str = "awaits-volumes";
const FAILED_PREFIX: &str = "failed: ";

/// Marks all records as yet to be written, with the files of that time or else the newest.
pub(super) async fn begin(client: &Client, at: Option<Timestamp>) -> Result<(), Error> {
    let records = RecordLocation::list(client, None).await?;
    if records.is_empty() {
        return Ok(());
    }
    let keys = records
        .iter()
        .map(|record| (format!("{KEY_PREFIX}{}", record.name), UNTRIED));
    let mut change = Value::from_iter(keys);
    change[TIME_KEY] = json!(at);
    Config::write(client, change).await
}

/// The names of the records that are yet to be written, each with its state.
pub(super) fn pending(config: &Config) -> Vec<(&str, &str)> {
    let all = config.0.data.iter().flatten();
    all.filter_map(|(key, state)| Some((key.strip_prefix(KEY_PREFIX)?, state.as_str())))
        .collect()
}

/// Why the last attempts have failed.
pub(super) fn failures(config: &Config) -> impl Iterator<Item = String> {
    pending(config).into_iter().filter_map(|(name, state)| {
        let error = state.strip_prefix(FAILED_PREFIX)?;
        Some(format!("cannot restore the files of {name}: {error}"))
    })
}

/// What the leader remembers between its reconciles.
#[derive(Default)]
pub(super) struct FilePlanner {
    /// Until which value of [`Observed::leading_for`] a record gets no new task.
    resting: HashMap<String, Duration>,
}

impl FilePlanner {
    /// Posts the tasks and records their results. The planner of the volumes removes those that have ended. Pure.
    pub(super) fn plans(
        &mut self,
        seen: &Observed,
        config: &Config,
        records: &[RecordLocation],
    ) -> Vec<Plan> {
        self.resting.retain(|_, until| *until > seen.leading_for);
        let mut plans = vec![wait(RECHECK)];
        for (name, state) in pending(config) {
            let step = match records.iter().find(|record| record.name == name) {
                Some(record) => self.step(seen, config, record, state),
                // The project was removed meanwhile.
                None => Some(set_state(config, name, None)),
            };
            plans.push(plan(step));
        }
        plans
    }

    fn step(
        &mut self,
        seen: &Observed,
        config: &Config,
        record: &RecordLocation,
        state: &str,
    ) -> Option<Step> {
        let node = seen
            .nodes
            .iter()
            .find(|node| nodes::name(node) == record.node)?;
        let posted = task::tasks(node).into_iter().find(|(_, task)| {
            task.is_background && matches!(&task.action, Action::RestoreFiles { record: name, .. } if *name == record.name)
        });
        if let Some((id, task)) = posted {
            let max_age = max_age(&task, seen.leading_for, seen.since_jump);
            let outcome = ending(node, &seen.nodes, &id, &task, seen.now, max_age)?;
            if outcome.error.is_some() {
                self.resting
                    .insert(record.name.clone(), seen.leading_for + RECHECK / 2);
            }
            return Some(result(config, record, &outcome.read()));
        }

        // A volume that has files already is never filled.
        let unrestored = seen.claimed().filter(|volume| {
            volume.node == record.node
                && volume.is_static
                && volume
                    .recovery()
                    .is_some_and(|state| state != RECOVER_IN_USE)
        });
        let unrestored = Vec::from_iter(unrestored.map(|volume| volume.path.clone()));
        if self.resting.contains_key(&record.name)
            || (state == AWAITS_VOLUMES && !unrestored.is_empty())
        {
            return None;
        }
        let action = Action::RestoreFiles {
            record: record.name.clone(),
            unrestored,
            choice: FileChoice {
                at: config.text(TIME_KEY).parse().ok(),
                ..FileChoice::default()
            },
        };
        Some(seen.post(&record.node, action))
    }
}

fn result(config: &Config, record: &RecordLocation, outcome: &Outcome<Files>) -> Step {
    if let Some(error) = &outcome.error {
        return set_state(
            config,
            &record.name,
            Some(&format!("{FAILED_PREFIX}{error}")),
        );
    }
    let report = outcome.reply.files.clone().unwrap_or_default();
    let step = set_state(
        config,
        &record.name,
        report.awaits_volumes.then_some(AWAITS_VOLUMES),
    );
    let lines = report.describe_restore(&record.node);
    if lines.is_empty() {
        return step;
    }
    step.on_success(EventNote {
        about: sampan_client::recorder::reference_to(&config.0),
        warning: !report.conflicts.is_empty(),
        reason: "ProjectFilesRestored",
        message: lines.join(" "),
    })
}

fn set_state(config: &Config, name: &str, state: Option<&str>) -> Step {
    let change = json!({"data": {format!("{KEY_PREFIX}{name}"): state}});
    runtime::Action::write::<ConfigMap>(
        &ObjectKey::of(&config.0.metadata),
        WriteMode::Merge,
        change,
    )
    .into()
}
