//! The cluster's backup in the repository: one encrypted backup file for each snapshot.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use k8s_openapi::jiff::Timestamp;
use sampan_client::Client;
use sampan_data_dir::Scratch;
use sampan_pki::files::create_private_dir;
use sampan_types::backup::Consistency;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::history;
use sampan_volumes_backup_core::snapshot::{self, CLUSTER, Snapshot};
use serde::{Deserialize, Serialize};

use crate::restic::{Call, Restic};
use crate::setup::{PreparedRepository, node_password};
use crate::{blocking, owner_password};

const FILE: &str = "cluster.tar.gz.age";

/// Writes a backup file with this password, and returns its size.
pub type WriteBackup = Box<dyn FnOnce(&Path, &str) -> anyhow::Result<u64> + Send>;

/// A server's state, as it was captured at one revision.
pub struct ClusterBackup {
    pub server: String,
    pub revision: u64,
    /// Why it could not be restored.
    pub problem: Option<String>,
    pub write: WriteBackup,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Recovery {
    /// As the restore reached it, which may differ from what the backup remembers.
    pub access: PreparedRepository,
    pub at: Option<Timestamp>,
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

/// Refuses a backup with damaged keys: a restore would take it as the latest, and the retention would expire good ones for it.
pub async fn upload(client: &Client, restic: Restic, capture: ClusterBackup) -> anyhow::Result<()> {
    if let Some(problem) = &capture.problem {
        anyhow::bail!("it is not uploaded, because {problem}");
    }
    let password = owner_password(client).await?;
    let volumes = Volume::list(client).await?;
    let images = crate::images::cluster::needed(client).await?;
    blocking(move || store(&restic, capture, &volumes, images, &password)).await
}

fn store(
    restic: &Restic,
    capture: ClusterBackup,
    volumes: &[Volume],
    images: Vec<String>,
    owner_password: &str,
) -> anyhow::Result<()> {
    let directory = restic.data_dir.join("backup-upload");
    create_private_dir(&directory)?;
    // The server and `sampan backup` share the file.
    let lock = File::open(&directory)?;
    lock.lock()?;

    let all = restic.list()?.snapshots;
    // The owner may use a static volume's name in any cluster.
    let is_of_own_volume = |snapshot: &Snapshot| {
        volumes
            .iter()
            .any(|volume| !volume.is_static && volume.name == snapshot.volume)
    };
    let time = Timestamp::now();
    let bytes = (capture.write)(&directory.join(FILE), owner_password)?;
    let [host, tags] = Snapshot {
        host: CLUSTER.to_owned(),
        time,
        consistency: Consistency::Frozen,
        node: capture.server,
        bytes,
        cluster: restic.repository.cluster.clone(),
        order: history::next(&all, &restic.repository.cluster, capture.revision),
        has_older_volumes: all
            .iter()
            .any(|snapshot| snapshot.cluster.is_empty() && is_of_own_volume(snapshot)),
        images,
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

/// The snapshots of the lineage that a restore continues: that of `branch`, or else the only one.
pub fn of_one_lineage(
    all: Vec<Snapshot>,
    at: Option<Timestamp>,
    branch: Option<&str>,
) -> anyhow::Result<Vec<Snapshot>> {
    Ok(history::of_one_lineage(all, at, branch)?)
}

/// `all` are the snapshots of one lineage.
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
