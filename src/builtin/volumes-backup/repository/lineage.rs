//! The cluster's identity in the repository.
//!
//! A lineage is the UID of the namespace `kube-system`, followed by `/BRANCH` for each restore that led to this cluster. A cluster
//! reads the snapshots of its ancestors, which may still run, but writes and prunes only its own.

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
use serde_json::json;

use super::config::{Config, VOLUMES};
use super::{NAMESPACE, unless_forbidden};
use crate::update::restored;
use crate::workloads;

const SEPARATOR: char = '/';
const NAME_LENGTH: usize = 8;
/// Long enough for a restored server to become the leader.
const BRANCH_TIMEOUT: Duration = Duration::from_mins(2);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The number of restores that led to this lineage.
pub(crate) fn generation(lineage: &str) -> usize {
    lineage.matches(SEPARATOR).count()
}

/// The UID that all branches of a cluster share.
pub(crate) fn root(lineage: &str) -> &str {
    lineage.split(SEPARATOR).next().unwrap_or(lineage)
}

/// What the owner calls the last branch of a lineage.
pub(crate) fn branch_name(lineage: &str) -> &str {
    let last = lineage.rsplit(SEPARATOR).next().unwrap_or(lineage);
    last.get(..NAME_LENGTH).unwrap_or(last)
}

/// Whether `lineage` is `ancestor`, or comes from it by restores.
pub(crate) fn includes(lineage: &str, ancestor: &str) -> bool {
    let rest = lineage.strip_prefix(ancestor);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(SEPARATOR))
}

/// Empty while servers of version 0.2 do not let a component read it.
pub(crate) async fn load(client: &Client) -> anyhow::Result<String> {
    let Some(system) = unless_forbidden(client.get::<Namespace>(None, NAMESPACE).await)? else {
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
pub(crate) async fn branch_if_restored(client: &Client, settings: &Settings) -> anyhow::Result<()> {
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
    match client.create(&config).await {
        Err(error) if error.is_already_exists() => client.update(&config).await.map(drop),
        created => created.map(drop),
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
