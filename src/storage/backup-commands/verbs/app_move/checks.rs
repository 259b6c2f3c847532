//! The checks of a move. None of them stops a Pod or writes a file.

use std::fmt::Display;

use sampan_api::json::Json as _;
use sampan_client::Client;
use sampan_message::command;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::app_move::{self, AppMove, MoveFacts, Refusal};
use sampan_volumes_backup_core::plan::relocate::MovePlan;
use sampan_volumes_backup_core::plan::users::other_writers;
use sampan_volumes_backup_core::project_files::ProjectFiles;
use sampan_volumes_backup_core::task::{ArrivingVolume, SomePaths, request};
use sampan_volumes_backup_core::update::workload::{Images, is_top};

use super::Journey;
use super::workloads::moving_objects;
use crate::parts::project_files::{compare_files, delete_files, store_files};
use crate::parts::users::users_of;
use crate::parts::versions;
use crate::verbs::relocate::moving_destination;
use crate::{Cluster, Dialog, Tasks};

fn refusal(heading: &str, reasons: impl IntoIterator<Item: Display>) -> anyhow::Error {
    let lines = String::from_iter(reasons.into_iter().map(|reason| format!("\n  {reason}")));
    anyhow::anyhow!("{heading}:{lines}")
}

/// A sentence for each container that would not get the version on the destination that its data records.
pub(super) async fn version_changes(
    cluster: &Cluster,
    tasks: &Tasks,
    journey: &Journey<'_>,
    sources: &MovePlan,
) -> anyhow::Result<Vec<String>> {
    let mut recorded = Images::new();
    for (volume, source) in &sources.lost {
        let record = source
            .snapshot()
            .and_then(|snapshot| snapshot.record_for(&volume.claim_name()));
        recorded.extend(record.unwrap_or_default().images);
    }
    let plan = &journey.plan;
    for volume in sources
        .present
        .iter()
        .chain(&plan.shared)
        .chain(&plan.replicated)
    {
        // A node that is down or older has no record to give.
        recorded.extend(tasks.image_record(volume).await.unwrap_or_default().images);
    }

    let mut workloads = moving_objects(cluster, journey).await?;
    workloads.retain(is_top);
    Ok(versions::changes(&cluster.client, journey.to, &workloads, &recorded).await)
}

pub(super) fn plan_move(facts: &MoveFacts<'_>) -> anyhow::Result<AppMove> {
    let to = facts.destination.name();
    let heading = format!("{} cannot move to node {to}", facts.app.title);
    app_move::plan(facts).map_err(|refusals| refusal(&heading, refusals))
}

/// Fails if another app writes to a volume that would move. Returns a sentence for each other app that reaches one.
pub(super) async fn check_other_users(
    cluster: &Cluster,
    tasks: &Tasks,
    dialog: &Dialog,
    journey: &Journey<'_>,
) -> anyhow::Result<Vec<String>> {
    let own = &journey.app.app;
    let mut refusals = Vec::new();
    let mut remarks = Vec::new();
    for (volume, users) in users_of(cluster, tasks, dialog, &journey.plan.volumes).await? {
        let writers = other_writers(own, &volume.claim, &users).into_iter();
        refusals.extend(writers.map(|app| Refusal::OtherWriter {
            path: volume.path.clone(),
            app,
            node: volume.node.clone(),
        }));
        for user in users
            .iter()
            .filter(|user| user.mount.app != *own && user.consequence().is_some())
        {
            let effect = if user.mount.claim.as_ref() == Some(&volume.claim) {
                "moves along"
            } else {
                "stays behind, and no longer sees its changes"
            };
            let title = &journey.app.claims[&volume.claim.name];
            remarks.push(format!(
                "{} also uses {title}, and {effect}.",
                user.mount.app
            ));
        }
    }
    if !refusals.is_empty() {
        return Err(refusal("another app would lose its data", refusals));
    }
    remarks.dedup();
    Ok(remarks)
}

/// Without a snapshot the record is what moves, so it must be current. A move that has exchanged data has to go on, and ends with a warning.
pub(super) async fn check_files_are_recorded(
    tasks: &Tasks,
    journey: &Journey<'_>,
) -> anyhow::Result<()> {
    if !journey.is_resumed
        && journey.coverage.is_none()
        && let Some(changes) = unrecorded_changes(tasks, journey).await?
    {
        anyhow::bail!(
            "backups lack this: {changes}. Either run `{}` in the project's directory on node {}, \
             or put each such file in place on node {} yourself and name it with --leave-behind. If the app writes that file, stop it first",
            command!("sampan compose up"),
            journey.home.as_deref().unwrap_or_default(),
            journey.to
        );
    }
    Ok(())
}

