//! The one order over all copies of a claim's data. Pure.
//!
//! It is in the lowest crate that picks data. The [protocol](crate::protocol) places replicas in it, and `sampan-volumes-backup-core`
//! snapshots and directories. See `docs/decisions/0226-order-of-copies.md`.

use std::cmp::Ordering;

/// Where a copy is in the history.
#[derive(Debug, Clone, Copy, Default)]
pub struct Point<'a> {
    pub volume: &'a str,
    pub lineage: &'a str,
    /// The number of restores that led to the lineage.
    pub generation: usize,
    pub sequence: u64,
    /// The index of the snapshot that it is or continues. That also orders snapshots without a sequence number.
    pub index: Option<usize>,
    /// The run of backups that it is behind, which puts it on a branch. Usually empty.
    pub behind: &'a str,
    /// A directory or a replica may have been written to since it was at this point.
    pub is_directory: bool,
    /// It has data that no later point of its volume continues, as when the volume ended with it in the trash.
    pub is_final: bool,
}

impl Point<'_> {
    /// Which came later, whether or not it has seen the other.
    pub fn rank(self, other: Self) -> Ordering {
        let ordering = match self.index.zip(other.index) {
            Some((own, other)) => own.cmp(&other),
            None => (self.generation, self.sequence).cmp(&(other.generation, other.sequence)),
        };
        ordering.then(self.is_directory.cmp(&other.is_directory))
    }
}

/// `Greater` if `first` is the newer. `None` if they have diverged: each may have data that the other lacks.
///
/// `descends` says whether a later point comes from an earlier one of another lineage.
pub fn compare<'a>(
    first: Point<'a>,
    second: Point<'a>,
    descends: impl Fn(Point<'a>, Point<'a>) -> bool,
) -> Option<Ordering> {
    let has_seen = |later: Point<'a>, earlier: Point<'a>| {
        let is_on_own_branch = !later.behind.is_empty() && later.behind != earlier.behind;
        // If a volume ends on an earlier point, a disk was put back, and the app has gone on from there.
        if later.volume == earlier.volume && (is_on_own_branch || earlier.is_final) {
            return false;
        }
        // Version 0.2 recorded no lineage.
        later.lineage == earlier.lineage
            || later.lineage.is_empty()
            || earlier.lineage.is_empty()
            || descends(later, earlier)
    };

    let ordering = first.rank(second);
    let is_ordered = match ordering {
        Ordering::Greater => has_seen(first, second),
        Ordering::Less => has_seen(second, first),
        Ordering::Equal => !first.is_directory,
    };
    is_ordered.then_some(ordering)
}
