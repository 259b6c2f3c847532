//! The second repository, which the leading server fills with `restic copy`. Nodes get no credentials for it.
//!
//! It has a retention of its own, so what is deleted from the first repository stays in this one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use sampan_client::{Client, DeleteOptions, optional};
use sampan_message::command;
use sampan_types::backup::{ClusterJob, Policy, Status};
use sampan_volumes_backup_core::images;
use sampan_volumes_backup_core::plan::retention;
use sampan_volumes_backup_core::snapshot::{CLUSTER, Snapshot};
use serde_json::json;

use crate::config::{Config, VOLUMES};
use crate::maintenance::{self, CHECK_PARTS, MAX_IDS_PER_CALL};
use crate::restic::{self, Call, Restic};
use crate::{
    NAMESPACE, NotSetUp, Repository, blocking, if_set_up, owner_password, read_secret, setup,
};

const SECRET: &str = "sampan-backup-offsite";
pub(super) const ADDRESS: &str = "offsite-repository";
/// The address as it was when backups were turned off. The next setup resumes the copies.
pub(super) const LAST_ADDRESS: &str = "last-offsite-repository";
pub(super) const APPEND_ONLY: &str = "offsite-append-only";
const CHECKED_PART: &str = "offsite-checked-part";
/// When the last successful copy began.
const COPIED_UNTIL: &str = "offsite-copied-until";
/// Set while a copy that has taken long enough to be worth resuming is not finished.
const UNFINISHED: &str = "offsite-unfinished";
const WORTH_RESUMING: Duration = Duration::from_mins(2);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum OffsiteError {
    #[error(
        "no off-site repository is set up; run `{}`",
        command!("sampan backup offsite REPOSITORY")
    )]
    NotSetUp,
    #[error("that is the cluster's first repository; name another")]
    SameRepository,
    #[error(
        "the off-site repository is now the cluster's only one, and nodes hold its credentials; once the volumes are restored, run `{}` with a new first repository, and change those credentials",
        command!("sampan backup setup")
    )]
    InUseByNodes,
    #[error(
        "restic has one set of credentials for two S3 repositories, so nodes would hold those of both; reach one of them by sftp:, rest: or a mount"
    )]
    BothS3,
    #[error(
        "the first repository skips TLS verification, which restic would apply to both; give its CA instead"
    )]
    Unverified,
    #[error(
        "restic left out {0} snapshots; see `{check}`",
        check = command!("sampan backup check")
    )]
    Incomplete(usize),
}

impl Config {
    /// The address of the off-site repository.
    pub fn offsite(&self) -> Option<&str> {
        Some(self.text(ADDRESS)).filter(|address| !address.is_empty())
    }

    /// Like [`Self::offsite`], or else the address from before `setup --off`.
    pub fn last_offsite(&self) -> Option<&str> {
        let last = Some(self.text(LAST_ADDRESS)).filter(|address| !address.is_empty());
        self.offsite().or(last)
    }

    pub fn copied_until(&self) -> Option<Timestamp> {
        self.text(COPIED_UNTIL).parse().ok()
    }
}

fn check_pair(first: &Repository, second: &Repository) -> Result<(), OffsiteError> {
    if [first, second]
        .iter()
        .all(|one| one.address.starts_with("s3:"))
    {
        Err(OffsiteError::BothS3)
    } else if first.skips_tls_verification && second.address.starts_with("rest:https:") {
        Err(OffsiteError::Unverified)
    } else {
        Ok(())
    }
}

/// Creates or opens the repository with the owner's password. Copies start once this returns.
pub async fn activate(
    client: &Client,
    first: Restic,
    mut repository: Repository,
    is_append_only: bool,
) -> anyhow::Result<()> {
    check_pair(&first.repository, &repository)?;
    let config = Config::load(client).await?;
    let address = repository.address.clone();
    // The current one is more likely unmounted than gone.
    let is_new = config.last_offsite().map(|old| old.trim_end_matches('/'))
        != Some(address.trim_end_matches('/'));
    // A change of credentials keeps the other settings.
    let is_append_only = is_append_only || (!is_new && !config.text(APPEND_ONLY).is_empty());
    if !is_new && repository.ca.is_empty() {
        let stored = if_set_up(read_secret(client, SECRET).await)?;
        repository.ca = Repository::from_data(stored.unwrap_or_default()).ca;
    }
    let stored = repository.to_data();

    repository.password = owner_password(client).await?;
    blocking(move || {
        let (id, second) = (
            first.probe()?,
            Restic {
                repository,
                has_succeeded: Default::default(),
                ..first.clone()
            },
        );
        // This adds the nodes' key, which they need after a restore from here.
        setup::prepare(second.clone(), is_new, Some(&first.repository), || ())?;
        anyhow::ensure!(second.probe()? != id, OffsiteError::SameRepository);
        Ok(())
    })
    .await?;

    setup::write_secret(client, SECRET, stored).await?;
    publish(client, Some(&address), is_append_only).await
}

