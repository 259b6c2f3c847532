//! What one server has applied. It is a ConfigMap, so that it is backed up with the objects and other servers can read it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use k8s_openapi::api::core::v1::{ConfigMap, ObjectReference};
use sampan_api::{GroupVersionResource, Target};
use sampan_client::{Client, Error, ListParams};
use sampan_types::keys;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::parse::Document;
use crate::SYSTEM_NAMESPACE;

const KEY: &str = "objects.json";

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(super) struct ObjectId {
    pub(super) group: String,
    pub(super) kind: String,
    pub(super) namespace: Option<String>,
    pub(super) name: String,
}

impl ObjectId {
    pub(super) fn of(document: &Document, namespaced: bool) -> Self {
        let namespace = document.object["metadata"]["namespace"]
            .as_str()
            .filter(|name| !name.is_empty());
        Self {
            group: document.group().to_owned(),
            kind: document.kind().to_owned(),
            namespace: namespaced.then(|| namespace.unwrap_or("default").to_owned()),
            name: document.name().to_owned(),
        }
    }

    pub(super) fn target(&self, version: &str, plural: &str) -> Target {
        Target {
            resource: GroupVersionResource {
                group: self.group.clone().into(),
                version: version.to_owned().into(),
                resource: plural.to_owned().into(),
            },
            namespace: self.namespace.clone(),
            name: Some(self.name.clone()),
            subresource: None,
        }
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.namespace {
            Some(namespace) => write!(f, "{} {namespace}/{}", self.kind, self.name),
            None => write!(f, "{} {}", self.kind, self.name),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) file: String,
    pub(super) uid: String,
    /// No file of this server has it any more.
    pub(super) absent: bool,
    /// Of a workload as its file last had it. Versions before 0.9 stored none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) digest: Option<String>,
}

type Entries = BTreeMap<ObjectId, Entry>;

#[derive(Clone)]
pub(super) struct Inventory {
    name: String,
    pub(super) entries: Entries,
    saved: Entries,
}

/// A damaged inventory counts as empty, which prunes nothing.
fn entries_of(config: &ConfigMap) -> Entries {
    let text = config.data.as_ref().and_then(|data| data.get(KEY));
    let pairs: Option<Vec<(ObjectId, Entry)>> =
        text.and_then(|text| serde_json::from_str(text).ok());
    pairs.into_iter().flatten().collect()
}

impl Inventory {
    pub(super) async fn load(client: &Client, server: &str) -> Result<Self, Error> {
        let name = format!("manifests-{server}");
        let config = client.get_opt(Some(SYSTEM_NAMESPACE), &name).await?;
        let entries = config.as_ref().map(entries_of).unwrap_or_default();
        Ok(Self {
            name,
            saved: entries.clone(),
            entries,
        })
    }

    pub(super) async fn save(&mut self, client: &Client) -> Result<(), Error> {
        if self.entries == self.saved {
            return Ok(());
        }
        let config = json!({
            "metadata": {"labels": {keys::MANIFESTS: "inventory"}},
            "data": {KEY: json!(Vec::from_iter(&self.entries)).to_string()},
        });
        client
            .apply::<ConfigMap>(Some(SYSTEM_NAMESPACE), &self.name, config)
            .await?;
        self.saved = self.entries.clone();
        Ok(())
    }

    pub(super) async fn held_by_others(
        &self,
        client: &Client,
    ) -> Result<BTreeSet<ObjectId>, Error> {
        let all: Vec<ConfigMap> = client
            .list(Some(SYSTEM_NAMESPACE), &ListParams::labels(keys::MANIFESTS))
            .await?;
        let others = all
            .iter()
            .filter(|one| one.metadata.name.as_ref() != Some(&self.name));
        Ok(others
            .flat_map(entries_of)
            .filter(|(_, entry)| !entry.absent)
            .map(|(id, _)| id)
            .collect())
    }

    /// What events are about.
    pub(super) fn reference(&self) -> ObjectReference {
        ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("ConfigMap".to_owned()),
            namespace: Some(SYSTEM_NAMESPACE.to_owned()),
            name: Some(self.name.clone()),
            ..ObjectReference::default()
        }
    }
}
