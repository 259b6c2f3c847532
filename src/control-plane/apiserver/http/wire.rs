//! Protobuf responses, encoded from the cached JSON.

use std::collections::VecDeque;
use std::sync::Arc;
use std::thread;

use bytes::Bytes;
use parking_lot::Mutex;
use sampan_api::{meta, protobuf, schema, text};
use serde_json::Value;

use super::list_cache::ListMessageCache;
use crate::content::Content;

/// The number of list items that justifies another thread.
const SHARE: usize = 1_000;

/// An object or status in its protobuf envelope; `None` if its kind has no protobuf encoding.
pub(super) fn document(object: &[u8]) -> Option<Vec<u8>> {
    let text = |name| serde_json::from_slice::<&str>(text::member(object, name)?).ok();
    let (api_version, kind) = (text("apiVersion").unwrap_or_default(), text("kind")?);
    let raw = message(api_version, kind, object)?;
    Some(protobuf::wrap(api_version, kind, &raw))
}

/// The most recently encoded documents, so that an object sent to many watches is encoded once.
#[derive(Default)]
pub struct RecentDocuments(Mutex<VecDeque<Encoded>>);

struct Encoded {
    /// Retained so that the address cannot be reused by another object.
    object: Bytes,
    document: Bytes,
}

impl RecentDocuments {
    const CAPACITY: usize = 64;
    /// Larger objects are too rare to be worth the memory.
    const MAX_OBJECT_BYTES: usize = 32 * 1024;

    /// A cached [`document`].
    pub(super) fn document(&self, object: &Bytes) -> Option<Bytes> {
        if let Some(document) = self.find(object) {
            return Some(document);
        }
        let document = Bytes::from(document(object)?);
        if object.len() <= Self::MAX_OBJECT_BYTES {
            let mut all = self.0.lock();
            all.truncate(Self::CAPACITY - 1);
            all.push_front(Encoded {
                object: object.clone(),
                document: document.clone(),
            });
        }
        Some(document)
    }

    fn find(&self, object: &Bytes) -> Option<Bytes> {
        let is_same = |one: &&Encoded| {
            one.object.as_ptr() == object.as_ptr() && one.object.len() == object.len()
        };
        let all = self.0.lock();
        all.iter().find(is_same).map(|one| one.document.clone())
    }
}

fn message(api_version: &str, kind: &str, object: &[u8]) -> Option<Vec<u8>> {
    if kind == "PartialObjectMetadata" {
        let object: Value = serde_json::from_slice(object).ok()?;
        return Some(protobuf::encode_partial(meta::get(&object, "metadata")));
    }
    protobuf::encode_json(schema_of(api_version, kind)?, object).ok()
}

fn schema_of(api_version: &str, kind: &str) -> Option<&'static schema::Schema> {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    schema::of_kind(group, version, kind)
}

/// An item of a list response that has not been sent yet.
pub(super) enum ListItem {
    /// Already in the encoding of the response.
    Ready(Content),
    /// The message of a packed object. It is encoded once for its length and again when it is sent, because holding all
    /// messages would more than double the memory of the objects.
    DeferredMessage {
        object: Content,
        schema: &'static schema::Schema,
        len: usize,
    },
}

impl ListItem {
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Ready(content) => content.json_len(),
            Self::DeferredMessage { len, .. } => *len,
        }
    }

    pub(super) fn into_bytes(self) -> Bytes {
        match self {
            Self::Ready(content) => content.into_bytes(),
            // The same input has been encoded before, so this cannot fail.
            Self::DeferredMessage { object, schema, .. } => {
                protobuf::encode_json(schema, &object.bytes())
                    .unwrap_or_default()
                    .into()
            }
        }
    }
}

/// The messages of a list's items; `None` if their kind has no protobuf encoding.
pub(super) fn messages(
    api_version: &str,
    kind: &str,
    items: &[Content],
    listed: &Arc<ListMessageCache>,
) -> Option<Vec<ListItem>> {
    // Copied to drop the encoding buffer's spare capacity.
    let encode = |item: &Bytes| Some(Bytes::copy_from_slice(&message(api_version, kind, item)?));
    let of_item = |item: &Content| match item {
        Content::Plain(json) => listed
            .message(json, || encode(json))
            .map(|message| ListItem::Ready(message.into())),
        Content::Packed(_) => Some(ListItem::DeferredMessage {
            len: message(api_version, kind, &item.bytes())?.len(),
            schema: schema_of(api_version, kind)?,
            object: item.clone(),
        }),
    };

    let runtime = tokio::runtime::Handle::current();
    let of_share = |share: &[Content]| -> Option<Vec<ListItem>> {
        let _entered = runtime.enter();
        share.iter().map(of_item).collect()
    };
    // Nothing can be sent until the last item is encoded, so a long list is split across threads.
    let threads = (items.len() / SHARE).clamp(1, runtime.metrics().num_workers());
    let mut shares = items.chunks(items.len().div_ceil(threads).max(1));
    let own = shares.next().unwrap_or_default();
    thread::scope(|scope| {
        let start = |share| {
            (
                share,
                thread::Builder::new().spawn_scoped(scope, move || of_share(share)),
            )
        };
        let others: Vec<_> = shares.map(start).collect();
        let mut all = of_share(own)?;
        for (share, started) in others {
            all.extend(match started {
                Ok(thread) => thread.join().ok()??,
                Err(_) => of_share(share)?,
            });
        }
        Some(all)
    })
}

/// Whether the document is a `Status`.
pub(super) fn is_status(object: &[u8]) -> bool {
    text::member(object, "kind") == Some(b"\"Status\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 3)]
    async fn a_list_that_is_shared_out_keeps_its_order() {
        for count in [0, 1, 3 * SHARE + 1] {
            let item = |at| Bytes::from(format!(r#"{{"metadata":{{"name":"n{at}"}}}}"#));
            let items: Vec<Content> = (0..count).map(item).map(Content::from).collect();
            let singly = items
                .iter()
                .map(|item| message("v1", "Secret", &item.bytes()).map(Bytes::from));
            let together = messages("v1", "Secret", &items, &Arc::default());
            let together: Option<Vec<Bytes>> =
                together.map(|messages| messages.into_iter().map(ListItem::into_bytes).collect());
            assert!(together.is_some() && together == singly.collect());
        }
    }
}
