//! Retention and the regular check.

use std::collections::BTreeSet;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::jiff::Timestamp;
use sampan_client::{Client, ListParams};
use sampan_message::command;
use sampan_types::backup::{ClusterJob, DELETED, Policy};
use sampan_volumes_backup_core::plan::retention;
use sampan_volumes_backup_core::plan::unreadable::UnreadableSnapshots;
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_core::{Volume, images};
use serde_json::json;

use crate::config::{CHECKED_PART, Config, DAMAGE};
use crate::restic::{Call, Error, Restic};
use crate::{NotSetUp, blocking, owner_password, project_files};

pub(super) const MAX_IDS_PER_CALL: usize = 1000;
pub(super) const CHECK_PARTS: u32 = 20;

/// Applies the retention policy to each volume and to the cluster, and frees the space.
pub async fn prune(client: &Client, restic: Restic) -> anyhow::Result<()> {
    // What the cluster records before the listing has to be in it.
    let recorded = Volume::list(client).await?;
    let has_backup = Config::load(client)
        .await?
        .status(ClusterJob::Backup)
        .expects_snapshot();
    let lister = restic.clone();
    let mut listing = blocking(move || lister.list_verified()).await?;
    let mut before_updates = std::mem::take(&mut listing.before_updates);
    before_updates.retain(|snapshot| !listing.unreadable.may_need(snapshot));
    let files = std::mem::take(&mut listing.project_files);
    let expired_images = images::expired(&listing, &restic.repository.cluster);
    let copies = restic.copies(listing);
    retention::check_listing(&copies, &recorded, has_backup).context("nothing was pruned")?;

    if let Err(error) = copies.unreadable.check_all() {
        tracing::warn!("the snapshots of some claims are not pruned: {error}");
    }

    let all = copies.snapshots;
    let volumes: Vec<PersistentVolume> = client.list(None, &ListParams::default()).await?;
    let existing = volumes
        .into_iter()
        .filter_map(|one| one.metadata.name)
        .collect();

    let config = Config::load(client).await?;
    let policy = config.policy().context(NotSetUp)?.known()?;
    let mut deleted = config.deleted();
    deleted.count(
        &all,
        &existing,
        &restic.repository.cluster,
        &policy,
        Timestamp::now(),
    );
    Config::write(client, json!({DELETED: json!(deleted).to_string()})).await?;
    let cluster = &restic.repository.cluster;
    let projects = project_files::count_deleted(client, &config, &files, cluster, &policy).await?;
    blocking(move || {
        expire_updates(&restic, before_updates)?;
        crate::images::forget(&restic, &expired_images)?;
        project_files::expire(&restic, &files, &copies.unreadable, &policy, &projects)?;
        expire(
            &restic,
            &all,
            &copies.unreadable,
            &policy,
            &deleted.expired(&policy),
        )
    })
    .await
}

/// Forgets the snapshots from before updates that have expired. They have a retention of their own.
fn expire_updates(restic: &Restic, mut all: Vec<Snapshot>) -> anyhow::Result<()> {
    all.retain(|snapshot| snapshot.is_owned_by(&restic.repository.cluster));
    let expired = all.iter().filter(|snapshot| {
        sampan_volumes_backup_core::update::is_expired(
            snapshot,
            &all,
            Timestamp::now(),
            std::time::Duration::MAX,
        )
    });
    let ids = Vec::from_iter(expired.map(|snapshot| snapshot.id.as_str()));
    for ids in ids.chunks(MAX_IDS_PER_CALL) {
        run_long(restic, &[&["forget", "--quiet"], ids].concat())?;
    }
    Ok(())
}

pub(super) fn expire(
    restic: &Restic,
    all: &[Snapshot],
    unreadable: &UnreadableSnapshots,
    policy: &Policy,
    expired_volumes: &BTreeSet<&str>,
) -> anyhow::Result<()> {
    let now = Timestamp::now().to_zoned(sampan_util::clock::local_zone());
    let mut plan = retention::plan(
        all,
        policy,
        &restic.repository.cluster,
        expired_volumes,
        &now,
    );

    for kept in all.iter().filter(|snapshot| unreadable.may_need(snapshot)) {
        plan.snapshots.remove(kept.id.as_str());
        plan.receipts
            .retain(|id| kept.receipt.as_deref() != Some(id));
    }

    let forget = |ids: &BTreeSet<&str>| {
        let ids = Vec::from_iter(ids.iter().copied());
        ids.chunks(MAX_IDS_PER_CALL)
            .try_for_each(|ids| run_long(restic, &[&["forget", "--quiet"], ids].concat()))
    };
    if !plan.snapshots.is_empty() {
        forget(&plan.snapshots)?;
        // restic may exit with 0 although it could not.
        let left = restic.list()?;
        left.unreadable.check_origins()?;
        anyhow::ensure!(
            left.snapshots
                .iter()
                .all(|one| !plan.snapshots.contains(one.id.as_str())),
            "restic could not remove the expired snapshots; the repository may be append-only"
        );
        forget(&plan.receipts)?;
    }
    Ok(run_long(restic, &["prune", "--quiet"])?)
}

/// How much of the data a check reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CheckScope {
    All,
    /// The part after the one that passed last, so that all data is read in turn.
    NextPart,
}

pub(super) fn next_part(last: &str) -> u32 {
    last.parse().unwrap_or(0) % CHECK_PARTS + 1
}

/// Checks what a new machine would need: the owner's key and the nodes', the repository's structure, and its data.
pub async fn check(client: &Client, restic: Restic, scope: CheckScope) -> anyhow::Result<()> {
    let config = Config::load(client).await?;
    let (part, damage) = (next_part(config.text(CHECKED_PART)), config.text(DAMAGE));
    anyhow::ensure!(
        scope == CheckScope::All || damage.is_empty(),
        "{damage}; after a repair, run `{}`",
        command!("sampan backup check")
    );

    let (mut owner, mut node) = (restic.clone(), restic.clone());
    owner.repository.use_password(owner_password(client).await?);
    node.repository.quick_key = None;
    let data = match scope {
        CheckScope::All => "--read-data".to_owned(),
        CheckScope::NextPart => format!("--read-data-subset={part}/{CHECK_PARTS}"),
    };
    let checked = blocking(move || {
        for holder in [owner, node] {
            holder.run(&["cat", "config", "--no-lock"])?;
        }
        // restic checks with a new, empty cache.
        Ok(run_long(&restic, &["check", "--quiet", &data]))
    })
    .await?;

    let progress = match (&checked, scope) {
        (Ok(()), CheckScope::All) => json!({DAMAGE: null}),
        (Ok(()), CheckScope::NextPart) => json!({CHECKED_PART: part.to_string()}),
        // The next part may well be intact, which must not end the alarm.
        (Err(error @ Error::Failed(_)), CheckScope::All) => json!({DAMAGE: error.to_string()}),
        (Err(_), _) => return Ok(checked?),
    };
    Config::write(client, progress).await?;
    Ok(checked?)
}

pub(super) fn run_long(restic: &Restic, arguments: &[&str]) -> Result<(), Error> {
    let call = Call {
        arguments,
        is_long: true,
        ..Call::default()
    };
    restic.call(&call).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_read_every_part_in_turn() {
        let parts = std::iter::successors(Some(next_part("")), |last| {
            Some(next_part(&last.to_string()))
        });
        assert!(parts.take(21).eq((1..=20).chain([1])));
    }
}
