//! The snapshots of a repository, and what of them could not be read.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::plan::unreadable::UnreadableSnapshots;
use crate::snapshot::{CLUSTER, Snapshot};
use crate::stored::ResticSnapshot;
use crate::update::record::Update;

#[derive(Debug, Clone, Default)]
pub struct Listing {
    /// Incomplete ones too, in the order of [`crate::plan::history::sort`].
    pub snapshots: Vec<Snapshot>,
    /// The snapshots from before updates, which are used only on request.
    pub before_updates: Vec<Snapshot>,
    /// The snapshots of the projects' own files, in their order.
    pub project_files: Vec<Snapshot>,
    /// The snapshots of built and imported images.
    pub images: Vec<Snapshot>,
    pub unreadable: UnreadableSnapshots,
}

impl Listing {
    /// `unreadable` are the snapshots that restic itself has left out.
    pub fn new(stored: &[ResticSnapshot], mut unreadable: UnreadableSnapshots) -> Self {
        let mut listing = Self {
            before_updates: Snapshot::before_updates(stored, &mut unreadable),
            project_files: Snapshot::of_project_files(stored, &mut unreadable),
            images: Snapshot::of_images(stored, &mut unreadable),
            snapshots: Snapshot::of_restic(stored, &mut unreadable),
            unreadable,
        };
        listing.link_updates();
        listing
    }

    /// Gives each snapshot the updates that its volume has had on the same branch of the cluster.
    fn link_updates(&mut self) {
        let origin = |snapshot: &Snapshot| {
            [&snapshot.cluster, &snapshot.volume, &snapshot.static_uid].map(String::clone)
        };
        let mut updates = BTreeMap::<_, Vec<Update>>::new();
        for copy in &self.before_updates {
            updates
                .entry(origin(copy))
                .or_default()
                .extend(copy.update_with_copy());
        }
        let updates = BTreeMap::from_iter(
            updates
                .into_iter()
                .map(|(origin, all)| (origin, Arc::from(all))),
        );
        for snapshot in self.snapshots.iter_mut().chain(&mut self.before_updates) {
            snapshot.uploaded_updates = updates.get(&origin(snapshot)).cloned().unwrap_or_default();
        }
    }

    /// What the owner has to know if only the readable snapshots are used.
    pub fn warning(&self) -> Option<String> {
        Some(self.unreadable.check_all().err()?.to_string())
    }

    /// Fails if an unreadable snapshot may be the newest of this project's files.
    pub fn check_project_files(&self, project: &str) -> anyhow::Result<()> {
        let host = crate::file_snapshot::host(project);
        Ok(self.unreadable.check_for(&host, "")?)
    }

    /// All snapshots. Fails if one cannot be read.
    pub fn whole(self) -> anyhow::Result<Vec<Snapshot>> {
        self.unreadable.check_all()?;
        Ok(self.snapshots)
    }

    /// The readable snapshots that can be restored.
    pub fn restorable(mut self) -> Vec<Snapshot> {
        self.snapshots.retain(Snapshot::is_complete);
        self.snapshots
    }

    /// Like [`Self::restorable`], but fails where an unreadable one could be the right backup of the cluster: if the owner has named no time.
    pub fn candidates(
        self,
        has_time: bool,
        warn: impl FnOnce(&str),
    ) -> anyhow::Result<Vec<Snapshot>> {
        if !has_time {
            self.unreadable.check_for(CLUSTER, "")?;
        }
        if let Some(warning) = self.warning() {
            warn(&warning);
        }
        Ok(self.restorable())
    }
}
