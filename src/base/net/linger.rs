//! Ends an HTTP/1 connection whose last request body was not read, without breaking the client.
//!
//! The client must learn that the connection closes, and must be able to finish its upload: the kernel resets a closed
//! socket that receives data, and the client may then lose the response.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http::{Request, StatusCode, Version};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

use crate::io::BoxedIo;

/// How long input is discarded, unless the client closes first.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Whether a connection would have to close if the request's body stayed unread.
pub(crate) fn has_http1_body(request: &Request<impl http_body::Body>) -> bool {
    request.version() < Version::HTTP_2 && !request.body().is_end_stream()
}

/// The state of one connection: whether its client may still be sending a body.
#[derive(Clone, Default)]
pub(crate) struct Linger(Arc<AtomicBool>);

impl Linger {
    /// Wraps a stream so that its shutdown discards the rest of a body.
    pub(crate) fn guard(&self, stream: BoxedIo) -> BoxedIo {
        Box::new(LingeringStream {
            stream,
            linger: self.clone(),
            deadline: None,
        })
    }

    /// Call between the end of a handler and the start of its response.
    pub(crate) async fn before_response(&self, has_body: bool, status: StatusCode) {
        let may_be_unread = has_body && status != StatusCode::SWITCHING_PROTOCOLS;
        self.0.store(may_be_unread, Ordering::Relaxed);
        if may_be_unread {
            // hyper notices a dropped body at its next poll. Only then does it add `Connection: close` to the response.
            tokio::task::yield_now().await;
        }
    }

    /// Lets the connection close at once, unless another response follows.
    pub(crate) fn cancel(&self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

struct LingeringStream {
    stream: BoxedIo,
    linger: Linger,
    /// Set once the sending side is closed.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl AsyncRead for LingeringStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for LingeringStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.deadline.is_none() {
            ready!(Pin::new(&mut this.stream).poll_shutdown(context))?;
        }
        if !this.linger.0.load(Ordering::Relaxed) {
            return Poll::Ready(Ok(()));
        }

        let start = || Box::pin(tokio::time::sleep(TIMEOUT));
        let deadline = this.deadline.get_or_insert_with(start);
        let mut discarded = [0; 4096];
        while deadline.as_mut().poll(context).is_pending() {
            let mut buffer = ReadBuf::new(&mut discarded);
            let read = ready!(Pin::new(&mut this.stream).poll_read(context, &mut buffer));
            if read.is_err() || buffer.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}
