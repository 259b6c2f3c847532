//! The order of snapshots, and which branch of a cluster a restore continues. Pure.
//!
//! Snapshots are ordered by the generation of their [`lineage`], then by their sequence number. A clock decides only where
//! version 0.3 or older has recorded nothing else.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;

use super::PlanError;
use crate::lineage;
use crate::snapshot::{CLUSTER, Order, Snapshot};

/// Oldest first. The order between two branches of one generation, or two clusters, means nothing.
pub fn sort(all: &mut [Snapshot]) {
    let is_comparable =
        |snapshot: &&Snapshot| snapshot.is_numbered() && snapshot.position().generation == 0;
    let mut numbered = BTreeMap::<String, Vec<Snapshot>>::new();
    for snapshot in all.iter().filter(is_comparable) {
        numbered
            .entry(snapshot.host.clone())
            .or_default()
            .push(snapshot.clone());
    }

    all.sort_by_cached_key(|snapshot| {
        let mut position = snapshot.position();
        if !snapshot.is_numbered() {
            // An older node may write after a newer one. Its snapshot follows those that did not see it.
            let precedes = |other: &&Snapshot| {
                !snapshot.is_foreign(&other.cluster)
                    && other.time < snapshot.time
                    && other.order.after < Some(snapshot.time)
            };
            let earlier = numbered
                .get(&snapshot.host)
                .into_iter()
                .flatten()
                .filter(precedes);
            position.sequence = earlier.map(|other| other.order.sequence).max().unwrap_or(0);
        }
        (
            position,
            !snapshot.is_numbered(),
            snapshot.time,
            snapshot.uploaded,
        )
    });
}

/// The order of a snapshot that `cluster` takes now. The datastore's `revision` keeps the numbers rising if the listing is
/// partial or the repository is new, and the listing does so if the datastore was rolled back.
pub fn next(all: &[Snapshot], cluster: &str, revision: u64) -> Order {
    let visible = || all.iter().filter(|snapshot| !snapshot.is_foreign(cluster));
    let last_of = |generation: usize| {
        let branch = visible().filter(|snapshot| snapshot.position().generation == generation);
        branch
            .map(|snapshot| snapshot.order.sequence)
            .max()
            .unwrap_or(0)
    };
    let generation = lineage::generation(cluster);
    let sequence = revision.max(last_of(generation).saturating_add(1));

    // A branch keeps the fork that its first snapshot recorded.
    let first =
        visible().find(|snapshot| snapshot.cluster == cluster && !snapshot.order.fork.is_empty());
    if let Some(first) = first {
        return Order {
            sequence,
            ..first.order.clone()
        };
    }
    let unnumbered = visible().filter(|snapshot| !snapshot.is_numbered());
    Order {
        sequence,
        after: unnumbered.map(|snapshot| snapshot.time).max(),
        fork: (0..generation).map(last_of).collect(),
    }
}

/// The snapshots that a restore of a cluster may use: those of one lineage. Fails where the owner has to choose.
pub fn of_one_lineage(
    mut all: Vec<Snapshot>,
    at: Option<Timestamp>,
    branch: Option<&str>,
) -> Result<Vec<Snapshot>, PlanError> {
    let is_in_time = |snapshot: &&Snapshot| snapshot.is_complete() && snapshot.is_taken_by(at);
    let known = Vec::from_iter(all.iter().filter(is_in_time));
    let backups = known
        .iter()
        .copied()
        .filter(|snapshot| snapshot.host == CLUSTER);
    let last_backups = BTreeMap::from_iter(backups.clone().map(|backup| (&backup.cluster, backup)));

    let chosen = if let Some(name) = branch {
        let mut labelled = last_backups.keys().filter(|cluster| !cluster.is_empty());
        let found = labelled.find(|cluster| lineage::branch_name(cluster) == name);
        let missing = || {
            PlanError::NoBranch(
                name.to_owned(),
                branch_choices(last_backups.values().copied()),
            )
        };
        found.copied().ok_or_else(missing)?.clone()
    } else {
        if at.is_none() {
            check_is_one_cluster(&known)?;
        }
        // Unrelated clusters have only their clocks in common, and the owner has chosen between them by the time.
        let newest =
            backups.max_by_key(|backup| (at.is_none() && !backup.cluster.is_empty(), backup.time));
        let root = lineage::root(newest.map_or("", |backup| &backup.cluster));

        let family = last_backups
            .values()
            .copied()
            .filter(|backup| lineage::root(&backup.cluster) == root);
        let is_head = |backup: &&Snapshot| {
            !family
                .clone()
                .any(|other| has_replaced(other, &backup.cluster, &known))
        };
        match Vec::from_iter(family.clone().filter(is_head))[..] {
            [] => return Ok(all),
            [head] => head.cluster.clone(),
            ref heads => {
                return Err(PlanError::SeveralBranches(branch_choices(
                    heads.iter().copied(),
                )));
            }
        }
    };
    all.retain(|snapshot| !snapshot.is_foreign(&chosen));
    Ok(all)
}

