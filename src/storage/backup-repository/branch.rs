//! Reads the cluster's lineage, and starts a branch of it after a restore.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use sampan_client::nodes::annotation;
use sampan_client::{Client, Patch};
use sampan_config::Settings;
use sampan_data_dir::NEW_BRANCH_FILE;
use sampan_types::keys::BACKUP_BRANCH;
use sampan_util::disk;
use sampan_volumes_backup_core::lineage::{NAME_LENGTH, SEPARATOR};
use sampan_volumes_backup_core::update::restored;
use sampan_volumes_backup_core::workloads;
use serde_json::json;

use crate::NAMESPACE;
use crate::config::{Config, VOLUMES};

/// Long enough for a restored server to become the leader.
const BRANCH_TIMEOUT: Duration = Duration::from_mins(2);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Empty until the namespace exists.
pub async fn load(client: &Client) -> anyhow::Result<String> {
    let Some(system) = client.get_opt::<Namespace>(None, NAMESPACE).await? else {
        return Ok(String::new());
    };
    let uid = system.metadata.uid.clone().unwrap_or_default();
    let Some(branches) = annotation(&system.metadata, BACKUP_BRANCH) else {
        return Ok(uid);
    };

    // It becomes part of a tag.
    let is_name =
        |name: &str| !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric());
    anyhow::ensure!(
        branches.split(SEPARATOR).all(is_name),
        "the annotation {BACKUP_BRANCH} of namespace {NAMESPACE} is invalid: {branches:?}"
    );
    Ok(format!("{uid}{SEPARATOR}{branches}"))
}

fn marker(settings: &Settings) -> PathBuf {
    settings.server_dir().join(NEW_BRANCH_FILE)
}

/// Starts a branch if this server has just been restored. A repeat after a crash only leaves an empty branch between.
pub async fn branch_if_restored(client: &Client, settings: &Settings) -> anyhow::Result<()> {
    let marker = marker(settings);
    if !disk::exists(&marker)? {
        return Ok(());
    }

    record_workloads(client)
        .await
        .context("cannot record the restored workloads")?;
    let system: Namespace = client.get(None, NAMESPACE).await?;
    let name = format!("{:0NAME_LENGTH$x}", rand::random::<u32>());
    let branches = match annotation(&system.metadata, BACKUP_BRANCH) {
        Some(earlier) => format!("{earlier}{SEPARATOR}{name}"),
        None => name.clone(),
    };
    let patch = Patch::Merge(json!({"metadata": {"annotations": {BACKUP_BRANCH: branches}}}));
    let patched = client.patch::<Namespace>(None, NAMESPACE, &patch).await;
    patched.context("cannot start the restored cluster's branch of backups")?;

    // A backup of the cluster becomes due, because a restore finds a branch by that.
    if Config::load(client).await?.policy().is_some() {
        Config::write(client, json!({VOLUMES: null})).await?;
    }
    tracing::info!(
        branch = name,
        "the restored cluster has started a branch of backups"
    );
    Ok(std::fs::remove_file(marker)?)
}

/// Records the workloads as they were restored, so that none starts unasked on data that a newer image has written.
async fn record_workloads(client: &Client) -> Result<(), sampan_client::Error> {
    let generations = restored::generations(&workloads::list(client, "").await?);
    if generations.is_empty() {
        return Ok(());
    }
    let mut config = ConfigMap {
        data: Some(generations),
        ..ConfigMap::default()
    };
    config.metadata.namespace = Some(NAMESPACE.to_owned());
    config.metadata.name = Some(restored::CONFIG_MAP.to_owned());
    // The backup may be of a cluster that was restored itself.
    match client
        .get_opt::<ConfigMap>(Some(NAMESPACE), restored::CONFIG_MAP)
        .await?
    {
        Some(earlier) => {
            config.metadata.resource_version = earlier.metadata.resource_version;
            client.update(&config).await.map(drop)
        }
        None => client.create(&config).await.map(drop),
    }
}

/// Keeps a server that has just been restored from writing under the lineage of its backup.
pub async fn await_branch(settings: &Settings) -> anyhow::Result<()> {
    let began = Instant::now();
    while disk::exists(&marker(settings))? {
        anyhow::ensure!(
            began.elapsed() < BRANCH_TIMEOUT,
            "this server was restored, and has not yet started its branch of backups; its log says why"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
