//! Whether data exists. Only proof makes it absent; what could not be seen is unknown, and has to wait.

use std::path::Path;

use jiff::Timestamp;

use super::PlanError;
use super::source::Copies;
use crate::Volume;
use crate::snapshot::{CLUSTER, Snapshot};

#[derive(Debug, PartialEq, Eq)]
pub enum Presence<T> {
    Present(T),
    Absent,
    /// With what the owner is told.
    Unknown(PlanError),
}

impl<T> Presence<T> {
    /// Absent if the proof holds.
    pub(crate) fn absent_if(proof: Result<(), PlanError>) -> Self {
        proof.map_or_else(Self::Unknown, |()| Self::Absent)
    }

    /// `None` if absent. An error if unknown.
    pub fn known(self) -> Result<Option<T>, PlanError> {
        match self {
            Self::Present(found) => Ok(Some(found)),
            Self::Absent => Ok(None),
            Self::Unknown(reason) => Err(reason),
        }
    }

    /// Interprets a disk's response about `path`.
    pub fn on_disk(path: &Path, response: std::io::Result<T>) -> Self {
        match response {
            Ok(found) => Self::Present(found),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Self::Absent,
            Err(error) => Self::Unknown(PlanError::UnreadablePath {
                path: path.display().to_string(),
                reason: error.to_string(),
            }),
        }
    }
}

/// A backend may list too little and report no error: a share that is half mounted, or a copy that is half done. So a listing
/// proves an absence only if it has what the cluster knows to be there.
impl Copies {
    /// The complete snapshots of this cluster and its ancestors.
    pub fn of_lineage(&self) -> impl DoubleEndedIterator<Item = &Snapshot> {
        let complete = self
            .snapshots
            .iter()
            .filter(|snapshot| snapshot.is_complete());
        complete.filter(|snapshot| !snapshot.is_foreign(&self.cluster))
    }

    /// Passes if all snapshots that may be of this claim or volume could be read, and a backup of the cluster is listed.
    pub(crate) fn check_is_whole_for(&self, claim: &str, volume: &str) -> Result<(), PlanError> {
        self.unreadable.check_for(claim, volume)?;
        self.check_has_cluster()
    }

    pub(crate) fn check_has_cluster(&self) -> Result<(), PlanError> {
        if self.of_lineage().any(|snapshot| snapshot.host == CLUSTER) {
            Ok(())
        } else {
            Err(PlanError::ClusterNotListed)
        }
    }

    /// Passes if all of the volume's snapshots could be read, and the last one that its status records, or a later one, is among them.
    pub fn check_lists(&self, volume: &Volume) -> Result<(), PlanError> {
        self.unreadable
            .check_for(&volume.claim_name(), &volume.name)?;
        let status = volume.status();
        let claim = volume.claim_name();
        if status.is_lost {
            let volume = volume.name.clone();
            return Err(PlanError::StatusLost { claim, volume });
        }
        let is_recent = |snapshot: &Snapshot| {
            (snapshot.volume == volume.name || snapshot.host == claim)
                && status.position.map_or_else(
                    || is_as_late(snapshot, status.last_success),
                    |recorded| snapshot.position() >= recorded,
                )
        };
        if !status.expects_snapshot() || self.of_lineage().any(is_recent) {
            return Ok(());
        }
        Err(PlanError::SnapshotNotListed {
            claim,
            volume: volume.name.clone(),
        })
    }

    /// The volume's newest snapshot, given the last one in the order of the repository.
    ///
    /// A node of version 0.3 in a restored cluster writes to the original's history, which comes first in that order. Only
    /// the volume's status tells its snapshots from those of an original that still runs.
    pub fn newest<'a>(&'a self, volume: &Volume, last: &'a Snapshot) -> &'a Snapshot {
        let status = volume.status();
        if status.position.is_some() || is_as_late(last, status.last_success) {
            return last;
        }
        let is_recorded = |snapshot: &&Snapshot| {
            snapshot.volume == volume.name && Some(snapshot.time) == status.last_success
        };
        self.of_lineage().rfind(is_recorded).unwrap_or(last)
    }
}

/// Whether `snapshot` is the unnumbered one that was taken at `time`, or follows it.
fn is_as_late(snapshot: &Snapshot, time: Option<Timestamp>) -> bool {
    Some(snapshot.time).max(snapshot.order.after) >= time
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::ErrorKind;

    use serde_json::json;

    use super::*;
    use crate::plan::selection::Selection;
    use crate::plan::{history, relocate, restore};
    use sampan_types::backup::Consistency;
    use sampan_types::backup::Status;
    use sampan_types::keys;

    #[test]
    fn the_last_snapshot_by_an_older_node_of_a_branch_is_the_newest() {
        let mut volume = crate::tests::volume("db");
        let status = Status::succeeded(Timestamp::constant(30, 0));
        volume.object.metadata.annotations =
            Some([(keys::BACKUP_STATUS.to_owned(), json!(status).to_string())].into());
        let snapshot = |id: &str, cluster: &str, second| Snapshot {
            id: id.to_owned(),
            host: volume.claim_name(),
            volume: volume.name.clone(),
            cluster: cluster.to_owned(),
            time: Timestamp::constant(second, 0),
            consistency: Consistency::Frozen,
            ..Snapshot::default()
        };
        let mut stale = snapshot("stale", "a/b", 20);
        stale.order.sequence = 1;
        let mut copies = Copies {
            snapshots: vec![stale],
            cluster: "a/b".to_owned(),
            ..Copies::default()
        };
        assert!(copies.check_lists(&volume).is_err());

        copies.snapshots.push(snapshot("newest", "a", 30));
        history::sort(&mut copies.snapshots);
        let (volumes, newest) = ([volume.clone()], Selection::default());
        let claims = vec![(volume.claim.clone(), Some(volume.clone()))];
        let dead = [volume.node.clone()];
        let moved = relocate::plan(&volumes, &dead, &copies, &newest).unwrap();
        let restored = restore::plan(claims, &copies, &newest, None).unwrap();
        let recovered = restore::recovery(&volume, &copies, None, false);
        for chosen in [
            moved.lost[0].1.snapshot(),
            restored.replace[0].1.snapshot(),
            recovered.known().unwrap(),
        ] {
            assert_eq!(chosen.unwrap().id, "newest");
        }
    }

    #[test]
    fn an_unreadable_snapshot_holds_up_a_cache_only_until_a_time_is_named() {
        let backup = Snapshot {
            host: CLUSTER.to_owned(),
            consistency: Consistency::Frozen,
            ..Snapshot::default()
        };
        let copies = Copies {
            snapshots: vec![backup],
            unreadable: ["0123abcd".to_owned()].into_iter().collect(),
            ..Copies::default()
        };
        let cache = crate::tests::volume("cache");
        let recover = |at| restore::recovery(&cache, &copies, at, true).known();
        assert!(recover(None).is_err());
        assert_eq!(recover(Some(Timestamp::constant(1, 0))), Ok(None));
    }

    #[test]
    fn a_disk_that_fails_proves_nothing() {
        let known =
            |kind: ErrorKind| Presence::<()>::on_disk(Path::new("/mnt"), Err(kind.into())).known();
        assert_eq!(known(ErrorKind::NotFound), Ok(None));
        assert!(known(ErrorKind::StaleNetworkFileHandle).is_err());
    }
}
