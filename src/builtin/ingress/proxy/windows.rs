//! The flow-control windows of an HTTP/2 client, which bound the speed of its uploads and the memory that they can take.
//!
//! A window that was granted cannot be taken back, so windows only grow, and stay charged until the connection ends.

use bytes::Bytes;
use h2::server::Connection;
use tokio::io::{AsyncRead, AsyncWrite};

use super::budget::{Charge, Pool};
use crate::wire::Request;

/// Each request pays for this one itself.
pub(super) const STREAM_WINDOW_BYTES: u32 = 128 << 10;
pub(super) const FIRST_CONNECTION_WINDOW_BYTES: u32 = 2 * STREAM_WINDOW_BYTES;
/// Half of it is in flight at the least, which is 20 MB/s at a round trip of 50 ms.
const LARGE_WINDOW_BYTES: u32 = 2 << 20;
const MAX_LARGE_WINDOWS: u32 = 4;

pub(super) struct Windows {
    connection_bytes: u32,
    /// Empty while the streams have small windows. Otherwise they add up to the connection's window.
    charges: Vec<Charge>,
    /// The client has yet to learn of the large window.
    is_pending: bool,
}

/// A gRPC stream has no length either, but mostly lasts long and carries little.
fn is_large(request: &Request) -> bool {
    let kind = request.headers.get("content-type").unwrap_or_default();
    match request.framing.length {
        Some(length) => length > u64::from(STREAM_WINDOW_BYTES),
        None => !kind.starts_with(b"application/grpc"),
    }
}

impl Windows {
    pub(super) fn new() -> Self {
        Self {
            connection_bytes: FIRST_CONNECTION_WINDOW_BYTES,
            charges: Vec::new(),
            is_pending: false,
        }
    }

    /// Returns the connection's window after one more upload, beside `others` open streams. Uploads that their
    /// endpoints do not read should leave room for the client's other streams.
    pub(super) fn admit(&mut self, upload: &Request, others: u32, budget: &Pool) -> u32 {
        if self.charges.is_empty() {
            let needed = (others + 2) * STREAM_WINDOW_BYTES;
            self.connection_bytes = self.connection_bytes.max(needed);
            let grown = self.connection_bytes + LARGE_WINDOW_BYTES;
            if is_large(upload)
                && let Some(charge) = budget.take(grown as usize)
            {
                self.charges.push(charge);
                (self.connection_bytes, self.is_pending) = (grown, true);
            }
        } else if self.connection_bytes < (others + 1).min(MAX_LARGE_WINDOWS) * LARGE_WINDOW_BYTES
            && let Some(charge) = budget.take(LARGE_WINDOW_BYTES as usize)
        {
            self.charges.push(charge);
            self.connection_bytes += LARGE_WINDOW_BYTES;
        }
        self.connection_bytes
    }

    /// Returns whether the connection has a new setting to send. It takes one only when the client has acknowledged the last.
    pub(super) fn announce<T: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        connection: &mut Connection<T, Bytes>,
    ) -> bool {
        let is_taken = self.is_pending
            && connection
                .set_initial_window_size(LARGE_WINDOW_BYTES)
                .is_ok();
        self.is_pending &= !is_taken;
        is_taken
    }
}
