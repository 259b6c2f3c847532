//! Aborts an accepted connection from outside, including its requests, watches and upgraded streams.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::io::{BoxedIo, Io};

/// One for each connection. Unlike a cancellation token, it costs reads and writes no lock.
#[derive(Debug, Default)]
pub struct Disconnect {
    is_triggered: AtomicBool,
    reader: AtomicWaker,
    writer: AtomicWaker,
}

impl Disconnect {
    pub fn trigger(&self) {
        self.is_triggered.store(true, Ordering::SeqCst);
        self.reader.wake();
        self.writer.wake();
    }

    pub fn is_triggered(&self) -> bool {
        self.is_triggered.load(Ordering::SeqCst)
    }

    /// Wraps a stream so that its reads and writes fail after [`Disconnect::trigger`].
    pub fn guard(self: &Arc<Self>, stream: impl Io) -> BoxedIo {
        let disconnect = Arc::clone(self);
        Box::new(GuardedStream { stream, disconnect })
    }

    fn poll<T>(
        &self,
        waker: &AtomicWaker,
        context: &mut Context<'_>,
        operation: impl FnOnce(&mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if !self.is_triggered() {
            if let ready @ Poll::Ready(_) = operation(context) {
                return ready;
            }
            waker.register(context.waker());
            if !self.is_triggered() {
                return Poll::Pending;
            }
        }
        Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()))
    }
}

struct GuardedStream<S> {
    stream: S,
    disconnect: Arc<Disconnect>,
}

impl<S: Io> GuardedStream<S> {
    fn writing<T>(
        &mut self,
        context: &mut Context<'_>,
        operation: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let Self { stream, disconnect } = self;
        disconnect.poll(&disconnect.writer, context, |context| {
            operation(Pin::new(stream), context)
        })
    }
}

impl<S: Io> AsyncRead for GuardedStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, disconnect } = self.get_mut();
        disconnect.poll(&disconnect.reader, context, |context| {
            Pin::new(stream).poll_read(context, buffer)
        })
    }
}

impl<S: Io> AsyncWrite for GuardedStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut()
            .writing(context, |stream, context| stream.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().writing(context, |stream, context| {
            stream.poll_write_vectored(context, slices)
        })
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().writing(context, S::poll_flush)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().writing(context, S::poll_shutdown)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn a_waiting_reader_and_a_waiting_writer_both_fail() {
        let (ours, _theirs) = tokio::io::duplex(1);
        let disconnect = Arc::<Disconnect>::default();
        let (mut from, mut to) = tokio::io::split(disconnect.guard(ours));
        let reading = tokio::spawn(async move { from.read_u8().await });
        let writing = tokio::spawn(async move { to.write_all(b"too much").await });
        tokio::task::yield_now().await;
        assert!(!reading.is_finished() && !writing.is_finished());
        disconnect.trigger();
        assert!(reading.await.unwrap().is_err() && writing.await.unwrap().is_err());
    }
}
