//! The snapshots that a listing could not read, and whose work they hold up.

use std::collections::BTreeMap;

use super::PlanError;
use crate::snapshot::Snapshot;

const MAX_NAMED: usize = 5;

/// What an unreadable snapshot still shows of itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SnapshotOrigin {
    /// `NAMESPACE/CLAIM`, or that of the cluster.
    pub host: String,
    /// Empty if unknown, as is `run`.
    pub volume: String,
    pub run: String,
}

impl SnapshotOrigin {
    fn is_of(&self, host: &str, volume: &str) -> bool {
        self.host == host || (!volume.is_empty() && self.volume == volume)
    }
}

/// By their short IDs. One without an origin may be the newest of any claim.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnreadableSnapshots(BTreeMap<String, Option<SnapshotOrigin>>);

impl UnreadableSnapshots {
    pub fn insert(&mut self, id: String, origin: Option<SnapshotOrigin>) {
        self.0.insert(id, origin);
    }

    /// Passes if there are none.
    pub fn check_all(&self) -> Result<(), PlanError> {
        self.check(|_| true)
    }

    /// Passes if each is known to be of one claim, or of the cluster.
    pub fn check_origins(&self) -> Result<(), PlanError> {
        self.check(|_| false)
    }

    /// Passes if none can be of this claim or volume.
    pub(crate) fn check_for(&self, host: &str, volume: &str) -> Result<(), PlanError> {
        self.check(|origin| origin.is_of(host, volume))
    }

    /// Whether one of them may need this snapshot: as an earlier one of its volume, or for the receipt of their run.
    pub fn may_need(&self, snapshot: &Snapshot) -> bool {
        let is_related = |origin: &SnapshotOrigin| {
            origin.is_of(&snapshot.host, &snapshot.volume)
                || (!origin.run.is_empty() && origin.run == snapshot.run)
        };
        self.check(is_related).is_err()
    }

    fn check(&self, counts: impl Fn(&SnapshotOrigin) -> bool) -> Result<(), PlanError> {
        let all = self.0.iter();
        let found = Vec::from_iter(all.filter(|(_, origin)| origin.as_ref().is_none_or(&counts)));
        if found.is_empty() {
            return Ok(());
        }
        let names = found
            .iter()
            .take(MAX_NAMED)
            .map(|(id, origin)| match origin {
                Some(origin) => format!("{id} of {}, perhaps by a newer Sampan", origin.host),
                None => (*id).clone(),
            });
        Err(PlanError::Unreadable {
            count: found.len(),
            ids: Vec::from_iter(names).join(", "),
        })
    }
}

/// Adds snapshots of which only the ID is known.
impl Extend<String> for UnreadableSnapshots {
    fn extend<Ids: IntoIterator<Item = String>>(&mut self, ids: Ids) {
        self.0.extend(ids.into_iter().map(|id| (id, None)));
    }
}

impl FromIterator<String> for UnreadableSnapshots {
    fn from_iter<Ids: IntoIterator<Item = String>>(ids: Ids) -> Self {
        let mut all = Self::default();
        all.extend(ids);
        all
    }
}

#[cfg(test)]
mod tests {
    use sampan_types::backup::Consistency;

    use super::*;
    use crate::plan::selection::Selection;
    use crate::plan::source::Copies;
    use crate::plan::{restore, retention};
    use crate::snapshot::CLUSTER;
    use crate::tests::volume;

    fn copies(origin: Option<SnapshotOrigin>) -> Copies {
        let snapshot = |host: &str, volume: &str| Snapshot {
            host: host.to_owned(),
            volume: volume.to_owned(),
            consistency: Consistency::Frozen,
            ..Snapshot::default()
        };
        let mut copies = Copies {
            snapshots: vec![snapshot(CLUSTER, ""), snapshot("home/db", "pvc-db")],
            cluster: "ours".to_owned(),
            ..Copies::default()
        };
        copies.unreadable.insert("0123abcd".to_owned(), origin);
        copies
    }

    /// Whether the claim `db` is restored, whether the claim `new` starts empty, and whether a prune runs.
    fn outcomes(copies: &Copies) -> [bool; 3] {
        let (db, new) = (volume("db"), volume("new"));
        let is_empty = |has_opted_out| {
            restore::recovery(&new, copies, None, has_opted_out)
                .known()
                .is_ok()
        };
        let is_absent = copies
            .find_volume(&new.claim, &new.name, None)
            .known()
            .is_ok();
        assert_eq!([is_empty(true), is_empty(false)], [is_absent; 2]);
        [
            copies.choose(&db.claim, &Selection::default()).is_ok(),
            is_absent,
            retention::check_listing(copies, &[db, new], true).is_ok(),
        ]
    }

    #[test]
    fn a_snapshot_holds_up_only_its_own_claim_unless_that_is_unknown() {
        let of = |host: &str| {
            copies(Some(SnapshotOrigin {
                host: host.to_owned(),
                ..SnapshotOrigin::default()
            }))
        };
        assert_eq!(outcomes(&of("guest/data")), [true, true, true]);
        assert_eq!(outcomes(&of("home/db")), [false, true, true]);
        assert_eq!(outcomes(&of("home/new")), [true, false, true]);
        assert_eq!(outcomes(&copies(None)), [false, false, false]);

        let Copies {
            unreadable,
            snapshots,
            ..
        } = of("home/db");
        assert!(!unreadable.may_need(&snapshots[0]) && unreadable.may_need(&snapshots[1]));
    }
}
