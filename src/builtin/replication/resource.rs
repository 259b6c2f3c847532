//! The custom resource `ReplicatedVolume`. Its CRD is created with the first one.

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::{ClusterResourceScope, Resource as _};
use sampan_client::{Client, Error, ListParams, crd, optional};
use sampan_types::keys;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::health::Health;
use crate::protocol::State;

pub const CRD_NAME: &str = "replicatedvolumes.storage.sampan.io";
/// With a volume's name, the label of the Nodes that hold it. A kubelet cannot set labels of this domain.
pub const NODE_LABEL_PREFIX: &str = "sampan.node-restriction.kubernetes.io/";
/// Tells the name of a ReplicatedVolume from that of a PersistentVolume.
pub const NAME_PREFIX: &str = "rv-";
/// Raised with each new field, which an earlier schema would prune.
const SCHEMA_REVISION: u32 = 5;
pub const MAX_VOLUMES: u16 = 100;
pub const MIN_BYTES: u64 = 32 << 20;
/// DRBD's metadata has a fixed size, which covers this much.
pub const MAX_BYTES: u64 = 1 << 40;

const ESTABLISH_TIMEOUT: Duration = Duration::from_secs(30);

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

    /// Empty if there is no CRD yet.
    pub async fn list(client: &Client) -> Result<Vec<Self>, Error> {
        optional(client.list(None, &ListParams::default()).await).map(Option::unwrap_or_default)
    }

    /// Whether this CRD, in JSON, is from an earlier version.
    pub fn is_outdated_definition(crd: &[u8]) -> bool {
        let crd: Value = serde_json::from_slice(crd).unwrap_or_default();
        let revision = crd["metadata"]["annotations"][keys::STORAGE_SCHEMA_REVISION].as_str();
        revision.and_then(|text| text.parse().ok()) < Some(SCHEMA_REVISION)
    }

    /// Creates or updates the CRD.
    pub async fn define(client: &Client) -> Result<(), Error> {
        crd::apply(&client.with_field_manager("sampan"), definition()).await
    }

    pub async fn create(&self, client: &Client) -> Result<(), Error> {
        Self::define(client).await?;
        crd::once_served(ESTABLISH_TIMEOUT, || client.create(self)).await?;
        Ok(())
    }
}

impl k8s_openapi::Resource for ReplicatedVolume {
    const API_VERSION: &str = "storage.sampan.io/v1";
    const GROUP: &str = "storage.sampan.io";
    const KIND: &str = "ReplicatedVolume";
    const VERSION: &str = "v1";
    const URL_PATH_SEGMENT: &str = "replicatedvolumes";
    type Scope = ClusterResourceScope;
}

impl k8s_openapi::Metadata for ReplicatedVolume {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

impl sampan_client::Resource for ReplicatedVolume {
    fn to_json(&self) -> serde_json::Result<Value> {
        Ok(
            json!({"apiVersion": Self::API_VERSION, "kind": Self::KIND, "metadata": self.metadata, "spec": self.spec, "status": self.status}),
        )
    }
}

fn definition() -> Value {
    let columns = [
        ("Claim", ".spec.claim", 0),
        ("Phase", ".status.phase", 0),
        ("Health", ".status.health", 0),
        ("Primary", ".status.replication.assignment.primary.node", 0),
        ("Standby", ".status.replication.assignment.standby.node", 0),
        ("Mode", ".status.replication.assignment.mode", 1),
        ("Message", ".status.message", 0),
    ];
    let columns = columns.map(|(name, path, priority)| json!({"name": name, "type": "string", "jsonPath": path, "priority": priority}));
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": CRD_NAME, "annotations": {keys::STORAGE_SCHEMA_REVISION: SCHEMA_REVISION.to_string()}},
        "spec": {
            "group": ReplicatedVolume::GROUP,
            "scope": "Cluster",
            "names": {"kind": ReplicatedVolume::KIND, "plural": ReplicatedVolume::URL_PATH_SEGMENT, "shortNames": ["rv"]},
            "versions": [{
                "name": ReplicatedVolume::VERSION, "served": true, "storage": true,
                "schema": {"openAPIV3Schema": schema()}, "additionalPrinterColumns": columns,
            }],
        },
    })
}

/// It admits only what decodes, because one object that does not would fail every list.
fn schema() -> Value {
    let object = |properties: Value| json!({"type": "object", "properties": properties});
    let whole = |properties: Value| {
        let required = Vec::from_iter(
            properties
                .as_object()
                .into_iter()
                .flat_map(|all| all.keys()),
        );
        json!({"type": "object", "required": required, "properties": properties})
    };
    let one_of = |names: &str| json!({"type": "string", "enum": Vec::from_iter(names.split(' '))});
    let between = |min: u64, max: u64| json!({"type": "integer", "minimum": min, "maximum": max});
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
