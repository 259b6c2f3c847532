//! Brings back the host's directories of a restored namespace.
//!
//! They are marked as after `restore --from`, and the controller does the rest, even if the command is interrupted. So a
//! directory without files gets its snapshot once its disk is mounted, and until then neither a Pod nor a backup touches it.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use sampan_api::json::Json as _;
use sampan_client::nodes::is_ready;
use sampan_client::{Client, ObjectKey, Resource as _, Waiter};
use sampan_message::{Untrusted, command};
use sampan_types::backup::{RECOVER_IN_USE, RECOVER_LATEST, Status};
use sampan_types::keys;
use sampan_volumes_backup_core::plan::namespace::{SavedNamespace, SavedObject};
use sampan_volumes_backup_core::schedule::Frequency;
use sampan_volumes_backup_core::{Volume, annotate};
use sampan_volumes_backup_repository::config::Config;
use serde_json::json;

use super::steps::{ClaimData, Facts};
use crate::{Admin, Dialog, NewerData, StartingClaims, find_newer_data};

/// Fails if a project would return without its newest data. Only an empty directory is restored, from its last snapshot.
pub(super) async fn check_are_current(
    admin: &Admin,
    saved: &SavedNamespace,
    facts: &Facts<'_>,
) -> anyhow::Result<()> {
    let mut paths = BTreeMap::new();
    let mut starting = StartingClaims {
        namespace: &saved.name,
        ..StartingClaims::default()
    };
    for (claim, data) in &facts.claims {
        let name = claim.saved.text("spec.volumeName");
        let is_own = |object: &&SavedObject| {
            &*object.target.resource.resource == "persistentvolumes" && object.name() == name
        };
        let (ClaimData::Directory, Some(object)) = (data, saved.objects.iter().find(is_own)) else {
            continue;
        };
        let frequency = Frequency::of(&PersistentVolumeClaim::from_tree(&claim.saved)?).0;
        let volume = Volume::of(&PersistentVolume::from_tree(&object.saved)?);
        if let Some(volume) =
            volume.filter(|volume| volume.is_bind_mount() && frequency != Frequency::Never)
        {
            starting.new_directories.push((claim.name(), &object.saved));
            paths.insert(claim.name(), (volume.path, volume.node));
        }
    }
    if paths.is_empty() {
        return Ok(());
    }

    let mut lines = String::new();
    for (name, newer) in find_newer_data(admin, &starting).await?.newer {
        if let (NewerData::OfDirectory(missed), Some((path, node))) = (&newer, paths.get(&*name))
            && missed.is_missed_by_return
        {
            let path = Untrusted::new(&path.to_string_lossy()).to_string();
            lines += &format!("\n  {path} on node {node} {}", newer.describe());
        }
    }
    anyhow::ensure!(
        lines.is_empty(),
        "nothing was changed:{lines}\nIn the project's directory, `{}` restores that data, and `{}` starts without it",
        command!("sampan compose up --yes"),
        command!("sampan compose up --fresh")
    );
    Ok(())
}

/// Marks the static volumes of claims that are about to be created, and returns their names.
pub(super) async fn mark(
    client: &Client,
    dialog: &Dialog,
    claims: &[&SavedObject],
) -> anyhow::Result<Vec<String>> {
    let is_set_up = Config::load(client).await?.policy().is_some();
    let volumes = Volume::list(client).await?;
    let mut marked = Vec::new();
    for claim in claims {
        let key = ObjectKey::new(claim.saved.namespace(), claim.name());
        let is_own = |volume: &&Volume| {
            volume.is_static
                && volume.claim == key
                && volume.name == claim.saved.text("spec.volumeName")
        };
        let Some(volume) = volumes.iter().find(is_own) else {
            continue;
        };
        if !is_set_up
            || Frequency::of(&PersistentVolumeClaim::from_tree(&claim.saved)?).0 == Frequency::Never
        {
            dialog.note(&format!(
                "warning: {} is not backed up, so the app gets what is there now, even if that is empty",
                volume.path.display()
            ));
            continue;
        }

        // What is left tells the result of this recovery from earlier ones.
        let status = Status {
            error: None,
            failures: 0,
            recovered_from: None,
            ..volume.status()
        };
        let annotations =
            json!({keys::RECOVER: RECOVER_LATEST, keys::BACKUP_STATUS: json!(status).to_string()});
        annotate(client, &volume.name, annotations).await?;
        marked.push(volume.name.clone());
    }
    Ok(marked)
}

/// Waits for the first attempt at each of these volumes, and reports it. Returns why the Pods of some still wait.
pub(super) async fn await_recovery(
    client: &Client,
    dialog: &Dialog,
    names: &[String],
) -> anyhow::Result<Vec<String>> {
    let mut errors = Vec::new();
    for name in names {
        let mut changes = Waiter::of::<PersistentVolume>(client, None, Some(name));
        while let Some(volume) = Volume::get(client, name).await? {
            let path = volume.path.display();
            let status = volume.status();
            let node = client.get_opt::<Node>(None, &volume.node).await?;
            let error = status.error.as_deref().map(Untrusted::from_node);
            match (volume.recovery(), error) {
                (None, _) => report(dialog, &volume, &status),
                (Some(RECOVER_IN_USE), error) => dialog.note(&format!(
                    "warning: {path} has files, and is kept. Its backups are paused: {}",
                    error
                        .map(|error| error.to_string())
                        .unwrap_or_else(|| format!("see `{}`", command!("sampan volume list")))
                )),
                (Some(_), Some(error)) => {
                    errors.push(format!("{path} is NOT back yet, so its Pods wait: {error}"))
                }
                (Some(_), None) if !node.as_ref().is_some_and(is_ready) => errors.push(format!(
                    "{path} is NOT back yet, because node {} is not ready",
                    volume.node
                )),
                (Some(_), None) => {
                    dialog.phase(&format!("checking or restoring {path}"));
                    changes.wait().await;
                    continue;
                }
            }
            break;
        }
    }
    Ok(errors)
}

fn report(dialog: &Dialog, volume: &Volume, status: &Status) {
    let path = volume.path.display();
    if status.recovered_from.is_some() {
        dialog.note(&format!(
            "{path} had no data, and is restored from its last snapshot"
        ));
    }
    if let Some(newer) = &status.newer_snapshot {
        let advice = newer.advice(&volume.claim.namespace, &volume.claim.name);
        dialog.note(&format!("warning: {path}: {advice}"));
    }
}
