//! The documents that clients are reading. All clients of a document share one compressed copy, which is freed when
//! the last of them has finished.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::RwLock;
use sampan_api::Status;
use sampan_api::deflated::Deflated;
use sampan_util::task;
use tokio::sync::Mutex;

use super::DocumentFormat;
use super::blocks::Blocks;

/// The memory that slow clients may hold in documents that have changed since they were requested.
const MAX_OUTDATED_BYTES: usize = 8 << 20;
/// The size of a response's chunks. hyper queues up to 16 of them for a client that does not read.
const CHUNK_BYTES: usize = 8 << 10;

/// What determines the bytes of a document.
#[derive(PartialEq, Eq)]
pub(crate) struct DocumentId {
    /// The key in the v3 index; empty for version 2.
    pub(crate) key: String,
    pub(crate) tag: String,
    pub(crate) format: DocumentFormat,
}

struct Document {
    id: DocumentId,
    length: usize,
    /// Emptied to abort the downloads.
    blocks: RwLock<Vec<Deflated>>,
}

/// The documents of one OpenAPI version that are being read, oldest first.
#[derive(Default)]
pub(crate) struct Downloads(Arc<Mutex<Vec<Weak<Document>>>>);

impl Downloads {
    /// Starts a download. Unless the document is being read already, it is generated on a blocking thread. Only one is
    /// generated at a time, even if its client has gone, because each takes several megabytes meanwhile.
    pub(crate) async fn start(
        &self,
        id: DocumentId,
        generate: impl FnOnce() -> Blocks + Send + 'static,
    ) -> Result<Download, Status> {
        let mut documents = Arc::clone(&self.0).lock_owned().await;
        let mut open = documents.iter().filter_map(Weak::upgrade);
        if let Some(document) = open.find(|document| document.id == id) {
            return Ok(Download::new(document));
        }

        let generated = task::spawn_blocking(move || {
            let blocks = generate();
            let document = Arc::new(Document {
                id,
                length: blocks.len(),
                blocks: RwLock::new(blocks.finish()),
            });
            documents.push(Arc::downgrade(&document));
            evict(&mut documents, MAX_OUTDATED_BYTES);
            Download::new(document)
        });
        let failed = |_| Status::internal("failed to build the OpenAPI document");
        generated.await.map_err(failed)
    }
}

/// Forgets the documents that have no client, and aborts the oldest outdated ones beyond `max_bytes`.
fn evict(documents: &mut Vec<Weak<Document>>, max_bytes: usize) {
    let mut retained: Vec<Arc<Document>> = Vec::new();
    let mut outdated_bytes = 0;
    for document in documents.iter().rev().filter_map(Weak::upgrade) {
        let id = &document.id;
        let newest = retained.iter().find(|newer| newer.id.key == id.key);
        if newest.is_some_and(|newest| newest.id.tag != id.tag) {
            let mut blocks = document.blocks.write();
            outdated_bytes += blocks.iter().map(Deflated::compressed_len).sum::<usize>();
            if outdated_bytes > max_bytes {
                blocks.clear();
                continue;
            }
        }
        retained.push(document);
    }
    *documents = retained.iter().rev().map(Arc::downgrade).collect();
}

/// The error that ends an aborted download.
#[derive(Debug, thiserror::Error)]
#[error("the OpenAPI document changed while the client was reading it")]
pub(crate) struct Outdated;

/// The chunks of one response.
pub(crate) struct Download {
    document: Arc<Document>,
    next_block: usize,
    /// The rest of the current block.
    inflated: Bytes,
    /// The number of bytes still to come.
    pub(crate) remaining: usize,
}

impl Download {
    fn new(document: Arc<Document>) -> Self {
        Self {
            remaining: document.length,
            document,
            next_block: 0,
            inflated: Bytes::new(),
        }
    }
}

impl Iterator for Download {
    type Item = Result<Bytes, Outdated>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.remaining == 0 {
            return None;
        }

        if self.inflated.is_empty() {
            let blocks = self.document.blocks.read();
            let Some(block) = blocks.get(self.next_block) else {
                self.remaining = 0;
                return Some(Err(Outdated));
            };
            self.inflated = block.inflate().into();
            self.next_block += 1;
        }

        let length = self.inflated.len().min(CHUNK_BYTES);
        self.remaining -= length;
        Some(Ok(self.inflated.split_to(length)))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use DocumentFormat::{Binary, Json};

    /// A text of several blocks.
    fn text() -> Vec<u8> {
        (0..30_000_u32).flat_map(u32::to_le_bytes).collect()
    }

    async fn start(all: &Downloads, key: &str, tag: &str, format: DocumentFormat) -> Download {
        let id = DocumentId {
            key: key.to_owned(),
            tag: tag.to_owned(),
            format,
        };
        let generate = || {
            let mut blocks = Blocks::default();
            blocks.write(&text());
            blocks
        };
        all.start(id, generate).await.unwrap()
    }

    fn read(download: Download) -> Result<Vec<u8>, Outdated> {
        Ok(download.collect::<Result<Vec<_>, _>>()?.concat())
    }

    #[tokio::test]
    async fn clients_share_a_document_until_the_last_has_read_it() {
        let all = Downloads::default();
        let (fast, slow) = tokio::join!(start(&all, "a", "1", Json), start(&all, "a", "1", Json));
        let binary = start(&all, "a", "1", Binary).await;
        assert!(Arc::ptr_eq(&fast.document, &slow.document));
        assert!(!Arc::ptr_eq(&fast.document, &binary.document));

        let document = Arc::downgrade(&fast.document);
        assert_eq!(fast.remaining, text().len());
        assert_eq!(read(fast).unwrap(), text());
        assert_eq!(read(slow).unwrap(), text());
        assert!(document.upgrade().is_none());
    }

    #[tokio::test]
    async fn only_the_oldest_outdated_downloads_are_aborted() {
        let all = Downloads::default();
        let unchanged = start(&all, "b", "1", Json).await;
        let oldest = start(&all, "a", "1", Json).await;
        let older = start(&all, "a", "2", Json).await;
        let current = start(&all, "a", "3", Json).await;

        let size = older
            .document
            .blocks
            .read()
            .iter()
            .map(Deflated::compressed_len)
            .sum();
        evict(&mut *all.0.lock().await, size);
        let again = start(&all, "a", "1", Json).await;
        assert!(read(oldest).is_err());
        for download in [unchanged, older, current, again] {
            assert_eq!(read(download).unwrap(), text());
        }
    }
}
