//! `sampan app move`: all checks, then the stop, the transfer through the repository, and the start on the other node.
//!
//! The originals stay untouched. Until the PersistentVolumes are replaced, in one recorded step, the app can start on them again.

mod checks;
mod files;
mod runner;
mod steps;
#[cfg(test)]
mod tests;
mod workloads;

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::Node;
use sampan_api::json::Json as _;
use sampan_client::Resource as _;
use sampan_message::command;
use sampan_types::app::AppKind;
use sampan_types::keys;
use sampan_util::text::shell_word;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::file_snapshot::FileCoverage;
use sampan_volumes_backup_core::plan::app_move::placement::NewHome;
use sampan_volumes_backup_core::plan::app_move::{AppMove, MoveFacts};
use sampan_volumes_backup_core::plan::relocate::{self, MovePlan};
use sampan_volumes_backup_core::plan::source::Copies;
use sampan_volumes_backup_core::project_files::{ProjectFiles, RecordLocation, is_below};
use sampan_volumes_backup_repository::restic::Restic;
use serde_json::{Value, json};

use crate::parts::consent;
use crate::parts::hold::Hold;
use crate::parts::hold::pods::Jobs;
use crate::parts::operation::{Operation, Plan, execute};
use crate::parts::stop::check_can_hold;
use crate::verbs::relocate::runner::Mover;
use crate::verbs::relocate::steps::{MoveStep, loss};
use crate::verbs::relocate::{choice_questions, loss_question};
use crate::{Admin, AppContents, Cluster, Dialog, RestoredVolume, Selection, Tasks};
use checks::{check_destination, check_files_are_recorded, check_other_users, plan_move};
use runner::AppMover;
use steps::{AppStep, Scope};

const NOT_MOVED: &str = "nothing was moved";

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
    destination: Node,
    /// A project's node and the record of its files there, unless that is the destination already.
    home: Option<String>,
    files: Option<ProjectFiles>,
    /// Set if the files move by a snapshot. Without a repository they move by their record, which then has to be current.
    coverage: Option<FileCoverage>,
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

    /// Whether anything is not on the destination yet.
    fn has_work(&self) -> bool {
        !self.held().is_empty() || !self.plan.replicated.is_empty() || self.home.is_some()
    }

    fn single_file_paths(&self) -> Vec<PathBuf> {
        Vec::from_iter(self.single_files.iter().map(|volume| volume.path.clone()))
    }

    fn record_on(&self, node: &str) -> RecordLocation {
        RecordLocation::of(&self.app.app.namespace, node)
    }
}

/// What the checks of a move have found.
struct Findings {
    copies: Copies,
    sources: MovePlan,
    /// What the owner should know of other apps and versions.
    remarks: Vec<String>,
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
    let mut hold = holds.open_to_move(&app.claim_keys()).await?;
    let observed = async {
        let journey = observe_move(cluster, tasks, app, request, &hold).await?;
        anyhow::Ok((check_move(cluster, tasks, dialog, &journey).await?, journey))
    }
    .await;
    if observed.is_err() {
        holds.offer_to_end(&mut hold).await;
    }
    let (findings, journey) = observed.context(NOT_MOVED)?;

    let held = journey.held();
    let digest = |files| {
        format!(
            "{:.16}",
            sampan_pki::join::authority_hash(&json!(files).to_string())
        )
    };
    let files = journey.files.as_ref().map(digest);
    let steps = steps::steps(&Scope {
        plan: &journey.plan,
        held: &held,
        sources: &findings.sources,
        is_project: journey.is_project(),
        has_work: journey.has_work(),
        files: files.as_deref(),
        has_single_files: !journey.single_files.is_empty() || journey.files.is_some(),
        is_committed: hold.is_committed(),
    });
    let operation = Operation::MoveApp {
        to: request.to.clone(),
    };
    let confirmed = Plan::new(operation, steps, hold.checkpoint())
        .confirm(|steps| {
            consent::ask(
                holds,
                dialog,
                &mut hold,
                questions(dialog, steps, &journey, &findings),
            )
        })
        .await
        .context(NOT_MOVED)?;

