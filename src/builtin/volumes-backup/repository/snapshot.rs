//! restic snapshots. Sampan's metadata is stored in their host name and tags.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::jiff::Timestamp;
use sampan_types::backup::{Consistency, NewerSnapshot, Position};
use sampan_types::inventory::DirectoryPosition;
use serde::{Deserialize, Serialize};

use super::restic::{Call, Restic};
use super::tag::{self, Tags};
use super::{lineage, receipt};
use crate::plan::unreadable::{SnapshotOrigin, UnreadableSnapshots};
use crate::plan::{dating, history};
use crate::update::record::{ImageRecord, Update, UpdateKind};

/// On all of our regular snapshots. The snapshots of other programs are neither read nor forgotten.
pub(crate) const OURS: &str = "sampan";
/// Replaces [`OURS`] on a snapshot from before an update. That is uploaded late, so no version may take it for the newest.
const BEFORE_UPDATE: &str = "sampan-before-update";
/// A snapshot of another format is unreadable, and versions up to 0.6 refuse its whole repository. Unknown tags are ignored.
const FORMAT: &str = "1";
/// Numbers the tags within the format. Those of schema 2 hold an [`Order`]; version 0.3 and older wrote no such number.
const SCHEMA: &str = "2";
const OLDER_VOLUMES_TAG: &str = "has-older-volumes";
const TRACKED_TAG: &str = "tracked";
/// Its value is the [`Update`] as JSON.
const UPDATE_TAG: &str = "update";
/// Its value is the packed [`ImageRecord`].
const RECORD_TAG: &str = "record";
const MAX_LATER_UPDATES: usize = 6;
/// The host of the cluster's backups. A volume's is `NAMESPACE/CLAIM`.
pub const CLUSTER: &str = "cluster";

/// Where a snapshot is in the history of its lineage. All of it is zero or empty before schema 2.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Order {
    /// Greater than that of each earlier snapshot of its branch, but not consecutive.
    pub sequence: u64,
    /// The latest time on a snapshot without a sequence number that came before this one, or before its branch.
    pub after: Option<Timestamp>,
    /// For each ancestor of its branch, the root first: the last sequence number before the branch began.
    pub fork: Vec<u64>,
}

impl Order {
    fn tags(&self) -> Vec<String> {
        if self.sequence == 0 {
            return Vec::new();
        }
        let mut tags = vec![
            format!("schema={SCHEMA}"),
            format!("sequence={}", self.sequence),
        ];
        tags.extend(self.after.map(|time| format!("after={time}")));
        if !self.fork.is_empty() {
            let numbers = Vec::from_iter(self.fork.iter().map(u64::to_string));
            tags.push(format!("fork={}", numbers.join("/")));
        }
        tags
    }

