//! Places the copies of a claim's data in the one [order](sampan_replication::order). Pure.
//!
//! Each copy has a point in the history of the cluster: a snapshot by its tags, a directory by its recorded
//! [position](DirectoryPosition). [`Copies::compare`] says which of two is the newer, or that they have diverged. No date and no
//! file's age plays a part. See `docs/decisions/0226-order-of-copies.md`.

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use sampan_replication::order::{self, Point};
use sampan_types::backup::NewerSnapshot;
use sampan_types::inventory::{DirectoryPosition, Reason, UnusedVolume};
use sampan_volumes::local_storage::trash::TrashedVolume;
use sampan_volumes_replicated::Lag;

use super::source::Copies;
use crate::snapshot::Snapshot;
use crate::{Volume, lineage};

/// A copy of a claim's data.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum DataCopy<'a> {
    Snapshot(&'a Snapshot),
    /// The directory that a claim has now, with its recorded position.
    InUse(&'a Volume, Option<&'a DirectoryPosition>),
    Trashed(&'a TrashedVolume),
    Unclaimed(&'a UnusedVolume),
    /// One node's copy of the replicated PersistentVolume of this name.
    Replica(&'a str, Lag),
}

impl DataCopy<'_> {
    /// Whether the owner has given it up for other data. A directory that is still in its place has a position instead: a restore
    /// of the cluster may have undone its replacement.
    pub fn is_replaced(self) -> bool {
        match self {
            Self::Trashed(entry) => entry.is_replaced,
            Self::Unclaimed(found) => found.reason == Reason::Replaced && found.position.is_none(),
            _ => false,
        }
    }
}

impl Copies {
    /// `Greater` if `first` is the newer. `None` if each may have data that the other lacks: they have diverged, or one has no
    /// known place in the history.
    pub fn compare(&self, first: DataCopy<'_>, second: DataCopy<'_>) -> Option<Ordering> {
        if first.is_replaced() != second.is_replaced() {
            return Some(second.is_replaced().cmp(&first.is_replaced()));
        }
        order::compare(self.place(first)?, self.place(second)?, |later, earlier| {
            self.descends(later, earlier)
        })
    }

    /// Of copies that may have diverged, the one that the cluster used last. Those without a known place are left out.
    pub(crate) fn last_used<'a>(
        &'a self,
        copies: impl Iterator<Item = DataCopy<'a>>,
    ) -> Option<DataCopy<'a>> {
        let placed = copies.filter_map(|copy| Some((copy, self.place(copy)?)));
        let last = placed.max_by(|(_, first), (_, second)| first.rank(*second));
        last.map(|(copy, _)| copy)
    }

    pub(crate) fn has_place(&self, copy: DataCopy<'_>) -> bool {
        self.place(copy).is_some()
    }

    /// The other copies of a claim that may be the newest: they are older neither than `chosen` nor than any other.
    pub fn rivals<'a>(&'a self, claim: &str, chosen: DataCopy<'_>) -> Vec<DataCopy<'a>> {
        let heads = self.heads(|snapshot| snapshot.host == claim);
        let trashed = self.trash.iter().filter(|entry| entry.claim == claim);
        let unclaimed = self.unclaimed.iter().filter(|found| found.claim == claim);
        let mut all = Vec::from_iter(heads.map(DataCopy::Snapshot));
        all.extend(trashed.map(DataCopy::Trashed));
        all.extend(unclaimed.map(DataCopy::Unclaimed));

        let is_rival = |copy: &DataCopy<'_>| {
            *copy != chosen
                && !copy.is_replaced()
                && self.compare(*copy, chosen) != Some(Ordering::Less)
                && !all
                    .iter()
                    .any(|other| self.compare(*copy, *other) == Some(Ordering::Less))
        };
        all.iter().copied().filter(is_rival).collect()
    }

    /// The snapshot that a volume's directory is behind, as after its disk was put back from an image. It stays behind that one
    /// until the owner has chosen, however many snapshots it has got since.
    pub fn newer_than(
        &self,
        volume: &Volume,
        position: Option<&DirectoryPosition>,
    ) -> Option<NewerSnapshot> {
        // The owner may use a static volume's name again for other data.
        let uid = volume.original_uid();
        let mut own = self.clone();
        own.snapshots.retain(|snapshot| {
            volume.is_bind_mount() || snapshot.static_uid.is_empty() || snapshot.static_uid == uid
        });

        let directory = DataCopy::InUse(volume, position);
        let point = own.place(directory);
        let compare = |snapshot| own.compare(directory, DataCopy::Snapshot(snapshot));

        // An ancestor of the cluster may still run. Its later snapshots are no reason for an alarm.
        let is_later = |last| {
            let ours = point.filter(|point| lineage::includes(&own.cluster, point.lineage));
            let both = ours.zip(own.place(DataCopy::Snapshot(last)));
            both.is_some_and(|(point, last)| point.rank(last).is_gt())
        };
        let missed = own
            .last_of(&volume.name)
            .filter(|last| compare(last) != Some(Ordering::Greater) && !is_later(last));

        // A restored copy of the cluster may have gone on from that snapshot, or from where this directory stopped.
        let missed = missed.map(|missed| own.last_successor(missed));
        let heads = own.heads(|snapshot| snapshot.volume == volume.name);
        let mut continued = heads.filter(|head| compare(head) == Some(Ordering::Less));
        if let Some(snapshot) = missed.or_else(|| position.and(continued.next())) {
            return Some(NewerSnapshot::from(snapshot));
        }

        let run = point?.behind;
        (!run.is_empty()).then(|| {
            let listed = own.run_of(&volume.name, run).map(NewerSnapshot::from);
            listed.unwrap_or_else(|| NewerSnapshot::unlisted(run))
        })
    }

    /// The snapshot whose data an app would lack if it started on the volume's directory now.
    pub fn missed_by_start(
        &self,
        volume: &Volume,
        position: Option<&DirectoryPosition>,
        is_empty: bool,
    ) -> Option<NewerSnapshot> {
        let last = self.last_of(&volume.name);
        // An empty directory has missed nothing if the data was empty too.
        if is_empty && last.is_some_and(|last| last.bytes == 0 && last.behind.is_empty()) {
            return None;
        }
        let wiped = last.filter(|_| is_empty);
        // The data of a fresh start is newer than the snapshot which that start was behind.
        if let Some(last) = wiped.filter(|last| last.bytes > 0 && !last.behind.is_empty()) {
            return Some(last.into());
        }
        let newer = self.newer_than(volume, position);
        newer.or(wiped.map(NewerSnapshot::from))
    }

    /// The last snapshot of the same volume that is proven newer than this one, or else this one.
    fn last_successor<'a>(&'a self, snapshot: &'a Snapshot) -> &'a Snapshot {
        let heads = self.heads(|head| head.volume == snapshot.volume);
        heads.fold(snapshot, |newest, head| {
            match self.compare(DataCopy::Snapshot(head), DataCopy::Snapshot(newest)) {
                Some(Ordering::Greater) => head,
                _ => newest,
            }
        })
    }

    /// A volume's complete snapshot of this run.
    pub(crate) fn run_of(&self, volume: &str, run: &str) -> Option<&Snapshot> {
        self.snapshots.iter().find(|snapshot| {
            snapshot.volume == volume && snapshot.run == run && snapshot.is_complete()
        })
    }

    /// A volume's last snapshot in this cluster's lineage.
    pub fn last_of(&self, volume: &str) -> Option<&Snapshot> {
        self.of_lineage()
            .rfind(|snapshot| snapshot.volume == volume)
    }

    /// The last complete snapshot on each branch of this cluster and of its volumes.
    fn heads(&self, is_wanted: impl Fn(&Snapshot) -> bool) -> impl Iterator<Item = &Snapshot> {
        let mut heads = BTreeMap::new();
        for snapshot in &self.snapshots {
            let is_related = snapshot.cluster.is_empty()
                || lineage::root(&snapshot.cluster) == lineage::root(&self.cluster);
            if is_related && snapshot.is_complete() && is_wanted(snapshot) {
                heads.insert((&snapshot.cluster, &snapshot.behind), snapshot);
            }
        }
        heads.into_values()
    }

    fn place<'a>(&'a self, copy: DataCopy<'a>) -> Option<Point<'a>> {
        match copy {
            DataCopy::Snapshot(snapshot) => Some(self.point_of(snapshot)),
            _ if copy.is_replaced() => None,
            DataCopy::InUse(volume, position) => {
                // Without a record it counts as the newest, unless its own node has recorded one before.
                let is_newest = |last: &&Snapshot| !last.is_tracked || last.node != volume.node;
                // A replicated directory is the same on each of its nodes, of which one may not record positions yet.
                let node = match self.last_of(&volume.name) {
                    Some(last) if volume.replicated().is_some() => &last.node,
                    _ => &volume.node,
                };
                self.place_directory(&volume.name, node, position)
                    .or_else(|| Some(self.after(self.last_of(&volume.name).filter(is_newest)?)))
            }
            DataCopy::Trashed(entry) => match &entry.persistent_volume {
                // It was not replaced, so it is what its PersistentVolume had last.
                Some(volume) => Some(self.after(self.last_of(volume)?)),
                None => Some(Point {
                    is_final: true,
                    ..self.place_directory(&entry.volume, &entry.node, entry.position.as_ref())?
                }),
            },
            DataCopy::Unclaimed(found) => {
                self.place_directory(&found.volume, &found.node, found.position.as_ref())
            }
            DataCopy::Replica(volume, lag) => {
                let last = self.after(self.last_of(volume)?);
                match lag {
                    Lag::None => Some(last),
                    Lag::Since(sequence) => Some(Point {
                        sequence,
                        index: None,
                        ..last
                    }),
                    Lag::Unknown => None,
                }
            }
        }
    }

    fn place_directory<'a>(
        &'a self,
        volume: &'a str,
        node: &str,
        position: Option<&'a DirectoryPosition>,
    ) -> Option<Point<'a>> {
        let recorded = position.map(|position| Point {
            volume,
            lineage: &position.lineage,
            generation: lineage::generation(&position.lineage),
            sequence: position.sequence,
            index: None,
            behind: &position.behind,
            is_directory: true,
            is_final: false,
        });
        // An older version, or a full disk, has left no record of a snapshot. Its node's name then stands for the directory.
        let untracked = self
            .last_of(volume)
            .filter(|last| !last.is_tracked && last.node == node);
        let points = untracked.map(|last| self.after(last)).into_iter();
        points
            .chain(recorded)
            .max_by(|first, second| first.rank(*second))
    }

    fn point_of<'a>(&self, snapshot: &'a Snapshot) -> Point<'a> {
        Point {
            volume: &snapshot.volume,
            lineage: &snapshot.cluster,
            generation: lineage::generation(&snapshot.cluster),
            sequence: snapshot.order.sequence,
            index: self.snapshots.iter().position(|other| other == snapshot),
            behind: &snapshot.behind,
            is_directory: false,
            is_final: false,
        }
    }

    /// The point of the directory of which this snapshot was taken.
    fn after<'a>(&self, snapshot: &'a Snapshot) -> Point<'a> {
        Point {
            is_directory: true,
            ..self.point_of(snapshot)
        }
    }

    /// Whether `later` descends from `earlier`, which is of another lineage.
    fn descends(&self, later: Point<'_>, earlier: Point<'_>) -> bool {
        let on_branch = self
            .snapshots
            .iter()
            .filter(|snapshot| snapshot.cluster == later.lineage);
        let fork = on_branch
            .filter_map(|snapshot| snapshot.order.fork.get(earlier.generation))
            .max();
        lineage::includes(later.lineage, earlier.lineage)
            && fork.is_none_or(|fork| earlier.sequence <= *fork)
    }
}

