//! Multiplexes streams over one WebSocket: each message begins with its channel number. In `v5.channel.k8s.io`, a
//! message on channel 255 closes the channel in its next byte.

use std::io;

use bytes::{Buf as _, Bytes};
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt as _, StreamExt as _};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message as RawMessage;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;

use crate::relay::{CLOSE_TIMEOUT, DRAIN_TIMEOUT, finish};
use crate::websocket::{self, Received, close_message, io_error};

/// The WebSocket subprotocol name.
pub const PROTOCOL: &str = "v5.channel.k8s.io";
/// The channel that signals the close of another channel.
const END: u8 = 255;

/// A message from the client.
#[derive(Debug, PartialEq, Eq)]
pub enum Message {
    Data {
        channel: u8,
        content: Bytes,
    },
    End {
        channel: u8,
    },
    /// The pong is queued. Call [`Writer::flush`] before reading on, or pongs pile up for a client that does not read.
    Ping,
}

/// Both directions of an upgraded connection, for use by one task.
pub fn split<T: AsyncRead + AsyncWrite + Unpin>(stream: T) -> (Reader<T>, Writer<T>) {
    let (sink, stream) = websocket::open(stream).split();
    (
        Reader {
            stream,
            violation: None,
        },
        Writer(sink),
    )
}

pub struct Reader<T> {
    stream: SplitStream<WebSocketStream<T>>,
    violation: Option<CloseCode>,
}

impl<T: AsyncRead + AsyncWrite + Unpin> Reader<T> {
    /// `None` once the client has closed the connection or broken the protocol. Cancel safe.
    pub async fn next(&mut self) -> io::Result<Option<Message>> {
        loop {
            let mut content = match Received::classify(self.stream.next().await)? {
                Received::Data(content) => content,
                Received::Ping => return Ok(Some(Message::Ping)),
                Received::Pong => continue,
                Received::Closed => return Ok(None),
                Received::Violation(code) => {
                    self.violation = Some(code);
                    return Ok(None);
                }
            };
            match content[..] {
                [] | [_] => {}
                [END, channel, ..] => return Ok(Some(Message::End { channel })),
                [channel, ..] => {
                    content.advance(1);
                    return Ok(Some(Message::Data { channel, content }));
                }
            }
        }
    }
}

pub struct Writer<T>(SplitSink<WebSocketStream<T>, RawMessage>);

impl<T: AsyncRead + AsyncWrite + Unpin> Writer<T> {
    pub async fn data(&mut self, channel: u8, content: &[u8]) -> io::Result<()> {
        let message = RawMessage::binary([&[channel][..], content].concat());
        self.0.send(message).await.map_err(io_error)
    }

    pub async fn ping(&mut self) -> io::Result<()> {
        self.0
            .send(RawMessage::Ping(Bytes::new()))
            .await
            .map_err(io_error)
    }

    pub async fn flush(&mut self) -> io::Result<()> {
        self.0.flush().await.map_err(io_error)
    }

    /// Sends the close frame, or the reply to the client's, and closes the connection. `complete` is false if the
    /// server failed.
    pub async fn close(self, reader: Reader<T>, complete: bool) {
        let Ok(mut socket) = self.0.reunite(reader.stream) else {
            return;
        };
        // After a complete session the client may take its time to read the rest of the output.
        let (own, limit) = if complete {
            (CloseCode::Normal, DRAIN_TIMEOUT)
        } else {
            (CloseCode::Error, CLOSE_TIMEOUT)
        };
        let close = async {
            // Refused if the client closed first; the flush then writes the queued reply.
            let _ = socket
                .feed(close_message(reader.violation.unwrap_or(own)))
                .await;
            socket.flush().await
        };
        if matches!(tokio::time::timeout(limit, close).await, Ok(Ok(()))) {
            let (from, to) = tokio::io::split(socket.into_inner());
            finish(to, from, limit).await;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn frame(first: u8, content: &[u8]) -> Vec<u8> {
        let mask = [9, 8, 7, 6];
        let mut frame = vec![first, 0x80 | content.len() as u8];
        frame.extend_from_slice(&mask);
        frame.extend(content.iter().zip(mask.iter().cycle()).map(|(a, b)| a ^ b));
        frame
    }

    /// The messages in `frames`, and the bytes that the server sent back.
    async fn read(frames: &[Vec<u8>]) -> (Vec<Message>, Vec<u8>) {
        let (sent, mut reply, mut messages) = (frames.concat(), Vec::new(), Vec::new());
        let (mut reader, writer) = split(tokio::io::join(&sent[..], &mut reply));
        while let Some(message) = reader.next().await.unwrap() {
            messages.push(message);
        }
        writer.close(reader, false).await;
        (messages, reply)
    }

    #[tokio::test]
    async fn fragmented_messages_keep_their_channel() {
        let (messages, reply) = read(&[
            frame(0x82, b"\0one"),
            frame(0x02, b"\0tw"),
            frame(0x89, b"p"),
            frame(0x80, b"o"),
            frame(0x81, b"\x04{}"),
            frame(0x82, b""),
            frame(0x82, b"\xff\0"),
            frame(0x88, b"\x03\xe9"),
        ])
        .await;
        let data = |channel, content: &'static str| Message::Data {
            channel,
            content: content.into(),
        };
        let expected = [
            data(0, "one"),
            Message::Ping,
            data(0, "two"),
            data(4, "{}"),
            Message::End { channel: 0 },
        ];
        assert_eq!(messages, expected);
        assert_eq!(reply, b"\x8a\x01p\x88\x02\x03\xe9");
    }

    #[tokio::test]
    async fn a_protocol_violation_closes_with_1002() {
        for sent in [
            vec![frame(0x80, b"no beginning")],
            vec![frame(0x02, b"\0a"), frame(0x82, b"\0b")],
            vec![frame(0x83, b"\0reserved")],
            vec![vec![0x82, 2, 0, b'x']],
            vec![frame(0xc2, b"\0reserved bit")],
            vec![frame(0x09, b"a fragmented ping")],
            vec![frame(0x88, b"1")],
        ] {
            assert_eq!(
                read(&sent).await,
                (vec![], b"\x88\x02\x03\xea".to_vec()),
                "{sent:?}"
            );
        }
    }

    #[tokio::test]
    async fn the_close_code_says_whether_the_session_completed() {
        for (complete, expected) in [
            (true, b"\x82\x04\x01out\x88\x02\x03\xe8"),
            (false, b"\x82\x04\x01out\x88\x02\x03\xf3"),
        ] {
            let mut written = Vec::new();
            let (reader, mut writer) = split(tokio::io::join(tokio::io::empty(), &mut written));
            writer.data(1, b"out").await.unwrap();
            writer.close(reader, complete).await;
            assert_eq!(written, expected);
        }
    }
}
