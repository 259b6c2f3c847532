//! Gives the volumes of existing claims other data.

use anyhow::Context as _;
use sampan_client::nodes::annotation;
use sampan_message::{Title, command};
use sampan_types::keys;
use sampan_types::replicated::ReplicatedVolume;
use sampan_volumes_backup_core::plan::source::Source;
use sampan_volumes_backup_core::task::Damage;
use sampan_volumes_backup_core::{Volume, annotate};
use serde_json::json;

use crate::app::last_update;
use crate::hold::Hold;
use crate::hold::pods::Jobs;
use crate::install::install;
use crate::project_files::restore_files_of;
use crate::relocate::{moved, retire};
use crate::replicated::{fill_replicated, note_trashed, referring_to, spec_for};
use crate::restore::forget_source;
use crate::stop::{check_can_hold, stop_pods};
use crate::users::describe_other_users;
use crate::{
    Admin, AppContents, Cluster, Dialog, RestoredVolume, Selection, Tasks, database, destination,
};

/// The data that is ready to take the volumes' place.
#[derive(Default)]
pub(super) struct Prepared<'a> {
    /// Volumes that get another ReplicatedVolume.
    filled: Vec<(&'a Volume, ReplicatedVolume, RestoredVolume)>,
    /// Volumes whose directory is exchanged, each with the node on which that happens.
    fetched: Vec<(Volume, &'a Source, Option<Damage>)>,
}

/// The node that a `local-path` volume is on, if it is to be restored on another.
fn node_left_behind(volume: &Volume) -> Option<&str> {
    let present = annotation(&volume.object.metadata, keys::VOLUME_NODE);
    present.filter(|node| volume.replicated().is_none() && *node != volume.node)
}

/// The volumes are of one namespace, and their Pods stop once.
pub(super) async fn replace(
    admin: &Admin,
    mut hold: Hold,
    plan: &[(Volume, Source)],
    selection: &Selection,
    app: Option<&AppContents>,
) -> anyhow::Result<Vec<RestoredVolume>> {
    let Admin {
        cluster,
        tasks,
        holds,
        dialog,
    } = admin;
    let volumes = Vec::from_iter(plan.iter().map(|(volume, _)| volume.clone()));
    let dead = dead_nodes(tasks, plan).await?;
    check_can_hold(cluster, &volumes).await?;
    for (volume, source) in plan {
        if let Some((snapshot, path)) = source.snapshot().zip(selection.extent.path.as_ref())
            && !selection.is_forced
        {
            database::check(cluster, tasks, dialog, &volume.node, snapshot, path).await?;
        }
    }
    let (mut others, _) = describe_other_users(cluster, tasks, dialog, &volumes, app).await?;
    for (volume, source) in plan
        .iter()
        .filter(|(volume, _)| selection.is_newest() && !volume.awaits_recovery() && app.is_none())
    {
        if let Some(snapshot) = source.snapshot()
            && last_update(tasks, volume).await > Some(snapshot.time)
        {
            others += &format!(
                "\nClaim {} has a newer snapshot from before an update; see `{}`, or use `{}`.",
                Title::of(&volume.claim.namespace, &volume.claim.name),
                command!("sampan volume snapshots"),
                command!("sampan undo")
            );
        }
    }
    if let Some(contents) = app.filter(|_| selection.at.is_some())
        && may_have_had_update(tasks, &volumes).await
    {
        let undo = crate::undo::undo_command(&contents.app);
        others += &format!(
            "\nThe images stay as they are. If a newer version wrote that data, the older one that runs now may damage it: \
             answer no, and first return to the newer version, after an undo with `{undo} --redo`.\n\
             To take back an update together with its data, run `{undo}` instead."
        );
    }
    dialog.ask(question(dialog, plan, &others, app)).await?;

    let names = Vec::from_iter(volumes.iter().map(|volume| volume.claim.name.as_str()));
    let namespace = &volumes.first().context("no claim")?.claim.namespace;
    let command = format!(
        "sampan volume restore {} -n {namespace}{}",
        names.join(" "),
        selection.options()
    );

    let prepared = stop_and_prepare(admin, &mut hold, plan, &command, &dead, app).await?;
    let placed = exchange(admin, &mut hold, prepared, app).await?;
    if let Some(contents) = app.filter(|_| selection.extent.path.is_none()) {
        // Before the Pods start, which may mount them.
        restore_files_of(&cluster.client, tasks, dialog, contents).await;
    }
    holds.start_pods(&mut hold).await?;
    for (_, source) in plan {
        forget_source(cluster, tasks, dialog, source).await;
    }
    Ok(placed)
}

/// `false` only if each volume's node has recorded its images, and no change of them.
async fn may_have_had_update(tasks: &Tasks, volumes: &[Volume]) -> bool {
    for volume in volumes {
        let is_recorded = sampan_volumes_backup_core::update::max_pause(volume).is_some();
        if !is_recorded
            || !tasks
                .image_record(volume)
                .await
                .is_ok_and(|record| record.updates.is_empty())
        {
            return true;
        }
    }
    false
}

/// Stops the Pods and fetches the data, but leaves the present data as it is. `command` continues after an interruption.
pub(super) async fn stop_and_prepare<'a>(
    admin: &Admin,
    hold: &mut Hold,
    plan: &'a [(Volume, Source)],
    command: &str,
    dead: &[String],
    app: Option<&AppContents>,
) -> anyhow::Result<Prepared<'a>> {
    let Admin {
        cluster,
        tasks,
        dialog,
        ..
    } = admin;
    let volumes = Vec::from_iter(plan.iter().map(|(volume, _)| volume.clone()));
    // The download of a killed command would hold up this one.
    for volume in volumes
        .iter()
        .filter(|volume| !dead.contains(&volume.node) && !volume.awaits_recovery())
    {
        tasks
            .cancel_stale_tasks(&volume.node, std::slice::from_ref(volume))
            .await?;
    }

    // A static volume's download goes into the volume, where no Pod may tamper with it.
    let stops_first = volumes.iter().any(|volume| volume.is_static);
    if stops_first {
        stop_pods(admin, hold, &volumes, command, dead, Jobs::of(app)).await?;
    }
    let prepared = prepare(cluster, tasks, dialog, plan, app).await?;
    if !stops_first {
        stop_pods(admin, hold, &volumes, command, dead, Jobs::of(app)).await?;
    }
    Ok(prepared)
}

