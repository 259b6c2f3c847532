//! restic snapshots. Sampan's metadata is stored in their host name and tags.

use std::collections::BTreeMap;

use anyhow::Context as _;
use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::receipt;
use super::restic::{Call, Restic};

/// On all of our snapshots. No other snapshot of the repository is read or forgotten.
pub(crate) const OURS: &str = "sampan";
const LIST: [&str; 5] = ["snapshots", "--json", "--no-lock", "--tag", OURS];
/// Nodes refuse a repository with a format that they do not know, but ignore unknown tags.
const FORMAT: &str = "1";
/// The host of the cluster's backups. A volume's is `NAMESPACE/CLAIM`.
pub const CLUSTER: &str = "cluster";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Consistency {
    /// The state of one instant, with Pods running.
    Frozen,
    /// No Pod was running.
    Stopped,
    /// Files may be of different instants.
    Live,
    /// An attempt that failed, was abandoned or is still under way. It may lack files.
    #[default]
    Incomplete,
}

impl Consistency {
    pub(crate) const ALL: [Self; 4] = [Self::Frozen, Self::Stopped, Self::Live, Self::Incomplete];

    pub fn name(self) -> &'static str {
        match self {
            Self::Frozen => "frozen",
            Self::Stopped => "stopped",
            Self::Live => "live",
            Self::Incomplete => "incomplete",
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
    /// The UID of the cluster's namespace `kube-system`. Version 0.2 recorded none.
    pub cluster: String,
    /// The ID of its run's receipt.
    #[serde(skip)]
    pub receipt: Option<String>,
    /// It is tagged as incomplete, so no receipt is to come.
    #[serde(skip)]
    pub is_disowned: bool,
    /// restic's own time, at which the upload began.
    #[serde(skip)]
    pub uploaded: Timestamp,
}

#[derive(Deserialize)]
struct ResticSnapshot {
    id: String,
    #[serde(default)]
    hostname: String,
    tags: Option<Vec<String>>,
    time: Option<Timestamp>,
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
        let consistency = self.consistency.name();
        let known = [("cluster", &self.cluster), ("static", &self.static_uid)]
            .into_iter()
            .filter(|(_, id)| !id.is_empty());
        let identities = String::from_iter(known.map(|(key, id)| format!(",{key}={id}")));
        [
            format!("--host={}", self.host),
            format!(
                "--tag={OURS},{consistency},format={FORMAT},taken={time},run={run},volume={volume},node={node},\
                 class={storage_class},capacity={capacity},bytes={bytes},allocated={allocated_bytes},sparse={has_holes}{identities}"
            ),
        ]
    }

    fn parse_all(json: &str) -> anyhow::Result<Vec<Self>> {
        let stored: Option<Vec<ResticSnapshot>> =
            serde_json::from_str(json).context("cannot understand restic's list of snapshots")?;
        let stored = stored.unwrap_or_default();
        let receipts = BTreeMap::from_iter(stored.iter().filter_map(|one| {
            let run = one
                .tags
                .iter()
                .flatten()
                .find_map(|tag| tag.strip_prefix(receipt::RUN_TAG))?;
            Some((run.to_owned(), one.id.clone()))
        }));

        let mut all = Vec::new();
        for ResticSnapshot {
            id,
            hostname,
            tags,
            time: uploaded,
        } in stored
        {
            let tags = tags.unwrap_or_default();
            let values: BTreeMap<&str, &str> = tags
                .iter()
                .map(|tag| tag.split_once('=').unwrap_or((tag, "")))
                .collect();
            let text = |key: &str| values.get(key).copied().unwrap_or_default().to_owned();
            let Ok(time) = text("taken").parse() else {
                continue;
            };
            anyhow::ensure!(
                text("format") == FORMAT,
                "the repository holds snapshots of a newer version of Sampan; upgrade this one"
            );
            let mut worst_first = Consistency::ALL.into_iter().rev();
            let receipt = receipts.get(&text("run")).cloned();
            let is_proven = receipt.is_some() || !values.contains_key(receipt::REQUIRED_TAG);
            all.push(Self {
                id,
                host: hostname,
                time,
                consistency: worst_first
                    .find(|one| values.contains_key(one.name()))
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
                receipt,
                is_disowned: values.contains_key(Consistency::Incomplete.name()),
                uploaded: uploaded.unwrap_or(time),
            });
        }
        all.sort_by_key(|one| one.time);
        Ok(all)
    }

