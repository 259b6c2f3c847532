//! What the owner has asked an undo to do.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use sampan_client::ObjectKey;
use sampan_message::{Command, command};
use sampan_types::app::{App, workload_of};
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::update::undo::{UndoError, UndoPlan, UndoSubject, UpdateChoice};
use sampan_volumes_backup_core::update::workload;
use serde_json::Value;

use super::sharing;

/// The arguments of an undo.
pub struct UndoRequest {
    pub namespace: String,
    pub subject: UndoSubject,
    pub choice: UpdateChoice,
    /// The claims or absolute directories that go back although other apps can write to them.
    pub included: Vec<String>,
    /// The claims or absolute directories that stay as they are.
    pub excluded: Vec<String>,
    /// The owner has to decide on each volume whose snapshot is missing or live.
    pub is_strict: bool,
    /// The command line without the choice.
    pub command: Command,
}

impl UndoRequest {
    pub(super) fn includes(&self, volume: &Volume) -> bool {
        self.included
            .iter()
            .any(|name| sharing::is_named(volume, name))
    }

    pub(super) fn excluded_claims(
        &self,
        claims: &[PersistentVolumeClaim],
        volumes: &[Volume],
        objects: &[Value],
    ) -> Result<BTreeSet<String>, UndoError> {
        let keys = Vec::from_iter(claims.iter().map(|claim| ObjectKey::of(&claim.metadata)));
        let find = |name: &String| {
            let is_meant = |key: &&ObjectKey| {
                key.name == *name
                    || volumes
                        .iter()
                        .any(|volume| volume.claim == **key && sharing::is_named(volume, name))
            };
            let found = keys.iter().find(is_meant).map(|key| key.name.clone());
            found.ok_or_else(|| UndoError::UnknownExclusion(name.clone()))
        };
        // A workload that keeps its image keeps its data.
        let is_left_out = |object: &&Value| match &self.subject {
            UndoSubject::App(app, named) => {
                workload::is_top(object)
                    && !workload::has_ended(object)
                    && App::of(object) == *app
                    && !named.contains(&workload_of(object))
            }
            _ => false,
        };
        let kept = keys.iter().filter(|key| {
            objects
                .iter()
                .filter(is_left_out)
                .any(|object| workload::writes_to_claim(object, &key.name))
        });
        self.excluded
            .iter()
            .map(find)
            .chain(kept.map(|key| Ok(key.name.clone())))
            .collect()
    }

    /// The command that continues this one after an interruption.
    pub(super) fn command_to_continue(&self, plan: &UndoPlan) -> Command {
        let included = plan.updates.keys().filter(|_| !self.included.is_empty());
        included.fold(
            self.command_with_choice(),
            |start, claim| command!(start; "--include {}", claim),
        )
    }

    pub(super) fn command_with_choice(&self) -> Command {
        let start = self.command.clone();
        match &self.choice {
            UpdateChoice::Last => start,
            UpdateChoice::Redo => start.with("--redo"),
            UpdateChoice::Named(id) => command!(start; "--before {}", id),
        }
    }
}