/// Resumes the copies that `setup --off` has stopped, if the repository is there and has the present password.
pub async fn resume(client: &Client, first: Restic) -> anyhow::Result<()> {
    let repository = Repository::from_data(read_secret(client, SECRET).await?);
    activate(client, first, repository, false).await
}

/// The repository stays as it is.
pub async fn deactivate(client: &Client) -> anyhow::Result<()> {
    Config::load(client)
        .await?
        .last_offsite()
        .ok_or(OffsiteError::NotSetUp)?;
    publish(client, None, false).await?;
    optional(
        client
            .delete::<Secret>(Some(NAMESPACE), SECRET, &DeleteOptions::default())
            .await,
    )?;
    Ok(())
}

/// Also makes a backup of the cluster due, so that a restore knows of the change.
async fn publish(
    client: &Client,
    address: Option<&str>,
    is_append_only: bool,
) -> anyhow::Result<()> {
    let data = json!({
        ADDRESS: address, LAST_ADDRESS: null, APPEND_ONLY: is_append_only.then_some("true"), COPIED_UNTIL: null, VOLUMES: null,
        ClusterJob::Offsite.name(): null, ClusterJob::OffsiteCheck.name(): null,
    });
    Ok(Config::write(client, data).await?)
}

/// Has the leading server copy all that exists now, and waits. Two copies at once would upload everything twice.
pub async fn request_copy(client: &Client) -> anyhow::Result<()> {
    let (began, mut has_requested) = (Timestamp::now(), false);
    loop {
        let config = Config::load(client).await?;
        config.offsite().ok_or(OffsiteError::NotSetUp)?;
        let status = config.status(ClusterJob::Offsite);
        match &status.error {
            _ if status.last_attempt.is_none() => {}
            Some(error) if has_requested => anyhow::bail!("{error}"),
            None if has_requested && config.copied_until() >= Some(began) => return Ok(()),
            _ => {
                let due = json!(Status {
                    last_attempt: None,
                    ..status
                })
                .to_string();
                Config::write(client, json!({ClusterJob::Offsite.name(): due})).await?;
            }
        }
        has_requested = true;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The password is always the owner's present one, as a restore needs the same for the cluster's backup inside.
async fn open(client: &Client, first: &Restic) -> anyhow::Result<Restic> {
    let repository = Repository {
        password: owner_password(client).await?,
        cluster: first.repository.cluster.clone(),
        ..Repository::from_data(read_secret(client, SECRET).await?)
    };
    Ok(Restic {
        repository,
        has_succeeded: Default::default(),
        ..first.clone()
    })
}

/// The cluster's own snapshots that have not expired. Its ancestors copy theirs, so of those it takes only what it still
/// depends on: the last of a volume that has no later one.
fn worth_copying(all: &[Snapshot], cluster: &str, expired: &BTreeSet<&str>) -> Vec<Snapshot> {
    let visible = all.iter().filter(|snapshot| !snapshot.is_foreign(cluster));
    let last = BTreeMap::from_iter(
        visible
            .clone()
            .map(|snapshot| (&snapshot.volume, &snapshot.id)),
    );
    let is_wanted = |snapshot: &&Snapshot| {
        if snapshot.is_owned_by(cluster) {
            !expired.contains(snapshot.id.as_str())
        } else {
            *last[&snapshot.volume] == snapshot.id
        }
    };
    visible.filter(is_wanted).cloned().collect()
}

/// The snapshots of the images that the cluster's backups among `wanted` need, also those that an ancestor has uploaded.
fn images_to_copy(all: &[Snapshot], wanted: &[Snapshot], cluster: &str) -> Vec<Snapshot> {
    let needed = images::needed_by(wanted);
    let is_needed = |snapshot: &&Snapshot| {
        !snapshot.is_foreign(cluster) && needed.contains(snapshot.run.as_str())
    };
    all.iter().filter(is_needed).cloned().collect()
}

/// Those of `wanted` that have no complete copy. A copy has an ID of its own.
fn missing<'a>(wanted: &'a [Snapshot], copies: &[Snapshot]) -> Vec<&'a Snapshot> {
    let copied = BTreeSet::from_iter(
        copies
            .iter()
            .filter(|one| one.is_complete())
            .map(|one| (&one.host, &one.cluster, one.order.sequence, one.time)),
    );
    let mut missing =
        Vec::from_iter(wanted.iter().rev().filter(|one| {
            !copied.contains(&(&one.host, &one.cluster, one.order.sequence, one.time))
        }));
    // The small ones must not wait for days behind the photos.
    missing.sort_by_key(|one| (one.host != CLUSTER, one.bytes.checked_ilog10()));
    missing
}

/// restic would upload again whatever an interrupted copy has stored but not indexed.
async fn index_leftovers(client: &Client, second: Restic) -> anyhow::Result<()> {
    if Config::load(client).await?.text(UNFINISHED).is_empty() {
        return Ok(());
    }
    blocking(
        move || match maintenance::run_long(&second, &["rebuild-index", "--quiet"]) {
            // An append-only repository takes the new index, and refuses only the removal of the old one.
            Err(restic::Error::Failed(error)) => {
                tracing::warn!(error, "the off-site repository's index was not replaced");
                Ok(())
            }
            indexed => Ok(indexed?),
        },
    )
    .await?;
    Ok(Config::write(client, json!({UNFINISHED: null})).await?)
}