/// Whether the cluster of `backup` was restored from `ancestor`, and that has taken no snapshot since.
fn has_replaced(backup: &Snapshot, ancestor: &str, all: &[&Snapshot]) -> bool {
    let Some(fork) = backup.order.fork.get(lineage::generation(ancestor)) else {
        return false;
    };
    let is_later = |snapshot: &Snapshot| {
        if snapshot.is_numbered() {
            snapshot.order.sequence > *fork
        } else {
            Some(snapshot.time) > backup.order.after
        }
    };
    let has_continued = all
        .iter()
        .any(|snapshot| snapshot.cluster == ancestor && is_later(snapshot));
    lineage::includes(&backup.cluster, ancestor) && !has_continued
}

fn branch_choices<'a>(last_backups: impl Iterator<Item = &'a Snapshot>) -> String {
    let line = |backup: &Snapshot| {
        let origin = match backup.cluster.rsplit_once('/') {
            Some((parent, _)) => format!("restored from {}", lineage::branch_name(parent)),
            None => "the original".to_owned(),
        };
        let name = lineage::branch_name(&backup.cluster);
        format!(
            "\n  --branch {name}   {origin}, last backup {:.0} by server {}",
            backup.time, backup.node
        )
    };
    last_backups
        .filter(|backup| !backup.cluster.is_empty())
        .map(line)
        .collect()
}

/// The newest backup may be that of an empty cluster, which was installed after the real one was lost.
fn check_is_one_cluster(all: &[&Snapshot]) -> Result<(), PlanError> {
    // Version 0.2 recorded no cluster. It was only upgraded if a later cluster has the same volumes.
    let volumes = |has_cluster: bool| {
        let of_volumes = all.iter().filter(|snapshot| snapshot.host != CLUSTER);
        let selected = of_volumes.filter(|snapshot| snapshot.cluster.is_empty() != has_cluster);
        BTreeSet::from_iter(selected.map(|snapshot| &snapshot.volume))
    };
    let older = volumes(false);
    let is_upgraded =
        !older.is_disjoint(&volumes(true)) || all.iter().any(|snapshot| snapshot.has_older_volumes);
    let is_older_distinct = !older.is_empty() && !is_upgraded;

    let backups = all.iter().filter(|snapshot| snapshot.host == CLUSTER);
    let backups = backups.filter(|backup| is_older_distinct || !backup.cluster.is_empty());
    let last = BTreeMap::from_iter(backups.map(|backup| (lineage::root(&backup.cluster), backup)));
    if last.len() < 2 {
        return Ok(());
    }
    let line = |backup: &&&Snapshot| {
        let option = if backup.is_misdated && !backup.cluster.is_empty() {
            format!("--branch {}", lineage::branch_name(&backup.cluster))
        } else {
            format!("--at {}", latest_time_of(all, backup))
        };
        format!(
            "\n  {option}   server {}, {} KiB",
            backup.node,
            backup.bytes >> 10
        )
    };
    Err(PlanError::SeveralClusters(
        last.values().map(line).collect(),
    ))
}

/// The latest `--at` that still selects this backup. It also limits the volumes, whose snapshots often follow the cluster's.
fn latest_time_of(all: &[&Snapshot], backup: &Snapshot) -> Timestamp {
    let mut later = Vec::from_iter(all.iter().filter(|snapshot| snapshot.time > backup.time));
    later.sort_by_key(|snapshot| snapshot.time);
    let volumes = later
        .into_iter()
        .take_while(|snapshot| snapshot.host != CLUSTER);
    volumes.last().map_or(backup.time, |snapshot| snapshot.time)
}
