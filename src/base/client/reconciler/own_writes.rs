//! Notes the writes of a client, so that its controller can wait until its caches show them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use sampan_api::Verb;

use crate::runtime::views::{Expectation, Views};
use crate::{Client, Error, List, Request, Transport, WatchStream};

#[derive(Clone)]
pub(super) struct OwnWrites {
    pub(super) views: Views,
    expected: Arc<Mutex<Vec<Expectation>>>,
    max_wait: Duration,
}

impl OwnWrites {
    pub(super) fn new(max_wait: Duration) -> Self {
        Self {
            views: Views::default(),
            expected: Arc::default(),
            max_wait,
        }
    }

    /// The same client, whose writes are noted here.
    pub(super) fn track(&self, client: &Client) -> Client {
        let mut tracked = client.clone();
        tracked.transport = Arc::new(Tracking {
            inner: Arc::clone(&client.transport),
            writes: self.clone(),
        });
        tracked
    }

    /// Waits for the writes so far, in their order: a cache that has not seen a creation would also seem to show the deletion.
    pub(super) fn seen(&self) -> BoxFuture<'static, ()> {
        let all = self.expected.lock().clone();
        Box::pin(async move {
            for expected in all {
                expected.wait().await;
            }
        })
    }

    fn note(&self, new: Vec<Expectation>) {
        let mut all = self.expected.lock();
        let closed = all
            .iter()
            .take_while(|expected| !expected.is_open())
            .count();
        all.drain(..closed);
        all.extend(new);
    }
}

struct Tracking {
    inner: Arc<dyn Transport>,
    writes: OwnWrites,
}

impl Transport for Tracking {
    fn send(&self, request: Request) -> BoxFuture<'static, Result<Bytes, Error>> {
        if request.verb.is_read_only() {
            return self.inner.send(request);
        }
        let target = request.target.clone();
        let is_deletion = request.verb == Verb::Delete;
        let writes = self.writes.clone();
        let sent = self.inner.send(request);
        Box::pin(async move {
            let answer = sent.await?;
            writes.note(
                writes
                    .views
                    .expect(&target, is_deletion, &answer, writes.max_wait),
            );
            Ok(answer)
        })
    }

    fn list(&self, request: Request) -> BoxFuture<'static, Result<List, Error>> {
        self.inner.list(request)
    }

    fn watch(&self, request: Request) -> BoxFuture<'static, Result<WatchStream, Error>> {
        self.inner.watch(request)
    }

    fn start_over(&self) {
        self.inner.start_over();
    }
}
