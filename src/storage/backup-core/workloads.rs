//! Lists workloads of all kinds, as JSON.

use sampan_api::Target;
use sampan_api::registry::KindLocation;
use sampan_client::{Client, Error, ListParams};
use serde_json::Value;

use crate::update::workload::KINDS;

pub fn target(kind: &str, namespace: &str, name: Option<&str>) -> Result<Target, Error> {
    let location =
        KindLocation::of(kind).ok_or_else(|| Error::Malformed(format!("unknown kind {kind}")))?;
    Ok(location.target(namespace, name))
}

/// The objects of a kind in a namespace, or in all if that is empty.
pub async fn list_kind(
    client: &Client,
    kind: &str,
    namespace: &str,
    params: &ListParams,
) -> Result<Vec<Value>, Error> {
    let list = client
        .list_raw(&target(kind, namespace, None)?, params)
        .await?;
    let parse = |item: &bytes::Bytes| {
        serde_json::from_slice(item).map_err(|error| Error::Malformed(error.to_string()))
    };
    list.items.iter().map(parse).collect()
}

/// The workloads and Pods of a namespace, or of all if that is empty.
pub async fn list(client: &Client, namespace: &str) -> Result<Vec<Value>, Error> {
    let mut objects = Vec::new();
    for kind in KINDS {
        objects.extend(list_kind(client, kind, namespace, &ListParams::default()).await?);
    }
    Ok(objects)
}

/// Also the ControllerRevisions, each in the shape of a Deployment's revision.
pub async fn list_with_revisions(client: &Client, namespace: &str) -> Result<Vec<Value>, Error> {
    let mut objects = list(client, namespace).await?;
    for mut revision in list_kind(
        client,
        "ControllerRevision",
        namespace,
        &ListParams::default(),
    )
    .await?
    {
        revision["kind"] = "ReplicaSet".into();
        revision["spec"] = revision["data"]["spec"].take();
        objects.push(revision);
    }
    Ok(objects)
}
