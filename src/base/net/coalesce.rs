//! Coalesces the writes that a connection makes during one poll of its task.
//!
//! HTTP/2 flushes after nearly every frame. When many watches share a connection and all receive an event, each would
//! otherwise cost its own TLS record and system call.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::io::{BoxError, BoxedIo};

/// Writes of this size bypass the buffer: copying them would cost more than it saves. HTTP/2 frames are usually
/// smaller, and with their headers just too large for one TLS record.
const LARGE: usize = 32 * 1024;
/// The buffer's maximum size: four full TLS records, which is what rustls accepts at a time.
const ENOUGH: usize = 64 * 1024;

/// A stream that buffers small writes while [`WriteCoalescer`] polls its connection, and writes through otherwise.
pub(crate) struct CoalescingStream(Arc<Mutex<State>>);

/// Polls a connection and then flushes its [`CoalescingStream`].
pub(crate) struct WriteCoalescer(Arc<Mutex<State>>);

struct State {
    stream: BoxedIo,
    gathered: Vec<u8>,
    /// The number of buffered bytes already written.
    written: usize,
    in_turn: bool,
}

pub(crate) fn coalescing(stream: BoxedIo) -> (CoalescingStream, WriteCoalescer) {
    let state = Arc::new(Mutex::new(State {
        stream,
        gathered: Vec::new(),
        written: 0,
        in_turn: false,
    }));
    (CoalescingStream(Arc::clone(&state)), WriteCoalescer(state))
}

impl State {
    /// Writes the buffer and frees it, as most connections are idle most of the time.
    fn poll_drain(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(rest) = self
            .gathered
            .get(self.written..)
            .filter(|rest| !rest.is_empty())
        {
            match ready!(Pin::new(&mut self.stream).poll_write(context, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                length => self.written += length,
            }
        }
        self.gathered = Vec::new();
        self.written = 0;
        Poll::Ready(Ok(()))
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_drain(context))?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        if self.in_turn && length < LARGE {
            if self.gathered.len() == ENOUGH {
                ready!(self.poll_drain(context))?;
                self.gathered.reserve_exact(ENOUGH);
            }
            let taken = length.min(ENOUGH - self.gathered.len());
            self.gathered.reserve(taken);
            for part in parts {
                let room = ENOUGH - self.gathered.len();
                self.gathered
                    .extend_from_slice(&part[..part.len().min(room)]);
            }
            return Poll::Ready(Ok(taken));
        }
        ready!(self.poll_drain(context))?;
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }
}

impl AsyncRead for CoalescingStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        if !state.in_turn
            && let Poll::Ready(Err(error)) = state.poll_drain(context)
        {
            return Poll::Ready(Err(error));
        }
        Pin::new(&mut state.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for CoalescingStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.lock().poll_write(context, &[IoSlice::new(buffer)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.0.lock().poll_write(context, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        if state.in_turn {
            return Poll::Ready(Ok(()));
        }
        state.poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        ready!(state.poll_drain(context))?;
        Pin::new(&mut state.stream).poll_shutdown(context)
    }
}

impl WriteCoalescer {
    /// Wraps a connection so that its writes are flushed after each poll.
    pub(crate) fn run<C: Connection>(&self, connection: C) -> CoalescedConnection<'_, C> {
        CoalescedConnection {
            turns: self,
            connection,
        }
    }
}

/// The future that serves a connection.
pub(crate) trait Connection: Future<Output = Result<(), BoxError>> + Unpin {}
impl<C: Future<Output = Result<(), BoxError>> + Unpin> Connection for C {}

pub(crate) struct CoalescedConnection<'t, C> {
    turns: &'t WriteCoalescer,
    connection: C,
}