/// The IDs of the snapshots that wait for the owner's choice: those of a volume that is behind, except on its own branch.
pub(crate) fn contested<'a>(all: &'a [Snapshot], cluster: &str) -> BTreeSet<&'a String> {
    let visible = all
        .iter()
        .filter(|snapshot| snapshot.is_complete() && !snapshot.is_foreign(cluster));
    let branches = BTreeMap::from_iter(
        visible
            .clone()
            .map(|snapshot| (&snapshot.volume, &snapshot.behind)),
    );
    let is_contested = |snapshot: &&Snapshot| {
        let present = branches[&snapshot.volume];
        !present.is_empty() && *present != snapshot.behind
    };
    let contested = visible.filter(is_contested);
    contested.map(|snapshot| &snapshot.id).collect()
}

/// The position of a directory that gets a snapshot or other data now, at or after `revision`. It follows all that is `known`.
pub fn advance<'a>(
    lineage: &str,
    revision: u64,
    known: impl IntoIterator<Item = &'a DirectoryPosition>,
) -> DirectoryPosition {
    // The datastore's revision falls back with its disk.
    let comparable = known.into_iter().filter(|known| known.lineage == lineage);
    let following = comparable.map(|known| known.sequence.saturating_add(1));
    DirectoryPosition {
        lineage: lineage.to_owned(),
        sequence: following.fold(revision, u64::max),
        behind: String::new(),
    }
}
