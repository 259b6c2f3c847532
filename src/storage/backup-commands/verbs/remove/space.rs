//! Asks the nodes whether their trash can keep an app's volumes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use sampan_client::Client;
use sampan_replication::host::REPLICAS;
use sampan_types::replicated::ReplicatedVolume;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::removal::RemovalPlan;
use sampan_volumes_backup_core::plan::removal::space::{self, Backups, EndangeredVolume};
use sampan_volumes_backup_core::schedule::Frequency;
use sampan_volumes_backup_core::task::request;

use super::goes_to_trash;
use crate::{Admin, Cluster, Tasks};

/// The claims whose volumes the trash would delete at once. Fails if that could lose data, unless the owner allows it.
pub(super) async fn check_trash_space(
    cluster: &Cluster,
    tasks: &Tasks,
    plan: &RemovalPlan,
    backups: Backups,
    allows_loss: bool,
) -> anyhow::Result<BTreeSet<String>> {
    let mut volumes = cluster.volumes().await?;
    volumes.retain(|(volume, _)| goes_to_trash(plan, &volume.claim));
    let mut endangered = Vec::new();
    for (volume, frequency) in volumes {
        let found = dangers(&cluster.client, tasks, &volume).await?;
        endangered.extend(found.into_iter().map(|danger| EndangeredVolume {
            has_opted_out: frequency == Frequency::Never,
            ..danger
        }));
    }

    if !allows_loss {
        space::check(&endangered, backups)?;
    }
    endangered.retain(|volume| volume.error.is_none());
    Ok(endangered.into_iter().map(|volume| volume.claim).collect())
}

/// Whether a node says that its trash would delete the volume at once.
pub async fn lacks_trash_space(admin: &Admin, volume: &Volume) -> anyhow::Result<bool> {
    let found = dangers(&admin.cluster.client, &admin.tasks, volume).await?;
    Ok(found.iter().any(|danger| danger.error.is_none()))
}

async fn dangers(
    client: &Client,
    tasks: &Tasks,
    volume: &Volume,
) -> anyhow::Result<Vec<EndangeredVolume>> {
    let mut endangered = Vec::new();
    for (node, path) in disks_of(client, volume).await? {
        let error = match tasks.run(&node, request::CheckTrashSpace { path }).await {
            Ok(outcome) if !outcome.is_nearly_full => continue,
            Ok(_) => None,
            Err(error) => Some(format!("{error:#}")),
        };
        endangered.push(EndangeredVolume {
            claim: volume.claim.name.clone(),
            node,
            has_opted_out: false,
            error,
        });
    }
    Ok(endangered)
}

/// Each node that has the volume's data, with its path there. One full disk deletes both copies of a replicated volume.
async fn disks_of(client: &Client, volume: &Volume) -> anyhow::Result<Vec<(String, PathBuf)>> {
    let Some(name) = volume.replicated() else {
        return Ok(vec![(volume.node.clone(), volume.path.clone())]);
    };
    let replicated: ReplicatedVolume = client.get(None, name).await?;
    let state = replicated.state().into_iter();
    let nodes = state.flat_map(|state| state.assignment.nodes());
    let link = Path::new(REPLICAS).join(name);
    Ok(nodes.map(|node| (node.to_owned(), link.clone())).collect())
}
