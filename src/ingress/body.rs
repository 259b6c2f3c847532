//! Request and response bodies. Both stream; nothing is buffered.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use sampan_net::BoxError;
use tokio::time::Sleep;

use crate::listener::Peer;
use crate::upstream::Lease;

/// How the upload of a request body goes.
#[derive(Default)]
pub(crate) struct Upload {
    progressed: AtomicBool,
    /// The status for a client whose body was too large, too slow or cut short.
    pub(crate) refusal: OnceLock<StatusCode>,
}

impl Upload {
    /// Whether data has arrived since the last call.
    pub(crate) fn has_progressed(&self) -> bool {
        self.progressed.swap(false, Ordering::Relaxed)
    }
}

pub(crate) struct Limited {
    body: Incoming,
    remaining: u64,
    max_pause: Option<Duration>,
    pause: Option<Pin<Box<Sleep>>>,
    upload: Arc<Upload>,
}

/// `None` is an empty body.
#[derive(Default)]
pub(crate) struct RequestBody(Option<Limited>);

impl RequestBody {
    pub(crate) fn new(body: Incoming, max_bytes: Option<u64>, max_pause: Option<Duration>) -> Self {
        Self((!body.is_end_stream()).then(|| Limited {
            body,
            remaining: max_bytes.unwrap_or(u64::MAX),
            max_pause,
            pause: None,
            upload: Arc::default(),
        }))
    }

    pub(crate) fn upload(&self) -> Option<Arc<Upload>> {
        self.0.as_ref().map(|limited| Arc::clone(&limited.upload))
    }
}

impl Limited {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, StatusCode>>> {
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else {
            let Some(max) = self.max_pause else {
                return Poll::Pending;
            };
            let pause = self
                .pause
                .get_or_insert_with(|| Box::pin(tokio::time::sleep(max)));
            let expired = pause.as_mut().poll(cx);
            return expired.map(|()| Some(Err(StatusCode::REQUEST_TIMEOUT)));
        };
        self.pause = None;
        self.upload.progressed.store(true, Ordering::Relaxed);
        Poll::Ready(frame.map(|frame| {
            let frame = frame.map_err(|_| StatusCode::BAD_REQUEST)?;
            // Some backends merge trailers into the headers.
            let mut trailers = frame
                .trailers_ref()
                .into_iter()
                .flat_map(http::HeaderMap::keys);
            if trailers.any(|name| crate::headers::is_set_by_proxies(name.as_str())) {
                return Err(StatusCode::BAD_REQUEST);
            }
            let length = frame.data_ref().map_or(0, Bytes::len) as u64;
            let remaining = self.remaining.checked_sub(length);
            self.remaining = remaining.ok_or(StatusCode::PAYLOAD_TOO_LARGE)?;
            Ok(frame)
        }))
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Some(limited) = &mut self.0 else {
            return Poll::Ready(None);
        };
        let polled = limited.poll(cx);
        polled.map_err(|status| {
            limited
                .upload
                .refusal
                .get_or_init(|| status)
                .to_string()
                .into()
        })
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(|one| one.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        let hint = self.0.as_ref().map(|one| one.body.size_hint());
        hint.unwrap_or_else(|| SizeHint::with_exact(0))
    }
}

pub(crate) enum ResponseBody {
    /// A response of the proxy's own.
    Text(Option<Bytes>),
    Upstream {
        body: Incoming,
        /// The HTTP/1 connection that delivers the body when it is polled.
        lease: Option<Lease>,
        /// Keeps the client's connection from counting as idle.
        _peer: Arc<Peer>,
    },
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        match self.get_mut() {
            Self::Text(text) => Poll::Ready(text.take().map(|text| Ok(Frame::data(text)))),
            Self::Upstream { body, lease, .. } => {
                let frame = Pin::new(&mut *body).poll_frame(cx);
                match lease {
                    Some(lease) if frame.is_pending() => {
                        lease.drive(cx);
                        Pin::new(body).poll_frame(cx)
                    }
                    _ => frame,
                }
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Text(text) => text.is_none(),
            Self::Upstream { body, .. } => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Text(text) => SizeHint::with_exact(text.as_ref().map_or(0, Bytes::len) as u64),
            Self::Upstream { body, .. } => body.size_hint(),
        }
    }
}
