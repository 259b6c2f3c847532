//! `sampan volume convert`.

use anyhow::Context as _;
use sampan_client::ObjectKey;
use sampan_message::{Title, command};
use sampan_types::replicated::{MAX_BYTES, ReplicatedVolume};
use sampan_volumes::local_storage::{self, directory};
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::task::{Action, Destination};
use sampan_volumes_replicated as replicated;
use serde_json::json;

use super::{
    change_spec, create_replicated, delete_replicated, note_trashed, placed, referring_to, spec_for,
};
use crate::hold::Hold;
use crate::hold::pods::Jobs;
use crate::import::{ForeignVolume, finish_import, foreign_volume_of, stop_and_import};
use crate::relocate::moved;
use crate::stop::{check_can_hold, stop_pods};
use crate::{Admin, Cluster, Dialog, Holds, RestoredVolume, Tasks, destination};

const NOT_COPIED: &str = "nothing was converted; if the data does not fit, give a larger --size";

/// Whether the owner has yet to agree to a conversion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consent {
    Ask,
    /// By a flag of the command.
    Given,
}

/// Copies a claim's data into a replicated volume, or grows the one that it has. The claim itself stays as it is.
pub async fn convert_to_replicated(
    admin: &Admin,
    claim: &ObjectKey,
    bytes: Option<u64>,
    consent: Consent,
) -> anyhow::Result<Vec<RestoredVolume>> {
    let Admin {
        cluster,
        tasks,
        holds,
        dialog,
    } = admin;
    let mut hold = holds.resume(std::slice::from_ref(claim)).await?;
    let foreign = foreign_volume_of(cluster, dialog, claim).await?;
    let volume = match &foreign {
        Some(foreign) => foreign.volume.clone(),
        None => cluster.volume_of(claim).await?,
    };
    let mut spec = spec_for(&volume);
    anyhow::ensure!(
        bytes.is_none_or(|bytes| bytes >= spec.bytes),
        "--size must be at least the claim's capacity of {}",
        replicated::quantity(spec.bytes)
    );
    spec.bytes = bytes.unwrap_or(spec.bytes);
    anyhow::ensure!(
        spec.bytes <= MAX_BYTES,
        "a replicated volume has at most 1Ti"
    );

    let size = replicated::quantity(spec.bytes);
    if let Some(name) = volume.replicated() {
        change_spec(&cluster.client, name, json!({"bytes": spec.bytes})).await?;
        return finish_unchanged(
            holds,
            dialog,
            hold,
            &format!(
                "claim {} is replicated already; its size is set to {size}",
                Title::of(&claim.namespace, &claim.name)
            ),
        )
        .await;
    }
    confirm_conversion(
        cluster,
        tasks,
        dialog,
        &volume,
        &format!("a replicated volume, whose size of {size} is enforced"),
        consent,
    )
    .await?;

    let new = create_replicated(&cluster.client, dialog, spec).await?;
    if let Some(foreign) = foreign {
        return import_replicated(admin, hold, foreign, &new).await;
    }
    let copied = async {
        anyhow::ensure!(
            new.primary() == Some(&volume.node),
            "node {} cannot hold a copy: it lacks DRBD or free space, is cordoned, or the quorum depends on it; use `{}` first",
            volume.node,
            command!("sampan volume move")
        );
        let options = options_for(&new);
        let copied = stop_and_copy(admin, &mut hold, &volume, new.name(), &options).await;
        copied.context(NOT_COPIED)
    };
    if let Err(error) = copied.await {
        drop(delete_replicated(&cluster.client, new.name()).await);
        return Err(error);
    }
    holds
        .commit(&mut hold, vec![referring_to(cluster, &volume, &new).await?])
        .await?;

    let retired = tasks
        .run(
            &volume.node,
            Action::Retire {
                volume: volume.name.clone(),
                path: volume.path.clone(),
            },
        )
        .await;
    let kept = retired
        .ok()
        .and_then(|outcome| outcome.replaced)
        .unwrap_or_else(|| volume.path.clone());
    holds.start_pods(&mut hold).await?;
    dialog.note(&format!(
        "run `{}` now, because earlier backups of the cluster refer to the former directory",
        command!("sampan backup")
    ));
    let replaced = Some(format!("{}:{}", volume.node, kept.display()));
    Ok(vec![RestoredVolume {
        replaced,
        ..placed(
            &volume.claim_name(),
            &new,
            "its data in a replicated volume".to_owned(),
        )
    }])
}

/// Copies on the new volume's primary, which need not be the node of the claim's Pods.
async fn import_replicated(
    admin: &Admin,
    mut hold: Hold,
    foreign: ForeignVolume,
    new: &ReplicatedVolume,
) -> anyhow::Result<Vec<RestoredVolume>> {
    let Admin { cluster, .. } = admin;
    let source = Volume {
        node: new.primary().unwrap_or_default().to_owned(),
        ..foreign.volume
    };
    let copied = async {
        anyhow::ensure!(
            foreign.nodes.contains(&source.node),
            "node {} cannot hold a copy: it lacks DRBD or free space, is cordoned, or the quorum depends on it; convert to local-path, and use `{}` first",
            foreign.nodes[0],
            command!("sampan volume move")
        );
        let command = command_line(&source, &options_for(new));
        let copied = stop_and_import(admin, &mut hold, &source, new.name(), &command);
        copied.await.context(NOT_COPIED)
    };
    match copied.await {
        Ok(path) => finish_import(admin, hold, &source, path, Some(new)).await,
        Err(error) => {
            drop(delete_replicated(&cluster.client, new.name()).await);
            Err(error)
        }
    }
}

