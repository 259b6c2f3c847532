//! What is stored in etcd, format 1. Pure.
//!
//! | key below `/sampan/` | value |
//! |---|---|
//! | `store/meta` | [`Meta`] |
//! | `store/head` | [`Head`], rewritten by every transaction |
//! | `store/keys/KEY` | the key's offset in decimal, a newline, and its value |
//! | `servers/…` | see [`election`](crate::election) |
//!
//! etcd gives all keys of a transaction one revision, and the store gives each its own: `offset + etcd revision × STRIDE`. The
//! offset is the base at the time of the write plus the position in the transaction.

use std::time::{SystemTime, UNIX_EPOCH};

use sampan_store::{Record, Revision};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::messages::{KeyValue, RequestOp};

pub(crate) const FORMAT: u32 = 1;
pub(crate) const STORE: &str = "/sampan/store/";
pub(crate) const META: &str = "/sampan/store/meta";
pub(crate) const HEAD: &str = "/sampan/store/head";
pub(crate) const KEYS: &str = "/sampan/store/keys";
pub(crate) const SERVERS: &str = "/sampan/servers/";
/// A key of the store that changes with the base, so that the sinks of all servers arrive at the same revision.
pub(crate) const EPOCH: &str = "/epoch";
/// The max changes of one transaction; etcd allows 128 operations by default.
pub(crate) const STRIDE: u64 = 64;

/// The time in microseconds. Revisions jump here whenever a server loads the store, and grow more slowly than the clock. So
/// those that a restored snapshot has lost are not used again.
pub fn clock_revision() -> Revision {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    u64::try_from(now.unwrap_or_default().as_micros()).unwrap_or_default()
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Meta {
    pub format: u32,
    pub cluster_id: String,
    /// Only ever grows.
    pub base: u64,
    /// False while the first server copies its data in.
    pub ready: bool,
}

impl Meta {
    pub(crate) fn decode(kv: &KeyValue) -> Result<Self, Error> {
        let meta: Self = from_json(kv)?;
        match meta.format {
            FORMAT => Ok(meta),
            other => Err(Error::Format(other)),
        }
    }

    /// With a base that puts all changes after `etcd_revision` above `revision`.
    pub(crate) fn above(self, revision: Revision, etcd_revision: u64) -> Self {
        let base = (self.base).max(revision.saturating_sub(etcd_revision * STRIDE));
        Self { base, ..self }
    }
}

/// The latest transaction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Head {
    /// Random, so that a writer recognises its own transaction, and diverged histories can be distinguished.
    pub id: u64,
    pub base: u64,
    pub changes: u64,
}

impl Head {
    pub(crate) fn new(base: u64, changes: u64) -> Self {
        Self {
            id: rand::random(),
            base,
            changes,
        }
    }

    /// Of its last change.
    pub(crate) fn revision(&self, etcd_revision: u64) -> Revision {
        self.base + etcd_revision * STRIDE + self.changes.saturating_sub(1)
    }
}

pub(crate) fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).unwrap_or_default()
}

pub(crate) fn from_json<T: DeserializeOwned>(kv: &KeyValue) -> Result<T, Error> {
    serde_json::from_slice(&kv.value).map_err(|_| malformed(kv))
}

fn malformed(kv: &KeyValue) -> Error {
    Error::Malformed(String::from_utf8_lossy(&kv.key).into_owned())
}

pub(crate) fn etcd_key(key: &str) -> String {
    format!("{KEYS}{key}")
}

pub(crate) fn store_key(kv: &KeyValue) -> Option<&str> {
    std::str::from_utf8(&kv.key).ok()?.strip_prefix(KEYS)
}

pub(crate) fn put(key: &str, offset: u64, value: &[u8]) -> RequestOp {
    let value = [format!("{offset}\n").as_bytes(), value].concat();
    RequestOp::put(&etcd_key(key), value)
}

/// `created` is exact only until the key changes or the base does; nothing depends on it.
pub(crate) fn record(kv: &KeyValue) -> Result<Record, Error> {
    let decode = || {
        let end = kv.value.iter().take(20).position(|byte| *byte == b'\n')?;
        let offset: u64 = std::str::from_utf8(&kv.value[..end]).ok()?.parse().ok()?;
        Some(Record {
            key: store_key(kv)?.into(),
            value: kv.value.slice(end + 1..),
            created: offset.checked_add(kv.create_revision * STRIDE)?,
            revision: offset.checked_add(kv.mod_revision * STRIDE)?,
        })
    };
    decode().ok_or_else(|| malformed(kv))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn kv(key: &'static str, value: &'static str) -> KeyValue {
        KeyValue {
            key: key.into(),
            value: value.into(),
            create_revision: 2,
            mod_revision: 3,
            ..KeyValue::default()
        }
    }

    /// These texts are format 1 and never change.
    #[test]
    fn format_1_is_read() {
        let meta = r#"{"format":1,"clusterId":"c","base":1000,"ready":true}"#;
        let meta = Meta::decode(&kv("/sampan/store/meta", meta)).unwrap();
        assert_eq!(
            (&*meta.cluster_id, meta.base, meta.ready),
            ("c", 1000, true)
        );
        let head: Head = from_json(&kv(HEAD, r#"{"id":7,"base":1000,"changes":2}"#)).unwrap();
        assert_eq!(head.revision(3), 1193);
        let found = record(&kv("/sampan/store/keys/registry/a", "1001\n{\n}")).unwrap();
        assert_eq!((&*found.key, found.revision), ("/registry/a", 1193));
        assert_eq!(found.value, "{\n}");
    }

    #[test]
    fn what_others_wrote_is_refused() {
        let newer = Meta::decode(&kv(META, r#"{"format":2}"#));
        assert_eq!(newer, Err(Error::Format(2)));
        for value in ["", "{}", "x\n{}", "\n", "99999999999999999999999\n{}"] {
            let found = record(&kv("/sampan/store/keys/a", value));
            let expected = Error::Malformed("/sampan/store/keys/a".to_owned());
            assert_eq!(found, Err(expected), "{value:?}");
        }
    }

    #[test]
    fn the_base_never_falls() {
        let meta = Meta::default().above(10_000, 10);
        assert!(Head::new(meta.base, 1).revision(11) > 10_000);
        assert_eq!(meta.clone().above(0, 20), meta);
    }
}
