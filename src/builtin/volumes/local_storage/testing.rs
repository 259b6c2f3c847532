//! Helpers for unit tests.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use sampan_ops::backup::Scratch;

pub(super) fn object<K: serde::de::DeserializeOwned>(value: serde_json::Value) -> Arc<K> {
    Arc::new(serde_json::from_value(value).unwrap())
}

pub(super) fn scratch(name: &str) -> Scratch {
    Scratch::create(&std::env::temp_dir(), name).unwrap()
}
