//! Reads what versions 0.5 and 0.6 have recorded of updates.

use super::record::{ImageRecord, Update, UpdateKind};
use super::undo::is_named;
use super::workload::Images;

/// The format of their files.
pub const FORMAT: u64 = 1;

impl ImageRecord {
    /// Takes over a file of theirs.
    pub fn converted(released: Self) -> Self {
        let former = released.updates.iter().rev().flat_map(Update::left_behind);
        Self {
            former: former.cloned().collect(),
            updates: released.updates,
            images: released.images,
            pod: released.pod,
            ..Self::default()
        }
    }

    /// Their snapshots carry no record, so restored data knows of its updates only by the uploaded copies.
    /// `live` are the images that the workloads name.
    pub fn add_uploaded(&mut self, mut uploaded: Vec<Update>, live: &Images) {
        uploaded.sort_by_key(|update| update.time);
        uploaded.dedup_by(|later, earlier| later.id == earlier.id);
        if let Some(oldest) = self.updates.first() {
            uploaded.retain(|update| update.time < oldest.time);
        } else {
            // The others were withdrawn, or came after the backup that the cluster was restored from.
            let is_in_force = |update: &Update| {
                update.changes().any(|(key, new)| {
                    live.get(key)
                        .is_some_and(|named| is_named(new, &named.name))
                })
            };
            uploaded.truncate(
                uploaded
                    .iter()
                    .rposition(is_in_force)
                    .map_or(0, |last| last + 1),
            );
        }

        for update in &mut uploaded {
            if update.kind == UpdateKind::PendingUndo {
                update.kind = UpdateKind::Undo;
            }
        }
        self.updates.splice(..0, uploaded);
    }
}
