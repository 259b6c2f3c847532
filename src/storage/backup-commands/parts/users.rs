//! Finds all who use a volume's directory, or a path above or below it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use sampan_message::Title;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::overlap::Overlap;
use sampan_volumes_backup_core::plan::users::{Mount, VolumeUser, batches};
use sampan_volumes_backup_core::task::request;

use crate::parts::node::NodeError;
use crate::parts::tasks::TaskError;
use crate::{AppContents, Cluster, Dialog, Tasks};

/// Each volume where it is now, with its users. Those of its own claim are among them.
pub(crate) async fn users_of(
    cluster: &Cluster,
    tasks: &Tasks,
    dialog: &Dialog,
    volumes: &[Volume],
) -> anyhow::Result<Vec<(Volume, Vec<VolumeUser>)>> {
    let objects = cluster.cluster_objects().await?;
    let mut provisioned = Volume::list(&cluster.client).await?;
    provisioned.retain(|volume| !volume.is_static);

    let mut found = Vec::new();
    for volume in volumes
        .iter()
        .filter_map(|volume| Volume::of(&volume.object))
    {
        let has_claim_of =
            |mount: &Mount, volume: &Volume| mount.claim.as_ref() == Some(&volume.claim);
        let (own, mut others): (Vec<_>, Vec<_>) = objects
            .mounts_on(&volume.node)
            .into_iter()
            .partition(|mount| has_claim_of(mount, &volume));
        // Provisioned volumes never overlap each other, so most commands need not ask the node.
        let is_provisioned =
            |mount: &Mount| provisioned.iter().any(|other| has_claim_of(mount, other));
        let sources = others
            .iter()
            .filter(|mount| volume.is_static && is_provisioned(mount));
        let sources = BTreeSet::from_iter(sources.map(|mount| mount.source.clone()));
        // Any editor can write any number of `subPath`s, so they count only in a volume that overlaps.
        let near = overlaps(tasks, dialog, &volume, Vec::from_iter(sources)).await?;
        others.retain(|mount| !is_provisioned(mount) || near.contains_key(&mount.source));

        let paths = BTreeSet::from_iter(others.iter().map(|mount| mount.path.clone()));
        let mut overlaps = overlaps(tasks, dialog, &volume, Vec::from_iter(paths)).await?;
        overlaps.extend(by_name(&volume, own.iter().map(|mount| mount.path.clone())));
        let users = own.into_iter().chain(others).filter_map(|mount| {
            let overlap = overlaps.get(&mount.path)?.clone();
            Some(VolumeUser { mount, overlap })
        });
        found.push((volume, users.collect()));
    }
    Ok(found)
}

async fn overlaps(
    tasks: &Tasks,
    dialog: &Dialog,
    volume: &Volume,
    paths: Vec<PathBuf>,
) -> anyhow::Result<BTreeMap<PathBuf, Overlap>> {
    if paths.is_empty() || volume.replicated().is_some() {
        return Ok(by_name(volume, paths));
    }
    let mut overlaps = BTreeMap::new();
    for batch in batches(paths.clone()) {
        let action = request::FindOverlaps {
            volume: volume.name.clone(),
            paths: batch,
        };
        match tasks.run(&volume.node, action).await {
            Err(TaskError::Node(NodeError::NotReady(_))) => {
                dialog.note(&format!(
                    "note: node {} is down, so an app that uses claim {} through a link goes unnoticed",
                    volume.node,
                    Title::of(&volume.claim.namespace, &volume.claim.name)
                ));
                return Ok(by_name(volume, paths));
            }
            outcome => overlaps.extend(outcome?.overlaps),
        }
    }
    Ok(overlaps)
}

/// The lines that a question about exchanging these volumes has for other apps, each after a line break, and whether
/// any of those apps mounts more than a parent.
pub(crate) async fn describe_other_users(
    cluster: &Cluster,
    tasks: &Tasks,
    dialog: &Dialog,
    volumes: &[Volume],
    app: Option<&AppContents>,
) -> anyhow::Result<(String, bool)> {
    let mut lines = BTreeSet::new();
    let mut is_shared = false;
    for (volume, users) in users_of(cluster, tasks, dialog, volumes).await? {
        let has_claim = |user: &VolumeUser| user.mount.claim.as_ref() == Some(&volume.claim);
        let owners = BTreeSet::from_iter(
            users
                .iter()
                .filter(|user| has_claim(user))
                .map(|user| &user.mount.app),
        );
        let others = users.iter().filter(|user| match app {
            Some(own) => user.mount.app != own.app,
            None => !has_claim(user) || owners.len() > 1,
        });
        is_shared |= users
            .iter()
            .any(|user| !has_claim(user) && user.must_stop());
        lines.extend(others.filter_map(VolumeUser::consequence));
    }
    Ok((
        lines.iter().map(|line| format!("\n{line}")).collect(),
        is_shared,
    ))
}

fn by_name(
    volume: &Volume,
    paths: impl IntoIterator<Item = PathBuf>,
) -> BTreeMap<PathBuf, Overlap> {
    let overlap =
        |path: PathBuf| Overlap::by_name(&volume.path, &path).map(|overlap| (path, overlap));
    paths.into_iter().filter_map(overlap).collect()
}
