//! Reads an object's metadata from its JSON.

use std::collections::BTreeMap;
use std::ops::Range;

use sampan_api::selector::LabelSet;
use sampan_api::text::{Member, from_member, members};
use serde::Deserialize;
use serde::de::Error as _;
use serde_json::from_slice;

use crate::key::ObjectKey;

/// The subset of an object's metadata that stays decoded.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Meta {
    pub(crate) key: ObjectKey,
    pub(crate) uid: String,
    pub(crate) resource_version: String,
    pub(crate) labels: LabelSet,
    pub(crate) owners: Box<[String]>,
    /// Whether one of the owners controls it.
    pub(crate) controlled: bool,
    pub(crate) deleting: bool,
    /// The byte range of the `managedFields` value.
    managed: Option<Range<usize>>,
}

#[derive(Deserialize)]
struct PartialOwner {
    uid: String,
    #[serde(default)]
    controller: Option<bool>,
}

impl Meta {
    pub(crate) fn parse(object: &[u8]) -> Result<Self, serde_json::Error> {
        let missing = || serde_json::Error::missing_field("metadata");
        let metadata = from_member(object, "metadata").ok_or_else(missing)?;
        let offset = object.len() - metadata.len();
        let mut meta = Self::default();
        for Member { key, value: range } in members(metadata).ok_or_else(missing)? {
            let value = &metadata[range.clone()];
            match &metadata[key] {
                _ if value == b"null" => {}
                br#""namespace""# => meta.key.namespace = from_slice(value)?,
                br#""name""# => meta.key.name = from_slice(value)?,
                br#""uid""# => meta.uid = from_slice(value)?,
                br#""resourceVersion""# => meta.resource_version = from_slice(value)?,
                br#""labels""# => {
                    meta.labels = from_slice::<BTreeMap<String, String>>(value)?.into()
                }
                br#""deletionTimestamp""# => meta.deleting = true,
                br#""managedFields""# => {
                    meta.managed = Some(offset + range.start..offset + range.end)
                }
                br#""ownerReferences""# => {
                    let owners: Vec<PartialOwner> = from_slice(value)?;
                    meta.controlled = owners.iter().any(|owner| owner.controller == Some(true));
                    meta.owners = owners.into_iter().map(|owner| owner.uid).collect();
                }
                _ => {}
            }
        }
        Ok(meta)
    }

    /// Decodes the object without `managedFields`: they are half of the work, no component reads them, and a write that
    /// omits them leaves them unchanged.
    pub(crate) fn decode<T>(
        &self,
        object: &[u8],
        from_json: fn(&str) -> serde_json::Result<T>,
    ) -> serde_json::Result<T> {
        let text = str::from_utf8(object).map_err(serde_json::Error::custom)?;
        match &self.managed {
            Some(at) => from_json(&[&text[..at.start], "null", &text[at.end..]].concat()),
            None => from_json(text),
        }
    }
}
