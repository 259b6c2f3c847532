//! The server's side of an exec's SPDY connection: it accepts the client's streams, reads its input and writes the output.

use std::collections::BTreeMap;
use std::io;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use sampan_cri::spdy_headers::HeaderDecoder;
use sampan_net::spdy;
use tokio::io::{
    AsyncReadExt as _, AsyncWriteExt as _, BufReader, DuplexStream, ReadHalf, WriteHalf, split,
};
use tokio::sync::Mutex;

/// Bounds memory use. Clients send at most 32 KiB.
const MAX_FRAME_BYTES: usize = 1 << 20;
// The first word of a control frame: its flag, the version and the type.
const CONTROL: u32 = 0x8000_0000;
const SYN_STREAM: u32 = 0x8003_0001;
const SYN_REPLY: u32 = 0x8003_0002;
const RST_STREAM: u32 = 0x8003_0003;
const PING: u32 = 0x8003_0006;
const FLAG_FIN: u32 = 1 << 24;
/// Where the header block of a `SYN_STREAM` begins.
const HEADERS_OFFSET: usize = 10;
/// A zlib header without a preset dictionary.
const ZLIB_HEADER: [u8; 2] = [0x78, 0x01];
/// A stored deflate block with zero headers, and an empty one that makes the inflater flush.
const NO_HEADERS: [u8; 14] = [0, 4, 0, 0xfb, 0xff, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff];

/// What a client says.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Event {
    Opened { stream: u32, name: String },
    Data { stream: u32, content: Bytes },
    Ended { stream: u32 },
}

pub(super) struct Reader {
    inner: BufReader<ReadHalf<DuplexStream>>,
    headers: HeaderDecoder,
    /// The stream whose last data was the previous event.
    ended: Option<u32>,
}

/// Shared by all streams.
pub(super) struct Writer(Mutex<WriteHalf<DuplexStream>>);

pub(super) fn connect(connection: DuplexStream) -> (Reader, Writer) {
    let (from, to) = split(connection);
    let reader = Reader {
        inner: BufReader::new(from),
        headers: HeaderDecoder::default(),
        ended: None,
    };
    (reader, Writer(Mutex::new(to)))
}

impl Reader {
    /// Accepts one stream of each name, and returns their IDs. A client sends data only after it has opened them all.
    pub(super) async fn accept(
        &mut self,
        writer: &Writer,
        names: &[&str],
    ) -> io::Result<BTreeMap<String, u32>> {
        let mut streams = BTreeMap::new();
        while streams.len() < names.len() {
            match self.next(writer).await? {
                Event::Opened { stream, name } if names.contains(&name.as_str()) => {
                    let is_first = streams.is_empty();
                    writer.reply(stream, is_first).await?;
                    streams.insert(name, stream);
                }
                // A client half-closes the streams that it only reads.
                Event::Ended { stream } if streams.get("stdin") != Some(&stream) => {}
                _ => return Err(io::Error::other("the client has not opened its streams")),
            }
        }
        Ok(streams)
    }

    /// Answers pings until there is an event. Fails when the client has disconnected.
    pub(super) async fn next(&mut self, writer: &Writer) -> io::Result<Event> {
        loop {
            if let Some(stream) = self.ended.take() {
                return Ok(Event::Ended { stream });
            }
            let kind = self.inner.read_u32().await?;
            let flags_and_length = self.inner.read_u32().await?;
            let length = (flags_and_length % FLAG_FIN) as usize;
            if length > MAX_FRAME_BYTES {
                return Err(io::Error::other("a SPDY frame is too large"));
            }
            let mut content = vec![0; length];
            self.inner.read_exact(&mut content).await?;

            if kind & CONTROL == 0 {
                self.ended = (flags_and_length & FLAG_FIN != 0).then_some(kind);
                if content.is_empty() {
                    continue;
                }
                return Ok(Event::Data {
                    stream: kind,
                    content: content.into(),
                });
            }
            // Each control frame that matters here begins with the ID of a stream or a ping.
            let Some(id) = content.get(..4).map(|mut id| id.get_u32()) else {
                continue;
            };
            match kind {
                SYN_STREAM => {
                    let block = content.get(HEADERS_OFFSET..).unwrap_or_default();
                    let name = self.headers.find(block, "streamtype")?.unwrap_or_default();
                    return Ok(Event::Opened { stream: id, name });
                }
                RST_STREAM => return Ok(Event::Ended { stream: id }),
                // An even ID answers a ping of the relay. Input must not wait for a client that reads its output late.
                PING if id % 2 == 1 => {
                    if let Ok(mut to) = writer.0.try_lock() {
                        to.write_all(&control_frame(PING, id, &[])).await?;
                    }
                }
                _ => {}
            }
        }
    }
}

impl Writer {
    async fn reply(&self, stream: u32, is_first: bool) -> io::Result<()> {
        let start: &[u8] = if is_first { &ZLIB_HEADER } else { &[] };
        let frame = control_frame(SYN_REPLY, stream, &[start, &NO_HEADERS[..]].concat());
        self.0.lock().await.write_all(&frame).await
    }

    pub(super) async fn data(&self, stream: u32, content: &[u8]) -> io::Result<()> {
        let mut frames = BytesMut::new();
        spdy::data(&mut frames, stream, content);
        self.0.lock().await.write_all(&frames).await
    }

    /// Half-closes a stream.
    pub(super) async fn end(&self, stream: u32) -> io::Result<()> {
        let mut frame = BytesMut::new();
        spdy::end(&mut frame, stream);
        self.0.lock().await.write_all(&frame).await
    }
}

fn control_frame(kind: u32, id: u32, rest: &[u8]) -> BytesMut {
    let mut frame = BytesMut::new();
    frame.put_u32(kind);
    frame.put_u32(4 + rest.len() as u32);
    frame.put_u32(id);
    frame.put_slice(rest);
    frame
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn streams_are_found_by_name_and_input_ends() {
        let (mut client, server) = tokio::io::duplex(4096);
        let (mut encoder, mut frames) = (spdy::Encoder::default(), BytesMut::new());
        let error = encoder.open(&mut frames, &[("streamtype", "error")]);
        spdy::end(&mut frames, error);
        let stdin = encoder.open(&mut frames, &[("streamtype", "stdin")]);
        frames.extend(control_frame(PING, 1, &[]));
        spdy::data(&mut frames, stdin, b"typed");
        spdy::end(&mut frames, stdin);
        frames.extend([0, 0, 0, 3, 0, 0xff, 0xff, 0xff]);
        client.write_all(&frames).await.unwrap();

        let (mut reader, writer) = connect(server);
        let streams = reader.accept(&writer, &["stdin", "error"]).await.unwrap();
        assert_eq!((streams["error"], streams["stdin"]), (error, stdin));
        let typed = Event::Data {
            stream: stdin,
            content: "typed".into(),
        };
        assert_eq!(reader.next(&writer).await.unwrap(), typed);
        let ended = Event::Ended { stream: stdin };
        assert_eq!(reader.next(&writer).await.unwrap(), ended);
        assert!(reader.next(&writer).await.is_err(), "a frame of 16 MiB");

        let mut client = spdy::Reader::new(client);
        for stream in [error, stdin] {
            let reply = client.next().await.unwrap();
            assert_eq!(reply, Some(spdy::Frame::Opened { stream }));
        }
        let pong = client.next().await.unwrap();
        assert!(matches!(pong, Some(spdy::Frame::Ping { .. })));
    }
}
