//! Which snapshots have expired. Pure.
//!
//! A snapshot gives way only to newer ones of the same volume, or of the same cluster. Names do not identify either: a claim can
//! be deleted and created again, empty.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::jiff::civil::Date;
use k8s_openapi::jiff::{SignedDuration, Zoned};
use sampan_types::backup::{Consistency, Policy};

use super::PlanError;
use super::dating::{self, MAX_GAP, PROBATION};
use super::source::Copies;
use crate::Volume;
use crate::snapshot::{CLUSTER, Snapshot};

const KEEP_LAST: usize = 3;
const KEEP_WITHIN: SignedDuration = SignedDuration::from_hours(24);
/// How many gaps in a row are taken for jumps of the clock. A schedule that always leaves such gaps must still expire snapshots.
const MAX_JUMPS: usize = 6;

/// Numbers the day, week or month of a date within its year.
type Period = fn(Date) -> (i16, i16);

/// The IDs to forget.
#[derive(Debug, Default)]
pub struct RetentionPlan<'a> {
    pub snapshots: BTreeSet<&'a str>,
    pub receipts: BTreeSet<&'a str>,
}

/// Passes if nothing shows that the listing is partial. restic would delete the data of each snapshot that is not listed.
pub fn check_listing(
    copies: &Copies,
    volumes: &[Volume],
    has_cluster_backup: bool,
) -> Result<(), PlanError> {
    copies.unreadable.check_origins()?;
    if has_cluster_backup && copies.unreadable.check_for(CLUSTER, "").is_ok() {
        copies.check_has_cluster()?;
    }
    // The last snapshot of the others may be the unreadable one, and none of theirs is forgotten.
    let is_readable = |volume: &&Volume| {
        copies
            .unreadable
            .check_for(&volume.claim_name(), &volume.name)
            .is_ok()
    };
    volumes
        .iter()
        .filter(is_readable)
        .try_for_each(|volume| copies.check_lists(volume))
}

/// `all` are in their order, oldest first; their times only assign them to periods. Snapshots of other clusters and branches, and
/// those dated after `now`, neither expire nor displace any. Other misdated ones displace only each other.
pub fn plan<'a>(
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

    let misdated = dating::misdated(all, now.timestamp()).into_iter();
    let misdated = BTreeSet::from_iter(misdated.map(|index| &all[index].id));

    let contested = super::order::contested(all, cluster);

    let mut plan = RetentionPlan::default();
    for mut history in histories.into_values() {
        history.reverse();
        let mut kept = kept_attempts(&history, now);
        kept.extend(&contested);
        // Each class has the policy to itself, so that a live or misdated snapshot never displaces a better one.
        let mut classes = BTreeMap::<_, Vec<&Snapshot>>::new();
        for &snapshot in history.iter().filter(|snapshot| snapshot.is_complete()) {
            let is_live = snapshot.consistency == Consistency::Live;
            let class = classes.entry((is_live, misdated.contains(&snapshot.id)));
            class.or_default().push(snapshot);
        }
        for class in classes.into_values() {
            kept.extend(kept_by_policy(&class, policy, now));
            for jump in unproven_jumps(&class) {
                // The first after the jump shows for how long the clock has run since.
                kept.insert(&class[jump - 1].id);
                kept.extend(kept_by_policy(&class[jump..], policy, now));
            }
        }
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

/// The index of the last snapshot before each recent gap that may be a jump of the clock.
///
/// While a clock runs ahead, nothing tells that from a cluster that was switched off. So the snapshots after such a gap displace
/// none of those before it until the clock has passed its probation.
fn unproven_jumps(newest_first: &[&Snapshot]) -> Vec<usize> {
    let mut jumps = Vec::new();
    let mut run_time = SignedDuration::ZERO;
    for (index, pair) in newest_first.windows(2).enumerate() {
        let gap = pair[0].uploaded.duration_since(pair[1].uploaded);
        if gap > MAX_GAP || breaks_rhythm(gap, &newest_first[index + 1..]) {
            jumps.push(index + 1);
            run_time = SignedDuration::ZERO;
        } else {
            run_time = run_time.saturating_add(gap.max(SignedDuration::ZERO));
        }
        if run_time >= PROBATION || jumps.len() == MAX_JUMPS {
            break;
        }
    }
    jumps
}

/// Whether a gap is over a day longer than the two before it together. Neither a regular schedule nor a prune leaves such a gap.
fn breaks_rhythm(gap: SignedDuration, earlier: &[&Snapshot]) -> bool {
    let [last, _, third, ..] = earlier else {
        return false;
    };
    let usual = last.uploaded.duration_since(third.uploaded);
    gap.saturating_sub(usual) > KEEP_WITHIN
}

/// Only distinct periods that have a snapshot count, so nothing expires while backups fail.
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
        let mut seen = BTreeSet::new();
        let last_of_each = newest_first.iter().filter(|snapshot| {
            let date = now.time_zone().to_datetime(snapshot.uploaded).date();
            seen.insert(period(date))
        });
        let counted = last_of_each.take(count as usize);
        kept.extend(counted.map(|snapshot| &snapshot.id));
    }
    kept
}