/// The dead nodes that the restore can do without. Fails if it needs one.
pub(super) async fn dead_nodes(
    tasks: &Tasks,
    plan: &[(Volume, Source)],
) -> anyhow::Result<Vec<String>> {
    let mut dead = Vec::new();
    for (volume, source) in plan {
        let Volume { node, claim, .. } = volume;
        if let Some(former) = node_left_behind(volume) {
            anyhow::ensure!(
                tasks.is_alive(node).await?,
                "node {node}, which has the data, is not ready"
            );
            if !tasks.is_alive(former).await? {
                dead.push(former.to_owned());
            }
        } else if !tasks.is_alive(node).await? {
            anyhow::ensure!(
                source.rebinds(volume),
                "node {node} is not ready; if it is dead, use `{}`",
                command!(
                    "sampan volume move {} -n {} --to NODE",
                    Title::of(&claim.namespace, &claim.name),
                    claim.namespace
                )
            );
            dead.push(node.clone());
        }
    }
    Ok(dead)
}

fn question(
    dialog: &Dialog,
    plan: &[(Volume, Source)],
    others: &str,
    app: Option<&AppContents>,
) -> String {
    let line = |(volume, source): &(Volume, Source)| {
        let moves = node_left_behind(volume)
            .map(|former| format!("; the claim moves from node {former} to {}", volume.node));
        format!(
            "\n  {}{}",
            dialog.describe(source, app),
            moves.unwrap_or_default()
        )
    };
    let lines = String::from_iter(plan.iter().map(line));
    format!(
        "This stops the Pods, moves the present data aside, and restores:{lines}{others}\nContinue?"
    )
}

/// Does all that leaves the present data as it is.
async fn prepare<'a>(
    cluster: &Cluster,
    tasks: &Tasks,
    dialog: &Dialog,
    plan: &'a [(Volume, Source)],
    app: Option<&AppContents>,
) -> anyhow::Result<Prepared<'a>> {
    let mut prepared = Prepared::default();
    for (volume, source) in plan {
        let mut target = volume.clone();
        if source.rebinds(volume) {
            let filled = fill_replicated(
                &cluster.client,
                tasks,
                dialog,
                spec_for(volume),
                &volume.claim,
                source,
                app,
            );
            if let Some((new, placed)) = filled.await? {
                prepared.filled.push((volume, new, placed));
                continue;
            }
            let node = cluster.choose_node(&volume.node, None).await?;
            target.node = node.metadata.name.unwrap_or_default();
        }
        tasks
            .cancel_stale_tasks(&target.node, std::slice::from_ref(&target))
            .await?;
        let damage = tasks
            .fetch(&target.node, &destination(&target), source)
            .await?;
        prepared.fetched.push((target, source, damage));
    }
    Ok(prepared)
}

/// No Pod runs.
pub(super) async fn exchange(
    admin: &Admin,
    hold: &mut Hold,
    prepared: Prepared<'_>,
    app: Option<&AppContents>,
) -> anyhow::Result<Vec<RestoredVolume>> {
    let Admin {
        cluster,
        tasks,
        holds,
        dialog,
    } = admin;
    let mut placed = Vec::new();
    let mut replacements = Vec::new();
    for (volume, new, restored) in prepared.filled {
        replacements.push(referring_to(cluster, volume, &new).await?);
        volume
            .replicated()
            .inspect(|name| note_trashed(dialog, name));
        let replaced = volume
            .replicated()
            .is_none()
            .then(|| format!("{}:{}", volume.node, volume.path.display()));
        placed.push(RestoredVolume {
            replaced,
            ..restored
        });
    }
    holds.commit(hold, replacements).await?;

    for (volume, source, damage) in prepared.fetched {
        let mut installed = install(
            &cluster.client,
            tasks,
            dialog,
            &volume.node,
            &destination(&volume),
            source,
            app,
        )
        .await?;
        installed.damage = damage;
        let former = node_left_behind(&volume);
        let becomes_local =
            volume.replicated().is_some() && volume.path.as_os_str() != installed.path.as_str();
        if becomes_local || former.is_some() {
            let local = moved(
                &cluster.volume_of(&volume.claim).await?.object,
                &cluster.ready_node(&volume.node).await?,
                &installed.path,
            )?;
            holds.commit(hold, vec![local]).await?;
        }
        if let Some(former) = former {
            installed.replaced =
                Some(retire(&cluster.client, tasks, dialog, hold, former, &volume).await?);
        }
        placed.push(installed);
        annotate(&cluster.client, &volume.name, json!({keys::RECOVER: null})).await?;
    }
    Ok(placed)
}
