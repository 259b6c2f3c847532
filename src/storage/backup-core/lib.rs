//! The data of volume backups, and every decision that can lose some, as a pure [`plan`]. See `docs/decisions/0220-volume-backups.md`.
//!
//! Four crates build on it, each also on the one before: `volumes-backup-repository` runs restic, `volumes-backup-node` takes and
//! brings back a node's copies, and `volumes-backup-controller` (on a schedule) and `volumes-backup-commands` (for the owner) post
//! [`task`]s on a Node for that.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod coverage;
pub mod file_key;
pub mod file_snapshot;
pub mod foreign;
pub mod images;
pub mod inventory;
pub mod lineage;
pub mod listing;
pub mod outage;
pub mod overlap;
pub mod plan;
pub mod project_files;
pub mod real_path;
pub mod schedule;
pub mod single_file;
pub mod snapshot;
pub mod stored;
pub mod tag;
pub mod task;
pub mod update;
pub mod workloads;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, Pod};
use k8s_openapi::jiff::Timestamp;
use sampan_client::nodes::annotation;
use sampan_client::{Client, Error, ListParams, ObjectKey, Patch, optional};
use sampan_types::backup::Status;
use sampan_types::inventory::DirectoryPosition;
use sampan_types::keys::{self, BACKUP_STATUS};
use sampan_volumes::local_storage::is_ours;
use sampan_volumes::{claim_name, claim_of, claims_in_use, position};
use sampan_volumes_replicated as replicated;
use serde_json::{Value, json};

use task::reply::BackedUp;
use task::{Captured, Outcome};

/// The one entry at the top of a volume's snapshot. It carries the owner and mode of the volume's own directory.
pub const DATA: &str = "data";

/// A PersistentVolume that has, or had, a claim: of `local-path` or `replicated`, or a static one that has opted in.
#[derive(Debug, Clone, PartialEq)]
pub struct Volume {
    pub name: String,
    pub claim: ObjectKey,
    pub node: String,
    pub path: PathBuf,
    pub is_static: bool,
    pub object: PersistentVolume,
}

impl Volume {
    pub fn of(object: &PersistentVolume) -> Option<Self> {
        let spec = object.spec.as_ref()?;
        let is_provisioned = is_ours(object) || replicated::name_in(object).is_some();
        let (node, path) = match is_provisioned {
            true => (
                annotation(&object.metadata, keys::VOLUME_NODE)?,
                spec.local.as_ref()?.path.as_str(),
            ),
            false => sampan_volumes::static_volume::locate(object).ok()?,
        };
        Some(Self {
            name: object.metadata.name.clone()?,
            claim: claim_of(object)?,
            node: node.to_owned(),
            path: path.into(),
            is_static: !is_provisioned,
            object: object.clone(),
        })
    }

    pub async fn list(client: &Client) -> Result<Vec<Self>, Error> {
        let all: Vec<PersistentVolume> = client.list(None, &ListParams::default()).await?;
        let mut all = Vec::from_iter(all.iter().filter_map(Self::of));
        all.sort_by_key(Self::claim_name);
        Ok(all)
    }

    pub async fn get(client: &Client, name: &str) -> Result<Option<Self>, Error> {
        Ok(client
            .get_opt(None, name)
            .await?
            .as_ref()
            .and_then(Self::of))
    }

    /// The name of its claim, as `NAMESPACE/CLAIM`.
    pub fn claim_name(&self) -> String {
        claim_name(&self.claim)
    }

    /// The name of its ReplicatedVolume. Its node is then the primary.
    pub fn replicated(&self) -> Option<&str> {
        replicated::name_in(&self.object)
    }

    /// Whether `compose up` has made it for a bind mount. Its name then stands for its path, whatever its UID is.
    pub fn is_bind_mount(&self) -> bool {
        let mut labels = self.object.metadata.labels.iter();
        self.is_static && labels.any(|labels| labels.contains_key(keys::COMPOSE_PROJECT))
    }

    /// Whether a project's start checks that it still has its data. A replicated one has no files unless it is mounted.
    pub fn has_checked_start(&self) -> bool {
        self.is_bind_mount() || (!self.is_static && self.replicated().is_none())
    }

    /// Whether it is a single file that a project mounts, and no directory. Its snapshots need the project's [`file_key`].
    pub fn is_file(&self) -> bool {
        let source = self
            .object
            .spec
            .as_ref()
            .and_then(|spec| spec.host_path.as_ref());
        self.is_bind_mount() && source.is_some_and(|source| source.type_.as_deref() == Some("File"))
    }

