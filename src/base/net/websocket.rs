//! The server side of WebSocket on `tokio-tungstenite`: the handshake, our limits, and messages seen as a byte stream.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::{FutureExt as _, SinkExt as _, StreamExt as _};
use http::header::{
    CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, UPGRADE,
};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::error::ProtocolError;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};

use crate::io::{Body, empty};

/// Max size of a frame from a client.
const MAX_FRAME: usize = 1 << 20;
/// Max size of a fragmented message from a client; it is reassembled in memory.
const MAX_MESSAGE: usize = 8 << 20;
const READ_BUFFER: usize = 16 * 1024;
/// tungstenite queues pongs without limit, so after this many pings we read on only once they are written.
const MAX_QUEUED_PONGS: usize = 128;

/// The server's end of an upgraded connection.
pub(crate) fn open<T: AsyncRead + AsyncWrite + Unpin>(stream: T) -> WebSocketStream<T> {
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER)
        .write_buffer_size(0)
        .max_frame_size(Some(MAX_FRAME))
        .max_message_size(Some(MAX_MESSAGE));
    WebSocketStream::from_raw_socket(stream, Role::Server, Some(config))
        .now_or_never()
        .expect("without a handshake there is nothing to wait for")
}

/// What a read from the client yielded.
pub(crate) enum Received {
    Data(Bytes),
    /// tungstenite has queued the pong.
    Ping,
    Pong,
    /// The client closed the connection; tungstenite has queued the reply, if one is due.
    Closed,
    /// The client broke the protocol or a limit: close with this code.
    Violation(CloseCode),
}

impl Received {
    pub(crate) fn classify(next: Option<Result<Message, Error>>) -> io::Result<Self> {
        let error = match next {
            None | Some(Ok(Message::Close(_))) => return Ok(Self::Closed),
            Some(Ok(Message::Ping(_))) => return Ok(Self::Ping),
            Some(Ok(Message::Pong(_))) => return Ok(Self::Pong),
            Some(Ok(message)) => return Ok(Self::Data(message.into_data())),
            Some(Err(error)) => error,
        };
        let code = match error {
            Error::Protocol(ProtocolError::ResetWithoutClosingHandshake) => {
                return Ok(Self::Closed);
            }
            Error::Protocol(_) => CloseCode::Protocol,
            Error::Capacity(_) => CloseCode::Size,
            Error::Utf8(_) => CloseCode::Invalid,
            other => return Err(io_error(other)),
        };
        tracing::debug!(%error, "WebSocket protocol violation");
        Ok(Self::Violation(code))
    }
}

pub(crate) fn close_message(code: CloseCode) -> Message {
    Message::Close(Some(CloseFrame {
        code,
        reason: "".into(),
    }))
}

/// Errors other than I/O errors mean that the connection is closed or closing.
pub(crate) fn io_error(error: Error) -> io::Error {
    match error {
        Error::Io(error) => error,
        other => io::Error::new(io::ErrorKind::BrokenPipe, other),
    }
}

/// Whether the request asks for an upgrade to WebSocket.
pub fn is_websocket(headers: &HeaderMap) -> bool {
    headers
        .get(UPGRADE)
        .and_then(|value| value.to_str().ok())
        .is_some_and(|value| value.eq_ignore_ascii_case("websocket"))
}

/// The subprotocols that the client offers, in its order.
pub fn offered_protocols(headers: &HeaderMap) -> Vec<String> {
    headers
        .get_all(SEC_WEBSOCKET_PROTOCOL)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(|name| name.trim().to_owned())
        .filter(|name| !name.is_empty())
        .collect()
}

