//! The OpenAPI schemas of extension API servers. The v3 index is cached with the discovery results; the v2 documents
//! are fetched only when a client requests ours.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::join_all;
use http::StatusCode;
use parking_lot::Mutex;
use sampan_api::meta::text;
use serde_json::Value;

use super::Aggregation;
use super::check::fetch;
use super::table::{ApiServiceEntry, Backend};

/// The OpenAPI v2 document of an extension API server.
#[derive(Debug, Clone)]
pub(crate) struct Swagger {
    /// Only paths with this prefix are merged.
    pub(crate) prefix: String,
    /// A hash of the text.
    pub(crate) tag: String,
    pub(crate) text: Bytes,
}

/// The last document from each server, used when a fetch fails.
#[derive(Default)]
pub(super) struct SwaggerCache(Mutex<BTreeMap<String, Bytes>>);

impl SwaggerCache {
    /// Stores a document and returns the stored copy, so that waiting requests share one that has not changed.
    fn update(&self, name: &str, text: Bytes) -> Bytes {
        let mut documents = self.0.lock();
        let stored = documents.entry(name.to_owned()).or_default();
        if *stored != text {
            *stored = text;
        }
        stored.clone()
    }

    pub(super) fn forget(&self, name: &str) {
        self.0.lock().remove(name);
    }
}

/// The version's entry in the server's OpenAPI v3 index, if it serves one.
pub(super) async fn index(
    all: &Aggregation,
    one: &ApiServiceEntry,
    backend: &Backend,
) -> Option<BTreeMap<String, String>> {
    let (status, body) = fetch(all, backend, "/openapi/v3").await.ok()?;
    if status != StatusCode::OK {
        return None;
    }
    let index: Value = serde_json::from_slice(&body).ok()?;
    let key = one.path();
    let key = key.trim_start_matches('/');
    let url = text(&index, &["paths", key, "serverRelativeURL"]);
    let is_there = !url.is_empty();
    Some(
        is_there
            .then(|| (key.to_owned(), url.to_owned()))
            .into_iter()
            .collect(),
    )
}

impl Aggregation {
    /// The documents of all available extension API servers.
    pub(crate) async fn swagger(&self) -> Vec<Swagger> {
        let table = self.table();
        let available = table.delegated().filter(|one| one.available);
        let all = available.filter_map(|one| Some((one, one.backend.as_ref()?)));
        let work = all.map(|(one, backend)| async {
            let answer = fetch(self, backend, "/openapi/v2").await;
            let text = match answer {
                Ok((StatusCode::OK, text)) => self.openapi.update(&one.name, text),
                _ => self.openapi.0.lock().get(&one.name).cloned()?,
            };
            let digest = ring::digest::digest(&ring::digest::SHA256, &text);
            Some(Swagger {
                prefix: format!("{}/", one.path()),
                tag: sampan_pki::certificate::hex(digest.as_ref()),
                text,
            })
        });
        join_all(work).await.into_iter().flatten().collect()
    }
}
