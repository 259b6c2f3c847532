//! Tests a repository, creates it if it is new, and makes it the cluster's.

use std::collections::BTreeMap;

use anyhow::Context as _;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff::Timestamp;
use sampan_client::{Client, DeleteOptions, optional};
use sampan_types::backup::{ClusterJob, NAME, POLICY, Policy, SET_UP};
use sampan_volumes_backup_core::images::ImageChoice;
use serde_json::{Value, json};

use crate::config::{Config, DAMAGE, LAST_POLICY};
use crate::images::cluster as images;
use crate::restic::{Call, Error, Restic, memory_file};
use crate::{NAMESPACE, PASSWORD_SECRET, Repository, quick_key, sha256};

/// A repository that can be read and written.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PreparedRepository {
    /// With the nodes' key.
    pub repository: Repository,
    pub owner_password: String,
}

/// It does not reveal the owner's, and a repeated setup finds its key again.
pub(crate) fn node_password(owner_password: &str) -> String {
    sha256(&format!("sampan node key {owner_password} ."))
}

#[derive(serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ListedKey {
    /// restic may shorten it.
    pub(crate) id: String,
    pub(crate) user_name: String,
    /// Whether restic has opened the repository with it.
    pub(crate) current: bool,
}

/// This takes a lock, which proves that the repository can be written.
pub(crate) fn list_keys(restic: &Restic) -> Result<Vec<ListedKey>, Error> {
    let keys = restic.run(&["key", "list", "--json"])?;
    serde_json::from_str(&keys)
        .map_err(|error| Error::Failed(format!("cannot understand its list of keys: {error}")))
}

/// `restic` has the owner's password. A missing repository is an error unless it `may_create` one. `created` is called as soon as data depends on that password.
/// A new repository splits files as `source` does, so that copies from there deduplicate.
pub fn prepare(
    mut restic: Restic,
    may_create: bool,
    source: Option<&Repository>,
    created: impl FnOnce(),
) -> anyhow::Result<PreparedRepository> {
    match restic.run(&["cat", "config", "--no-lock"]) {
        Ok(_) => {}
        // If its own check for a repository fails too, `init` may overwrite one.
        Err(error) if may_create && error.proves_absence() => {
            restic
                .repository
                .directory()
                .map(sampan_util::fstab::check)
                .transpose()?;
            let context = format!(
                "cannot open or create the repository {}",
                restic.repository.address
            );
            let arguments = &Vec::from_iter(
                ["init"]
                    .into_iter()
                    .chain(source.map(|_| "--copy-chunker-params")),
            );
            restic
                .call(&Call {
                    arguments,
                    source,
                    ..Call::default()
                })
                .context(context)?;
            created();
        }
        Err(error) => return Err(error.into()),
    }
    let owner = restic.clone();
    restic
        .repository
        .use_password(node_password(&owner.repository.password));
    let keys = match list_keys(&restic) {
        Err(Error::WrongPassword(_)) => {
            let (_file, path) = memory_file(&restic.repository.password)?;
            owner.run(&[
                "key",
                "add",
                "--user=sampan-nodes",
                "--new-password-file",
                &path,
            ])?;
            list_keys(&restic)?
        }
        keys => keys?,
    };
    let current = keys.iter().find(|key| key.current);
    restic.repository.key_id = current.map(|key| key.id.clone()).unwrap_or_default();
    // Nodes do not use a copy.
    if let Some(directory) = restic.repository.directory().filter(|_| source.is_none()) {
        restic.repository.quick_key = quick_key::ensure(&restic, directory, &keys)
            .inspect_err(|error| {
                tracing::warn!(%error, "backups will be slower, because the repository gets no quick key");
            })
            .ok();
    }
    Ok(PreparedRepository {
        repository: restic.repository,
        owner_password: owner.repository.password,
    })
}

/// Backups start once this returns.
pub async fn activate(
    client: &Client,
    prepared: &PreparedRepository,
    mut policy: Policy,
) -> anyhow::Result<()> {
    let password = BTreeMap::from([("password".to_owned(), prepared.owner_password.clone())]);
    write_secret(client, PASSWORD_SECRET, password).await?;
    write_secret(client, NAME, prepared.repository.to_data()).await?;
    policy.repository = prepared.repository.address.clone();
    let mut data = json!({LAST_POLICY: null, ClusterJob::Setup.name(): null});
    let config = Config::load(client).await?;
    if config.image_choice() == ImageChoice::Included {
        data[images::CHOICE] = "true".into();
    }
    if config
        .policy()
        .is_none_or(|before| before.repository != policy.repository)
    {
        // What another repository holds says nothing about this one.
        sampan_volumes_backup_core::forget_statuses(client).await?;
        data[DAMAGE] = Value::Null;
        data[images::STATUS] = Value::Null;
        policy.before_updates.get_or_insert(true);
        data[SET_UP] = json!(Timestamp::now());
        for job in ClusterJob::ALL {
            data[job.name()] = Value::Null;
        }
    }
    data[POLICY] = json!(policy).to_string().into();
    Ok(Config::write(client, data).await?)
}

/// The repository stays as it is, and so do the owner's settings: with the defaults, the next setup would prune what those retain.
pub async fn deactivate(client: &Client) -> anyhow::Result<()> {
    Config::write(client, Config::load(client).await?.turn_off()).await?;
    let options = DeleteOptions::default();
    for name in [NAME, PASSWORD_SECRET] {
        optional(
            client
                .delete::<Secret>(Some(NAMESPACE), name, &options)
                .await,
        )?;
    }
    for volume in sampan_volumes_backup_core::Volume::list(client).await? {
        sampan_volumes_backup_core::publish_settings(client, &volume, None, &[]).await?;
    }
    Ok(sampan_volumes_backup_core::forget_statuses(client).await?)
}

pub(super) async fn write_secret(
    client: &Client,
    name: &str,
    data: BTreeMap<String, String>,
) -> anyhow::Result<()> {
    let mut secret = Secret {
        data: Some(
            data.into_iter()
                .map(|(key, value)| (key, ByteString(value.into_bytes())))
                .collect(),
        ),
        ..Secret::default()
    };
    (secret.metadata.namespace, secret.metadata.name) = (Some(NAMESPACE.into()), Some(name.into()));
    let present = client.get_opt::<Secret>(Some(NAMESPACE), name).await?;
    secret.metadata.resource_version = present.and_then(|old| old.metadata.resource_version);
    match secret.metadata.resource_version {
        Some(_) => client.update(&secret).await?,
        None => client.create(&secret).await?,
    };
    Ok(())
}

#[cfg(test)]
mod tests {
    /// Repositories hold keys that were derived this way.
    #[test]
    fn the_nodes_password_never_changes() {
        assert_eq!(
            super::node_password("secret"),
            "cf245f25df5454e112ac23016bc520bf4cfc57ea1bfb5cc7444b2d680fa8fe05"
        );
    }
}
