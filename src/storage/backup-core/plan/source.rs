//! Which copy of a claim's data a restore uses. Pure.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use sampan_client::ObjectKey;
use sampan_message::Title;
use sampan_types::inventory::{Reason, UnusedVolume};
use sampan_volumes::claim_name;
use sampan_volumes::local_storage::inventory;
use sampan_volumes::local_storage::trash::TrashedVolume;
use sampan_volumes_replicated::Lag;

use super::PlanError;
use super::order::DataCopy;
use super::presence::Presence;
use super::selection::Selection;
use super::unreadable::UnreadableSnapshots;
use crate::listing::Listing;
use crate::snapshot::{CLUSTER, Snapshot};
use crate::task::reply::{Fetched, Placed};
use crate::task::request::{self, OneOf};
use crate::task::{Destination, Extent};
use crate::{Volume, lineage};

pub enum Source {
    Snapshot(Snapshot, Extent),
    Trash(TrashedVolume),
    /// The copy from before the update of this ID, on the volume's node or else in the repository.
    BeforeUpdate(String),
    /// For this claim, which has no copy.
    Empty(String),
}

impl Source {
    pub fn whole(snapshot: Snapshot) -> Self {
        Self::Snapshot(snapshot, Extent::default())
    }

    pub fn snapshot(&self) -> Option<&Snapshot> {
        match self {
            Self::Snapshot(snapshot, _) => Some(snapshot),
            _ => None,
        }
    }

    /// `None` for a copy that is in a claim's place already.
    pub fn of(copy: DataCopy<'_>) -> Option<Self> {
        match copy {
            DataCopy::Snapshot(snapshot) => Some(Self::whole(snapshot.clone())),
            DataCopy::Trashed(entry) => Some(Self::Trash(entry.clone())),
            DataCopy::Unclaimed(found) => Some(Self::Trash(inventory::as_source(found))),
            DataCopy::InUse(..) | DataCopy::Replica(..) => None,
        }
    }

    /// The name of a ReplicatedVolume in the trash.
    pub fn replicated(&self) -> Option<&str> {
        match self {
            Self::Trash(entry) if entry.persistent_volume.is_some() => Some(&entry.volume),
            _ => None,
        }
    }

    /// Whether restoring this gives the volume another ReplicatedVolume.
    pub fn rebinds(&self, volume: &Volume) -> bool {
        let is_whole = matches!(self, Self::Snapshot(_, Extent { path: None, .. }));
        self.replicated().is_some() || (is_whole && volume.replicated().is_some())
    }

    pub fn fetch_action(&self, destination: Destination) -> Option<OneOf<Fetched>> {
        Some(match self {
            Self::Snapshot(snapshot, extent) if *extent == Extent::default() => {
                OneOf::new(request::Fetch {
                    destination,
                    snapshot: snapshot.clone(),
                })
            }
            Self::Snapshot(snapshot, extent) => OneOf::new(request::FetchPart {
                destination,
                snapshot: snapshot.clone(),
                extent: extent.clone(),
            }),
            Self::Trash(entry) => OneOf::new(request::CheckTrashed {
                destination,
                trashed: entry.volume.clone(),
            }),
            Self::BeforeUpdate(id) => OneOf::new(request::FetchUpdate {
                destination,
                update: id.clone(),
            }),
            Self::Empty(_) => return None,
        })
    }

    pub fn install_action(&self, destination: Destination) -> OneOf<Placed> {
        match self {
            Self::Snapshot(
                snapshot,
                Extent {
                    path: Some(path), ..
                },
            ) => OneOf::new(request::InstallPath {
                destination,
                snapshot_id: snapshot.id.clone(),
                path: path.clone(),
            }),
            Self::Snapshot(snapshot, _) => OneOf::new(request::Install {
                record: snapshot.record_for(&destination.claim_name()).map(Box::new),
                destination,
                snapshot_id: snapshot.id.clone(),
                position: Some(snapshot.directory_position()),
            }),
            Self::Trash(entry) => OneOf::new(request::InstallTrashed {
                destination,
                trashed: entry.volume.clone(),
                is_dry_run: false,
            }),
            Self::BeforeUpdate(id) => OneOf::new(request::InstallUpdate {
                destination,
                update: id.clone(),
            }),
            Self::Empty(_) => OneOf::new(request::InstallEmpty { destination }),
        }
    }
}

