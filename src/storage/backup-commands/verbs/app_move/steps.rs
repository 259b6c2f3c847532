//! The steps of an app's move.

use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::app_move::AppMove;
use sampan_volumes_backup_core::plan::relocate::MovePlan;

use crate::parts::operation::{Checkpoint, Effect, Operation, RELEASE, Repeat, Step};
use crate::verbs::relocate::steps::{MoveStep, by_node, node_of, transfer};

#[derive(Clone)]
pub(super) enum AppStep<'a> {
    /// Uploads the bulk of these volumes of one node, while the app still runs.
    Upload(Vec<&'a Volume>),
    /// Again, now that the sizes and disks are known.
    CheckDestination,
    /// Gives the destination the record of the project's files, which has this digest.
    HandOverFiles(&'a str),
    /// Lets both nodes read the snapshots of the app's single files.
    ShareFileKey,
    SuspendJobs,
    /// The app may have written to a mounted file as it ended.
    CheckFiles,
    Volumes(MoveStep<'a>),
    /// Writes the project's files on the destination, if that has a record of them.
    RestoreFiles,
    /// Takes the key of the single files from the old node.
    RestrictFileKey,
    /// Makes the destination the node of the project and its services.
    Repoint,
    Release,
    ResumeJobs,
    /// A `volume move`, which has a hold of its own.
    MoveReplicated(&'a Volume),
    AwaitArrival,
    /// Warns of files that have changed on the old node, and deletes the records that no node needs any more.
    TidyFiles,
    BackUpVolumes,
    BackUpCluster,
}

impl Step for AppStep<'_> {
    fn name(&self) -> String {
        let name = match self {
            Self::Upload(volumes) => return format!("upload/{}", node_of(volumes)),
            Self::HandOverFiles(digest) => return format!("hand-over-files/{digest}"),
            Self::Volumes(step) => return step.name(),
            Self::MoveReplicated(volume) => return format!("move-replicated/{}", volume.name),
            Self::CheckDestination => "check-destination",
            Self::ShareFileKey => "share-file-key",
            Self::SuspendJobs => "suspend-jobs",
            Self::CheckFiles => "check-files",
            Self::RestoreFiles => "restore-files",
            Self::RestrictFileKey => "restrict-file-key",
            Self::Repoint => "repoint",
            Self::Release => RELEASE,
            Self::ResumeJobs => "resume-jobs",
            Self::AwaitArrival => "await-arrival",
            Self::TidyFiles => "tidy-files",
            Self::BackUpVolumes => "back-up-volumes",
            Self::BackUpCluster => "back-up-cluster",
        };
        name.to_owned()
    }

    fn effect(&self) -> Effect {
        match self {
            Self::Volumes(step) => step.effect(),
            Self::SuspendJobs => Effect::Reversible,
            _ => Effect::Harmless,
        }
    }

    fn repeat(&self) -> Repeat {
        match self {
            Self::Volumes(step) => step.repeat(),
            // What the earlier steps have found out or uploaded is outdated, because the app may have run since.
            Self::Upload(_)
            | Self::CheckDestination
            | Self::HandOverFiles(_)
            | Self::ShareFileKey
            | Self::SuspendJobs
            | Self::CheckFiles => Repeat::FromStart,
            _ => Repeat::Alone,
        }
    }
}

/// What the steps are decided from.
pub(super) struct Scope<'a> {
    pub(super) plan: &'a AppMove,
    /// The plan's volumes and shared directories, whose Pods have to stop.
    pub(super) held: &'a [Volume],
    pub(super) sources: &'a MovePlan,
    pub(super) is_project: bool,
    /// Anything is not on the destination yet.
    pub(super) has_work: bool,
    /// The digest of the project's files, if those move.
    pub(super) files: Option<&'a str>,
    pub(super) has_single_files: bool,
    /// An interrupted command has replaced data.
    pub(super) is_committed: bool,
}

pub(super) fn steps<'a>(scope: &Scope<'a>) -> Vec<AppStep<'a>> {
    let &Scope {
        plan,
        held,
        sources,
        ..
    } = scope;
    let mut steps = Vec::new();
    if scope.has_work {
        steps.extend(by_node(&sources.present).map(AppStep::Upload));
        steps.push(AppStep::CheckDestination);
        steps.extend(scope.files.map(AppStep::HandOverFiles));
        steps.extend(scope.has_single_files.then_some(AppStep::ShareFileKey));
        steps.push(AppStep::SuspendJobs);
    }
    if !held.is_empty() {
        steps.extend([AppStep::Volumes(MoveStep::Stop(held)), AppStep::CheckFiles]);
        steps.extend(
            transfer(sources, &plan.shared)
                .into_iter()
                .map(AppStep::Volumes),
        );
    }
    if scope.is_project {
        // Also without files to move: an `up --node` may have come between an interruption and this run.
        if scope.files.is_some() || scope.is_committed || !held.is_empty() {
            steps.push(AppStep::RestoreFiles);
        }
        steps.extend(scope.has_single_files.then_some(AppStep::RestrictFileKey));
        steps.push(AppStep::Repoint);
    }
    steps.extend([AppStep::Release, AppStep::ResumeJobs]);
    steps.extend(plan.replicated.iter().map(AppStep::MoveReplicated));
    steps.push(AppStep::AwaitArrival);
    if scope.has_work {
        steps.extend(scope.is_project.then_some(AppStep::TidyFiles));
        steps.push(AppStep::BackUpVolumes);
    }
    // An interrupted run may have switched all volumes, while the cluster's last backup has them on the old node.
    if scope.has_work || scope.is_committed {
        steps.push(AppStep::BackUpCluster);
    }
    steps
}

/// Whether the files at the destination are those of an interrupted run. One with other flags went to the same node all
/// the same.
pub(super) fn is_resumed(
    interrupted: Option<&Checkpoint>,
    is_committed: bool,
    to: &str,
    volumes: &[Volume],
) -> bool {
    let operation = Operation::MoveApp { to: to.to_owned() };
    is_committed
        && interrupted.is_some_and(|checkpoint| checkpoint.operation == operation)
        // A restore of the cluster brings back the record, but holds no volume.
        && volumes.iter().all(|volume| volume.hold().is_some())
}
