//! The steps of a removal. Pure.

#[cfg(test)]
mod tests;

use sampan_volumes_backup_core::plan::namespace::SavedObject;
use sampan_volumes_backup_core::plan::removal::space::Backups;
use sampan_volumes_backup_core::plan::removal::{RemovalPlan, Stage, uid};

use crate::parts::operation::{Checkpoint, Effect, Operation, Plan, RELEASE, Repeat, Step};

pub(super) enum RemovalStep<'a> {
    /// While the app runs, so that a repository that is down stops nothing.
    BackUpVolumes,
    /// Writes the backup of the cluster that brings the app back.
    SaveCluster,
    /// Checks the trash's space again, because the backups may have filled the disk.
    CheckSpace,
    /// Before anything goes, because a power cut leaves no time for it.
    NameWayBack,
    /// Keeps the garbage collector from deleting the claims with their owners.
    DetachClaims,
    /// Deletes these objects, and waits until they are gone.
    Delete(Stage, Vec<&'a SavedObject>),
    /// Waits until nothing uses these claims.
    AwaitUnused(Vec<&'a SavedObject>),
    /// Takes the last snapshots, which have all that the app has written.
    BackUpStopped,
    CheckSpaceLast,
    /// Names the volumes that have not reached the trash.
    CheckTrash,
    /// Deletes the record.
    Release,
}

impl Step for RemovalStep<'_> {
    fn name(&self) -> String {
        match self {
            Self::BackUpVolumes => "back-up-volumes".to_owned(),
            Self::SaveCluster => "save-cluster".to_owned(),
            Self::CheckSpace => "check-space".to_owned(),
            Self::NameWayBack => "name-way-back".to_owned(),
            Self::DetachClaims => "detach-claims".to_owned(),
            // The UIDs tell an app that has come back from the one whose removal was interrupted.
            Self::Delete(stage, objects) => {
                let uids = Vec::from_iter(objects.iter().map(|object| uid(object))).join(" ");
                let digest = sampan_pki::join::authority_hash(&uids);
                format!("delete/{stage:?}/{digest:.16}").to_lowercase()
            }
            Self::AwaitUnused(_) => "await-unused".to_owned(),
            Self::BackUpStopped => "back-up-stopped".to_owned(),
            Self::CheckSpaceLast => "check-space-last".to_owned(),
            Self::CheckTrash => "check-trash".to_owned(),
            Self::Release => RELEASE.to_owned(),
        }
    }

    fn effect(&self) -> Effect {
        match self {
            // No Pod is held, and the saved cluster brings back what has gone.
            Self::DetachClaims | Self::Delete(..) => Effect::Reversible,
            Self::BackUpVolumes
            | Self::SaveCluster
            | Self::CheckSpace
            | Self::NameWayBack
            | Self::AwaitUnused(_)
            | Self::BackUpStopped
            | Self::CheckSpaceLast
            | Self::CheckTrash
            | Self::Release => Effect::Harmless,
        }
    }

    fn repeat(&self) -> Repeat {
        match self {
            Self::Delete(stage, _) if *stage > Stage::Claims => Repeat::Alone,
            // Until the claims are gone, the snapshots and checks before their deletion may be outdated. After the last
            // deletion, a new run finds nothing to plan.
            _ => Repeat::FromStart,
        }
    }
}

pub(super) fn operation(removal: &RemovalPlan) -> Operation {
    let app = &removal.app.app;
    Operation::Remove {
        namespace: app.namespace.clone(),
        app: app.name.clone(),
    }
}

/// With `is_saved`, an interrupted run has written the backup of the cluster. A later one would lack what that run has deleted.
pub(super) fn plan<'a>(
    removal: &'a RemovalPlan,
    backups: Backups,
    is_saved: bool,
    interrupted: Option<&Checkpoint>,
) -> Plan<RemovalStep<'a>> {
    let backs_up = backups == Backups::Taken;
    let mut steps = Vec::new();
    if !is_saved {
        steps.extend(backs_up.then_some(RemovalStep::BackUpVolumes));
        steps.push(RemovalStep::SaveCluster);
    }
    steps.extend([
        RemovalStep::CheckSpace,
        RemovalStep::NameWayBack,
        RemovalStep::DetachClaims,
    ]);
    for objects in removal.deleted.chunk_by(|one, next| one.0 == next.0) {
        let stage = objects[0].0;
        let objects = Vec::from_iter(objects.iter().map(|(_, object)| object));
        if stage == Stage::Claims {
            steps.push(RemovalStep::AwaitUnused(objects.clone()));
            steps.extend(backs_up.then_some(RemovalStep::BackUpStopped));
            steps.push(RemovalStep::CheckSpaceLast);
        }
        steps.push(RemovalStep::Delete(stage, objects));
    }
    steps.extend([RemovalStep::CheckTrash, RemovalStep::Release]);
    Plan::new(operation(removal), steps, interrupted.filter(|_| is_saved))
}
