//! How restic stores a snapshot: Sampan's metadata is in its host name and tags.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::jiff::Timestamp;
use sampan_types::backup::Consistency;
use serde::Deserialize;

use crate::plan::unreadable::{SnapshotOrigin, UnreadableSnapshots};
use crate::plan::{dating, history};
use crate::snapshot::{CLUSTER, Order, Snapshot};
use crate::tag::{self, Tags};

/// On all of our regular snapshots. The snapshots of other programs are neither read nor forgotten.
pub const OURS: &str = "sampan";
/// Replaces [`OURS`] on a snapshot from before an update. That is uploaded late, so no version may take it for the newest.
const BEFORE_UPDATE: &str = "sampan-before-update";
/// Replaces [`OURS`] on a snapshot of a project's own files, which no version may take for a volume's.
const PROJECT_FILES: &str = "sampan-project-files";
/// Replaces [`OURS`] on a snapshot of an image, for the same reason.
const IMAGE: &str = "sampan-image";
/// A snapshot of another format is unreadable, and versions up to 0.6 refuse its whole repository. Unknown tags are ignored.
const FORMAT: &str = "1";
/// Numbers the tags within the format. Those of schema 2 hold an [`Order`]; version 0.3 and older wrote no such number.
const SCHEMA: &str = "2";
const OLDER_VOLUMES_TAG: &str = "has-older-volumes";
/// Its value is the IDs of [`Snapshot::images`], with slashes between.
const IMAGES_TAG: &str = "images";
const TRACKED_TAG: &str = "tracked";
const FILE_TAG: &str = "single-file";
const LOGS_TAG: &str = "sqlite-logs";
const TORN_TAG: &str = "torn-database";
/// Its value is the [`Update`] as JSON.
const UPDATE_TAG: &str = "update";
/// Its value is the packed [`ImageRecord`].
const RECORD_TAG: &str = "record";
/// On a snapshot that is incomplete unless its run has a receipt.
pub const NEEDS_RECEIPT_TAG: &str = "needs-receipt";
/// On a receipt, with the name of its run.
pub const RECEIPT_TAG: &str = "receipt";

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

#[derive(Clone, Deserialize)]
pub struct ResticSnapshot {
    pub id: String,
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
    pub fn arguments(&self) -> [String; 2] {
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
        } else if self.is_of_project_files() {
            PROJECT_FILES
        } else if self.is_of_image() {
            IMAGE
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
        optional.extend(self.is_file.then(|| FILE_TAG.to_owned()));
        optional.extend(self.has_logs.then(|| LOGS_TAG.to_owned()));
        optional.extend(self.is_torn.then(|| TORN_TAG.to_owned()));
        optional.extend(self.has_older_volumes.then(|| OLDER_VOLUMES_TAG.to_owned()));
        if !self.images.is_empty() {
            optional.push(tag::encode(IMAGES_TAG, self.images.join("/")));
        }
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
    pub(crate) fn of_restic(
        stored: &[ResticSnapshot],
        unreadable: &mut UnreadableSnapshots,
    ) -> Vec<Self> {
        let mut all = Self::with_tag(stored, OURS, unreadable);
        history::sort(&mut all);
        dating::mark(&mut all, Timestamp::now());
        all
    }

    /// Those of the projects' own files, oldest first.
    pub(crate) fn of_project_files(
        stored: &[ResticSnapshot],
        unreadable: &mut UnreadableSnapshots,
    ) -> Vec<Self> {
        let mut all = Self::with_tag(stored, PROJECT_FILES, unreadable);
        history::sort(&mut all);
        dating::mark(&mut all, Timestamp::now());
        all
    }

    /// Those of images. Their order means nothing.
    pub(crate) fn of_images(
        stored: &[ResticSnapshot],
        unreadable: &mut UnreadableSnapshots,
    ) -> Vec<Self> {
        Self::with_tag(stored, IMAGE, unreadable)
    }

    /// Those from before updates, in the order of their uploads.
    pub fn before_updates(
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
        let receipts = own.iter().filter(|(_, tags)| tags.has(RECEIPT_TAG));
        let receipts = BTreeMap::from_iter(
            receipts.map(|(snapshot, tags)| (tags.text(RECEIPT_TAG), snapshot.id.clone())),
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
            let is_proven = receipt.is_some() || !tags.has(NEEDS_RECEIPT_TAG);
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
                is_file: tags.has(FILE_TAG),
                has_logs: tags.has(LOGS_TAG),
                is_torn: tags.has(TORN_TAG) && is_proven,
                cluster: text("cluster"),
                is_tracked: tags.has(TRACKED_TAG),
                behind: text("behind"),
                order: Order::of_tags(text),
                has_older_volumes: tags.has(OLDER_VOLUMES_TAG),
                images: Vec::from_iter(text(IMAGES_TAG).split_terminator('/').map(str::to_owned)),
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
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_types::backup::Position;

    use super::*;
    use crate::snapshot::latest;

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
