//! The status of a migration, and that of the CRD whose objects it rewrites. Pure.

use jiff::Timestamp;
use k8s_openapi::api::storagemigration::v1::{
    StorageVersionMigration, StorageVersionMigrationStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use sampan_api::custom::names;
use sampan_api::meta;
use serde_json::{Value, json};

const RUNNING: &str = "Running";
const SUCCEEDED: &str = "Succeeded";
const FAILED: &str = "Failed";
const STORAGE_MIGRATING: &str = "StorageMigrating";

/// An error may quote a whole object, and the API server limits a condition's message.
const MAX_MESSAGE_CHARS: usize = 2048;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Running,
    Succeeded,
    Failed,
}

pub(super) fn is_finished(migration: &StorageVersionMigration) -> bool {
    let conditions = migration
        .status
        .iter()
        .flat_map(|status| &status.conditions);
    conditions.flatten().any(|condition| {
        [SUCCEEDED, FAILED].contains(&condition.type_.as_str()) && condition.status == "True"
    })
}

pub(super) fn of_migration(
    migration: &StorageVersionMigration,
    phase: Phase,
    message: &str,
    now: Timestamp,
) -> StorageVersionMigrationStatus {
    let mut status = migration.status.clone().unwrap_or_default();
    let conditions = status.conditions.get_or_insert_default();
    let mut set = |kind: &str, state: &str, reason: &str, message: &str| {
        let mut new = Condition {
            type_: kind.to_owned(),
            status: state.to_owned(),
            reason: reason.to_owned(),
            message: message.chars().take(MAX_MESSAGE_CHARS).collect(),
            observed_generation: migration.metadata.generation,
            last_transition_time: Time(now),
        };
        match conditions.iter_mut().find(|old| old.type_ == kind) {
            Some(old) => {
                if old.status == state {
                    new.last_transition_time = old.last_transition_time.clone();
                }
                *old = new;
            }
            None => conditions.push(new),
        }
    };

    if phase != Phase::Running {
        set(
            RUNNING,
            "False",
            "MigrationCompleted",
            "Migration completed",
        );
    }
    let (kind, reason) = match phase {
        Phase::Running => (RUNNING, "MigrationRunning"),
        Phase::Succeeded => (SUCCEEDED, "StorageVersionMigrationSucceeded"),
        Phase::Failed => (FAILED, "StorageVersionMigrationFailed"),
    };
    set(kind, "True", reason, message);
    status
}

/// The CRD's status in a phase. Only success shortens `storedVersions`, which lets users remove the other versions.
pub(super) fn of_crd(crd: &Value, phase: Phase, now: Timestamp) -> Value {
    let (state, reason, message) = match phase {
        Phase::Running => ("True", "MigrationRunning", "The migration is running"),
        Phase::Succeeded => (
            "False",
            "MigrationSucceeded",
            "The migration has succeeded and the stored versions have been updated",
        ),
        Phase::Failed => ("False", "MigrationFailed", "The migration has failed"),
    };
    let mut status = crd["status"].clone();
    names::set(&mut status, STORAGE_MIGRATING, state, reason, message, now);
    for condition in status["conditions"].as_array_mut().into_iter().flatten() {
        if condition["type"] == STORAGE_MIGRATING {
            condition["observedGeneration"] = crd["metadata"]["generation"].clone();
        }
    }

    let mut versions = meta::items(crd, &["spec", "versions"]).iter();
    if phase == Phase::Succeeded
        && let Some(storage) = versions.find(|version| version["storage"] == true)
    {
        status["storedVersions"] = json!([storage["name"]]);
    }
    status
}
