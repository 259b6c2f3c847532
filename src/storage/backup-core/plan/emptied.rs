//! Tells a volume that has lost all of its data from one that is empty now and then, such as an inbox. Pure.

use super::source::Copies;
use crate::snapshot::Snapshot;

/// The most that the placeholders of a checkout, such as a `.gitignore`, are taken to hold.
const MAX_PLACEHOLDER_BYTES: u64 = 256;

impl Copies {
    /// The last snapshot with data, if `chosen` is empty and its volume never was before.
    pub fn before_emptied(&self, chosen: &Snapshot) -> Option<&Snapshot> {
        let mut line = Vec::from_iter(self.of_lineage().filter(|snapshot| {
            snapshot.volume == chosen.volume && snapshot.static_uid == chosen.static_uid
        }));
        line.truncate(line.iter().position(|snapshot| snapshot.id == chosen.id)?);

        let is_far_larger = |snapshot: &&Snapshot| match chosen.bytes {
            0 => snapshot.bytes > 0,
            left => left <= MAX_PLACEHOLDER_BYTES && snapshot.bytes / 100 > left,
        };
        let last = line.iter().rposition(is_far_larger)?;
        let was_never_empty = line[..last]
            .iter()
            .all(|snapshot| snapshot.bytes > chosen.bytes);
        was_never_empty.then(|| line[last])
    }
}

#[cfg(test)]
mod tests {
    use sampan_types::backup::Consistency;

    use super::*;

    #[test]
    fn only_the_first_emptying_of_a_volume_is_a_loss() {
        for (sizes, expected) in [
            (&[5, 7, 0][..], Some("1")),
            (&[5, 0, 0, 0], Some("0")),
            (&[90_000, 14], Some("0")),
            (&[90_000, 300], None),
            (&[20, 14], None),
            (&[5, 0, 7, 0], None),
            (&[0, 0], None),
            (&[0], None),
        ] {
            let snapshots = sizes.iter().enumerate().map(|(index, bytes)| Snapshot {
                id: index.to_string(),
                bytes: *bytes,
                consistency: Consistency::Frozen,
                ..Snapshot::default()
            });
            let copies = Copies {
                snapshots: snapshots.collect(),
                ..Copies::default()
            };
            let found = copies.before_emptied(&copies.snapshots[sizes.len() - 1]);
            assert_eq!(found.map(|found| found.id.as_str()), expected, "{sizes:?}");
        }
    }
}
