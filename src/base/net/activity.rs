//! Tracks the requests in flight on a connection. Idle connections are closed, so that leaked or malicious ones do not
//! exhaust the connection limit.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt as _;
use tokio::sync::watch;

use crate::io::{Body, BoxError};

/// The number of requests in flight on a connection.
#[derive(Clone)]
pub(crate) struct Activity(watch::Sender<usize>);

impl Activity {
    pub(crate) fn new() -> Self {
        Self(watch::Sender::new(0))
    }

    /// Counts a request until the guard is dropped.
    pub(crate) fn begin(&self) -> RequestGuard {
        self.0.send_modify(|count| *count += 1);
        RequestGuard(self.clone())
    }

    /// Returns once no request has been in flight for `limit`.
    pub(crate) async fn idle(&self, limit: Duration) {
        let mut count = self.0.subscribe();
        loop {
            let Ok(now) = count.wait_for(|count| *count == 0).await else {
                return;
            };
            drop(now);
            tokio::select! {
                () = tokio::time::sleep(limit) => return,
                _ = count.changed() => {}
            }
        }
    }
}

pub(crate) struct RequestGuard(Activity);

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.0.0.send_modify(|count| *count -= 1);
    }
}

/// Ties `held`, such as a request guard, to the lifetime of the response's body.
pub(crate) fn guarded<T: Send + Unpin + 'static>(
    response: Response<Body>,
    held: T,
) -> Response<Body> {
    if response.body().is_end_stream() {
        return response;
    }
    response.map(|body| holding(body, held))
}

/// Wraps a body so that `held` is dropped together with it.
pub fn holding<T: Send + Unpin + 'static>(body: Body, held: T) -> Body {
    GuardedBody { body, _held: held }.boxed_unsync()
}

struct GuardedBody<T> {
    body: Body,
    _held: T,
}

impl<T: Unpin> HttpBody for GuardedBody<T> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Pin::new(&mut self.body).poll_frame(context)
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
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_time_without_requests_counts() {
        let activity = Activity::new();
        let limit = Duration::from_secs(90);
        let running = activity.begin();
        let idle = activity.idle(limit);
        tokio::pin!(idle);
        let second = Duration::from_secs(1);
        assert!(
            tokio::time::timeout(limit * 3, &mut idle).await.is_err(),
            "a request runs"
        );
        drop(running);
        assert!(
            tokio::time::timeout(limit - second, &mut idle)
                .await
                .is_err()
        );
        drop(activity.begin());
        assert!(
            tokio::time::timeout(limit - second, &mut idle)
                .await
                .is_err(),
            "it starts anew"
        );
        assert!(tokio::time::timeout(second * 2, &mut idle).await.is_ok());
    }
}