    /// The UID of its first PersistentVolume. The snapshots of a static volume have it, since its name may be used again.
    pub fn original_uid(&self) -> &str {
        let metadata = &self.object.metadata;
        let moved = annotation(metadata, keys::ORIGINAL_UID);
        moved.or(metadata.uid.as_deref()).unwrap_or_default()
    }

    pub fn status(&self) -> Status {
        let text = annotation(&self.object.metadata, BACKUP_STATUS);
        let name = format!("annotation {BACKUP_STATUS} of volume {}", self.name);
        Status::parse(&name, text)
    }

    /// The file in which its node keeps a second record of a static volume's position.
    pub fn spare_position(&self, agent_dir: &Path) -> Option<PathBuf> {
        let file = || agent_dir.join("volume-positions").join(&self.name);
        self.is_static.then(file)
    }

    /// The recorded position of its directory, on its own node.
    pub fn position(&self, agent_dir: &Path) -> Option<DirectoryPosition> {
        position::read(&self.path, self.spare_position(agent_dir).as_deref())
    }

    /// Why Pods may not mount it now.
    pub fn hold(&self) -> Option<&str> {
        annotation(&self.object.metadata, keys::HOLD)
    }

    pub fn awaits_recovery(&self) -> bool {
        self.recovery().is_some()
    }

    /// The value of [`keys::RECOVER`].
    pub fn recovery(&self) -> Option<&str> {
        annotation(&self.object.metadata, keys::RECOVER)
    }

    pub fn claim_reference(&self) -> ObjectReference {
        self.object
            .spec
            .as_ref()
            .and_then(|spec| spec.claim_ref.clone())
            .unwrap_or_default()
    }
}

pub async fn annotate(client: &Client, volume: &str, annotations: Value) -> Result<(), Error> {
    let patch = Patch::Merge(json!({"metadata": {"annotations": annotations}}));
    optional(client.patch::<PersistentVolume>(None, volume, &patch).await).map(drop)
}

pub async fn forget_statuses(client: &Client) -> Result<(), Error> {
    for volume in Volume::list(client).await? {
        // A volume that waits for its data must not start empty because another repository lacks that.
        let kept = Status {
            had_snapshot: volume.awaits_recovery() && volume.status().expects_snapshot(),
            mount_point: volume.status().mount_point,
            ..Status::default()
        };
        if volume.status() != kept {
            let text = (kept != Status::default()).then(|| json!(kept).to_string());
            annotate(client, &volume.name, json!({BACKUP_STATUS: text})).await?;
        }
    }
    Ok(())
}

/// Gives a volume's node the settings that it cannot read itself: the max pause, which turns snapshots before updates on, and
/// the directories that are repositories.
pub async fn publish_settings(
    client: &Client,
    volume: &Volume,
    pause: Option<String>,
    repositories: &[&str],
) -> Result<(), Error> {
    let repositories =
        (volume.is_static && !repositories.is_empty()).then(|| repositories.join("\n"));
    let wanted = [
        (keys::UPDATE_PAUSE_MILLIS, pause),
        (keys::BACKUP_REPOSITORIES, repositories),
    ];
    if wanted
        .iter()
        .all(|(key, value)| annotation(&volume.object.metadata, key) == value.as_deref())
    {
        return Ok(());
    }
    annotate(client, &volume.name, Value::from_iter(wanted)).await
}

/// Notes how a backup went. A node speaks only for its own volumes.
pub async fn record(
    client: &Client,
    node: &str,
    volumes: &[String],
    outcome: &Outcome<BackedUp>,
) -> Result<(), Error> {
    for name in volumes {
        let Some(volume) = Volume::get(client, name)
            .await?
            .filter(|volume| volume.node == node)
        else {
            continue;
        };
        let annotations = annotations_after(&volume, outcome, Timestamp::now());
        annotate(client, name, annotations).await?;
    }
    Ok(())
}

pub fn uses_any(pod: &Pod, volumes: &[Volume]) -> bool {
    claims_in_use(pod)
        .iter()
        .any(|claim| volumes.iter().any(|volume| volume.claim == *claim))
}

/// Those of `all` that are tied to `first` by Pods, itself included.
pub fn group_of(first: &Volume, all: &[Volume], pods: &[Pod]) -> Vec<Volume> {
    let (mut group, mut names) = (vec![first.clone()], BTreeSet::from([&first.name]));
    loop {
        let claims = Vec::from_iter(
            pods.iter()
                .filter(|pod| uses_any(pod, &group))
                .flat_map(claims_in_use),
        );
        let before = group.len();
        let tied = all
            .iter()
            .filter(|one| one.node == first.node && claims.contains(&one.claim));
        group.extend(tied.filter(|one| names.insert(&one.name)).cloned());
        if group.len() == before {
            return group;
        }
    }
}