/// What there is to restore from, oldest first.
#[derive(Clone, Default)]
pub struct Copies {
    /// Incomplete ones too.
    pub snapshots: Vec<Snapshot>,
    pub trash: Vec<TrashedVolume>,
    /// The directories that are neither in use nor in the trash.
    pub unclaimed: Vec<UnusedVolume>,
    /// This cluster's lineage. Empty if no repository was listed.
    pub cluster: String,
    pub unreadable: UnreadableSnapshots,
    /// The nodes whose trash is not known in full.
    pub silent_nodes: Vec<String>,
}

impl Copies {
    /// Adds those in the repository of the lineage `cluster`.
    pub fn with(self, cluster: &str, listing: Listing) -> Self {
        Self {
            snapshots: listing.snapshots,
            unreadable: listing.unreadable,
            cluster: cluster.to_owned(),
            ..self
        }
    }

    /// The newest whole copy, unless `selection` names another.
    pub fn choose(&self, claim: &ObjectKey, selection: &Selection) -> Result<Source, PlanError> {
        self.choose_for(claim, selection, None)
    }

    /// Like [`Self::choose`], for a claim that has the volume `present`, if any.
    pub(crate) fn choose_for(
        &self,
        claim: &ObjectKey,
        selection: &Selection,
        present: Option<&Volume>,
    ) -> Result<Source, PlanError> {
        let host = claim_name(claim);
        if let Some(name) = &selection.trashed {
            let found = self
                .trash
                .iter()
                .find(|entry| {
                    entry.claim == host && entry.volume == *name && !selection.needs_snapshot()
                })
                .cloned()
                .map(Source::Trash);
            return found.ok_or(PlanError::NotInTrash {
                volume: name.clone(),
                claim: host,
            });
        }

        let mut candidates = self.snapshots.clone();
        if selection.id.is_none() {
            candidates.retain(Snapshot::is_complete);
        }
        let found = selection.find(&candidates, claim, None);
        // Another cluster's snapshot of a namesake is the last resort.
        candidates.retain(|one| !one.is_foreign(&self.cluster));
        let own = selection.find(&candidates, claim, None).ok();
        if !selection.needs_snapshot()
            && let Some(directory) = self.newest_directory(&host, own.as_ref(), present)
        {
            return Ok(directory);
        }

        if selection.is_newest() {
            let volume = present.map_or("", |volume| &volume.name);
            self.unreadable.check_for(&host, volume)?;
        }
        let mut snapshot = own.map_or(found, Ok)?;
        // The last snapshots of a volume that is behind are of the very data that the owner replaces.
        let is_behind = !snapshot.behind.is_empty()
            && present.is_some_and(|volume| volume.name == snapshot.volume);
        if is_behind
            && !selection.needs_snapshot()
            && let Some(missed) = self.run_of(&snapshot.volume, &snapshot.behind)
            && (!missed.is_foreign(&self.cluster)
                || lineage::includes(&missed.cluster, &self.cluster))
        {
            snapshot = missed.clone();
        }
        if !snapshot.is_complete() && !snapshot.is_torn && !selection.extent.allows_damage {
            return Err(PlanError::Incomplete(snapshot.short_id().to_owned()));
        }
        Ok(Source::Snapshot(snapshot, selection.extent.clone()))
    }

    /// The directory that a restore proposes in place of the claim's `last` snapshot, if any.
    fn newest_directory(
        &self,
        claim: &str,
        last: Option<&Snapshot>,
        present: Option<&Volume>,
    ) -> Option<Source> {
        let trashed = self
            .trash
            .iter()
            .filter(|entry| entry.claim == claim && !entry.is_replaced);
        let copies = trashed.clone().map(DataCopy::Trashed);
        let mut newest = self.last_used(copies.chain(last.map(DataCopy::Snapshot)));

        // An unclaimed directory has to be proven newer, and within reach of a rename.
        let is_in_reach = |found: &&UnusedVolume| {
            found.claim == claim
                && found.to_claim.is_none()
                && present.is_none_or(|volume| volume.node == found.node)
        };
        for found in self.unclaimed.iter().filter(is_in_reach) {
            let copy = DataCopy::Unclaimed(found);
            let is_newer = |other| self.compare(copy, other) == Some(Ordering::Greater);
            if self.has_place(copy) && newest.is_none_or(is_newer) {
                newest = Some(copy);
            }
        }

        // A date never decides. It only says which of two copies that nothing orders the owner is asked about first.
        let date = match newest {
            Some(DataCopy::Snapshot(snapshot)) => Some(snapshot.time),
            Some(DataCopy::Trashed(entry)) => Some(entry.deleted),
            _ => None,
        };
        let mut unplaced = trashed.filter(|entry| !self.has_place(DataCopy::Trashed(entry)));
        let later = unplaced
            .next_back()
            .filter(|entry| date < Some(entry.deleted));
        let proposed = later.map(DataCopy::Trashed).or(newest);
        Source::of(proposed.filter(|copy| !matches!(copy, DataCopy::Snapshot(_)))?)
    }

