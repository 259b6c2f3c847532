//! Upstream's protobuf messages for the KMS plugin API and for stored encrypted values.
//!
//! Upstream: `kms/apis/v2` and `apiserver/pkg/storage/value/encrypt/envelope/kmsv2/v2`.

use std::collections::BTreeMap;

use prost::Message;

#[derive(Clone, PartialEq, Message)]
pub(super) struct StatusRequest {}

#[derive(Clone, PartialEq, Message)]
pub(super) struct StatusResponse {
    #[prost(string, tag = "1")]
    pub(super) version: String,
    #[prost(string, tag = "2")]
    pub(super) healthz: String,
    #[prost(string, tag = "3")]
    pub(super) key_id: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct DecryptRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) ciphertext: Vec<u8>,
    #[prost(string, tag = "2")]
    pub(super) uid: String,
    #[prost(string, tag = "3")]
    pub(super) key_id: String,
    #[prost(btree_map = "string, bytes", tag = "4")]
    pub(super) annotations: BTreeMap<String, Vec<u8>>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct DecryptResponse {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) plaintext: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct EncryptRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) plaintext: Vec<u8>,
    #[prost(string, tag = "2")]
    pub(super) uid: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct EncryptResponse {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) ciphertext: Vec<u8>,
    #[prost(string, tag = "2")]
    pub(super) key_id: String,
    #[prost(btree_map = "string, bytes", tag = "3")]
    pub(super) annotations: BTreeMap<String, Vec<u8>>,
}

/// An encrypted value.
#[derive(Clone, PartialEq, Message)]
pub(super) struct EncryptedObject {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) data: Vec<u8>,
    /// The plugin's key ID.
    #[prost(string, tag = "2")]
    pub(super) key_id: String,
    /// The value's seed or key, encrypted by the plugin.
    #[prost(bytes = "vec", tag = "3")]
    pub(super) source: Vec<u8>,
    #[prost(btree_map = "string, bytes", tag = "4")]
    pub(super) annotations: BTreeMap<String, Vec<u8>>,
    #[prost(int32, tag = "5")]
    pub(super) source_type: i32,
}

/// [`EncryptedObject::source`] is the key itself.
pub(super) const KEY: i32 = 0;
/// [`EncryptedObject::source`] is a seed from which each value's key is derived.
pub(super) const SEED: i32 = 1;

const MAX_KEY_ID_LEN: usize = 1 << 10;
const MAX_SOURCE_LEN: usize = 1 << 10;
const MAX_ANNOTATIONS_LEN: usize = 32 << 10;

impl EncryptedObject {
    /// Checks upstream's size limits, which also apply to plugin responses.
    pub(super) fn check(&self) -> Result<(), &'static str> {
        let annotations = self.annotations.iter();
        let annotations: usize = annotations
            .map(|(key, value)| key.len() + value.len())
            .sum();
        Err(match self {
            _ if ![KEY, SEED].contains(&self.source_type) => "unknown encryptedDEKSourceType",
            _ if self.source.is_empty() => "encrypted DEK source is empty",
            _ if self.source.len() > MAX_SOURCE_LEN => "encrypted DEK source is too long",
            _ if self.key_id.is_empty() => "keyID is empty",
            _ if self.key_id.len() > MAX_KEY_ID_LEN => "keyID is too long",
            _ if annotations > MAX_ANNOTATIONS_LEN => "annotations are too long",
            _ => return Ok(()),
        })
    }
}
