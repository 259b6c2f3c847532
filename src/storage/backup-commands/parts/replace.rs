//! Gives the volumes of existing claims other data.

use sampan_client::nodes::annotation;
use sampan_message::{Title, command};
use sampan_types::keys;
use sampan_types::replicated::ReplicatedVolume;
use sampan_volumes_backup_core::plan::source::Source;
use sampan_volumes_backup_core::task::Damage;
use sampan_volumes_backup_core::{Volume, annotate};
use serde_json::json;

use crate::parts::hold::Hold;
use crate::parts::install::install;
use crate::parts::replicated::{fill_replicated, note_trashed, referring_to, spec_for};
use crate::verbs::relocate::{moved, retire};
use crate::{Admin, AppContents, Cluster, Dialog, Holds, RestoredVolume, Tasks, destination};

/// The data that is ready to take a volume's place.
pub(crate) enum Prepared {
    Filled(Box<Filled>),
    Download(Box<Download>),
}

/// Another ReplicatedVolume.
pub(crate) struct Filled {
    old: Volume,
    new: ReplicatedVolume,
    placed: RestoredVolume,
}

/// Another directory.
pub(crate) struct Download {
    /// With the node on which the directory is exchanged.
    volume: Volume,
    damage: Option<Damage>,
}

/// The node that a `local-path` volume is on, if it is to be restored on another.
pub(crate) fn node_left_behind(volume: &Volume) -> Option<&str> {
    let present = annotation(&volume.object.metadata, keys::VOLUME_NODE);
    present.filter(|node| volume.replicated().is_none() && *node != volume.node)
}

/// The dead nodes that the restore can do without. Fails if it needs one.
pub(crate) async fn dead_nodes(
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

/// Does all that leaves the present data as it is.
pub(crate) async fn prepare(
    cluster: &Cluster,
    tasks: &Tasks,
    dialog: &Dialog,
    volume: &Volume,
    source: &Source,
    app: Option<&AppContents>,
) -> anyhow::Result<Prepared> {
    let mut volume = volume.clone();
    if source.rebinds(&volume) {
        let filled = fill_replicated(
            &cluster.client,
            tasks,
            dialog,
            spec_for(&volume),
            &volume.claim,
            source,
            app,
        )
        .await?;
        if let Some((new, placed)) = filled {
            return Ok(Prepared::Filled(Box::new(Filled {
                old: volume,
                new,
                placed,
            })));
        }
        let node = cluster.choose_node(&volume.node, None).await?;
        volume.node = node.metadata.name.unwrap_or_default();
    }
    tasks
        .cancel_stale_tasks(&volume.node, std::slice::from_ref(&volume))
        .await?;
    let damage = tasks
        .fetch(&volume.node, &destination(&volume), source)
        .await?;
    Ok(Prepared::Download(Box::new(Download { volume, damage })))
}

/// Makes the PersistentVolumes refer to the new ReplicatedVolumes, in one recorded step. No Pod runs.
pub(crate) async fn rebind(
    cluster: &Cluster,
    holds: &Holds,
    dialog: &Dialog,
    hold: &mut Hold,
    filled: Vec<Filled>,
) -> anyhow::Result<Vec<RestoredVolume>> {
    let (mut all, mut replacements) = (Vec::new(), Vec::new());
    for Filled {
        old,
        new,
        mut placed,
    } in filled
    {
        replacements.push(referring_to(cluster, &old, &new).await?);
        match old.replicated() {
            Some(name) => note_trashed(dialog, name),
            None => placed.replaced = Some(format!("{}:{}", old.node, old.path.display())),
        }
        all.push(placed);
    }
    holds.commit(hold, replacements).await?;
    Ok(all)
}

/// No Pod runs, and the hold is committed.
pub(crate) async fn exchange_directory(
    admin: &Admin,
    hold: &mut Hold,
    download: Download,
    source: &Source,
    app: Option<&AppContents>,
) -> anyhow::Result<RestoredVolume> {
    let Admin {
        cluster,
        tasks,
        holds,
        dialog,
    } = admin;
    let Download { volume, damage } = download;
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
    annotate(&cluster.client, &volume.name, json!({keys::RECOVER: null})).await?;
    Ok(installed)
}