    /// The copies that the owner has to hear of before a claim gets `source`, because they may be newer.
    pub fn rivals_of<'a>(&'a self, claim: &ObjectKey, source: &Source) -> Vec<DataCopy<'a>> {
        let chosen = match source {
            Source::Snapshot(snapshot, _) => DataCopy::Snapshot(snapshot),
            Source::Trash(entry) => {
                let unclaimed = self.unclaimed.iter().find(|found| found.id == entry.volume);
                unclaimed.map_or(DataCopy::Trashed(entry), DataCopy::Unclaimed)
            }
            // It has no place in the history, so every copy is its rival.
            Source::BeforeUpdate(_) | Source::Empty(_) => DataCopy::Replica("", Lag::Unknown),
        };
        self.rivals(&claim_name(claim), chosen)
    }

    /// Only the copies of one PersistentVolume. The cluster's backups stay, because they record where its branches began.
    pub fn of_volume(&self, volume: &str) -> Self {
        let mut own = self.clone();
        own.snapshots
            .retain(|snapshot| snapshot.volume == volume || snapshot.host == CLUSTER);
        own.trash
            .retain(|entry| entry.persistent_volume.as_ref().unwrap_or(&entry.volume) == volume);
        own.unclaimed.retain(|found| found.volume == volume);
        own
    }

    /// What a claim gets that is created again from a backup of the cluster, in which it had `volume` on `node`.
    pub fn find_volume(
        &self,
        claim: &ObjectKey,
        volume: &str,
        node: Option<&str>,
    ) -> Presence<Source> {
        if let Some(source) = self.choose_volume(claim, volume) {
            return Presence::Present(source);
        }
        let may_have_it = |silent: &&String| node.is_none_or(|node| node == *silent);
        if let Some(silent) = self.silent_nodes.iter().find(may_have_it) {
            return Presence::Unknown(PlanError::SilentNode(silent.clone()));
        }
        if let Some(failed) = self
            .snapshots
            .iter()
            .rfind(|snapshot| snapshot.volume == volume && !snapshot.is_complete())
        {
            return Presence::Unknown(PlanError::Incomplete(failed.short_id().to_owned()));
        }
        if self.cluster.is_empty() {
            return Presence::Absent;
        }
        Presence::absent_if(self.check_is_whole_for(&claim_name(claim), volume))
    }

    /// The newest copy of this very volume, or else of the claim. A later claim of the same name may have been an empty one.
    pub(crate) fn choose_volume(&self, claim: &ObjectKey, volume: &str) -> Option<Source> {
        let newest = |copies: &Self| copies.choose(claim, &Selection::default()).ok();
        let own = self.of_volume(volume);
        let orphan = || {
            let is_lost = |found: &&UnusedVolume| {
                found.reason == Reason::Orphaned && inventory::is_in_place(found)
            };
            Source::of(DataCopy::Unclaimed(own.unclaimed.iter().find(is_lost)?))
        };
        // Only the owner chooses an unclaimed directory of another volume.
        let others = Self {
            unclaimed: Vec::new(),
            ..self.clone()
        };
        newest(&own).or_else(orphan).or_else(|| newest(&others))
    }

    /// The copies that the owner may have meant instead: the newest is an empty one if the claim was created again.
    pub fn alternatives(&self, claim: &ObjectKey, chosen: Option<&Source>) -> Vec<String> {
        let (host, mut by_volume) = (claim_name(claim), BTreeMap::new());
        let mut snapshots = self.snapshots.iter().filter(|one| one.host == host);
        for one in snapshots.clone().filter(|one| one.is_complete()) {
            by_volume.insert(
                (&one.volume, one.static_uid.as_str()),
                format!(
                    "({} KiB, taken {:.0}); to use that instead, add --snapshot {}",
                    one.allocated_bytes.div_ceil(1024),
                    one.time,
                    one.short_id()
                ),
            );
        }
        for one in self.trash.iter().filter(|one| one.claim == host) {
            by_volume.insert(
                (&one.volume, ""),
                format!(
                    "(in the trash since {:.0}); to use that instead, add --from-trash {}",
                    one.deleted, one.volume
                ),
            );
        }
        match chosen {
            Some(Source::Snapshot(own, _)) => {
                by_volume.remove(&(&own.volume, own.static_uid.as_str()))
            }
            Some(Source::Trash(own)) => by_volume.remove(&(&own.volume, "")),
            _ => None,
        };

        let chosen_snapshot = chosen.and_then(Source::snapshot);
        let failed = snapshots
            .next_back()
            .filter(|last| !last.is_complete() && chosen_snapshot != Some(*last));
        let failed = failed.map(|last| {
            let (host, id) = (Title::of_key(&host), last.short_id());
            if last.is_torn {
                format!("the last snapshot of {host} may hold a damaged database, and is skipped; to use it anyway, add --snapshot {id}")
            } else {
                format!("the last snapshot of {host} is incomplete, and is skipped; for what it has: --snapshot {id} --partial")
            }
        });
        by_volume
            .values()
            .map(|copy| {
                format!(
                    "claim {host} has another copy {copy}",
                    host = Title::of_key(&host)
                )
            })
            .chain(failed)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::jiff::Timestamp;

    use super::*;
    use sampan_types::backup::Consistency::{Frozen, Incomplete};

    #[test]
    fn the_newest_whole_copy_of_this_cluster_is_chosen_and_others_are_named() {
        let claim = ObjectKey::new("home", "photos");
        let snapshots = [
            ("aa", "ours", Frozen, 2),
            ("bb", "theirs", Frozen, 4),
            ("cc", "ours", Incomplete, 5),
        ]
        .map(|(id, cluster, consistency, second)| Snapshot {
            id: id.into(),
            host: claim_name(&claim),
            volume: cluster.into(),
            cluster: cluster.into(),
            consistency,
            time: Timestamp::constant(second, 0),
            ..Snapshot::default()
        });
        for (deleted, id, allows_damage, expected, named) in [
            (1, None, false, "aa", "--from-trash old"),
            (1, None, true, "aa", "--snapshot cc --partial"),
            (3, None, false, "old", "--snapshot aa"),
            (3, Some("bb"), false, "bb", "--snapshot aa"),
            (3, Some("cc"), false, "refused", "--partial"),
            (3, Some("cc"), true, "cc", "--snapshot bb"),
        ] {
            let trashed = TrashedVolume {
                volume: "old".into(),
                claim: claim_name(&claim),
                deleted: Timestamp::constant(deleted, 0),
                ..TrashedVolume::default()
            };
            let copies = Copies {
                snapshots: snapshots.to_vec(),
                trash: vec![trashed],
                cluster: "ours".into(),
                ..Copies::default()
            };
            let selection = Selection {
                id: id.map(str::to_owned),
                extent: Extent {
                    path: None,
                    allows_damage,
                },
                ..Selection::default()
            };
            let chosen = copies.choose(&claim, &selection).ok();
            let name: &str = match &chosen {
                Some(Source::Snapshot(snapshot, _)) => &snapshot.id,
                Some(Source::Trash(entry)) => &entry.volume,
                _ => "refused",
            };
            assert_eq!(name, expected);
            let of_volume = copies.choose_volume(&claim, "ours");
            assert_eq!(
                of_volume.as_ref().and_then(Source::snapshot),
                Some(&snapshots[0])
            );
            assert!(
                copies
                    .alternatives(&claim, chosen.as_ref())
                    .concat()
                    .contains(named),
                "{named}"
            );
        }
    }

    #[test]
    fn a_torn_database_is_offered_and_restored_only_by_name() {
        let claim = ObjectKey::new("home", "db");
        let torn = Snapshot {
            id: "cc".into(),
            host: claim_name(&claim),
            consistency: Incomplete,
            is_torn: true,
            ..Snapshot::default()
        };
        let copies = Copies {
            snapshots: vec![torn],
            ..Copies::default()
        };
        assert!(copies.choose(&claim, &Selection::default()).is_err());
        assert!(copies.alternatives(&claim, None)[0].ends_with("add --snapshot cc"));
        let named = Selection {
            id: Some("cc".into()),
            ..Selection::default()
        };
        assert!(copies.choose(&claim, &named).is_ok());
    }

    #[test]
    fn a_replaced_volume_is_restored_only_by_name() {
        let entry = TrashedVolume {
            volume: "rv-old".into(),
            claim: "home/db".into(),
            is_replaced: true,
            ..TrashedVolume::default()
        };
        let (copies, claim) = (
            Copies {
                trash: vec![entry],
                ..Copies::default()
            },
            ObjectKey::new("home", "db"),
        );
        assert!(copies.choose(&claim, &Selection::default()).is_err());
        assert!(
            copies
                .choose(
                    &claim,
                    &Selection {
                        trashed: Some("rv-old".into()),
                        ..Selection::default()
                    }
                )
                .is_ok()
        );
    }
}
