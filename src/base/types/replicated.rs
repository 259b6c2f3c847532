//! The custom resource `ReplicatedVolume`. Its CRD is created with the first one.

pub mod state;
mod transitions;
mod trust;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::crd::{CustomResource, object, whole};
use crate::keys;
use state::State;

pub use transitions::Decision;
pub use trust::Trust;

pub const CRD_NAME: &str = "replicatedvolumes.storage.sampan.io";
/// With a volume's name, the label of the Nodes that hold it. A kubelet cannot set labels of this domain.
pub const NODE_LABEL_PREFIX: &str = "sampan.node-restriction.kubernetes.io/";
/// Tells the name of a ReplicatedVolume from that of a PersistentVolume.
pub const NAME_PREFIX: &str = "rv-";
/// Raised with each new field, which an earlier schema would prune.
const SCHEMA_REVISION: &str = "5";
pub const MAX_VOLUMES: u16 = 100;
pub const MIN_BYTES: u64 = 32 << 20;
/// DRBD's metadata has a fixed size, which covers this much.
pub const MAX_BYTES: u64 = 1 << 40;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicatedVolume {
    pub metadata: ObjectMeta,
    pub spec: Spec,
    pub status: Status,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Spec {
    /// `NAMESPACE/NAME`.
    pub claim: String,
    pub persistent_volume: String,
    pub storage_class: String,
    /// The volume is as large as this, or as its claim's request.
    pub bytes: u64,
    /// A restore or a conversion brings the directory that Pods mount.
    pub awaits_data: bool,
    /// Where the primary should go. The controller removes this once it is there.
    pub move_to: Option<String>,
    pub compare_every_seconds: Option<u32>,
    pub rebuild_after_seconds: Option<u32>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// No PersistentVolume has referred to it yet.
    #[default]
    Pending,
    Bound,
    Trashed,
    /// The nodes delete their copies.
    Deleting,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    pub phase: Phase,
    pub health: Health,
    pub message: String,
    /// The command that helps, if the volume needs its owner.
    pub remedy: Option<String>,
    /// A switchover makes no progress, and the remedy forces it.
    pub stuck: bool,
    /// `None` until two nodes are found.
    pub replication: Option<State>,
    /// Determines the port and the device.
    pub slot: u16,
    /// The size that the copies should have.
    pub bytes: u64,
    /// The cluster's `--default-local-storage-path`.
    pub directory: Option<String>,
    /// The primary's Node was cordoned when last seen, which tells its deletion after a drain from the loss of a machine.
    pub cordoned: bool,
    /// When the primary last changed.
    pub moved_at: Option<Time>,
    /// Since when the standby lacks writes.
    pub degraded_at: Option<Time>,
    /// The datastore's revision at that time, which orders the standby and the volume's snapshots.
    pub degraded_revision: Option<u64>,
    /// A verified standby has come to differ, so either disk may be failing, and the owner has not promoted a copy since.
    pub differed: bool,
    pub trashed_at: Option<Time>,
    /// It is in the trash because a restore or a conversion has given its claim other data.
    pub replaced: bool,
    /// It stays in the trash until the owner empties that.
    pub kept: bool,
    pub skips_trash: bool,
    /// What a restore from the trash needs of the claim.
    pub claim_template: Value,
}

impl ReplicatedVolume {
    pub fn name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    pub fn state(&self) -> Option<&State> {
        self.status.replication.as_ref()
    }

    pub fn primary(&self) -> Option<&str> {
        Some(&self.state()?.assignment.primary.node)
    }

    /// Whether this CRD, in JSON, is from an earlier version.
    pub fn is_outdated_definition(crd: &[u8]) -> bool {
        let crd: Value = serde_json::from_slice(crd).unwrap_or_default();
        let revision = crd["metadata"]["annotations"][keys::STORAGE_SCHEMA_REVISION].as_str();
        revision.and_then(|text| text.parse::<u32>().ok()) < SCHEMA_REVISION.parse().ok()
    }
}

crate::custom_resource!(
    ReplicatedVolume,
    "storage.sampan.io",
    "replicatedvolumes",
    ClusterResourceScope
);

impl CustomResource for ReplicatedVolume {
    const SHORT_NAMES: &[&str] = &["rv"];
    const COLUMNS: &[(&str, &str, u8)] = &[
        ("Claim", ".spec.claim", 0),
        ("Phase", ".status.phase", 0),
        ("Health", ".status.health", 0),
        ("Primary", ".status.replication.assignment.primary.node", 0),
        ("Standby", ".status.replication.assignment.standby.node", 0),
        ("Mode", ".status.replication.assignment.mode", 1),
        ("Message", ".status.message", 0),
    ];
    const CRD_ANNOTATIONS: &[(&str, &str)] = &[(keys::STORAGE_SCHEMA_REVISION, SCHEMA_REVISION)];

    /// It admits only what decodes, because one object that does not would fail every list.
    fn schema() -> Value {
        let one_of =
            |names: &str| json!({"type": "string", "enum": Vec::from_iter(names.split(' '))});
        let between =
            |min: u64, max: u64| json!({"type": "integer", "minimum": min, "maximum": max});
        let (text, flag) = (
            json!({"type": "string", "maxLength": 4096}),
            json!({"type": "boolean"}),
        );
        let (number, bytes, seconds) = (
            between(0, 1 << 53),
            between(0, MAX_BYTES),
            between(10, u32::MAX.into()),
        );
        let time = json!({"type": "string", "format": "date-time"});

        let replica = whole(json!({"node": text, "since": number}));
        let mode = one_of("Creating Paired Releasing IsolatingPrimary IsolatingStandby Alone");
        let assignment = whole(
            json!({"epoch": number, "mode": mode, "primary": replica, "standby": replica, "forced": flag}),
        );
        let device = object(json!({
            "link": text, "primary": flag, "peerPrimary": flag, "disk": text, "peerDisk": text, "frozen": flag, "unsettled": flag,
            "diverged": flag, "differs": flag, "grown": flag, "hung": flag, "bytes": bytes,
        }));
        let trust = object(json!({
            "verified": flag, "suspect": flag, "attachments": number, "token": number, "matchedToken": number,
        }));
        let report = object(json!({
            "timeline": number, "assignment": assignment, "device": device, "endpoint": whole(json!({"address": text, "publicKey": text})),
            "mounted": flag, "fileBytes": bytes, "filesystemBytes": bytes, "comparedAt": number, "diskPressure": flag,
            "trust": trust, "trustEpoch": number, "flushing": flag,
            "proofRequest": number, "proofs": {"type": "array", "items": number},
            "error": {"type": "string", "maxLength": 1024},
        }));
        let replication = object(json!({
            "assignment": assignment, "inSync": flag, "timeline": number, "recovering": flag, "rejected": replica,
            "superseded": {"type": "array", "items": replica}, "reports": {"type": "object", "additionalProperties": report},
        }));

        object(json!({
            "metadata": object(json!({"name": {"type": "string", "maxLength": 63, "pattern": format!("^{NAME_PREFIX}[a-z0-9-]+$")}})),
            "spec": object(json!({
                "claim": text, "persistentVolume": text, "storageClass": text, "bytes": bytes, "awaitsData": flag, "moveTo": text,
                "compareEverySeconds": seconds, "rebuildAfterSeconds": seconds,
            })),
            "status": object(json!({
                "phase": one_of("Pending Bound Trashed Deleting"), "health": one_of("Creating Healthy Degraded Unavailable"),
                "message": text, "remedy": text, "replication": replication, "slot": between(0, (MAX_VOLUMES - 1).into()), "bytes": bytes,
                "directory": text, "movedAt": time, "degradedAt": time, "trashedAt": time, "replaced": flag, "skipsTrash": flag,
                "degradedRevision": number, "kept": flag, "differed": flag, "stuck": flag, "cordoned": flag, "claimTemplate": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
            })),
        }))
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Health {
    #[default]
    Creating,
    Healthy,
    /// Pods can use the volume, but something needs attention: usually there is only one current copy.
    Degraded,
    Unavailable,
}