/// Copies the complete snapshots that the off-site repository lacks.
pub async fn copy(client: &Client, first: Restic, policy: Policy) -> anyhow::Result<()> {
    let (began, second) = (Timestamp::now(), open(client, &first).await?);
    index_leftovers(client, second.clone()).await?;

    let copying = blocking(move || {
        let listing = first.list()?;
        let all = listing.clone().restorable();
        // An unreadable copy is made again.
        let list_copies = || {
            let copies = second.list()?;
            anyhow::Ok([copies.snapshots, copies.project_files, copies.images].concat())
        };
        let copies = list_copies()?;
        anyhow::ensure!(
            !all.iter()
                .any(|one| copies.iter().any(|copy| copy.id == one.id)),
            OffsiteError::InUseByNodes
        );
        check_pair(&first.repository, &second.repository)?;

        let (cluster, now) = (
            &first.repository.cluster,
            began.to_zoned(sampan_util::clock::local_zone()),
        );
        let mut wanted = Vec::new();
        for kind in [&all, &listing.project_files] {
            let expired = retention::plan(kind, &policy, cluster, &BTreeSet::new(), &now).snapshots;
            wanted.extend(worth_copying(kind, cluster, &expired));
        }
        wanted.extend(images_to_copy(&listing.images, &wanted, cluster));
        let mut seen = BTreeSet::new();
        let ids = missing(&wanted, &copies)
            .into_iter()
            .flat_map(|one| one.receipt.iter().chain([&one.id]));
        let ids = Vec::from_iter(ids.map(String::as_str).filter(|id| seen.insert(*id)));
        if ids.is_empty() {
            return listing.whole().map(drop);
        }

        for ids in ids.chunks(MAX_IDS_PER_CALL) {
            second.call(&Call {
                // A lock on the first repository would block its maintenance for days.
                arguments: &[&["copy", "--quiet", "--no-lock"], ids].concat(),
                source: Some(&first.repository),
                writes_to: second.shared_disk(&second.data_dir),
                is_long: true,
                ..Call::default()
            })?;
        }
        // restic skips a snapshot that it cannot load, and exits with 0.
        let left = missing(&wanted, &list_copies()?).len();
        anyhow::ensure!(left == 0, OffsiteError::Incomplete(left));
        listing.whole().map(drop)
    });

    let mut copying = std::pin::pin!(copying);
    match tokio::time::timeout(WORTH_RESUMING, &mut copying).await {
        Ok(copied) => copied?,
        Err(_) => {
            let marked = Config::write(client, json!({UNFINISHED: "true"})).await;
            copying.await?;
            marked?;
        }
    }
    Ok(Config::write(client, json!({COPIED_UNTIL: began, UNFINISHED: null})).await?)
}

/// Checks the structure and the next part of the data, then applies the retention unless the repository is append-only.
pub async fn maintain(client: &Client, first: Restic) -> anyhow::Result<()> {
    let config = Config::load(client).await?;
    config.offsite().ok_or(OffsiteError::NotSetUp)?;
    let (second, policy) = (
        open(client, &first).await?,
        config.policy().context(NotSetUp)?,
    );
    let part = maintenance::next_part(config.text(CHECKED_PART));
    blocking(move || {
        maintenance::run_long(
            &second,
            &[
                "check",
                "--quiet",
                &format!("--read-data-subset={part}/{CHECK_PARTS}"),
            ],
        )?;
        if !config.text(APPEND_ONLY).is_empty() {
            return Ok(());
        }
        let policy = policy.known()?;
        let listing = second.list_verified()?;
        listing.unreadable.check_origins()?;
        let expired_images = images::expired(&listing, &second.repository.cluster);
        let all = listing.snapshots;
        // If that is wrong, a prune deletes all data.
        if all.is_empty() {
            return Ok(());
        }
        crate::images::forget(&second, &expired_images)?;
        let (files, projects) = (&listing.project_files, config.deleted_projects());
        crate::project_files::expire(&second, files, &listing.unreadable, &policy, &projects)?;
        maintenance::expire(
            &second,
            &all,
            &listing.unreadable,
            &policy,
            &config.deleted().expired(&policy),
        )
    })
    .await?;
    Ok(Config::write(client, json!({CHECKED_PART: part.to_string()})).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_branch_copies_of_its_ancestor_only_what_it_depends_on() {
        let stored = [
            ("1", "a", "db"),
            ("2", "a", "photos"),
            ("3", "a", "photos"),
            ("4", "a/b", "db"),
            ("5", "a/b", "db"),
            ("6", "a/c", "photos"),
        ];
        let all = stored.map(|(id, cluster, volume)| Snapshot {
            id: id.into(),
            cluster: cluster.into(),
            volume: volume.into(),
            ..Snapshot::default()
        });
        let wanted = worth_copying(&all, "a/b", &["4"].into());
        assert_eq!(
            Vec::from_iter(wanted.iter().map(Snapshot::short_id)),
            ["3", "5"]
        );
    }
}
