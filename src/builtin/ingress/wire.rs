//! One exchange of messages with a client or an endpoint, in HTTP/1.1 or HTTP/2.
//!
//! Framing is never passed through: each message is parsed and written anew, so the two sides cannot disagree about
//! where it ends. See decision 0210 for why this does not use hyper.

pub(crate) mod http1;
pub(crate) mod http2;
mod message;
pub mod replay;

use std::future::pending;

use http::Method;
use tokio::io::{AsyncRead, AsyncWrite};

pub(crate) use message::{Framing, Headers, Request, Response, is_hop_by_hop};

pub(crate) const MAX_HEAD_BYTES: usize = 64 << 10;

pub(crate) trait Io: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> Io for T {}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Http2(#[from] h2::Error),
    #[error("the connection was closed")]
    Closed,
    #[error("malformed message")]
    Malformed,
    #[error("the header is too large")]
    TooLarge,
    #[error("the ingress is out of its memory budget")]
    Overloaded,
}

impl Error {
    /// Whether the kernel gave up on a peer that acknowledged nothing.
    pub(crate) fn is_unreachable(&self) -> bool {
        use std::io::ErrorKind::{HostUnreachable, NetworkUnreachable, TimedOut};
        let io = match self {
            Self::Io(error) => Some(error),
            Self::Http2(error) => error.get_io(),
            _ => None,
        };
        io.is_some_and(|io| matches!(io.kind(), TimedOut | HostUnreachable | NetworkUnreachable))
    }
}

pub(crate) enum Chunk<'a> {
    Data(&'a [u8]),
    /// With the trailers.
    End(Option<Headers>),
}

/// All its methods are cancel safe.
pub(crate) enum Receiver {
    Http1(http1::Reader),
    Http2(http2::Reader),
}

impl Receiver {
    /// The next interim or final response.
    pub(crate) async fn response(&mut self, method: &Method) -> Result<Response, Error> {
        match self {
            Self::Http1(reader) => reader.response(method).await,
            Self::Http2(reader) => reader.response(method).await,
        }
    }

    pub(crate) async fn next(&mut self) -> Result<Chunk<'_>, Error> {
        match self {
            Self::Http1(reader) => reader.next().await,
            Self::Http2(reader) => reader.next().await,
        }
    }

    /// After the body: returns when an HTTP/1 peer hangs up.
    pub(crate) async fn closed(&mut self) {
        match self {
            Self::Http1(reader) => reader.closed().await,
            Self::Http2(_) => pending().await,
        }
    }
}

/// What is written may wait in a buffer until [`Sender::flush`] or [`Sender::end`].
pub(crate) enum Sender {
    Http1(http1::Writer),
    Http2(http2::Writer),
}

impl Sender {
    /// `is_last` signals to an HTTP/1 client that the connection closes after this response.
    pub(crate) fn respond(&mut self, response: &Response, is_last: bool) -> Result<(), Error> {
        match self {
            Self::Http1(writer) => {
                writer.response(response, is_last);
                Ok(())
            }
            Self::Http2(writer) => writer.response(response),
        }
    }

    /// Returns what HTTP/2 flow control has left unsent, so that callers can time each step.
    pub(crate) async fn data<'a>(&mut self, data: &'a [u8]) -> Result<&'a [u8], Error> {
        match self {
            Self::Http1(writer) => writer.data(data).await.map(|()| &[][..]),
            Self::Http2(writer) => writer.data(data).await,
        }
    }

    pub(crate) async fn flush(&mut self) -> Result<(), Error> {
        match self {
            Self::Http1(writer) => writer.flush().await,
            Self::Http2(_) => Ok(()),
        }
    }

    pub(crate) async fn end(&mut self, trailers: Option<&Headers>) -> Result<(), Error> {
        match self {
            Self::Http1(writer) => writer.end(trailers).await,
            Self::Http2(writer) => writer.end(trailers),
        }
    }

    /// Returns when an HTTP/2 peer cancels the stream.
    pub(crate) async fn reset(&mut self) {
        match self {
            Self::Http1(_) => pending().await,
            Self::Http2(writer) => writer.reset().await,
        }
    }
}

pub(crate) struct Channel {
    pub(crate) receiver: Receiver,
    pub(crate) sender: Sender,
}
