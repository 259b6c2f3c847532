//! Starts the timeout of an HTTP/1 request head at its first byte.
//!
//! hyper starts it at the end of the previous response, and would close an idle connection long before the idle timeout.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};
use tokio_util::io::InspectReader;

use crate::io::BoxedIo;

/// The timer of one HTTP/1 connection. hyper uses it for nothing but request heads.
#[derive(Clone, Default)]
pub(crate) struct HeadTimer {
    /// Whether bytes have arrived since the last response.
    has_input: Arc<AtomicBool>,
}

impl HeadTimer {
    /// Wraps the connection's stream, to notice input.
    pub(crate) fn observe(&self, stream: BoxedIo) -> BoxedIo {
        let has_input = Arc::clone(&self.has_input);
        let note = move |_: &[u8]| has_input.store(true, Ordering::Relaxed);
        Box::new(InspectReader::new(stream, note))
    }

    /// Call before each response: later input belongs to the next request.
    pub(crate) fn await_next_request(&self) {
        self.has_input.store(false, Ordering::Relaxed);
    }
}

impl Timer for HeadTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        Box::pin(HeadTimeout {
            has_input: Arc::clone(&self.has_input),
            duration,
            running: None,
        })
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        self.sleep(deadline.saturating_duration_since(self.now()))
    }
}

struct HeadTimeout {
    has_input: Arc<AtomicBool>,
    duration: Duration,
    running: Option<Pin<Box<tokio::time::Sleep>>>,
}

impl Sleep for HeadTimeout {}

impl Future for HeadTimeout {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let this = self.get_mut();
        // This needs no waker: hyper polls again after each read that leaves the head incomplete.
        if !this.has_input.load(Ordering::Relaxed) {
            return Poll::Pending;
        }
        let start = || Box::pin(tokio::time::sleep(this.duration));
        this.running
            .get_or_insert_with(start)
            .as_mut()
            .poll(context)
    }
}