/// In words, how the project's files on its old node differ from their record.
pub(super) async fn unrecorded_changes(
    tasks: &Tasks,
    journey: &Journey<'_>,
) -> anyhow::Result<Option<String>> {
    let home = journey
        .home
        .as_ref()
        .filter(|home| !journey.dead.contains(home));
    let Some(home) = home.filter(|_| journey.files.is_some()) else {
        return Ok(None);
    };
    let mut ignored = [journey.left_behind, &journey.single_file_paths()].concat();
    if journey.coverage.is_some() {
        // Only what the app writes can have changed since the snapshot.
        if journey.plan.written_files.is_empty() {
            return Ok(None);
        }
        let sources = journey.files.iter().flat_map(|files| &files.sources);
        ignored.extend(
            sources
                .filter(|path| !journey.plan.written_files.contains(*path))
                .cloned(),
        );
    }
    let report = compare_files(tasks, &journey.record_on(home), &ignored).await?;
    let kinds = [
        ("the changes to", report.conflicts),
        ("the deletion of", report.missing),
    ];
    let phrases = kinds
        .iter()
        .filter(|(_, paths)| !paths.is_empty())
        .map(|(kind, paths)| format!("{kind} {paths}"));
    Ok(Some(Vec::from_iter(phrases).join(", and ")).filter(|text| !text.is_empty()))
}

pub(super) async fn check_destination(
    cluster: &Cluster,
    tasks: &Tasks,
    journey: &Journey<'_>,
    sources: &MovePlan,
) -> anyhow::Result<()> {
    let arriving = |volume: &Volume, bytes: u64, may_have_files: bool| ArrivingVolume {
        destination: moving_destination(volume),
        bytes,
        may_have_files,
    };
    let mut volumes = Vec::from_iter(
        journey
            .plan
            .shared
            .iter()
            .map(|volume| arriving(volume, 0, true)),
    );
    for (volume, source) in &sources.lost {
        let bytes = source
            .snapshot()
            .map_or(0, |snapshot| snapshot.allocated_bytes);
        volumes.push(arriving(volume, bytes, journey.is_resumed));
    }
    for volume in &sources.present {
        // Anew, for its latest backup.
        let bytes = cluster
            .volume_of(&volume.claim)
            .await?
            .status()
            .bytes
            .unwrap_or(0);
        volumes.push(arriving(volume, bytes, journey.is_resumed));
    }
    let action = request::CheckArrival {
        volumes,
        host_paths: Vec::from_iter(journey.plan.host_paths.iter().cloned()),
    };
    let obstacles = tasks.run(journey.to, action).await?.obstacles;
    if !obstacles.is_empty() {
        return Err(refusal(&format!("on node {}", journey.to), obstacles));
    }
    Ok(())
}

/// Gives the destination the record of the project's files, unless it has other files of those names. It can compare them
/// only with a record that it may read, so this follows the owner's consent.
pub(super) async fn hand_over_files(
    client: &Client,
    tasks: &Tasks,
    dialog: &Dialog,
    journey: &Journey<'_>,
) -> anyhow::Result<()> {
    let Some(files) = &journey.files else {
        return Ok(());
    };
    let record = journey.record_on(journey.to);
    let earlier = ProjectFiles::load(client, &record.name).await?;
    let mut files = files.clone();
    let kept = earlier
        .as_ref()
        .map(|own| files.adopt_unmounted(own, &journey.plan.mounted_files));
    let kept = SomePaths::of(kept.unwrap_or_default());
    store_files(client, &record, &files).await?;

    let mut ignored = journey.single_file_paths();
    if earlier.is_some() && journey.coverage.is_some() {
        // The project has been there before. The snapshot replaces what it mounted then, which is set aside.
        ignored.extend(journey.plan.mounted_files.iter().cloned());
    }
    let compared = compare_files(tasks, &record, &ignored)
        .await
        .and_then(|report| {
            let changed = report.conflicts;
            anyhow::ensure!(
                changed.is_empty(),
                "node {} has files that differ from the project's: {changed}; set them aside there",
                journey.to
            );
            Ok(())
        });
    match (&compared, &earlier) {
        (Ok(()), _) if kept.is_empty() => {}
        (Ok(()), _) => dialog.note(&format!(
            "warning: node {} keeps its own version of {kept}. Compare that with the old node's before the next `up`",
            journey.to
        )),
        (Err(_), Some(earlier)) => store_files(client, &record, earlier).await?,
        (Err(_), None) => delete_files(client, &record).await?,
    }
    compared
}
