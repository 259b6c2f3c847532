//! `sampan app move`: all checks, then the stop, the transfer through the repository, and the start on the other node.
//!
//! The originals stay untouched. Until the PersistentVolumes are replaced, in one recorded step, the app can start on them again.

mod checks;
mod workloads;

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{Namespace, Node};
use sampan_client::nodes::annotation;
use sampan_client::{Patch, Resource as _};
use sampan_message::command;
use sampan_types::app::AppKind;
use sampan_types::keys;
use sampan_util::text::shell_word;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::app_move::AppMove;
use sampan_volumes_backup_core::plan::app_move::placement::NewHome;
use sampan_volumes_backup_core::plan::relocate::{self, MovePlan};
use sampan_volumes_backup_core::plan::source::{Copies, Source};
use sampan_volumes_backup_core::project_files::{ProjectFiles, RecordLocation};
use sampan_volumes_backup_repository::restic::Restic;
use serde_json::{Value, json};

use crate::backup::{capture, snapshot_restored};
use crate::choice::confirm_choice;
use crate::hold::Hold;
use crate::hold::pods::Jobs;
use crate::project_files::{delete_orphaned_files, restore_files_on, share_file_key};
use crate::relocate::{capture_stopped, confirm_loss, relocate, transfer};
use crate::stop::{check_can_hold, stop_pods};
use crate::undo::backup::back_up_cluster;
use crate::{Admin, AppContents, Cluster, Dialog, RestoredVolume, Selection, Tasks};
use checks::{
    check_destination, check_files_are_recorded, check_other_users, hand_over_files, plan_move,
    unrecorded_changes,
};
use workloads::{await_arrival, repoint_services, resume_own_jobs, suspend_own_jobs};

/// The arguments of an app's move.
pub struct MoveRequest {
    pub to: String,
    /// The absolute paths whose data may stay behind, although backups leave it out.
    pub left_behind: Vec<PathBuf>,
    /// The app's directories that are the same on both nodes.
    pub shared: Vec<PathBuf>,
}

/// A move, as it was observed before the question.
struct Journey<'a> {
    app: &'a AppContents,
    to: &'a str,
    left_behind: &'a [PathBuf],
    destination: Value,
    /// A project's node and the record of its files there, unless that is the destination already.
    home: Option<String>,
    files: Option<ProjectFiles>,
    new_home: NewHome,
    plan: AppMove,
    /// The nodes with the app's data that do not respond.
    dead: Vec<String>,
    /// The command that continues after an interruption.
    command: String,
    /// The app's volumes that are single files. They move by their snapshots, and not by the record of the project's files.
    single_files: Vec<Volume>,
    /// Whether the files at the destination are those of an interrupted run.
    is_resumed: bool,
}

impl Journey<'_> {
    fn is_project(&self) -> bool {
        self.app.app.kind == AppKind::ComposeProject
    }

    /// The volumes whose Pods have to stop.
    fn held(&self) -> Vec<Volume> {
        [&self.plan.volumes[..], &self.plan.shared].concat()
    }

    fn single_file_paths(&self) -> Vec<PathBuf> {
        Vec::from_iter(self.single_files.iter().map(|volume| volume.path.clone()))
    }

    fn record_on(&self, node: &str) -> RecordLocation {
        RecordLocation::of(&self.app.app.namespace, node)
    }
}

