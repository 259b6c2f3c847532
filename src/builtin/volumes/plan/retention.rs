//! Which snapshots have expired. Pure.
//!
//! A snapshot gives way only to newer ones of the same volume, or of the same cluster. Names do not identify either: a claim can
//! be deleted and created again, empty.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::jiff::civil::Date;
use k8s_openapi::jiff::{SignedDuration, Zoned};

use super::PlanError;
use super::source::Copies;
use crate::Volume;
use crate::repository::config::Policy;
use crate::repository::listing::check_readable;
use crate::repository::snapshot::{CLUSTER, Consistency, Snapshot};

const KEEP_LAST: usize = 3;
const KEEP_WITHIN: SignedDuration = SignedDuration::from_hours(24);

/// Numbers the day, week or month of a date within its year.
type Period = fn(Date) -> (i16, i16);

/// The IDs to forget.
#[derive(Debug, Default)]
pub(crate) struct RetentionPlan<'a> {
    pub(crate) snapshots: BTreeSet<&'a str>,
    pub(crate) receipts: BTreeSet<&'a str>,
}

/// Passes if nothing shows that the listing is partial. restic would delete the data of each snapshot that is not listed.
pub(crate) fn check_listing(
    copies: &Copies,
    volumes: &[Volume],
    has_cluster_backup: bool,
) -> Result<(), PlanError> {
    check_readable(&copies.unreadable)?;
    if has_cluster_backup {
        copies.check_lists_cluster()?;
    }
    volumes
        .iter()
        .try_for_each(|volume| copies.check_lists(volume))
}

/// `all` are in their order, oldest first; their times only assign them to periods. Snapshots of other clusters and branches, and
/// those that a wrong clock dated in the future, neither expire nor displace any.
pub(crate) fn plan<'a>(
    all: &'a [Snapshot],
    policy: &Policy,
    cluster: &str,
    expired_volumes: &BTreeSet<&str>,
    now: &Zoned,
) -> RetentionPlan<'a> {
    let mut histories = BTreeMap::<_, Vec<&Snapshot>>::new();
    for one in all
        .iter()
        .filter(|one| one.is_owned_by(cluster) && one.uploaded <= now.timestamp())
    {
        histories
            .entry((&one.host, identity(one), &one.static_uid))
            .or_default()
            .push(one);
    }

    let mut plan = RetentionPlan::default();
    for mut history in histories.into_values() {
        history.reverse();
        let mut kept = kept_attempts(&history, now);
        // Separately, so that a live snapshot never displaces a consistent one.
        let complete = history.iter().copied().filter(|one| one.is_complete());
        let (live, consistent): (Vec<_>, Vec<_>) =
            complete.partition(|one| one.consistency == Consistency::Live);
        kept.extend(kept_by_policy(&live, policy, now));
        kept.extend(kept_by_policy(&consistent, policy, now));
        if expired_volumes.contains(history[0].volume.as_str()) {
            kept.clear();
        }

        for one in history.into_iter().filter(|one| !kept.contains(&one.id)) {
            plan.snapshots.insert(&one.id);
            plan.receipts.extend(one.receipt.as_deref());
        }
    }

    // The volumes of a Pod share their receipt.
    let kept = all
        .iter()
        .filter(|one| !plan.snapshots.contains(one.id.as_str()));
    for receipt in kept.filter_map(|one| one.receipt.as_deref()) {
        plan.receipts.remove(receipt);
    }
    plan
}

fn identity(snapshot: &Snapshot) -> &str {
    match (snapshot.host.as_str(), snapshot.cluster.as_str()) {
        // Its server is all that version 0.2 recorded of a cluster.
        (CLUSTER, "") => &snapshot.node,
        (CLUSTER, cluster) => cluster,
        _ => &snapshot.volume,
    }
}

/// Failures since the last success hold the only copy of a dying disk's new files, and a recent attempt may yet get its receipt.
fn kept_attempts<'a>(newest_first: &[&'a Snapshot], now: &Zoned) -> BTreeSet<&'a String> {
    let failed = newest_first
        .iter()
        .take_while(|one| !one.is_complete())
        .take(KEEP_LAST);
    let open = newest_first.iter().filter(|one| {
        !one.is_complete()
            && !one.is_disowned
            && now.timestamp().duration_since(one.uploaded) < KEEP_WITHIN
    });
    failed.chain(open).map(|one| &one.id).collect()
}

/// Only periods that have a snapshot count, so nothing expires while backups fail.
fn kept_by_policy<'a>(
    newest_first: &[&'a Snapshot],
    policy: &Policy,
    now: &Zoned,
) -> Vec<&'a String> {
    let recent = newest_first.iter().enumerate().take_while(|(index, one)| {
        *index < KEEP_LAST || newest_first[0].uploaded.duration_since(one.uploaded) < KEEP_WITHIN
    });
    let mut kept = Vec::from_iter(recent.map(|(_, one)| &one.id));

    let periods: [(u32, Period); 3] = [
        (policy.keep_daily, |date| (date.year(), date.day_of_year())),
        (policy.keep_weekly, |date| {
            (
                date.iso_week_date().year(),
                date.iso_week_date().week().into(),
            )
        }),
        (policy.keep_monthly, |date| {
            (date.year(), date.month().into())
        }),
    ];
    for (count, period) in periods {
        let mut last_of_each = newest_first.to_vec();
        last_of_each.dedup_by_key(|one| period(now.time_zone().to_datetime(one.uploaded).date()));
        kept.extend(
            last_of_each
                .into_iter()
                .take(count as usize)
                .map(|one| &one.id),
        );
    }
    kept
}
