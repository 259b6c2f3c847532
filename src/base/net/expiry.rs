//! Ends responses that have no deadline, such as watches, so that their clients must authenticate again.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use parking_lot::Mutex;
use sampan_util::Shutdown;

use crate::{Body, BoxError, Handler, Peer, WriteDeadline};

/// Clones share their state.
#[derive(Clone, Default)]
pub struct StreamExpiry(Arc<Mutex<Shutdown>>);

impl StreamExpiry {
    pub fn wrap(&self, inner: Arc<dyn Handler>) -> Arc<dyn Handler> {
        let expiry = self.clone();
        Arc::new(ExpiringHandler { inner, expiry })
    }

    /// Ends the streams of all requests that have arrived so far.
    pub fn expire(&self) {
        std::mem::take(&mut *self.0.lock()).trigger();
    }

    fn current(&self) -> Shutdown {
        self.0.lock().clone()
    }
}

struct ExpiringHandler {
    inner: Arc<dyn Handler>,
    expiry: StreamExpiry,
}

impl Handler for ExpiringHandler {
    fn handle(
        &self,
        request: Request<Incoming>,
        peer: Arc<Peer>,
    ) -> BoxFuture<'static, Response<Body>> {
        let expired = self.expiry.current();
        let limit = move |response: Response<Body>| {
            let has_deadline = response.extensions().get::<WriteDeadline>().is_some();
            if has_deadline || response.body().size_hint().exact().is_some() {
                return response;
            }
            let expired = Some(async move { expired.wait().await }.boxed());
            response.map(|body| ExpiringBody { body, expired }.boxed_unsync())
        };
        self.inner.handle(request, peer).map(limit).boxed()
    }
}

struct ExpiringBody {
    body: Body,
    /// `None` once it has expired.
    expired: Option<BoxFuture<'static, ()>>,
}

impl HttpBody for ExpiringBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let expired = self.expired.as_mut();
        if expired.is_none_or(|expired| expired.poll_unpin(context).is_ready()) {
            self.expired = None;
            return Poll::Ready(None);
        }
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
