//! What `sampan volume` does differently for a replicated volume.
//!
//! Data is never replaced inside a ReplicatedVolume. A new one is filled and the PersistentVolume is made to refer to it, which
//! sends the old one to the trash.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::PersistentVolume;
use sampan_client::{Client, DeleteOptions, ObjectKey, Patch, Waiter, crd};
use sampan_message::{Command, Title, command};
use sampan_replication::host::data_path;
use sampan_types::keys;
use sampan_types::replicated::{Phase, ReplicatedVolume, Spec};
use sampan_volumes::claim_name;
use sampan_volumes_backup_core::plan::source::Source;
use sampan_volumes_backup_core::task::Destination;
use sampan_volumes_backup_core::{Volume, random_id};
use sampan_volumes_replicated as replicated;
use sampan_volumes_replicated::storage_in;
use serde_json::{Value, json};

use crate::parts::hold::authored;
use crate::{AppContents, Cluster, Dialog, RestoredVolume, Tasks};

/// Longer than the controller waits before it tries another node.
const MOUNT_TIMEOUT: Duration = Duration::from_mins(7);
/// The states on the way read like faults, so only one that lasts is shown.
const MESSAGE_DELAY: Duration = Duration::from_secs(15);

/// The cluster has no two nodes that can hold a replicated volume.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct NoPlacement(String);

/// Whether the volume is mounted on that node, or about to be. Fails if it never will be.
fn has_moved(volume: &ReplicatedVolume, to: &str) -> anyhow::Result<bool> {
    anyhow::ensure!(
        volume.primary() == Some(to) || volume.spec.move_to.is_some(),
        "node {to} cannot hold a copy: it has failed to, or the quorum depends on it"
    );
    Ok(volume.primary() == Some(to))
}

/// Begins a move without a repository. Returns when the node has a current copy of each volume.
pub(crate) async fn replicate_to(
    client: &Client,
    dialog: &Dialog,
    volumes: &[Volume],
    to: &str,
) -> anyhow::Result<()> {
    let names = Vec::from_iter(volumes.iter().filter_map(Volume::replicated));
    for name in &names {
        change_spec(client, name, json!({"moveTo": to})).await?;
    }
    let has_copy = |volume: &ReplicatedVolume| {
        volume
            .state()
            .is_some_and(|state| state.in_sync && state.assignment.standby.node == to)
    };
    for name in &names {
        wait_for(client, dialog, name, |volume| {
            Ok(has_moved(volume, to)? || has_copy(volume))
        })
        .await?;
    }
    Ok(())
}

/// Ends that move, once the volume's Pods have stopped.
pub(crate) async fn await_switch_over(
    client: &Client,
    dialog: &Dialog,
    volume: &Volume,
    to: &str,
) -> anyhow::Result<RestoredVolume> {
    let name = volume.replicated().unwrap_or_default();
    wait_for(client, dialog, name, |volume| has_moved(volume, to)).await?;
    let volume = mounted(client, dialog, name).await?;
    // A failover or a forced switchover leaves the standby behind.
    let source = if volume.state().is_some_and(|state| state.in_sync) {
        "all of its data"
    } else {
        "all that had been flushed"
    };
    sampan_volumes_backup_core::annotate(
        client,
        &volume.spec.persistent_volume,
        json!({keys::VOLUME_NODE: to}),
    )
    .await?;
    Ok(placed(&volume.spec.claim, &volume, source.to_owned()))
}

/// A ReplicatedVolume with the source's data, while the claim's Pods still run. `None` if the cluster cannot have
/// one now, which must not withhold the data.
pub(crate) async fn fill_replicated(
    client: &Client,
    tasks: &Tasks,
    dialog: &Dialog,
    spec: Spec,
    claim: &ObjectKey,
    source: &Source,
    app: Option<&AppContents>,
) -> anyhow::Result<Option<(ReplicatedVolume, RestoredVolume)>> {
    if let Some(name) = source.replicated() {
        let volume = client.get(None, name).await?;
        let placed = placed(&claim_name(claim), &volume, dialog.describe(source, app));
        return Ok(Some((volume, placed)));
    }

    let volume = match create_replicated(client, dialog, spec).await {
        Err(error) if error.is::<NoPlacement>() => {
            dialog.note(&format!(
                "warning: claim {} is restored with only ONE copy: {error}. Later, use `{}`",
                Title::of(&claim.namespace, &claim.name),
                command!("sampan volume convert")
            ));
            return Ok(None);
        }
        created => created?,
    };
    let node = volume.primary().unwrap_or_default();
    let destination = Destination {
        volume: volume.name().to_owned(),
        namespace: claim.namespace.clone(),
        claim: claim.name.clone(),
        keeps_path: false,
    };
    let damage = tasks.fetch(node, &destination, source).await?;
    // Whatever was fetched is all of the new volume.
    let snapshot = source.snapshot().cloned();
    tasks
        .run(
            node,
            Source::whole(snapshot.clone().unwrap_or_default()).install_action(destination),
        )
        .await?;
    let placed = RestoredVolume {
        snapshot,
        damage,
        ..placed(&claim_name(claim), &volume, dialog.describe(source, app))
    };
    Ok(Some((volume, placed)))
}

