//! When the snapshots of a deleted volume expire. Days are counted by the daily prunes, so no wrong clock can skip the warning.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use sampan_message::command;
use sampan_types::backup::Policy;
use serde::{Deserialize, Serialize};

use crate::snapshot::{CLUSTER, Snapshot};

const WARNING_DAYS: u32 = 30;
/// An expired volume is remembered this long, for a second repository that is pruned less often.
const REMEMBERED_DAYS: u32 = 30;
const DAY: SignedDuration = SignedDuration::from_hours(24);

/// By the names of the volumes.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct DeletedVolumes(BTreeMap<String, DeletedVolume>);

#[derive(Debug, Serialize, Deserialize)]
struct DeletedVolume {
    claim: String,
    days: u32,
    counted: Timestamp,
}

impl DeletedVolumes {
    /// Only volumes that are known to have been this cluster's are counted.
    pub fn count(
        &mut self,
        all: &[Snapshot],
        existing: &BTreeSet<String>,
        cluster: &str,
        policy: &Policy,
        now: Timestamp,
    ) {
        let own = all
            .iter()
            .filter(|one| one.host != CLUSTER && !cluster.is_empty() && one.cluster == cluster);
        let stored = BTreeMap::from_iter(own.map(|one| (&one.volume, &one.host)));
        for (&volume, &claim) in &stored {
            self.0
                .entry(volume.clone())
                .or_insert_with(|| DeletedVolume {
                    claim: claim.clone(),
                    days: 0,
                    counted: now,
                });
        }
        self.0.retain(|volume, one| {
            let is_remembered = one
                .days
                .checked_sub(policy.keep_deleted_days)
                .is_some_and(|days| days < REMEMBERED_DAYS);
            !existing.contains(volume) && (stored.contains_key(volume) || is_remembered)
        });
        for deleted in self.0.values_mut() {
            let elapsed = now.duration_since(deleted.counted);
            if elapsed.abs() < DAY {
                continue;
            }
            // A wrong clock jumps once in each direction, and the two cancel out.
            let step = if elapsed.is_positive() { 1 } else { -1 };
            deleted.days = deleted.days.saturating_add_signed(step);
            deleted.counted = now;
        }
    }

    /// Whether the last prune has seen snapshots of a deleted volume of this `NAMESPACE/NAME`.
    pub fn has_claim(&self, claim: &str) -> bool {
        self.0.values().any(|deleted| deleted.claim == claim)
    }

    pub fn expired(&self, policy: &Policy) -> BTreeSet<&str> {
        let expired = self
            .0
            .iter()
            .filter(|(_, one)| one.days >= policy.keep_deleted_days.max(1));
        expired.map(|(volume, _)| volume.as_str()).collect()
    }

    pub fn warnings(&self, policy: &Policy) -> Vec<String> {
        let warn = |(volume, one): (&String, &DeletedVolume)| {
            let left = policy.keep_deleted_days.saturating_sub(one.days);
            (1..=WARNING_DAYS).contains(&left).then(|| format!(
                "the snapshots of the deleted volume {volume} of claim {} expire in {left} days; restore it, or raise `{}`",
                one.claim,
                command!("sampan backup setup --keep-deleted")
            ))
        };
        self.0.iter().filter_map(warn).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jumps_of_the_clock_count_as_no_days() {
        let all = [Snapshot {
            volume: "pvc-1".to_owned(),
            cluster: "ours".to_owned(),
            ..Snapshot::default()
        }];
        let mut deleted = DeletedVolumes::default();
        for day in [20_000, 20_001, 0, 20_001, 30_000, 20_001, 20_002] {
            let now = Timestamp::constant(day * 86_400, 0);
            deleted.count(&all, &BTreeSet::new(), "ours", &Policy::default(), now);
        }
        assert_eq!(deleted.0["pvc-1"].days, 2);
    }
}