    let mut runner = AppMover {
        admin,
        journey: &journey,
        sources: &findings.sources,
        snapshot: None,
        volumes: Mover::new(
            admin,
            &journey.destination,
            &journey.command,
            &journey.dead,
            Jobs::Suspend,
        ),
    };
    hold.add_claims(&held);
    execute(confirmed, holds, &mut hold, &mut runner).await?;
    Ok(summary(&journey, &runner.volumes.placed))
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

    let mut namespace = Value::Null;
    if app.app.kind == AppKind::ComposeProject {
        let found = cluster.get_named("Namespace", &app.app.namespace).await?;
        namespace = found.unwrap_or_default();
    }
    let home = namespace
        .annotation(keys::COMPOSE_HOME_NODE)
        .map(str::to_owned);
    let mut files = None;
    if let Some(home) = &home {
        files = ProjectFiles::load(
            &cluster.client,
            &RecordLocation::of(&app.app.namespace, home).name,
        )
        .await?;
    }
    let mut coverage = None;
    if let Some((files, home)) = files.as_mut().zip(home.as_deref()) {
        let wanted = Vec::from_iter(files.requested().cloned());
        let mut recorded = request.left_behind.clone();
        recorded.retain(|path| is_below(path, &wanted) && !is_below(path, &files.skipped));
        files.leave_out(&recorded);
        if home != to {
            coverage = files::survey(&cluster.client, tasks, files, home, to).await?;
        }
    }
    let plan = plan_move(&MoveFacts {
        app,
        destination,
        objects: &objects,
        volumes: &cluster.volumes().await?,
        home: home.as_deref(),
        files: files.as_ref(),
        coverage: coverage.as_ref(),
        namespace: &namespace,
        left_behind: &request.left_behind,
        shared: &request.shared,
    })?;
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
        destination: Node::from_tree(destination)?,
        files: files.filter(|_| home.is_some()),
        coverage,
        home,
        new_home,
        dead,
        is_resumed: steps::is_resumed(hold.checkpoint(), hold.is_committed(), to, &plan.volumes),
        command,
        plan,
    })
}

async fn check_move(
    cluster: &Cluster,
    tasks: &Tasks,
    dialog: &Dialog,
    journey: &Journey<'_>,
) -> anyhow::Result<Findings> {
    if !journey.has_work() {
        let sources = MovePlan {
            present: Vec::new(),
            lost: Vec::new(),
        };
        return Ok(Findings {
            copies: Copies::default(),
            sources,
            remarks: Vec::new(),
        });
    }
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
    Ok(Findings {
        copies,
        sources,
        remarks,
    })
}

/// None if the steps only finish what the owner has agreed to before.
fn questions(
    dialog: &Dialog,
    steps: &[AppStep<'_>],
    journey: &Journey<'_>,
    findings: &Findings,
) -> Vec<String> {
    if !steps
        .iter()
        .any(|step| matches!(step, AppStep::SuspendJobs | AppStep::MoveReplicated(_)))
    {
        return Vec::new();
    }
    let lost = Vec::from_iter(steps.iter().filter_map(|step| match step {
        AppStep::Volumes(step) => loss(step),
        _ => None,
    }));
    let mut all = vec![question(steps, journey, &findings.remarks)];
    all.extend(choice_questions(
        dialog,
        &findings.copies,
        &lost,
        Some(journey.app),
    ));
    all.extend(loss_question(dialog, &lost, journey.to, Some(journey.app)));
    all
}

fn question(steps: &[AppStep<'_>], journey: &Journey<'_>, remarks: &[String]) -> String {
    let Journey { app, to, plan, .. } = journey;
    let mut text = format!("This stops {}, and starts it on node {to}.", app.title);
    for step in steps {
        let (AppStep::Volumes(MoveStep::Install(volume, _)) | AppStep::MoveReplicated(volume)) =
            step
        else {
            continue;
        };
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
    let covered = journey.coverage.as_ref().map(|found| &found.covered[..]);
    let is_copied =
        |path: &PathBuf| single_files.contains(path) || covered.unwrap_or_default().contains(path);
    for path in omitted.filter(|path| !plan.host_paths.contains(*path) && !is_copied(path)) {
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
    if !journey.has_work() {
        return vec![format!("{} is on node {to}.", app.title)];
    }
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