    /// Whether it is known to be of another cluster than this one.
    pub fn is_foreign(&self, cluster: &str) -> bool {
        !self.cluster.is_empty() && self.cluster != cluster
    }

    pub fn is_complete(&self) -> bool {
        self.consistency != Consistency::Incomplete
    }

    pub fn short_id(&self) -> &str {
        self.id.get(..8).unwrap_or(&self.id)
    }
}

impl Restic {
    /// Oldest first. Takes no lock, so that a dead cluster's stale lock does not block its restore.
    pub fn all_snapshots(&self) -> anyhow::Result<Vec<Snapshot>> {
        Snapshot::parse_all(&self.run(&LIST)?)
    }

    /// For decisions to delete: reads the repository itself, and fails where restic would skip an unreadable snapshot.
    pub(crate) fn all_snapshots_strictly(&self) -> anyhow::Result<Vec<Snapshot>> {
        let uncached = Self {
            has_cache: false,
            ..self.clone()
        };
        let call = Call {
            arguments: &LIST,
            is_long: true,
            needs_all_snapshots: true,
            ..Call::default()
        };
        Snapshot::parse_all(&uncached.call(&call)?)
    }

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

    /// Those that can be restored, oldest first.
    pub fn snapshots(&self) -> anyhow::Result<Vec<Snapshot>> {
        let mut all = self.all_snapshots()?;
        all.retain(Snapshot::is_complete);
        Ok(all)
    }
}

/// The last of `all` that `is_wanted` and was taken by `at`. Times are shown in seconds, so all of that second counts.
pub fn latest(
    all: &[Snapshot],
    at: Option<Timestamp>,
    is_wanted: impl Fn(&Snapshot) -> bool,
) -> Option<&Snapshot> {
    let is_in_time = |one: &Snapshot| {
        at.is_none_or(|at| {
            one.time <= at
                || (at.subsec_nanosecond() == 0 && one.time.as_second() == at.as_second())
        })
    };
    all.iter().rfind(|one| is_in_time(one) && is_wanted(one))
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

    #[test]
    fn format_1_is_read_and_written() {
        let all = Snapshot::parse_all(FORMAT_1).unwrap();
        assert_eq!(
            Vec::from_iter(all.iter().map(|one| one.consistency)),
            [Consistency::Frozen, Consistency::Live]
        );
        assert_eq!(
            all[0].arguments().join(" "),
            "--host=home/photos --tag=sampan,frozen,format=1,taken=2026-07-01T00:00:00.5Z,run=r,volume=pvc-1,node=pi,\
             class=local-path,capacity=1Gi,bytes=7,allocated=4096,sparse=true"
        );
        assert!(Snapshot::parse_all(&FORMAT_1.replace("format=1", "format=2")).is_err());
        assert_eq!(Snapshot::parse_all("null").unwrap(), []);
    }

    #[test]
    fn a_snapshot_that_needs_a_receipt_is_incomplete_without() {
        let stored = r#"[
            {"id":"aa","tags":["sampan","frozen","format=1","taken=2026-07-01T00:00:00Z","run=1","cluster=c","needs-receipt"]},
            {"id":"bb","tags":["sampan","frozen","format=1","taken=2026-07-02T00:00:00Z","run=2","cluster=c","needs-receipt"]},
            {"id":"cc","tags":["sampan","receipt=1"],"time":"2026-07-01T02:00:01.5+02:00"}]"#;
        let all = Snapshot::parse_all(stored).unwrap();
        let found = Vec::from_iter(
            all.iter()
                .map(|one| (one.is_complete(), one.receipt.as_deref())),
        );
        assert_eq!(found, [(true, Some("cc")), (false, None)]);
        assert!(all[0].is_foreign("d") && !all[0].is_foreign("c"));
    }

    #[test]
    fn a_time_selects_the_last_snapshot_up_to_it() {
        let all = Snapshot::parse_all(FORMAT_1).unwrap();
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
