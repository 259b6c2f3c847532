//! Whether data exists. Only proof makes it absent; what could not be seen is unknown, and has to wait.

use std::path::Path;

use super::PlanError;
use super::source::Copies;
use crate::Volume;
use crate::repository::listing::check_readable;
use crate::repository::snapshot::{CLUSTER, Snapshot};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Presence<T> {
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
    pub(crate) fn known(self) -> Result<Option<T>, PlanError> {
        match self {
            Self::Present(found) => Ok(Some(found)),
            Self::Absent => Ok(None),
            Self::Unknown(reason) => Err(reason),
        }
    }

    /// Interprets a disk's response about `path`.
    pub(crate) fn on_disk(path: &Path, response: std::io::Result<T>) -> Self {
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
    pub(crate) fn of_lineage(&self) -> impl DoubleEndedIterator<Item = &Snapshot> {
        let complete = self
            .snapshots
            .iter()
            .filter(|snapshot| snapshot.is_complete());
        complete.filter(|snapshot| !snapshot.is_foreign(&self.cluster))
    }

    /// Passes if all snapshots could be read, and a backup of the cluster is among them.
    pub(crate) fn check_lists_cluster(&self) -> Result<(), PlanError> {
        check_readable(&self.unreadable)?;
        if self.of_lineage().any(|snapshot| snapshot.host == CLUSTER) {
            Ok(())
        } else {
            Err(PlanError::ClusterNotListed)
        }
    }

    /// Passes if all snapshots could be read, and the last one that the volume's status records, or a later one, is among them.
    pub(crate) fn check_lists(&self, volume: &Volume) -> Result<(), PlanError> {
        check_readable(&self.unreadable)?;
        let status = volume.status();
        let claim = volume.claim_name();
        let is_recent = |snapshot: &Snapshot| {
            (snapshot.volume == volume.name || snapshot.host == claim)
                && status
                    .position
                    .is_none_or(|recorded| snapshot.position() >= recorded)
        };
        if !status.expects_snapshot() || self.of_lineage().any(is_recent) {
            return Ok(());
        }
        Err(PlanError::SnapshotNotListed {
            claim,
            volume: volume.name.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;

    #[test]
    fn a_disk_that_fails_proves_nothing() {
        let known =
            |kind: ErrorKind| Presence::<()>::on_disk(Path::new("/mnt"), Err(kind.into())).known();
        assert_eq!(known(ErrorKind::NotFound), Ok(None));
        assert!(known(ErrorKind::StaleNetworkFileHandle).is_err());
    }
}