    fn of_tags(text: impl Fn(&str) -> String) -> Self {
        Self {
            sequence: text("sequence").parse().unwrap_or(0),
            after: text("after").parse().ok(),
            fork: text("fork")
                .split('/')
                .map_while(|number| number.parse().ok())
                .collect(),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Snapshot {
    pub id: String,
    #[serde(rename = "claim")]
    pub host: String,
    /// The same for all claims of a Pod.
    pub time: Timestamp,
    pub consistency: Consistency,
    /// Names the attempt; unlike the ID, it survives a change of tags.
    pub run: String,
    pub volume: String,
    /// The UID of a static volume, whose name the owner may use again for other data.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub static_uid: String,
    pub node: String,
    pub storage_class: String,
    pub capacity: String,
    /// The sum of the files' lengths.
    pub bytes: u64,
    /// What they occupy on disk.
    pub allocated_bytes: u64,
    /// Some file is sparse.
    pub has_holes: bool,
    /// The lineage of the cluster that took it. Version 0.2 recorded none, and version 0.3 takes a branch for another cluster.
    pub cluster: String,
    pub order: Order,
    /// Its directory has recorded this position. Up to version 0.4, none did.
    #[serde(skip)]
    pub is_tracked: bool,
    /// The run of a snapshot that its directory was behind. It names a branch of the volume.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub behind: String,
    /// On a cluster's backup: the cluster has volumes of which version 0.2 took snapshots.
    #[serde(skip)]
    pub has_older_volumes: bool,
    /// The ID of its run's receipt.
    #[serde(skip)]
    pub receipt: Option<String>,
    /// It is tagged as incomplete, so no receipt is to come.
    #[serde(skip)]
    pub is_disowned: bool,
    /// restic's own time, at which the upload began.
    #[serde(skip)]
    pub uploaded: Timestamp,
    /// A wrong clock has dated it, as the order of the listing shows.
    #[serde(skip)]
    pub is_misdated: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_before_update: bool,
    /// The update that it precedes.
    #[serde(skip)]
    pub update: Option<Box<Update>>,
    /// The packed record of its data. Empty before version 0.7.
    #[serde(skip)]
    pub packed_record: String,
    /// The updates of its volume whose copies the repository has, in the order of their uploads.
    #[serde(skip)]
    pub uploaded_updates: Arc<[Update]>,
}

#[derive(Clone, Deserialize)]
pub(super) struct ResticSnapshot {
    pub(super) id: String,
    #[serde(default)]
    hostname: String,
    tags: Option<Vec<String>>,
    time: Option<Timestamp>,
}

impl ResticSnapshot {
    /// `None` unless its host is the cluster or has the form of a claim.
    fn origin(&self, tags: &Tags<'_>) -> Option<SnapshotOrigin> {
        let is_name = |name: &str| sampan_api::names::dns1123_subdomain(name).is_empty();
        let claim = self.hostname.split_once('/');
        let is_claim = claim.is_some_and(|(namespace, name)| is_name(namespace) && is_name(name));
        (is_claim || self.hostname == CLUSTER).then(|| SnapshotOrigin {
            host: self.hostname.clone(),
            volume: tags.text("volume"),
            run: tags.text("run"),
        })
    }
}

impl Snapshot {
    /// The arguments of `restic backup` that describe it.
    pub(crate) fn arguments(&self) -> [String; 2] {
        let Self {
            time,
            run,
            volume,
            node,
            storage_class,
            capacity,
            bytes,
            allocated_bytes,
            has_holes,
            ..
        } = self;
        let owner = if self.is_before_update {
            BEFORE_UPDATE
        } else {
            OURS
        };
        let consistency = self.consistency.name();
        let known = [
            ("cluster", &self.cluster),
            ("static", &self.static_uid),
            ("behind", &self.behind),
            (RECORD_TAG, &self.packed_record),
        ]
        .into_iter()
        .filter(|(_, id)| !id.is_empty());
        let mut optional = Vec::from_iter(known.map(|(key, id)| tag::encode(key, id)));
        optional.extend(self.order.tags());
        optional.extend(
            self.update
                .iter()
                .map(|update| tag::encode(UPDATE_TAG, serde_json::json!(update))),
        );
        optional.extend(self.is_tracked.then(|| TRACKED_TAG.to_owned()));
        optional.extend(self.has_older_volumes.then(|| OLDER_VOLUMES_TAG.to_owned()));
        let required = [
            owner.to_owned(),
            consistency.to_owned(),
            tag::encode("format", FORMAT),
            tag::encode("taken", time),
            tag::encode("run", run),
            tag::encode("volume", volume),
            tag::encode("node", node),
            tag::encode("class", storage_class),
            tag::encode("capacity", capacity),
            tag::encode("bytes", bytes),
            tag::encode("allocated", allocated_bytes),
            tag::encode("sparse", has_holes),
        ];
        [
            format!("--host={}", self.host),
            format!("--tag={}", [&required[..], &optional].concat().join(",")),
        ]
    }

    /// Those that are ours, oldest first.
    pub(super) fn of_restic(
        stored: &[ResticSnapshot],
        unreadable: &mut UnreadableSnapshots,
    ) -> Vec<Self> {
        let mut all = Self::with_tag(stored, OURS, unreadable);
        history::sort(&mut all);
        dating::mark(&mut all, Timestamp::now());
        all
    }

    /// Those from before updates, in the order of their uploads.
    pub(super) fn before_updates(
        stored: &[ResticSnapshot],
        unreadable: &mut UnreadableSnapshots,
    ) -> Vec<Self> {
        let mut all = Self::with_tag(stored, BEFORE_UPDATE, unreadable);
        all.sort_by_key(|snapshot| snapshot.uploaded);
        all
    }

    fn with_tag(
        stored: &[ResticSnapshot],
        owner: &str,
        unreadable: &mut UnreadableSnapshots,
    ) -> Vec<Self> {
        let tagged = stored.iter().map(|snapshot| {
            (
                snapshot,
                Tags::read(snapshot.tags.as_deref().unwrap_or_default()),
            )
        });
        let own = Vec::from_iter(tagged.filter(|(_, tags)| tags.has(owner)));
        let receipts = own.iter().filter(|(_, tags)| tags.has(receipt::RUN_TAG));
        let receipts = BTreeMap::from_iter(
            receipts.map(|(snapshot, tags)| (tags.text(receipt::RUN_TAG), snapshot.id.clone())),
        );

        let mut all = Vec::new();
        for (stored, tags) in own {
            let text = |key: &str| tags.text(key);
            // A receipt, or another program's snapshot.
            if !tags.has("format") && !tags.has("taken") {
                continue;
            }
            let Some(time) = text("taken")
                .parse()
                .ok()
                .filter(|_| text("format") == FORMAT)
            else {
                unreadable.insert(format!("{:.8}", stored.id), stored.origin(&tags));
                continue;
            };
            let mut worst_first = Consistency::ALL.into_iter().rev();
            let receipt = receipts.get(&text("run")).cloned();
            let is_proven = receipt.is_some() || !tags.has(receipt::REQUIRED_TAG);
            all.push(Self {
                id: stored.id.clone(),
                host: stored.hostname.clone(),
                time,
                consistency: worst_first
                    .find(|one| tags.has(one.name()))
                    .filter(|_| is_proven)
                    .unwrap_or_default(),
                run: text("run"),
                volume: text("volume"),
                static_uid: text("static"),
                node: text("node"),
                storage_class: text("class"),
                capacity: text("capacity"),
                bytes: text("bytes").parse().unwrap_or(0),
                allocated_bytes: text("allocated").parse().unwrap_or(0),
                has_holes: text("sparse") == "true",
                cluster: text("cluster"),
                is_tracked: tags.has(TRACKED_TAG),
                behind: text("behind"),
                order: Order::of_tags(text),
                has_older_volumes: tags.has(OLDER_VOLUMES_TAG),
                receipt,
                is_disowned: tags.has(Consistency::Incomplete.name()),
                uploaded: stored.time.unwrap_or(time),
                is_misdated: false,
                is_before_update: owner == BEFORE_UPDATE,
                update: serde_json::from_str(&text(UPDATE_TAG)).ok(),
                packed_record: text(RECORD_TAG),
                uploaded_updates: Arc::default(),
            });
        }
        all
    }

    /// Whether it is known to be neither of this cluster nor of one from which that was restored.
    pub fn is_foreign(&self, cluster: &str) -> bool {
        !self.cluster.is_empty() && !lineage::includes(cluster, &self.cluster)
    }

    /// Whether this cluster may prune it. What version 0.2 wrote belongs to no branch.
    pub(crate) fn is_owned_by(&self, cluster: &str) -> bool {
        self.cluster == cluster || (self.cluster.is_empty() && lineage::generation(cluster) == 0)
    }

    pub(crate) fn is_numbered(&self) -> bool {
        self.order.sequence > 0
    }

    pub(crate) fn position(&self) -> Position {
        Position {
            generation: lineage::generation(&self.cluster),
            sequence: self.order.sequence,
        }
    }

    /// The position of the directory of which it was taken.
    pub(crate) fn directory_position(&self) -> DirectoryPosition {
        DirectoryPosition {
            lineage: self.cluster.clone(),
            sequence: self.order.sequence,
            behind: self.behind.clone(),
        }
    }

    /// The update that it precedes, with what this copy is worth.
    pub(crate) fn update_with_copy(&self) -> Option<Update> {
        Some(Update {
            is_live: self.consistency == Consistency::Live,
            ..*self.update.clone()?
        })
    }

    /// The record that the volume of this name gets with its data. The copies of another volume are of no use to that.
    pub(crate) fn record_for(&self, volume: &str) -> Option<ImageRecord> {
        let mut record = ImageRecord::unpack(&self.packed_record)?;
        if volume != self.volume {
            record.updates.clear();
            return Some(record);
        }
        // An undo is followed by a snapshot of its own.
        let is_later = |update: &&Update| {
            update.time >= self.time && record.updates.iter().all(|known| known.id != update.id)
        };
        let later = self.uploaded_updates.iter().filter(is_later);
        let later = later.take_while(|update| update.kind != UpdateKind::PendingUndo);
        record.later = later.take(MAX_LATER_UPDATES).cloned().collect();
        Some(record)
    }

    /// Whether it is known to have been taken by `at`. Times are shown in seconds, so all of that second counts.
    pub(crate) fn is_taken_by(&self, at: Option<Timestamp>) -> bool {
        at.is_none_or(|at| {
            let is_same_second =
                at.subsec_nanosecond() == 0 && self.time.as_second() == at.as_second();
            !self.is_misdated && (self.time <= at || is_same_second)
        })
    }

    pub fn is_complete(&self) -> bool {
        self.consistency != Consistency::Incomplete
    }

    pub fn short_id(&self) -> &str {
        self.id.get(..8).unwrap_or(&self.id)
    }
}

impl Restic {
    /// Downloads, decrypts and verifies every file of a snapshot, and writes nothing.
    pub fn read_through(&self, snapshot: &Snapshot) -> anyhow::Result<()> {
        self.call(&Call {
            arguments: &["dump", "--quiet", "--no-lock", &snapshot.id, "/"],
            discards_output: true,
            is_long: true,
            ..Call::default()
        })?;
        Ok(())
    }
}

/// The last of `all` that `is_wanted` and was taken by `at`.
pub fn latest(
    all: &[Snapshot],
    at: Option<Timestamp>,
    is_wanted: impl Fn(&Snapshot) -> bool,
) -> Option<&Snapshot> {
    all.iter()
        .rfind(|snapshot| snapshot.is_taken_by(at) && is_wanted(snapshot))
}

/// The position of the last snapshot that a directory has seen.
pub(crate) fn position_of(directory: &DirectoryPosition) -> Position {
    Position {
        generation: lineage::generation(&directory.lineage),
        sequence: directory.sequence,
    }
}

impl From<&Snapshot> for NewerSnapshot {
    fn from(snapshot: &Snapshot) -> Self {
        Self {
            run: snapshot.run.clone(),
            id: snapshot.short_id().to_owned(),
            time: snapshot.time,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const FORMAT_1: &str = r#"[
        {"id":"bb","hostname":"home/photos","tags":["sampan","frozen","live","format=1","taken=2026-07-02T00:00:00Z"]},
        {"id":"aa","hostname":"home/photos","tags":["sampan","frozen","format=1","taken=2026-07-01T00:00:00.5Z","run=r",
            "volume=pvc-1","node=pi","class=local-path","capacity=1Gi","bytes=7","allocated=4096","sparse=true"]},
        {"id":"cc","hostname":"laptop","tags":["sampan"]}]"#;

    fn parse_all(json: &str) -> anyhow::Result<Vec<Snapshot>> {
        let stored: Vec<ResticSnapshot> = serde_json::from_str(json)?;
        let mut unreadable = UnreadableSnapshots::default();
        let all = Snapshot::of_restic(&stored, &mut unreadable);
        unreadable.check_all()?;
        Ok(all)
    }

    /// The snapshot as restic stores it, which splits and trims the tags.
    fn store(snapshot: &Snapshot, more_tags: &str) -> Vec<ResticSnapshot> {
        let [_, tags] = snapshot.arguments();
        let tags = format!("{}{more_tags}", &tags["--tag=".len()..]);
        vec![ResticSnapshot {
            id: snapshot.id.clone(),
            hostname: snapshot.host.clone(),
            tags: Some(tags.split(',').map(|tag| tag.trim().to_owned()).collect()),
            time: None,
        }]
    }

    #[test]
    fn a_value_adds_no_tag() {
        let hostile = || " a,format=2,volume=other,%2C\n\"ü ".to_owned();
        let taken = Snapshot {
            run: hostile(),
            volume: hostile(),
            node: hostile(),
            storage_class: hostile(),
            capacity: hostile(),
            static_uid: hostile(),
            behind: hostile(),
            consistency: Consistency::Stopped,
            ..Snapshot::default()
        };
        let mut unreadable = UnreadableSnapshots::default();
        let stored = store(&taken, "");
        assert_eq!(Snapshot::with_tag(&stored, OURS, &mut unreadable), [taken]);
    }

    #[test]
    fn an_image_that_version_0_6_did_not_encode_forges_nothing() {
        let taken = Snapshot {
            is_before_update: true,
            volume: "own".to_owned(),
            consistency: Consistency::Stopped,
            ..Snapshot::default()
        };
        let stored = store(
            &taken,
            ",image=web,format=2,volume=other,sampan,cluster=x,live,receipt=1",
        );
        let mut unreadable = UnreadableSnapshots::default();
        assert_eq!(Snapshot::of_restic(&stored, &mut unreadable), []);
        assert_eq!(Snapshot::before_updates(&stored, &mut unreadable), [taken]);
        assert_eq!(unreadable.check_all(), Ok(()));
    }

    #[test]
    fn a_snapshot_that_is_not_understood_is_named_with_its_claim() {
        let stored = r#"[{"id":"0123abcd99","hostname":"guest/data","tags":["sampan","format=2"]},
            {"id":"4567abcd99","hostname":"home/db","tags":["sampan","format=1","taken=soon"]}]"#;
        let error = parse_all(stored).unwrap_err().to_string();
        assert!(
            error.contains("0123abcd of guest/data") && error.contains("4567abcd of home/db"),
            "{error}"
        );
    }

    #[test]
    fn a_snapshot_from_before_an_update_is_in_no_history() {
        let taken = Snapshot {
            is_before_update: true,
            update: Some(Box::default()),
            consistency: Consistency::Stopped,
            ..Snapshot::default()
        };
        let stored = store(&taken, "");
        let mut unreadable = UnreadableSnapshots::default();
        assert!(Snapshot::of_restic(&stored, &mut unreadable).is_empty());
        assert_eq!(Snapshot::before_updates(&stored, &mut unreadable), [taken]);
    }

    #[test]
    fn schema_2_is_read_and_written() {
        let tags = "sampan,frozen,format=1,taken=2026-07-01T00:00:00Z,run=,volume=,node=pi,class=,capacity=,bytes=7,allocated=0,\
            sparse=false,cluster=uid/0a1b2c3d/4e5f6a7b,schema=2,sequence=90,after=2026-06-01T00:00:00Z,fork=0/41,has-older-volumes";
        let stored = serde_json::json!([{"id": "aa", "hostname": "cluster", "tags": Vec::from_iter(tags.split(','))}]);
        let snapshot = &parse_all(&stored.to_string()).unwrap()[0];
        assert_eq!(snapshot.arguments()[1], format!("--tag={tags}"));
        assert_eq!(
            snapshot.position(),
            Position {
                generation: 2,
                sequence: 90
            }
        );
        assert_eq!(snapshot.order.fork, [0, 41]);

        for (cluster, is_foreign, is_owned) in [
            ("uid/0a1b2c3d/4e5f6a7b", false, true),
            ("uid/0a1b2c3d/4e5f6a7b/ffffffff", false, false),
            ("uid/0a1b2c3d/4e5f6a7bff", true, false),
            ("uid/0a1b2c3d", true, false),
        ] {
            assert_eq!(snapshot.is_foreign(cluster), is_foreign, "{cluster}");
            assert_eq!(snapshot.is_owned_by(cluster), is_owned, "{cluster}");
        }
    }

    #[test]
    fn the_branch_of_a_volume_is_read_and_written() {
        let tags = "sampan,frozen,format=1,taken=2026-07-01T00:00:00Z,run=,volume=,node=pi,class=,capacity=,bytes=7,allocated=0,\
            sparse=false,cluster=uid,behind=4e5f,schema=2,sequence=90,tracked";
        let stored = serde_json::json!([{"id": "aa", "tags": Vec::from_iter(tags.split(','))}]);
        let snapshot = &parse_all(&stored.to_string()).unwrap()[0];
        assert_eq!(snapshot.arguments()[1], format!("--tag={tags}"));
        assert!(snapshot.is_tracked && snapshot.behind == "4e5f");
    }

    #[test]
    fn format_1_is_read_and_written() {
        let all = parse_all(FORMAT_1).unwrap();
        assert_eq!(
            Vec::from_iter(all.iter().map(|one| one.consistency)),
            [Consistency::Frozen, Consistency::Live]
        );
        assert_eq!(
            all[0].arguments().join(" "),
            "--host=home/photos --tag=sampan,frozen,format=1,taken=2026-07-01T00:00:00.5Z,run=r,volume=pvc-1,node=pi,\
             class=local-path,capacity=1Gi,bytes=7,allocated=4096,sparse=true"
        );
        assert!(parse_all(&FORMAT_1.replace("format=1", "format=2")).is_err());
    }

    #[test]
    fn a_snapshot_that_needs_a_receipt_is_incomplete_without() {
        let stored = r#"[
            {"id":"aa","tags":["sampan","frozen","format=1","taken=2026-07-01T00:00:00Z","run=1","cluster=c","needs-receipt"]},
            {"id":"bb","tags":["sampan","frozen","format=1","taken=2026-07-02T00:00:00Z","run=2","cluster=c","needs-receipt"]},
            {"id":"cc","tags":["sampan","receipt=1"],"time":"2026-07-01T02:00:01.5+02:00"}]"#;
        let all = parse_all(stored).unwrap();
        let found = Vec::from_iter(
            all.iter()
                .map(|one| (one.is_complete(), one.receipt.as_deref())),
        );
        assert_eq!(found, [(true, Some("cc")), (false, None)]);
        assert!(all[0].is_foreign("d") && !all[0].is_foreign("c"));
    }

    #[test]
    fn a_time_selects_the_last_snapshot_up_to_it() {
        let all = parse_all(FORMAT_1).unwrap();
        for (at, expected) in [
            ("2026-06-30T23:59:59Z", None),
            ("2026-07-01T00:00:00Z", Some("aa")),
            ("2026-07-01T00:00:00.4Z", None),
            ("2026-08-01T00:00:00Z", Some("bb")),
        ] {
            assert_eq!(
                latest(&all, at.parse().ok(), |_| true).map(Snapshot::short_id),
                expected,
                "{at}"
            );
        }
    }
}
