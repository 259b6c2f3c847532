//! Which snapshots a wrong clock has dated. Pure.
//!
//! Sequence numbers give the true order of snapshots, so their dates have to rise with them. Where a date steps back, either that
//! snapshot is dated in the past, or those before it are dated in the future. The clock of the machine that judges may be the
//! wrong one, so it only breaks a tie.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};

use crate::lineage;
use crate::snapshot::{CLUSTER, Snapshot};

/// The start of 2020. An earlier date is that of a clock which was never set.
const EARLIEST: Timestamp = Timestamp::constant(1_577_836_800, 0);
/// A longer gap between two snapshots may be a jump of the clock. A monthly schedule leaves none.
pub(super) const MAX_GAP: SignedDuration = SignedDuration::from_hours(45 * 24);
/// A clock that has run this long after a jump is believed.
pub(super) const PROBATION: SignedDuration = SignedDuration::from_hours(30 * 24);
/// By how much a backup of the cluster may be dated after a volume's snapshot with a higher number. They run side by side.
const MAX_OVERLAP: SignedDuration = SignedDuration::from_hours(24);

/// Sets [`Snapshot::is_misdated`]. `all` are in their order, oldest first.
pub fn mark(all: &mut [Snapshot], now: Timestamp) {
    let misdated = misdated(all, now);
    for (index, snapshot) in all.iter_mut().enumerate() {
        snapshot.is_misdated = misdated.contains(&index);
    }
}

/// The indices of the misdated snapshots. `all` are in their order, oldest first.
pub(super) fn misdated(all: &[Snapshot], now: Timestamp) -> BTreeSet<usize> {
    let mut histories = BTreeMap::<_, Vec<usize>>::new();
    for (index, snapshot) in all.iter().enumerate() {
        let history = histories.entry((&snapshot.host, &snapshot.cluster));
        history.or_default().push(index);
    }

    let mut misdated = BTreeSet::new();
    for history in histories.into_values() {
        let mut dates = dates_before(all, &all[history[0]]);
        let earlier = dates.len();
        dates.extend(history.iter().map(|index| all[*index].time));

        let credible = credible(&dates, now);
        for (offset, index) in history.into_iter().enumerate() {
            if credible.binary_search(&(earlier + offset)).is_err() {
                misdated.insert(index);
            }
        }
    }
    misdated
}

/// The dates that precede the first snapshot of a history: those of the cluster's backups, on its branch and on the ancestors.
fn dates_before(all: &[Snapshot], first: &Snapshot) -> Vec<Timestamp> {
    let precedes = |backup: &&Snapshot| {
        if backup.host != CLUSTER || !backup.is_numbered() {
            return false;
        }
        if backup.cluster == first.cluster {
            return backup.order.sequence < first.order.sequence;
        }
        let fork = first.order.fork.get(backup.position().generation);
        lineage::includes(&first.cluster, &backup.cluster) && Some(&backup.order.sequence) <= fork
    };
    let backups = all.iter().filter(precedes);
    backups
        .filter_map(|backup| backup.time.checked_sub(MAX_OVERLAP).ok())
        .collect()
}

/// The indices of the dates that are believed. Both rise.
fn credible(dates: &[Timestamp], now: Timestamp) -> Vec<usize> {
    let mut believed: Vec<usize> = Vec::new();
    for (index, &date) in dates.iter().enumerate() {
        if date < EARLIEST {
            continue;
        }
        let agreeing = believed.partition_point(|earlier| dates[*earlier] <= date);
        let ahead = Vec::from_iter(believed[agreeing..].iter().map(|earlier| dates[*earlier]));
        let before = believed[..agreeing].last().map(|earlier| dates[*earlier]);
        if ahead.is_empty() || was_ahead(before, &ahead, &dates[index..], now) {
            believed.truncate(agreeing);
            believed.push(index);
        }
    }
    believed
}

/// Whether the clock was wrong for `ahead` and right for `rest`, which begins with a step back to a date after `before`.
///
/// Clocks fall back far more often than they run ahead, so this needs evidence.
fn was_ahead(
    before: Option<Timestamp>,
    ahead: &[Timestamp],
    rest: &[Timestamp],
    now: Timestamp,
) -> bool {
    let (Some(&first_ahead), Some(&date)) = (ahead.first(), rest.first()) else {
        return false;
    };
    let is_behind = |later: &Timestamp| (date..first_ahead).contains(later);
    let behind = Vec::from_iter(rest.iter().copied().take_while(is_behind));
    let Some(before) = before else {
        let is_confirmed = duration(&behind) > PROBATION || (date..first_ahead).contains(&now);
        return is_confirmed && duration(&behind) >= duration(ahead);
    };

    // The dates go on from where they were before a leap, and the clock did not stay there for long.
    let lead = first_ahead.duration_since(date);
    let has_returned = date.duration_since(before) < lead && duration(ahead) < lead;
    has_returned && (lead > MAX_GAP || duration(&behind) > duration(ahead))
}

/// For how long a clock has run while it showed these dates, without its jumps.
fn duration(dates: &[Timestamp]) -> SignedDuration {
    let gaps = dates.windows(2).map(|pair| pair[1].duration_since(pair[0]));
    gaps.filter(|gap| (SignedDuration::ZERO..=MAX_GAP).contains(gap))
        .fold(SignedDuration::ZERO, SignedDuration::saturating_add)
}
