//! Has an undo outlast the manifest or HelmChart that made the update, until that changes.
//!
//! An undo annotates each workload that it takes back. Applying a changed source removes the annotation.

use sampan_api::Target;
use sampan_api::json::Json as _;
use sampan_api::registry::KindLocation;
use sampan_client::{Client, Error, ListParams, Patch, optional, unless_gone};
use sampan_types::keys;
use serde_json::{Value, json};

/// The reason of the event, and of a HelmChart's condition.
pub(crate) const REASON: &str = "UpdateUndone";
const KINDS: [&str; 6] = [
    "Deployment",
    "StatefulSet",
    "DaemonSet",
    "CronJob",
    "ReplicaSet",
    "Pod",
];

/// Whether an undo can take back an object of this kind.
pub(crate) fn is_workload(group: &str, kind: &str) -> bool {
    ["", "apps", "batch"].contains(&group) && KINDS.contains(&kind)
}

/// The workload, if an undo has taken it back.
pub(crate) async fn find(client: &Client, target: &Target) -> Result<Option<Value>, Error> {
    let found = optional(client.get_raw(target).await)?;
    let found = found.map(|bytes| decode(&bytes)).transpose()?;
    Ok(found.filter(|object| object.annotation(keys::UNDONE_UPDATE).is_some()))
}

/// The workloads of a Helm release that an undo has taken back.
pub(crate) async fn of_release(
    client: &Client,
    namespace: &str,
    release: &str,
) -> Result<Vec<Target>, Error> {
    let mut undone = Vec::new();
    for location in KINDS.into_iter().filter_map(KindLocation::of) {
        let all = location.target(namespace, None);
        let list = client.list_raw(&all, &ListParams::metadata_only()).await?;
        for item in &list.items {
            let object = decode(item)?;
            // A ReplicaSet has the annotations of its Deployment.
            if object.annotation(keys::UNDONE_UPDATE).is_some()
                && object.annotation("meta.helm.sh/release-name") == Some(release)
                && object.controller().is_none()
            {
                undone.push(location.target(namespace, Some(object.name())));
            }
        }
    }
    Ok(undone)
}

/// Lets the workload's source be applied again.
pub(crate) async fn forget(client: &Client, target: &Target) -> Result<(), Error> {
    let patch = Patch::Merge(json!({"metadata": {"annotations": {keys::UNDONE_UPDATE: null}}}));
    unless_gone(client.patch_raw(target, &patch).await)
}

fn decode(bytes: &[u8]) -> Result<Value, Error> {
    serde_json::from_slice(bytes).map_err(|error| Error::Malformed(error.to_string()))
}