pub fn random_id() -> String {
    format!("{:016x}", rand::random::<u64>())
}

pub fn names(volumes: &[Volume]) -> Vec<String> {
    volumes.iter().map(|volume| volume.name.clone()).collect()
}

/// The annotations of a volume that a backup changes.
pub fn annotations_after(volume: &Volume, outcome: &Outcome<BackedUp>, now: Timestamp) -> Value {
    let status = status_after(volume, outcome, now);
    let mut annotations = json!({BACKUP_STATUS: json!(status).to_string()});
    let mut captured = outcome.reply.captured.iter();
    if let Some(first) = captured.find(|one| one.begins_line && one.snapshot.volume == volume.name)
    {
        // Retention goes by the UID, so the new snapshots never displace the earlier ones.
        annotations[keys::ORIGINAL_UID] = json!(first.snapshot.static_uid);
    }
    annotations
}

/// A volume's status after a backup. The next one is scheduled from `now`.
pub fn status_after(volume: &Volume, outcome: &Outcome<BackedUp>, now: Timestamp) -> Status {
    let name = &volume.name;
    match outcome
        .reply
        .captured
        .iter()
        .find(|one| one.snapshot.volume == *name)
    {
        Some(Captured {
            snapshot,
            pause_millis,
            warning,
            newer_snapshot,
            ..
        }) => Status {
            last_success: Some(snapshot.time),
            consistency: Some(snapshot.consistency),
            warning: warning.clone(),
            newer_snapshot: newer_snapshot.clone(),
            bytes: Some(snapshot.allocated_bytes),
            pause_millis: Some(*pause_millis),
            position: snapshot.is_numbered().then(|| snapshot.position()),
            mount_point: outcome.reply.mount_points.get(name).cloned(),
            recovered_from: volume.status().recovered_from,
            ..Status::succeeded(now)
        },
        None => volume
            .status()
            .failed(now, outcome.error.clone().unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    pub(super) fn volume(claim: &str) -> Volume {
        Volume {
            name: format!("pvc-{claim}"),
            claim: ObjectKey::new("home", claim),
            node: "pi".into(),
            path: PathBuf::new(),
            is_static: false,
            object: PersistentVolume::default(),
        }
    }

    #[test]
    fn pods_tie_their_claims_together() {
        let pod = |claims: [&str; 2], phase: &str| -> Pod {
            let volumes = claims
                .map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
            serde_json::from_value(json!({"metadata": {"namespace": "home"}, "spec": {"containers": [], "volumes": volumes}, "status": {"phase": phase}})).unwrap()
        };
        let pods = [
            pod(["c", "b"], "Running"),
            pod(["a", "b"], "Running"),
            pod(["c", "d"], "Succeeded"),
        ];
        let all = ["a", "b", "c", "d"].map(volume);
        assert_eq!(
            names(&group_of(&all[0], &all, &pods)),
            ["pvc-a", "pvc-b", "pvc-c"]
        );
        assert_eq!(names(&group_of(&all[3], &all, &pods)), ["pvc-d"]);
    }

    #[test]
    fn a_volume_keeps_the_uid_of_a_new_line_of_snapshots() {
        let mut first = Captured::default();
        first.snapshot.volume = "pvc-a".into();
        first.snapshot.static_uid = "new".into();
        for (claim, begins_line, expected) in [
            ("a", true, Some("new")),
            ("a", false, None),
            ("b", true, None),
        ] {
            first.begins_line = begins_line;
            let outcome = Outcome::of(BackedUp {
                captured: vec![first.clone()],
                ..BackedUp::default()
            });
            let annotations = annotations_after(&volume(claim), &outcome, Timestamp::MIN);
            assert_eq!(annotations[keys::ORIGINAL_UID].as_str(), expected);
        }
    }

    /// `sampan why` and the dashboard read these fields too.
    #[test]
    fn a_stored_status_is_read() {
        let stored = r#"{"lastSuccess":"2026-07-01T00:00:00Z","lastAttempt":"2026-07-02T00:00:00Z","failures":2,"error":"e",
            "consistency":"live","warning":"w","bytes":7,"pauseMillis":5000}"#;
        let mut volume = volume("a");
        volume.object.metadata.annotations =
            Some([(BACKUP_STATUS.to_owned(), stored.to_owned())].into());
        assert_eq!(
            json!(volume.status()),
            serde_json::from_str::<Value>(stored).unwrap()
        );
    }
}
