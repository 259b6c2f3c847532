//! Copies between a volume and a directory of this machine, such as a volume of Docker.

use std::path::{Path, PathBuf};

use sampan_client::ObjectKey;
use sampan_message::Title;
use sampan_volumes::position;
use sampan_volumes_backup_core::{Volume, uses_any};
use sampan_volumes_backup_node::fetch::Directory;
use sampan_volumes_backup_node::position::record;
use sampan_volumes_backup_repository::blocking;
use sampan_volumes_backup_repository::control::{Control, Reserve};

use crate::{Cluster, Dialog, POLL_INTERVAL};

/// Gives an unused `local-path` claim a verified copy of `source`, with its owners. This machine must be `node`.
/// Returns where the claim's earlier data is, if it had any.
pub async fn fill_from_directory(
    cluster: &Cluster,
    dialog: &Dialog,
    claim: &ObjectKey,
    node: &str,
    source: &Path,
) -> anyhow::Result<Option<PathBuf>> {
    let volume = unused_local_volume(cluster, claim, node).await?;
    replace_with_copy(cluster, dialog, &volume, source, &volume.path).await
}

/// The reverse of [`fill_from_directory`]. Returns where the directory's earlier data is, if it had any.
pub async fn copy_to_directory(
    cluster: &Cluster,
    dialog: &Dialog,
    claim: &ObjectKey,
    node: &str,
    target: &Path,
) -> anyhow::Result<Option<PathBuf>> {
    let volume = unused_local_volume(cluster, claim, node).await?;
    replace_with_copy(cluster, dialog, &volume, &volume.path, target).await
}

async fn unused_local_volume(
    cluster: &Cluster,
    claim: &ObjectKey,
    node: &str,
) -> anyhow::Result<Volume> {
    let volume = cluster.volume_of(claim).await?;
    anyhow::ensure!(
        volume.node == node
            && !volume.is_static
            && volume.replicated().is_none()
            && volume.path.try_exists()?,
        "claim {} has no local-path volume on this machine",
        Title::of(&claim.namespace, &claim.name)
    );
    let pods = cluster.pods(&claim.namespace).await?;
    anyhow::ensure!(
        !pods
            .iter()
            .any(|pod| uses_any(pod, std::slice::from_ref(&volume))),
        "a Pod uses claim {}",
        Title::of(&claim.namespace, &claim.name)
    );
    Ok(volume)
}

async fn replace_with_copy(
    cluster: &Cluster,
    dialog: &Dialog,
    volume: &Volume,
    source: &Path,
    target: &Path,
) -> anyhow::Result<Option<PathBuf>> {
    let control = Control::default();
    let observer = control.clone();
    let reserve = Reserve::of(&cluster.settings);
    let source = source.to_owned();
    let target = target.to_owned();
    let volume = volume.clone();
    let agent_dir = cluster.settings.agent_dir();
    let mut copy = std::pin::pin!(blocking(move || {
        let directory = Directory::new(&volume.name, &target);
        let replaced = directory.copy_from(&source, &volume.node, &reserve, &control)?;
        // Otherwise the new directory would look like an old one that was put back.
        if target == volume.path
            && let Some(last) = position::last_recorded(&target, None)
        {
            record(&target, None, &last);
        }
        // This removes only an empty directory, which would be listed as unclaimed data.
        let replaced = replaced.filter(|replaced| std::fs::remove_dir(replaced).is_err());
        Ok(replaced.inspect(|path| sampan_data_dir::replaced::record(&agent_dir, path)))
    }));
    loop {
        match tokio::time::timeout(POLL_INTERVAL * 5, &mut copy).await {
            Ok(result) => return result,
            Err(_) => dialog.progress(&observer.progress()),
        }
    }
}