impl<C: Connection> Future for CoalescedConnection<'_, C> {
    type Output = C::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<C::Output> {
        self.turns.0.lock().in_turn = true;
        let polled = Pin::new(&mut self.connection).poll(context);
        let mut state = self.turns.0.lock();
        state.in_turn = false;
        let flushed = state.poll_flush(context);
        match (polled, flushed) {
            // A connection ends with a shutdown, which drains the buffer. After an upgrade, the new protocol's reads
            // and writes drain what is left.
            (Poll::Ready(ended), _) => Poll::Ready(ended),
            (Poll::Pending, Poll::Ready(Err(error))) => Poll::Ready(Err(error.into())),
            (Poll::Pending, _) => Poll::Pending,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::future::poll_fn;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    /// Records the length of each write.
    struct Noted(Arc<Mutex<Vec<usize>>>, tokio::io::DuplexStream);

    impl AsyncRead for Noted {
        fn poll_read(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
            buffer: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            Pin::new(&mut self.1).poll_read(context, buffer)
        }
    }

    impl AsyncWrite for Noted {
        fn poll_write(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
            buffer: &[u8],
        ) -> Poll<io::Result<usize>> {
            let written = Pin::new(&mut self.1).poll_write(context, buffer);
            if let Poll::Ready(Ok(length)) = written {
                self.0.lock().push(length);
            }
            written
        }

        fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.1).poll_flush(context)
        }

        fn poll_shutdown(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
        ) -> Poll<io::Result<()>> {
            Pin::new(&mut self.1).poll_shutdown(context)
        }
    }

    /// Writes and flushes chunks of these lengths, one group per poll.
    async fn speak(mut stream: CoalescingStream, turns: &[&[usize]]) -> Result<(), BoxError> {
        for pieces in turns {
            for length in *pieces {
                stream.write_all(&vec![b'x'; *length]).await?;
                stream.flush().await?;
            }
            let mut yielded = false;
            poll_fn(|context| {
                context.waker().wake_by_ref();
                match std::mem::replace(&mut yielded, true) {
                    true => Poll::Ready(()),
                    false => Poll::Pending,
                }
            })
            .await;
        }
        stream.shutdown().await?;
        Ok(())
    }

    #[tokio::test]
    async fn small_writes_of_a_turn_go_out_together() {
        let writes = Arc::default();
        let (near, mut far) = duplex(1 << 20);
        let (stream, turns) = coalescing(Box::new(Noted(Arc::clone(&writes), near)));
        let said: &[&[usize]] = &[&[10, 20, 30], &[5], &[1, 2, LARGE, 3], &[LARGE - 1; 5]];
        turns.run(Box::pin(speak(stream, said))).await.unwrap();
        let expected = [60, 5, 3, LARGE, 3, ENOUGH, ENOUGH, LARGE - 5];
        assert_eq!(*writes.lock(), expected);
        let mut all = Vec::new();
        drop(turns);
        far.read_to_end(&mut all).await.unwrap();
        assert_eq!(all.len(), expected.iter().sum::<usize>());
    }

    #[tokio::test]
    async fn who_does_not_read_is_waited_for_and_outside_of_turns_nothing_is_held_back() {
        let (near, mut far) = duplex(100);
        let (mut stream, turns) = coalescing(Box::new(near));
        let said: &[&[usize]] = &[&[ENOUGH / 8; 9]];
        let speaking = async {
            let sending = speak(stream, said);
            turns.run(Box::pin(sending)).await
        };
        tokio::pin!(speaking);
        let soon = std::time::Duration::from_millis(20);
        assert!(tokio::time::timeout(soon, &mut speaking).await.is_err());
        let mut all = vec![0; ENOUGH / 8 * 9];
        let (spoken, heard) = tokio::join!(speaking, far.read_exact(&mut all));
        spoken.unwrap();
        heard.unwrap();

        let (near, mut far) = duplex(100);
        (stream, _) = coalescing(Box::new(near));
        stream.write_all(b"x").await.unwrap();
        assert_eq!(far.read_u8().await.unwrap(), b'x');
    }
}
