//! `sampan volume convert` for a [`foreign`] volume.

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use sampan_client::{ListParams, ObjectKey};
use sampan_message::{Title, command};
use sampan_types::replicated::ReplicatedVolume;
use sampan_volumes::local_storage::directory;
use sampan_volumes::{claim_of, sharing};
use sampan_volumes_backup_core::task::{Action, Destination};
use sampan_volumes_backup_core::{Volume, foreign};
use sampan_volumes_replicated as replicated;

use crate::hold::pods::Jobs;
use crate::hold::{Hold, authored};
use crate::reader::{remove_reader, start_reader, wait_until_detached};
use crate::relocate::moved;
use crate::stop::stop_pods;
use crate::{Admin, Cluster, Dialog, RestoredVolume, destination};

/// A claim's volume that Sampan has not provisioned.
pub(super) struct ForeignVolume {
    /// On the best of the nodes.
    pub(super) volume: Volume,
    /// All that can read it.
    pub(super) nodes: Vec<String>,
}

/// `None` unless the claim is bound to a foreign volume.
pub(super) async fn foreign_volume_of(
    cluster: &Cluster,
    dialog: &Dialog,
    key: &ObjectKey,
) -> anyhow::Result<Option<ForeignVolume>> {
    let Some(claim) = cluster.claim(key).await? else {
        return Ok(None);
    };
    let name = claim
        .spec
        .as_ref()
        .and_then(|spec| spec.volume_name.as_ref());
    let Some(name) = name.filter(|name| !name.is_empty()) else {
        return Ok(None);
    };
    let object = cluster.client.get_opt(None, name).await?;
    let Some(object) = object.filter(foreign::is_foreign) else {
        return Ok(None);
    };
    anyhow::ensure!(
        claim_of(&object).as_ref() == Some(key),
        "claim {} is not bound",
        Title::of(&key.namespace, &key.name)
    );

    let all: Vec<Node> = cluster.client.list(None, &ListParams::default()).await?;
    let nodes = foreign::source_nodes(&object, &all, &cluster.pods(&key.namespace).await?)
        .map_err(|why| anyhow::anyhow!("nothing was converted: volume {name} {why}"))?;
    let volume = foreign::volume(object, &nodes[0]).context("the volume has no name")?;

    let retained = foreign::retained(&volume).metadata.name.unwrap_or_default();
    let earlier = cluster
        .client
        .get_opt::<PersistentVolume>(None, &retained)
        .await?;
    anyhow::ensure!(
        earlier.is_none(),
        "nothing was converted: PersistentVolume {retained} exists, and its name is needed for the original"
    );
    if sharing::is_shared(&claim) {
        dialog.note("note: after the conversion, all Pods of this claim run on one node");
    }
    Ok(Some(ForeignVolume { volume, nodes }))
}

/// Stops the Pods, and copies the volume into `target`: a ReplicatedVolume, or else a directory. Returns the copy's path.
pub(super) async fn stop_and_import(
    admin: &Admin,
    hold: &mut Hold,
    source: &Volume,
    target: &str,
    command: &str,
) -> anyhow::Result<String> {
    let Admin {
        cluster,
        tasks,
        dialog,
        ..
    } = admin;
    let volumes = std::slice::from_ref(source);
    tasks.cancel_stale_tasks(&source.node, volumes).await?;
    remove_reader(&cluster.client, dialog, &source.claim).await?;
    stop_pods(admin, hold, volumes, command, &[], Jobs::DeletePods).await?;
    wait_until_detached(&cluster.client, dialog, &source.name).await?;

    start_reader(&cluster.client, dialog, source).await?;
    let import = Action::Import {
        volume: source.name.clone(),
        destination: Destination {
            volume: target.to_owned(),
            ..destination(source)
        },
    };
    let outcome = tasks.run(&source.node, import).await?;
    remove_reader(&cluster.client, dialog, &source.claim).await?;

    let path = outcome.path.unwrap_or_default();
    anyhow::ensure!(
        replicated::is_name(target) || directory::belongs_to(&path, target),
        "node {} reports an invalid directory",
        source.node
    );
    Ok(path.display().to_string())
}

/// Gives the claim its copy at `path`, retains the original, and lets the Pods start.
pub(super) async fn finish_import(
    admin: &Admin,
    mut hold: Hold,
    source: &Volume,
    path: String,
    target: Option<&ReplicatedVolume>,
) -> anyhow::Result<Vec<RestoredVolume>> {
    let Admin {
        cluster,
        holds,
        dialog,
        ..
    } = admin;
    // Anew, for its hold.
    let held = cluster.client.get(None, &source.name).await?;
    let mut replacement = foreign::without_storage(&held);
    let kind = match target {
        Some(volume) => {
            replacement.metadata = authored(&replacement.metadata);
            replicated::refer(&mut replacement, volume);
            "replicated"
        }
        None => {
            replacement = moved(
                &replacement,
                &cluster.ready_node(&source.node).await?,
                &path,
            )?;
            "local-path"
        }
    };

    // The original comes last: when Longhorn deletes a volume, it also deletes the PersistentVolume that named it last.
    let retained = foreign::retained(source);
    let retained_name = retained.metadata.name.clone().unwrap_or_default();
    holds.commit(&mut hold, vec![replacement, retained]).await?;
    holds.delete_misplaced_pods(source).await?;
    holds.start_pods(&mut hold).await?;

    dialog.note(&format!(
        "run `{}` now, because earlier backups of the cluster refer to the original",
        command!("sampan backup")
    ));
    Ok(vec![RestoredVolume {
        claim: source.claim_name(),
        node: source.node.clone(),
        path,
        source: format!("a verified copy of its data in a {kind} volume"),
        replaced: Some(format!("persistentvolume/{retained_name}")),
        ..RestoredVolume::default()
    }])
}