async fn import_local(
    admin: &Admin,
    mut hold: Hold,
    source: &Volume,
) -> anyhow::Result<Vec<RestoredVolume>> {
    let Admin {
        cluster,
        tasks,
        dialog,
        ..
    } = admin;
    anyhow::ensure!(
        !replicated::is_name(&source.name),
        "a local-path volume cannot have the name {}, which is reserved for replicated ones",
        source.name
    );
    confirm_conversion(
        cluster,
        tasks,
        dialog,
        source,
        &format!("a directory on node {}", source.node),
        Consent::Ask,
    )
    .await?;

    let command = command_line(source, local_storage::CLASS);
    let copied = stop_and_import(admin, &mut hold, source, &source.name, &command);
    let path = copied.await.context("nothing was converted")?;
    finish_import(admin, hold, source, path, None).await
}

/// Copies a claim's data into a directory. The claim itself stays as it is.
pub async fn convert_to_local(
    admin: &Admin,
    claim: &ObjectKey,
) -> anyhow::Result<Vec<RestoredVolume>> {
    let Admin {
        cluster,
        tasks,
        holds,
        dialog,
    } = admin;
    let mut hold = holds.resume(std::slice::from_ref(claim)).await?;
    if let Some(foreign) = foreign_volume_of(cluster, dialog, claim).await? {
        return import_local(admin, hold, &foreign.volume).await;
    }
    let volume = cluster.volume_of(claim).await?;
    let Some(name) = volume.replicated() else {
        return finish_unchanged(
            holds,
            dialog,
            hold,
            &format!(
                "claim {} has a local-path volume already",
                Title::of(&claim.namespace, &claim.name)
            ),
        )
        .await;
    };
    confirm_conversion(
        cluster,
        tasks,
        dialog,
        &volume,
        &format!("a directory on node {}", volume.node),
        Consent::Ask,
    )
    .await?;

    let path = stop_and_copy(
        admin,
        &mut hold,
        &volume,
        &volume.name,
        local_storage::CLASS,
    )
    .await?;
    anyhow::ensure!(
        directory::belongs_to(path.as_ref(), &volume.name),
        "node {} reports an invalid directory",
        volume.node
    );
    let local = moved(
        &cluster.volume_of(claim).await?.object,
        &cluster.ready_node(&volume.node).await?,
        &path,
    )?;
    holds.commit(&mut hold, vec![local]).await?;
    holds.start_pods(&mut hold).await?;

    note_trashed(dialog, name);
    let source = "its data in a local-path volume".to_owned();
    Ok(vec![RestoredVolume {
        claim: volume.claim_name(),
        node: volume.node,
        path,
        source,
        ..RestoredVolume::default()
    }])
}

async fn confirm_conversion(
    cluster: &Cluster,
    tasks: &Tasks,
    dialog: &Dialog,
    volume: &Volume,
    target: &str,
    consent: Consent,
) -> anyhow::Result<()> {
    anyhow::ensure!(
        tasks.is_alive(&volume.node).await?,
        "node {} is not ready",
        volume.node
    );
    check_can_hold(cluster, std::slice::from_ref(volume)).await?;
    if consent == Consent::Given {
        return Ok(());
    }
    dialog
        .ask(format!(
            "This stops the Pods of claim {} while it copies the data into {target}. Continue?",
            Title::of_key(&volume.claim_name())
        ))
        .await
}

/// Returns the directory of the copy.
async fn stop_and_copy(
    admin: &Admin,
    hold: &mut Hold,
    volume: &Volume,
    target: &str,
    options: &str,
) -> anyhow::Result<String> {
    let Admin { tasks, .. } = admin;
    let command = command_line(volume, options);
    tasks
        .cancel_stale_tasks(&volume.node, std::slice::from_ref(volume))
        .await?;
    stop_pods(
        admin,
        hold,
        std::slice::from_ref(volume),
        &command,
        &[],
        Jobs::DeletePods,
    )
    .await?;

    let copy = Action::Copy {
        volume: volume.name.clone(),
        destination: Destination {
            volume: target.to_owned(),
            ..destination(volume)
        },
    };
    Ok(tasks
        .run(&volume.node, copy)
        .await?
        .path
        .unwrap_or_default()
        .display()
        .to_string())
}

async fn finish_unchanged(
    holds: &Holds,
    dialog: &Dialog,
    mut hold: Hold,
    note: &str,
) -> anyhow::Result<Vec<RestoredVolume>> {
    dialog.note(note);
    if hold.exists() {
        holds.start_pods(&mut hold).await?;
    }
    Ok(Vec::new())
}

/// The command that continues an interrupted conversion. `options` follow `--to`.
fn command_line(volume: &Volume, options: &str) -> String {
    format!(
        "sampan volume convert {} -n {} --to {options}",
        volume.claim.name, volume.claim.namespace
    )
}

fn options_for(new: &ReplicatedVolume) -> String {
    let size = replicated::quantity(new.status.bytes);
    format!("{} --size {size}", replicated::CLASS)
}
