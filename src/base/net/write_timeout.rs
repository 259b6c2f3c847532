//! Write timeouts: how long a client may take to read a response.
//!
//! An unread response stays in memory, and clients decide how large it is. So a response can carry a deadline for all
//! of it ([`WriteDeadline`]), or a timeout for each chunk ([`with_write_timeout`]). On expiry the server ends the
//! HTTP/2 stream or the HTTP/1.1 connection. A response that is read immediately costs no timer.

use std::cell::Cell;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt as _;
use sampan_util::task;
use tokio::task::futures::TaskLocalFuture;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::io::{Body, BoxError};

tokio::task_local! {
    /// The deadline of the response that this task is sending.
    static DUE: Cell<Option<Instant>>;
}

/// A response extension: the time by which the client must have read the whole response.
#[derive(Debug, Clone, Copy)]
pub struct WriteDeadline(pub Instant);

fn set_due(due: Option<Instant>) {
    // Outside a server task there is no deadline to set.
    DUE.try_with(|cell| cell.set(due)).ok();
}

/// Applies a response's deadline until it is dropped.
pub(crate) struct DeadlineGuard;

impl DeadlineGuard {
    pub(crate) fn of(response: &Response<Body>) -> Option<Self> {
        let WriteDeadline(due) = response.extensions().get()?;
        set_due(Some(*due));
        Some(Self)
    }
}

impl Drop for DeadlineGuard {
    fn drop(&mut self) {
        set_due(None);
    }
}

/// Wraps the future that sends responses; it resolves to `None` when a deadline expires.
pub(crate) fn enforce_deadline<F>(
    sending: F,
) -> TaskLocalFuture<Cell<Option<Instant>>, WithDeadline<F>>
where
    F: Future + Unpin,
{
    let timer = None;
    DUE.scope(Cell::new(None), WithDeadline { sending, timer })
}

pub(crate) struct WithDeadline<F> {
    sending: F,
    timer: Option<Pin<Box<Sleep>>>,
}

impl<F: Future + Unpin> Future for WithDeadline<F> {
    type Output = Option<F::Output>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(output) = Pin::new(&mut self.sending).poll(context) {
            return Poll::Ready(Some(output));
        }
        let Some(due) = DUE.with(Cell::get) else {
            self.timer = None;
            return Poll::Pending;
        };
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(due)));
        if timer.deadline() != due {
            timer.as_mut().reset(due);
        }
        timer.as_mut().poll(context).map(|()| None)
    }
}

/// Runs the streams of HTTP/2 connections.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StreamExecutor;

impl<F> hyper::rt::Executor<F> for StreamExecutor
where
    F: Future<Output = ()> + Send + 'static,
{
    fn execute(&self, stream: F) {
        task::spawn_plain(async move { enforce_deadline(pin!(stream)).await });
    }
}

/// Wraps a streaming body: the client has `limit` to read each chunk, and may wait indefinitely for the next.
pub fn with_write_timeout(body: Body, limit: Duration) -> Body {
    WriteTimeoutBody { body, limit }.boxed_unsync()
}

struct WriteTimeoutBody {
    body: Body,
    limit: Duration,
}

impl HttpBody for WriteTimeoutBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        // Being polled means that the connection has taken the previous chunk.
        set_due(None);
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if frame.is_some() {
            set_due(Some(Instant::now() + self.limit));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures_util::stream;

    use super::*;
    use crate::io::{full, stream_body};

    const LIMIT: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn an_answer_that_is_not_taken_is_given_up() {
        let begun = Instant::now();
        let mut response = Response::new(full("x"));
        assert!(DeadlineGuard::of(&response).is_none());
        response
            .extensions_mut()
            .insert(WriteDeadline(begun + LIMIT));
        let stuck = async {
            let _due = DeadlineGuard::of(&response);
            std::future::pending::<()>().await;
        };
        assert_eq!(enforce_deadline(pin!(stuck)).await, None);
        assert_eq!(begun.elapsed(), LIMIT);
        // The next response on the connection has its own deadline, and handling has no time limit.
        let taken = async {
            drop(DeadlineGuard::of(&response));
            tokio::time::sleep(LIMIT * 2).await;
        };
        assert_eq!(enforce_deadline(pin!(taken)).await, Some(()));
    }

    #[tokio::test(start_paused = true)]
    async fn pieces_may_come_late_but_must_be_taken() {
        let pieces = stream::unfold(0, |count| async move {
            tokio::time::sleep(LIMIT * 3).await;
            Some((Ok::<_, BoxError>(Bytes::from_static(b"x")), count + 1))
        });
        let mut body = with_write_timeout(stream_body(Box::pin(pieces)), LIMIT);
        let sending = async {
            for _ in 0..3 {
                body.frame().await.unwrap().unwrap();
            }
            std::future::pending::<()>().await;
        };
        let begun = Instant::now();
        assert_eq!(enforce_deadline(pin!(sending)).await, None);
        assert_eq!(begun.elapsed(), LIMIT * 10);
    }
}
