//! The cluster's backup in the repository: one encrypted backup file for each snapshot.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use k8s_openapi::jiff::Timestamp;
use sampan_pki::files::{create_private_dir, write_atomic};
use serde::{Deserialize, Serialize};

use super::restic::{Call, Restic};
use super::setup::{PreparedRepository, node_password};
use super::snapshot::{self, CLUSTER, Consistency, Snapshot};
use crate::backup::{Capture, Scratch};

const FILE: &str = "cluster.tar.gz.age";
/// In the server directory, from `sampan restore --from` until the controller has marked all volumes.
pub(crate) const RECOVERY_FILE: &str = "recover-volumes.json";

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

    pub(crate) fn write(&self, server_dir: &Path) -> anyhow::Result<()> {
        Ok(write_atomic(
            &server_dir.join(RECOVERY_FILE),
            &serde_json::to_vec(self)?,
            0o600,
        )?)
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
