//! Names the data that a restored namespace's claims once had, and do not get.

use std::collections::BTreeSet;

use sampan_client::nodes::annotation;
use sampan_client::{Error, ObjectKey};
use sampan_message::{Title, command};
use sampan_types::inventory::Reason;
use sampan_types::keys;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::namespace::{Phase, SavedNamespace};
use sampan_volumes_backup_core::snapshot::Snapshot;

use crate::verbs::trash::trash;
use crate::{Cluster, Dialog, Tasks};

/// One line for each copy, with the command that brings it back.
pub(super) async fn earlier_data(
    cluster: &Cluster,
    tasks: &Tasks,
    dialog: &Dialog,
    saved: &SavedNamespace,
    snapshots: &[Snapshot],
) -> anyhow::Result<Vec<String>> {
    let mut lines = Vec::new();
    for (claim, line) in earlier_copies(cluster, tasks, dialog, saved, snapshots).await? {
        let key = ObjectKey::new(&saved.name, &claim[saved.name.len() + 1..]);
        let mut objects = saved.objects.iter();
        let is_saved =
            objects.any(|object| object.phase == Phase::Claim && object.name() == key.name);
        // A claim that is missing gets its data.
        if !is_saved || !cluster.is_free(&key).await? {
            lines.push(line);
        }
    }
    Ok(lines)
}

/// A namespace that was deleted and applied again has all of its objects, and none of its data. Returns each copy's
/// claim, and a line about it.
async fn earlier_copies(
    cluster: &Cluster,
    tasks: &Tasks,
    dialog: &Dialog,
    saved: &SavedNamespace,
    snapshots: &[Snapshot],
) -> anyhow::Result<Vec<(String, String)>> {
    let namespace = saved.name.as_str();
    let prefix = format!("{namespace}/");
    // Only this has the replicated volumes, and those of older nodes.
    let mut trash = trash(cluster, tasks, dialog, &[]).await?;
    trash.retain(|entry| entry.claim.starts_with(&prefix) && !entry.is_replaced);
    let mut unused = cluster.unused().await?;
    unused.retain(|volume| volume.claim.starts_with(&prefix) && volume.reason != Reason::Replaced);

    let mut lines = Vec::from_iter(
        unused
            .iter()
            .map(|volume| (volume.claim.clone(), volume.describe())),
    );
    let command = |claim: &str| {
        command!(
            "sampan volume restore {} -n {}",
            Title::of(namespace, &claim[prefix.len()..]),
            namespace
        )
    };
    let mut named = BTreeSet::from_iter(unused.iter().map(|volume| volume.volume.clone()));
    for entry in trash {
        if named.insert(entry.persistent_volume.unwrap_or(entry.volume.clone())) {
            let line = format!(
                "data of claim {} is in the trash; `{}` brings it back",
                Title::of_key(&entry.claim),
                command!(command(&entry.claim); "--from-trash {}", entry.volume)
            );
            lines.push((entry.claim, line));
        }
    }

    named.extend(
        Volume::list(&cluster.client)
            .await?
            .into_iter()
            .map(|volume| volume.name),
    );
    for snapshot in snapshots
        .iter()
        .rev()
        .filter(|snapshot| snapshot.host.starts_with(&prefix))
    {
        let key = ObjectKey::new(namespace, &snapshot.host[prefix.len()..]);
        if named.insert(snapshot.volume.clone()) && !was_restored(cluster, &key).await? {
            let line = format!(
                "an earlier volume's data is in {}; `{}` brings it back",
                dialog.describe_snapshot(snapshot),
                command!(command(&snapshot.host); "--snapshot {}", snapshot.short_id())
            );
            lines.push((snapshot.host.clone(), line));
        }
    }
    Ok(lines)
}

async fn was_restored(cluster: &Cluster, key: &ObjectKey) -> Result<bool, Error> {
    let claim = cluster.claim(key).await?;
    Ok(claim.is_some_and(|claim| annotation(&claim.metadata, keys::RESTORED_FROM).is_some()))
}