/// The replacement of a PersistentVolume.
pub(crate) async fn referring_to(
    cluster: &Cluster,
    old: &Volume,
    new: &ReplicatedVolume,
) -> anyhow::Result<PersistentVolume> {
    // Anew, for its hold and its latest status.
    let old = cluster.volume_of(&old.claim).await?.object;
    let mut persistent = PersistentVolume {
        metadata: authored(&old.metadata),
        spec: old.spec,
        status: None,
    };
    persistent
        .metadata
        .annotations
        .get_or_insert_default()
        .remove(keys::RECOVER);
    replicated::refer(&mut persistent, new);
    Ok(persistent)
}

pub(crate) async fn create_replicated(
    client: &Client,
    dialog: &Dialog,
    spec: Spec,
) -> anyhow::Result<ReplicatedVolume> {
    // What an interrupted command has left would take the space.
    let present = Volume::get(client, &spec.persistent_volume).await?;
    for old in crd::list::<ReplicatedVolume>(client).await? {
        let is_unused = old.status.phase == Phase::Pending
            && present.as_ref().and_then(Volume::replicated) != Some(old.name());
        if is_unused && old.spec.persistent_volume == spec.persistent_volume {
            delete_replicated(client, old.name()).await?;
        }
    }

    let volume = replicated::new_volume(
        &random_id(),
        Spec {
            awaits_data: true,
            ..spec
        },
    );
    crd::define_and_create(client, &volume).await?;
    let mounted = mounted(client, dialog, volume.name()).await;
    if mounted.is_err() {
        drop(delete_replicated(client, volume.name()).await);
    }
    mounted
}

pub(crate) async fn mounted(
    client: &Client,
    dialog: &Dialog,
    name: &str,
) -> anyhow::Result<ReplicatedVolume> {
    let began = Instant::now();
    wait_for(client, dialog, name, |volume| {
        let message = &volume.status.message;
        anyhow::ensure!(
            volume.state().is_some() || message.is_empty(),
            NoPlacement(message.clone())
        );
        anyhow::ensure!(
            began.elapsed() < MOUNT_TIMEOUT,
            NoPlacement(format!("the replicated volume is not ready: {message}"))
        );
        Ok(volume.state().is_some_and(|state| state.is_mounted()))
    })
    .await
}

pub(crate) async fn wait_for(
    client: &Client,
    dialog: &Dialog,
    name: &str,
    is_done: impl Fn(&ReplicatedVolume) -> anyhow::Result<bool>,
) -> anyhow::Result<ReplicatedVolume> {
    let (mut message, mut since) = (String::new(), Instant::now());
    let mut waiter = Waiter::of::<ReplicatedVolume>(client, None, Some(name));
    loop {
        let volume: ReplicatedVolume = client.get(None, name).await?;
        if is_done(&volume)? {
            return Ok(volume);
        }
        let status = volume.status;
        let latest = match status.remedy.filter(|_| status.stuck) {
            Some(command) => format!(
                "{}; `{}` forces it",
                status.message,
                Command::stored(&command)
            ),
            None => status.message,
        };
        if latest != message {
            message = latest;
            since = Instant::now();
        }
        match !message.is_empty() && since.elapsed() > MESSAGE_DELAY {
            true => dialog.phase(&format!("waiting for the replicated volume: {message}")),
            false => dialog.phase("waiting for the replicated volume"),
        }
        waiter.wait().await;
    }
}

pub(crate) async fn change_spec(client: &Client, name: &str, spec: Value) -> anyhow::Result<()> {
    Ok(client
        .patch::<ReplicatedVolume>(None, name, &Patch::Merge(json!({"spec": spec})))
        .await
        .map(drop)?)
}

pub(crate) async fn delete_replicated(client: &Client, name: &str) -> anyhow::Result<()> {
    Ok(client
        .delete::<ReplicatedVolume>(None, name, &DeleteOptions::default())
        .await?)
}

/// Deletes a volume of the trash. One that was deleted while it was in use cannot be deleted again, so it gets its last phase.
pub(crate) async fn purge_replicated(client: &Client, name: &str) -> anyhow::Result<()> {
    let mut volume: ReplicatedVolume = client.get(None, name).await?;
    if volume.metadata.deletion_timestamp.is_none() {
        return delete_replicated(client, name).await;
    }
    anyhow::ensure!(
        matches!(volume.status.phase, Phase::Trashed | Phase::Deleting),
        "volume {name} is no longer in the trash"
    );
    volume.status.phase = Phase::Deleting;
    client.update(&volume).await?;
    Ok(())
}

pub(crate) fn note_trashed(dialog: &Dialog, name: &str) {
    dialog.note(&format!(
        "the former volume {name} keeps its space until `{}`; run `{}` now, because earlier backups of the cluster refer to it",
        command!("sampan volume trash --empty"),
        command!("sampan backup")
    ));
}

/// For a ReplicatedVolume that is to take this volume's place.
pub(crate) fn spec_for(volume: &Volume) -> Spec {
    let spec = volume.object.spec.clone().unwrap_or_default();
    Spec {
        claim: volume.claim_name(),
        persistent_volume: volume.name.clone(),
        storage_class: spec.storage_class_name.unwrap_or_default(),
        bytes: storage_in(spec.capacity.as_ref()),
        move_to: Some(volume.node.clone()),
        ..Spec::default()
    }
}

pub(crate) fn placed(claim: &str, volume: &ReplicatedVolume, source: String) -> RestoredVolume {
    let (node, path) = (
        volume.primary().unwrap_or_default().to_owned(),
        data_path(volume.name()).display().to_string(),
    );
    RestoredVolume {
        claim: claim.to_owned(),
        node,
        path,
        source,
        ..RestoredVolume::default()
    }
}
