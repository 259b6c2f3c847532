//! The cluster's backup in the repository: one encrypted backup file for each snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use k8s_openapi::jiff::Timestamp;
use sampan_ops::backup::{Capture, Scratch};
use sampan_pki::files::create_private_dir;
use serde::{Deserialize, Serialize};

use super::restic::{Call, Restic};
use super::setup::{PreparedRepository, node_password};
use super::snapshot::{self, CLUSTER, Consistency, Snapshot};

const FILE: &str = "cluster.tar.gz.age";

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Recovery {
    /// As the restore reached it, which may differ from what the backup remembers.
    pub(crate) access: PreparedRepository,
    pub(crate) at: Option<Timestamp>,
}

impl Recovery {
    /// `restic` has the owner's password.
    pub fn new(restic: &Restic, at: Option<Timestamp>) -> Self {
        let (mut repository, owner_password) = (
            restic.repository.clone(),
            restic.repository.password.clone(),
        );
        repository.password = node_password(&owner_password);
        Self {
            access: PreparedRepository {
                repository,
                owner_password,
            },
            at,
        }
    }
}

pub fn upload(restic: &Restic, capture: &Capture, owner_password: &str) -> anyhow::Result<()> {
    let directory = restic.data_dir.join("backup-upload");
    create_private_dir(&directory)?;
    // The server and `sampan backup` share the file.
    let lock = File::open(&directory)?;
    lock.lock()?;
    let time = Timestamp::now();
    let bytes = capture.write(&directory.join(FILE), Some(owner_password))?;
    let [host, tags] = Snapshot {
        host: CLUSTER.to_owned(),
        time,
        consistency: Consistency::Frozen,
        node: capture.manifest.server.clone(),
        bytes,
        cluster: restic.repository.cluster.clone(),
        ..Snapshot::default()
    }
    .arguments();
    let uploaded = restic.call(&Call {
        arguments: &["backup", "--json", "--force", &host, &tags, FILE],
        directory: Some(&directory),
        writes_to: restic.shared_disk(&directory),
        ..Call::default()
    });
    drop(std::fs::remove_file(directory.join(FILE)));
    Ok(uploaded.map(drop)?)
}

/// The backup file of a snapshot, which is removed with this value.
pub struct Download {
    pub snapshot: Snapshot,
    pub file: PathBuf,
    _scratch: Scratch,
}

pub fn download(
    restic: &Restic,
    all: &[Snapshot],
    at: Option<Timestamp>,
    parent: &Path,
) -> anyhow::Result<Download> {
    if at.is_none() {
        check_is_one_cluster(all)?;
    }
    let found = snapshot::latest(all, at, |one| one.host == CLUSTER);
    let by = at.map(|at| format!(" taken by {at}")).unwrap_or_default();
    let snapshot = found
        .with_context(|| format!("the repository holds no backup of a cluster{by}"))?
        .clone();
    let scratch = Scratch::create(parent, "sampan-restore")?;
    let arguments = &["restore", "--no-lock", "--target=.", &snapshot.id];
    restic.call(&Call {
        arguments,
        directory: Some(&scratch.path),
        ..Call::default()
    })?;
    Ok(Download {
        snapshot,
        file: scratch.path.join(FILE),
        _scratch: scratch,
    })
}

/// The newest backup may be that of an empty cluster, which was installed after the real one was lost.
fn check_is_one_cluster(all: &[Snapshot]) -> anyhow::Result<()> {
    // Version 0.2 recorded no cluster. A volume with snapshots from before and after shows that it was only upgraded.
    let volumes = |has_cluster: bool| {
        let selected = all
            .iter()
            .filter(|one| one.host != CLUSTER && one.cluster.is_empty() != has_cluster);
        BTreeSet::from_iter(selected.map(|one| &one.volume))
    };
    let older = volumes(false);
    let is_older_distinct = !older.is_empty() && older.is_disjoint(&volumes(true));

    let backups = all
        .iter()
        .filter(|one| one.host == CLUSTER && (is_older_distinct || !one.cluster.is_empty()));
    let last = BTreeMap::from_iter(backups.map(|one| (&one.cluster, one)));
    let choices = String::from_iter(last.values().map(|one| {
        format!(
            "\n  --at {}   server {}, {} KiB",
            latest_time_of(all, one),
            one.node,
            one.bytes >> 10
        )
    }));
    anyhow::ensure!(
        last.len() < 2,
        "the repository holds several clusters; choose the last backup of one:{choices}"
    );
    Ok(())
}

/// The latest `--at` that still selects this backup. It also limits the volumes, whose snapshots often follow the cluster's.
fn latest_time_of(all: &[Snapshot], backup: &Snapshot) -> Timestamp {
    let later = all.iter().filter(|one| one.time > backup.time);
    let volumes = later.take_while(|one| one.host != CLUSTER);
    volumes.map(|one| one.time).max().unwrap_or(backup.time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_offered_time_includes_the_volumes_that_followed() {
        let all = [(CLUSTER, 1), ("a/b", 2), (CLUSTER, 3)].map(|(host, second)| Snapshot {
            host: host.to_owned(),
            time: Timestamp::constant(second, 0),
            ..Snapshot::default()
        });
        assert_eq!(latest_time_of(&all, &all[0]), all[1].time);
        assert_eq!(latest_time_of(&all, &all[2]), all[2].time);
    }

    #[test]
    fn the_owner_chooses_between_clusters() {
        let all = ["", "one", "one", "two"].map(|cluster| Snapshot {
            host: CLUSTER.to_owned(),
            cluster: cluster.to_owned(),
            ..Snapshot::default()
        });
        assert!(check_is_one_cluster(&all[..3]).is_ok());
        assert!(check_is_one_cluster(&all).is_err());
    }

    #[test]
    fn a_cluster_of_version_0_2_counts_unless_its_volumes_continue() {
        let all = [(CLUSTER, ""), ("a/b", ""), (CLUSTER, "new"), ("a/b", "new")];
        let all = all.map(|(host, cluster)| Snapshot {
            host: host.to_owned(),
            cluster: cluster.to_owned(),
            ..Snapshot::default()
        });
        let is_one = |count: usize| check_is_one_cluster(&all[..count]).is_ok();
        assert_eq!([2, 3, 4].map(is_one), [true, false, true]);
    }
}
