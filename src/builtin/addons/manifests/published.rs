//! Puts a server's manifest errors where the list of problems reads them: a ConfigMap with a key for each server.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ConfigMap;
use sampan_client::{Client, Error, Patch, optional};
use sampan_types::keys::MANIFEST_ERRORS;
use serde_json::json;

use crate::SYSTEM_NAMESPACE;

/// An empty `text` removes the server's key.
pub(super) async fn publish(client: &Client, server: &str, text: &str) -> Result<(), Error> {
    let value = Some(text).filter(|text| !text.is_empty());
    let patch = Patch::Merge(json!({"data": {server: value}}));
    let patched = client.patch::<ConfigMap>(Some(SYSTEM_NAMESPACE), MANIFEST_ERRORS, &patch);
    if optional(patched.await)?.is_some() || value.is_none() {
        return Ok(());
    }

    let mut map = ConfigMap {
        data: Some(BTreeMap::from([(server.to_owned(), text.to_owned())])),
        ..ConfigMap::default()
    };
    map.metadata.namespace = Some(SYSTEM_NAMESPACE.to_owned());
    map.metadata.name = Some(MANIFEST_ERRORS.to_owned());
    client.create(&map).await.map(drop)
}