/// The response that accepts the upgrade; `None` if the request has no key.
pub fn accept(headers: &HeaderMap, protocol: Option<&str>) -> Option<Response<Body>> {
    let proof = derive_accept_key(headers.get(SEC_WEBSOCKET_KEY)?.as_bytes());
    let mut response = Response::new(empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let fields = response.headers_mut();
    fields.insert(UPGRADE, HeaderValue::from_static("websocket"));
    fields.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    let proof = HeaderValue::from_str(&proof).ok()?;
    fields.insert(SEC_WEBSOCKET_ACCEPT, proof);
    if let Some(protocol) = protocol {
        let value = HeaderValue::from_str(protocol).ok()?;
        fields.insert(SEC_WEBSOCKET_PROTOCOL, value);
    }
    Some(response)
}

/// The server's end of a WebSocket as a byte stream: reads return the content of messages, and each write becomes one
/// message. One task must drive both directions.
pub struct ByteTunnel<T> {
    socket: WebSocketStream<T>,
    /// The unread rest of the last message.
    unread: Bytes,
    queued_pongs: usize,
    read_closed: bool,
    write_closed: bool,
    kind: Data,
}

impl<T: AsyncRead + AsyncWrite + Unpin> ByteTunnel<T> {
    pub fn new(inner: T) -> Self {
        Self {
            socket: open(inner),
            unread: Bytes::new(),
            queued_pongs: 0,
            read_closed: false,
            write_closed: false,
            kind: Data::Binary,
        }
    }

    /// Writes text messages instead of binary ones.
    #[must_use]
    pub fn of_text(mut self) -> Self {
        self.kind = Data::Text;
        self
    }

    /// Queues a close frame, once.
    fn queue_close(&mut self, code: CloseCode) -> io::Result<()> {
        if std::mem::replace(&mut self.write_closed, true) {
            return Ok(());
        }
        self.socket
            .start_send_unpin(close_message(code))
            .map_err(io_error)
    }

    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.poll_flush_unpin(cx).map_err(io_error)
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncRead for ByteTunnel<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.unread.is_empty() && !self.read_closed {
            if self.queued_pongs >= MAX_QUEUED_PONGS {
                ready!(self.poll_drain(cx))?;
                self.queued_pongs = 0;
            }
            match Received::classify(ready!(self.socket.poll_next_unpin(cx)))? {
                Received::Data(content) => self.unread = content,
                Received::Ping => self.queued_pongs += 1,
                Received::Pong => {}
                Received::Closed => {
                    (self.read_closed, self.write_closed) = (true, true);
                    // Best effort: a client that does not read must not delay the end of the stream.
                    let _ = self.poll_drain(cx);
                }
                Received::Violation(code) => {
                    self.read_closed = true;
                    self.queue_close(code)?;
                }
            }
        }
        let count = self.unread.len().min(buf.remaining());
        buf.put_slice(&self.unread.split_to(count));
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ByteTunnel<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.socket.poll_ready_unpin(cx)).map_err(io_error)?;
        // A raw frame, because `Message::Text` would refuse a log line that is not UTF-8.
        let frame = Frame::message(Bytes::copy_from_slice(buf), OpCode::Data(self.kind), true);
        let sent = self.socket.start_send_unpin(Message::Frame(frame));
        Poll::Ready(sent.map(|()| buf.len()).map_err(io_error))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_drain(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.queue_close(CloseCode::Normal)?;
        ready!(self.poll_drain(cx))?;
        Pin::new(self.socket.get_mut()).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    const BINARY: u8 = 2;
    const CLOSE: u8 = 8;
    const PING: u8 = 9;

    fn masked(opcode: u8, content: &[u8]) -> Vec<u8> {
        let mask = [1, 2, 3, 4];
        let mut frame = vec![0x80 | opcode, 0x80 | content.len() as u8];
        frame.extend_from_slice(&mask);
        frame.extend(content.iter().zip(mask.iter().cycle()).map(|(a, b)| a ^ b));
        frame
    }

    #[tokio::test]
    async fn frames_become_bytes() {
        let (mut client, server) = duplex(4096);
        let mut tunnel = ByteTunnel::new(server);
        client.write_all(&masked(BINARY, b"hello ")).await.unwrap();
        client.write_all(&masked(PING, b"p")).await.unwrap();
        client.write_all(&masked(BINARY, b"")).await.unwrap();
        client.write_all(&masked(BINARY, b"world")).await.unwrap();
        let mut text = [0; 11];
        tunnel.read_exact(&mut text).await.unwrap();
        assert_eq!(&text, b"hello world");
        tunnel.write_all(b"answer").await.unwrap();
        tunnel.shutdown().await.unwrap();
        drop(tunnel);
        let mut answer = Vec::new();
        client.read_to_end(&mut answer).await.unwrap();
        assert_eq!(answer[..3], [0x8a, 1, b'p']);
        assert_eq!(answer[3..11], *b"\x82\x06answer");
        assert_eq!(answer[11..], [0x88, 2, 3, 232]);
    }

    #[tokio::test]
    async fn pings_are_answered_while_nothing_is_written() {
        let (mut client, server) = duplex(4096);
        let mut tunnel = ByteTunnel::new(server);
        client.write_all(&masked(PING, b"p")).await.unwrap();
        client.write_all(&masked(BINARY, b"x")).await.unwrap();
        assert_eq!(tunnel.read_u8().await.unwrap(), b'x');
        let mut answer = [0; 3];
        let answered = client.read_exact(&mut answer);
        let in_time = std::time::Duration::from_secs(5);
        tokio::time::timeout(in_time, answered)
            .await
            .unwrap()
            .unwrap();
        assert_eq!(answer, [0x8a, 1, b'p']);
    }

    #[tokio::test(start_paused = true)]
    async fn unread_pongs_apply_backpressure() {
        // The client sends pings and reads nothing.
        let (mut client, server) = duplex(1024);
        let mut tunnel = ByteTunnel::new(server);
        let ping = masked(PING, &[0; 125]);
        let mut sent = 0;
        let flood = async {
            while sent < 10_000 {
                client.write_all(&ping).await.unwrap();
                sent += 1;
            }
        };
        let both = async { tokio::join!(flood, tunnel.read_u8()) };
        tokio::time::timeout(std::time::Duration::from_secs(5), both)
            .await
            .unwrap_err();
        assert!(
            (MAX_QUEUED_PONGS..3 * MAX_QUEUED_PONGS).contains(&sent),
            "{sent}"
        );
    }

    #[tokio::test]
    async fn frames_and_messages_have_size_limits() {
        let frame = |first: u8, size: usize| {
            let mut frame = vec![first, 0xff];
            frame.extend((size as u64).to_be_bytes());
            frame.resize(frame.len() + 4 + size, 0);
            frame
        };
        let message = |tail: usize| {
            let middle = frame(0x00, MAX_FRAME).repeat(MAX_MESSAGE / MAX_FRAME - 1);
            [frame(0x02, MAX_FRAME), middle, frame(0x80, tail)].concat()
        };
        let too_big = &b"\x88\x02\x03\xf1"[..];
        for (sent, length, reply) in [
            (message(0), MAX_MESSAGE, &b""[..]),
            (message(1), 0, too_big),
            (frame(0x82, MAX_FRAME + 1), 0, too_big),
        ] {
            let (mut read, mut written) = (Vec::new(), Vec::new());
            let mut tunnel = ByteTunnel::new(tokio::io::join(&sent[..], &mut written));
            tunnel.read_to_end(&mut read).await.unwrap();
            drop(tunnel);
            assert_eq!((read.len(), &written[..]), (length, reply));
        }
    }

    /// The bytes that the tunnel read from the client's frames, and the replies that it sent on its own.
    async fn conversation(said: &[u8]) -> (Vec<u8>, Vec<u8>) {
        let (mut client, server) = duplex(4096);
        client.write_all(said).await.unwrap();
        let mut tunnel = ByteTunnel::new(server);
        let mut heard = Vec::new();
        let reading = tunnel.read_to_end(&mut heard);
        let in_time = std::time::Duration::from_secs(5);
        tokio::time::timeout(in_time, reading)
            .await
            .unwrap()
            .unwrap();
        assert!(
            tunnel.write_all(b"late").await.is_err(),
            "after the goodbye"
        );
        tunnel.shutdown().await.unwrap();
        drop(tunnel);
        let mut answer = Vec::new();
        client.read_to_end(&mut answer).await.unwrap();
        (heard, answer)
    }

    fn with_first(first: u8, content: &[u8]) -> Vec<u8> {
        let mut frame = masked(0, content);
        frame[0] = first;
        frame
    }

    #[tokio::test]
    async fn who_breaks_the_rules_is_told_so() {
        let long = [&[0x89, 0xfe, 0, 126][..], &[0; 130]].concat();
        let huge = [0x82, 0xff, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0].to_vec();
        let rows = [
            ("no mask", vec![0x82, 1, 0], 1002),
            ("RSV1", with_first(0xc2, b"x"), 1002),
            ("RSV2", with_first(0xa2, b"x"), 1002),
            ("RSV3", with_first(0x92, b"x"), 1002),
            ("RSV of a ping", with_first(0xc9, b""), 1002),
            ("data of no known kind", with_first(0x83, b"x"), 1002),
            ("control of no known kind", with_first(0x8b, b"x"), 1002),
            ("a ping in parts", with_first(0x09, b"x"), 1002),
            ("a close in parts", with_first(0x08, b""), 1002),
            ("a long ping", long, 1002),
            ("a part without a beginning", with_first(0x80, b"x"), 1002),
            (
                "a beginning within a message",
                [with_first(0x02, b""), with_first(0x82, b"x")].concat(),
                1002,
            ),
            ("half a code", masked(CLOSE, &[3]), 1002),
            ("a code none may send", masked(CLOSE, &[3, 237]), 1002),
            ("text that is not UTF-8", with_first(0x81, b"\xff"), 1007),
            ("huge", huge, 1009),
        ];
        for (what, said, code) in rows {
            let said = [masked(BINARY, b"before"), said, masked(BINARY, b"after")].concat();
            let (heard, answer) = conversation(&said).await;
            assert_eq!(heard, b"before", "{what}");
            let [high, low] = u16::to_be_bytes(code);
            assert_eq!(
                (answer[0], answer[2], answer[3]),
                (0x88, high, low),
                "{what}"
            );
        }
    }

    #[tokio::test]
    async fn a_close_is_echoed_and_complete_messages_before_it_are_read() {
        for close in [&b""[..], &[3, 233]] {
            let parts = [
                with_first(0x02, b"who"),
                with_first(0x80, b"le"),
                with_first(0x02, b"half"),
            ];
            let (heard, answer) =
                conversation(&[parts.concat(), masked(CLOSE, close)].concat()).await;
            assert_eq!(heard, b"whole");
            assert_eq!(answer, [&[0x88, close.len() as u8][..], close].concat());
        }
    }

    #[tokio::test]
    async fn a_connection_cut_within_a_frame_is_the_end_of_the_stream() {
        let sent = [&masked(BINARY, b"whole")[..], &masked(BINARY, b"half")[..8]].concat();
        let mut tunnel = ByteTunnel::new(tokio::io::join(&sent[..], tokio::io::sink()));
        let mut heard = Vec::new();
        tunnel.read_to_end(&mut heard).await.unwrap();
        assert_eq!(heard, b"whole");
    }

    #[test]
    fn accept_key_of_the_standard() {
        let mut headers = HeaderMap::new();
        let key = HeaderValue::from_static("dGhlIHNhbXBsZSBub25jZQ==");
        headers.insert(SEC_WEBSOCKET_KEY, key);
        let response = accept(&headers, None).unwrap();
        let proof = &response.headers()[SEC_WEBSOCKET_ACCEPT];
        assert_eq!(proof, "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }
}