/// Returns the lines of the summary.
pub async fn move_app(
    admin: &Admin,
    app: &AppContents,
    request: &MoveRequest,
) -> anyhow::Result<Vec<String>> {
    let Admin {
        cluster,
        tasks,
        holds,
        dialog,
    } = admin;

    // First, because an interrupted run may have deleted a PersistentVolume and not yet created it again.
    let mut hold = holds.resume(&app.claim_keys()).await?;
    let journey = observe_move(cluster, tasks, app, request, &hold)
        .await
        .context("nothing was moved")?;
    let to = journey.to;

    let mut placed = Vec::new();
    let has_work =
        !journey.held().is_empty() || !journey.plan.replicated.is_empty() || journey.home.is_some();
    if has_work {
        let sources = prepare_move(cluster, tasks, dialog, &journey)
            .await
            .context("nothing was moved")?;
        placed = carry(admin, &mut hold, &journey, sources).await?;
    }
    settle(admin, &mut hold, &journey).await?;
    if !has_work {
        return Ok(vec![format!("{} is on node {to}.", app.title)]);
    }

    // A service without a volume has run until the new one replaced it.
    if let Some(changes) = unrecorded_changes(tasks, &journey)
        .await
        .unwrap_or_else(|error| Some(format!("{error:#}")))
    {
        dialog.note(&format!("warning: node {to} has the project's files as the last `up` saved them, without this on the old node: {changes}"));
    }
    if journey.is_project() {
        delete_orphaned_files(&cluster.client, &app.app.namespace, to).await?;
    }
    snapshot_restored(cluster, tasks, dialog, &placed).await;
    if let Err(error) = back_up_cluster(&cluster.client, dialog).await {
        dialog.note(&format!(
            "warning: the cluster's last backup has the app on its old node, so run `{}`: {error}",
            command!("sampan backup now")
        ));
    }
    Ok(summary(&journey, &placed))
}

async fn observe_move<'a>(
    cluster: &Cluster,
    tasks: &Tasks,
    app: &'a AppContents,
    request: &'a MoveRequest,
    hold: &Hold,
) -> anyhow::Result<Journey<'a>> {
    let to = request.to.as_str();
    let objects = cluster.cluster_objects().await?;
    let node = |name: &str| {
        objects
            .nodes
            .iter()
            .find(|node| node["metadata"]["name"] == name)
    };
    let destination = node(to).with_context(|| {
        format!(
            "there is no node {to:?}; see `{}`",
            command!("sampan node list")
        )
    })?;
    anyhow::ensure!(tasks.is_alive(to).await?, "node {to} is not ready");

    let mut home = None;
    let mut files = None;
    if app.app.kind == AppKind::ComposeProject {
        let namespace: Namespace = cluster.client.get(None, &app.app.namespace).await?;
        home = annotation(&namespace.metadata, keys::COMPOSE_HOME_NODE).map(str::to_owned);
    }
    if let Some(home) = &home {
        files = ProjectFiles::load(
            &cluster.client,
            &RecordLocation::of(&app.app.namespace, home).name,
        )
        .await?;
    }
    if let Some(files) = &mut files {
        let recorded = request.left_behind.iter().filter(|path| files.covers(path));
        files.leave_out(&Vec::from_iter(recorded.cloned()));
    }
    let plan = plan_move(
        cluster,
        app,
        request,
        destination,
        &objects,
        home.as_deref(),
        files.as_ref(),
    )
    .await?;
    let new_home = NewHome::of(destination, home.as_deref().and_then(node));
    let home = home.filter(|home| home != to);

    let mut dead = Vec::new();
    for node in BTreeSet::from_iter(
        plan.volumes
            .iter()
            .chain(&plan.shared)
            .map(|volume| &volume.node)
            .chain(&home),
    ) {
        if !tasks.is_alive(node).await? {
            dead.push(node.clone());
        }
    }
    let mut command = format!("sampan app move {} --to {to}", app.app.arguments());
    // A run with other flags goes to the same node all the same.
    let beginnings = [" ", "`"].map(|next| format!("`{command}{next}"));
    let is_held_for_this = |volume: &Volume| {
        let reason = volume.hold().unwrap_or_default();
        beginnings
            .iter()
            .any(|beginning| reason.starts_with(beginning))
    };
    for (flag, paths) in [
        ("--leave-behind", &request.left_behind),
        ("--shared", &request.shared),
    ] {
        for path in paths {
            command += &format!(" {flag} {}", shell_word(&path.to_string_lossy()));
        }
    }
    let mut single_files = Volume::list(&cluster.client).await?;
    single_files.retain(|volume| volume.is_file() && app.title_of(&volume.claim_name()).is_some());
    Ok(Journey {
        single_files,
        app,
        to,
        left_behind: &request.left_behind,
        destination: destination.clone(),
        files: files.filter(|_| home.is_some()),
        home,
        new_home,
        dead,
        is_resumed: hold.is_committed() && plan.volumes.iter().all(is_held_for_this),
        command,
        plan,
    })
}

