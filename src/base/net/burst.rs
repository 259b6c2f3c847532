//! Reads all that has arrived on a stream at once.
//!
//! TLS yields one record for each read. A relay that wrote each by itself would make a system call, and wake its peer,
//! for every 16 KiB.

use std::io;

use futures_util::future::poll_immediate;
use tokio::io::{AsyncRead, AsyncReadExt as _};

/// One TLS record. A stream that waits for input holds no more.
const IDLE_BYTES: usize = 16 * 1024;
const MAX_BYTES: usize = 128 * 1024;

pub(crate) struct BurstReader<T> {
    inner: T,
    /// How the stream has ended, if the last burst came before that.
    end: Option<io::Result<()>>,
}

impl<T: AsyncRead + Unpin> BurstReader<T> {
    pub(crate) fn new(inner: T) -> Self {
        Self { inner, end: None }
    }

    /// Waits only for the first byte. `None` at the end of the stream. Cancel safe.
    pub(crate) async fn next(&mut self) -> io::Result<Option<Vec<u8>>> {
        if let Some(end) = self.end.take() {
            return end.map(|()| None);
        }
        let mut burst = Vec::with_capacity(IDLE_BYTES);
        if self.inner.read_buf(&mut burst).await? == 0 {
            return Ok(None);
        }
        while self.end.is_none() && burst.len() < MAX_BYTES {
            if burst.len() == burst.capacity() {
                burst.reserve_exact(MAX_BYTES - burst.len());
            }
            match poll_immediate(self.inner.read_buf(&mut burst)).await {
                None => break,
                Some(Ok(0)) => self.end = Some(Ok(())),
                Some(Ok(_)) => {}
                Some(Err(error)) => self.end = Some(Err(error)),
            }
        }
        Ok(Some(burst))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures_util::{StreamExt as _, stream};
    use tokio_util::io::StreamReader;

    use super::*;

    fn records(count: usize) -> impl Iterator<Item = io::Result<&'static [u8]>> {
        std::iter::repeat_with(|| Ok(&[7; IDLE_BYTES][..])).take(count)
    }

    #[tokio::test]
    async fn a_burst_is_bounded_and_waits_for_no_more() {
        let arrived = stream::iter(records(9)).chain(stream::pending());
        let mut reader = BurstReader::new(StreamReader::new(arrived));
        assert_eq!(reader.next().await.unwrap().unwrap(), [7; MAX_BYTES]);
        assert_eq!(reader.next().await.unwrap().unwrap(), [7; IDLE_BYTES]);
        assert!(poll_immediate(reader.next()).await.is_none());
    }

    #[tokio::test]
    async fn the_end_or_an_error_follows_the_data_before_it() {
        let mut reader = BurstReader::new(&b"last"[..]);
        assert_eq!(reader.next().await.unwrap().unwrap(), b"last");
        assert_eq!(reader.next().await.unwrap(), None);

        let reset = io::ErrorKind::ConnectionReset;
        let arrived = stream::iter(records(2).chain([Err(reset.into())]));
        let mut reader = BurstReader::new(StreamReader::new(arrived));
        assert_eq!(reader.next().await.unwrap().unwrap(), [7; 2 * IDLE_BYTES]);
        assert_eq!(reader.next().await.unwrap_err().kind(), reset);
    }
}
