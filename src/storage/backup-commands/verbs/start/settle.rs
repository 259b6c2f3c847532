//! Carries out the owner's choice between the newer data and a fresh start.

use std::collections::{BTreeMap, BTreeSet};

use sampan_client::ObjectKey;
use sampan_volumes_backup_core::task::request;
use sampan_volumes_backup_core::{Volume, names};

use crate::parts::tasks::TaskError;
use crate::verbs::restore::{VolumeRestore, restore_pinned};
use crate::{Admin, Selection};

/// What a command does about a claim that lacks newer data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DataChoice {
    /// It changes nothing, because there is no terminal.
    #[default]
    Refuse,
    Ask,
    BringBack,
    StartAfresh,
}

/// Restores these claims together, each from the snapshot of this ID, or else from its newest copy.
pub async fn bring_back(
    admin: &Admin,
    namespace: &str,
    claims: &[(&str, Option<&str>)],
) -> anyhow::Result<()> {
    if claims.is_empty() {
        return Ok(());
    }
    let keys = claims
        .iter()
        .map(|(name, _)| ObjectKey::new(namespace, *name));
    let request = VolumeRestore {
        claims: &Vec::from_iter(keys),
        selection: &Selection::default(),
        node: None,
        app: None,
    };
    let pins = claims
        .iter()
        .filter_map(|(name, id)| Some(((*name).to_owned(), (*id)?.to_owned())));

    let (restored, errors) = restore_pinned(admin, &request, BTreeMap::from_iter(pins)).await?;
    for volume in restored {
        admin.dialog.note(&format!("Restored {}.", volume.source));
    }
    anyhow::ensure!(errors.is_empty(), errors.join("\n"));
    Ok(())
}

/// Lets Pods start on these claims as they are. It needs no repository.
pub async fn accept_directories(
    admin: &Admin,
    namespace: &str,
    claims: &[&str],
) -> anyhow::Result<()> {
    if claims.is_empty() {
        return Ok(());
    }
    let mut volumes = Volume::list(&admin.cluster.client).await?;
    volumes.retain(|volume| {
        volume.has_checked_start()
            && volume.claim.namespace == namespace
            && claims.contains(&volume.claim.name.as_str())
    });
    for node in BTreeSet::from_iter(volumes.iter().map(|volume| &volume.node)) {
        let mut own = volumes.clone();
        own.retain(|volume| volume.node == *node);
        let volumes = names(&own);
        match admin.tasks.run(node, request::AcceptData { volumes }).await {
            // Expires in 0.10: a node of 0.8 keeps no Pod waiting for its data, so there is nothing to accept.
            Ok(_) | Err(TaskError::NodeLacks(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