/// Checks, asks, and uploads the bulk of the data while the app still runs.
async fn prepare_move(
    cluster: &Cluster,
    tasks: &Tasks,
    dialog: &Dialog,
    journey: &Journey<'_>,
) -> anyhow::Result<MovePlan> {
    let volumes = &journey.plan.volumes;
    check_can_hold(cluster, &journey.held()).await?;
    let mut remarks = check_other_users(cluster, tasks, dialog, journey).await?;
    check_files_are_recorded(tasks, journey).await?;

    let mut copies = Copies::default();
    if !volumes.is_empty() {
        // This also finds a repository that is down.
        copies = cluster
            .with_snapshots(copies, Restic::list_verified)
            .await?;
    }
    let sources = relocate::sources(volumes, &journey.dead, &copies, &Selection::default())?;
    check_destination(cluster, tasks, journey, &sources).await?;
    remarks.extend(checks::version_changes(cluster, tasks, journey, &sources).await?);

    dialog.ask(question(journey, &remarks)).await?;
    for (volume, source) in &sources.lost {
        confirm_choice(
            dialog,
            &copies.of_volume(&volume.name),
            &volume.claim,
            source,
            Some(journey.app),
        )
        .await?;
    }
    confirm_loss(dialog, &sources.lost, journey.to, Some(journey.app)).await?;

    for node in BTreeSet::from_iter(sources.present.iter().map(|volume| &volume.node)) {
        let own = sources.present.iter().filter(|volume| volume.node == *node);
        capture(&cluster.client, tasks, &Vec::from_iter(own.cloned()), &[]).await?;
    }
    // Again, now that the sizes and disks are known.
    check_destination(cluster, tasks, journey, &sources).await?;
    hand_over_files(&cluster.client, tasks, dialog, journey).await?;
    if !journey.single_files.is_empty() {
        let nodes = journey
            .single_files
            .iter()
            .map(|volume| volume.node.as_str());
        let nodes = Vec::from_iter(BTreeSet::from_iter(nodes.chain([journey.to])));
        share_file_key(&cluster.client, &journey.app.app.namespace, &nodes).await?;
    }
    Ok(sources)
}

/// Stops the app, and puts its data on the destination.
async fn carry(
    admin: &Admin,
    hold: &mut Hold,
    journey: &Journey<'_>,
    sources: MovePlan,
) -> anyhow::Result<Vec<RestoredVolume>> {
    let Admin {
        cluster,
        tasks,
        holds,
        ..
    } = admin;
    let volumes = &journey.held();
    let mut placed = Vec::new();
    suspend_own_jobs(cluster, holds, hold, journey).await?;
    if !volumes.is_empty() {
        tasks.cancel_stale_tasks(journey.to, volumes).await?;
        stop_pods(
            admin,
            hold,
            volumes,
            &journey.command,
            &journey.dead,
            Jobs::Suspend,
        )
        .await?;
        // The app may have written to a mounted file as it ended.
        check_files_are_recorded(tasks, journey).await?;

        let mut moving: Vec<(Volume, Source)> = sources.lost;
        moving.extend(capture_stopped(&cluster.client, tasks, &sources.present).await?);
        moving.sort_by(|(one, _), (other, _)| one.path.cmp(&other.path));
        placed = transfer(
            admin,
            hold,
            &moving,
            &journey.plan.shared,
            &Node::from_tree(&journey.destination)?,
        )
        .await?;
    }

    Ok(placed)
}

