//! Runs bytes through the HTTP/1 reader and writer without a socket, for the fuzzer and the comparison with hyper.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use http::Method;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{Channel, Chunk, Error, Receiver, Sender, http1};
use crate::proxy::budget::Budget;

/// A message that was read to its end.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Message {
    /// The method of a request, or the status of a response.
    pub start: String,
    pub body: Vec<u8>,
    /// The whole message as the proxy sends it on.
    pub written: Vec<u8>,
}

/// Never waits.
struct Script {
    input: io::Cursor<Vec<u8>>,
    read_bytes: usize,
    output: Arc<Mutex<Vec<u8>>>,
}

impl AsyncRead for Script {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let space = buffer.initialize_unfilled_to(self.read_bytes.min(buffer.remaining()));
        Poll::Ready(io::Read::read(&mut self.input, space).map(|count| buffer.advance(count)))
    }
}

impl AsyncWrite for Script {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.output.lock().extend_from_slice(data);
        Poll::Ready(Ok(data.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Reads a message's head and writes it again.
type CopyHead = fn(&mut http1::Reader, &mut http1::Writer) -> Option<String>;

fn replay(input: &[u8], read_bytes: usize, copy_head: CopyHead) -> Vec<Message> {
    let output = Arc::<Mutex<Vec<u8>>>::default();
    let script = Script {
        input: io::Cursor::new(input.to_vec()),
        read_bytes,
        output: Arc::clone(&output),
    };
    let Channel {
        receiver: Receiver::Http1(mut reader),
        sender: Sender::Http1(mut writer),
    } = http1::channel(Box::new(script), &Arc::new(Budget::new(64 << 20, 2)))
    else {
        return Vec::new();
    };

    let mut messages = Vec::new();
    while let Some(start) = copy_head(&mut reader, &mut writer) {
        let copy_body = async {
            let mut body = Vec::new();
            while let Chunk::Data(data) = reader.next().await? {
                body.extend_from_slice(data);
            }
            writer.data(&body).await?;
            writer.end(None).await?;
            Ok::<_, Error>(body)
        };
        let Some(Ok(body)) = copy_body.now_or_never() else {
            break;
        };
        let written = std::mem::take(&mut *output.lock());
        messages.push(Message {
            start,
            body,
            written,
        });
        if !reader.finish() {
            break;
        }
    }
    messages
}

/// The requests of a client's connection, which delivers `read_bytes` at a time, up to the first that is refused.
pub fn requests(input: &[u8], read_bytes: usize) -> Vec<Message> {
    replay(input, read_bytes, |reader, writer| {
        let mut request = reader.request().now_or_never()?.ok()?;
        request.headers.strip(|_| false);
        writer.request(&request);
        Some(request.method.to_string())
    })
}

/// Likewise, an endpoint's responses to GET.
pub fn responses(input: &[u8], read_bytes: usize) -> Vec<Message> {
    replay(input, read_bytes, |reader, writer| {
        let mut response = reader.response(&Method::GET).now_or_never()?.ok()?;
        response.headers.strip(|_| false);
        writer.response(&response, false);
        Some(response.status.as_str().to_owned())
    })
}