/// Makes the destination the project's node, and starts the app there.
async fn settle(admin: &Admin, hold: &mut Hold, journey: &Journey<'_>) -> anyhow::Result<()> {
    let Admin {
        cluster,
        tasks,
        holds,
        dialog,
    } = admin;
    if journey.is_project() {
        // An `up --node` may have come between an interruption and this run.
        let record = journey.record_on(journey.to);
        if journey.files.is_some()
            || (hold.is_committed()
                && ProjectFiles::load(&cluster.client, &record.name)
                    .await?
                    .is_some())
        {
            let report = restore_files_on(&cluster.client, tasks, dialog, &record).await?;
            anyhow::ensure!(
                report.conflicts.is_empty() && !report.awaits_volumes,
                report.describe_restore(journey.to).join(" ")
            );
        }
        if !journey.single_files.is_empty() {
            share_file_key(&cluster.client, &journey.app.app.namespace, &[journey.to]).await?;
        }
        repoint_services(cluster, dialog, journey).await?;
        let patch = Patch::Merge(
            json!({"metadata": {"annotations": {keys::COMPOSE_HOME_NODE: journey.to}}}),
        );
        cluster
            .client
            .patch::<Namespace>(None, &journey.app.app.namespace, &patch)
            .await?;
    }
    if hold.exists() {
        holds.release(hold).await?;
    }
    resume_own_jobs(cluster, journey).await?;
    for volume in &journey.plan.replicated {
        relocate(
            admin,
            &volume.claim,
            journey.to,
            &Selection::default(),
            Some(journey.app),
        )
        .await?;
    }
    await_arrival(cluster, dialog, journey).await
}

fn question(journey: &Journey<'_>, remarks: &[String]) -> String {
    let Journey { app, to, plan, .. } = journey;
    let mut text = format!("This stops {}, and starts it on node {to}.", app.title);
    for volume in plan.volumes.iter().chain(&plan.replicated) {
        text += &format!(
            "\n  {} moves from node {}",
            app.claims[&volume.claim.name], volume.node
        );
        if volume.is_file() {
            text += "; a file that is in its place is set aside";
        }
    }
    match (&journey.files, &journey.home) {
        (Some(files), _) => {
            text += &format!(
                "\n  the project's files are copied to {}",
                files.directory.display()
            )
        }
        (None, Some(home)) => {
            text += &format!(
                "\nThe Compose file is not copied, because no `up` on node {home} has saved it."
            )
        }
        (None, None) => {}
    }
    let omitted = journey.files.iter().flat_map(|files| &files.omitted);
    let single_files = journey.single_file_paths();
    for path in
        omitted.filter(|path| !plan.host_paths.contains(*path) && !single_files.contains(path))
    {
        text += &format!(
            "\n  {} is NOT copied, because backups lack it; an `up` on node {to} needs it",
            path.display()
        );
    }
    for path in &plan.host_paths {
        text += &format!(
            "\n  {} is not copied: the app gets that of node {to}",
            path.display()
        );
    }
    for remark in plan.remarks.iter().chain(remarks) {
        text += &format!("\n{remark}");
    }
    text + "\nIts published ports move to that node's address. Move it?"
}

fn summary(journey: &Journey<'_>, placed: &[RestoredVolume]) -> Vec<String> {
    let Journey { app, to, .. } = journey;
    let mut lines = vec![format!("Moved {} to node {to}.", app.title)];
    if placed.is_empty() && journey.is_resumed {
        lines.push(
            "The originals stay on the old node, and are no longer used or backed up.".to_owned(),
        );
    } else if !placed.is_empty() {
        lines.push("The originals stay, and are no longer used or backed up:".to_owned());
        lines.extend(
            placed
                .iter()
                .filter_map(|volume| Some(format!("  {}", volume.replaced.as_ref()?))),
        );
    }
    if let Some((files, home)) = journey.files.as_ref().zip(journey.home.as_ref()) {
        lines.push(format!(
            "The app now reads its mounted files from {} on node {to}, and no longer from node {home}.",
            files.directory.display()
        ));
    }
    lines
}
