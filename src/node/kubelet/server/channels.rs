//! Exec and attach over WebSocket channels, translated to SPDY streams for the runtime: no runtime
//! speaks `v5.channel.k8s.io`, and `v4.channel.k8s.io` should behave the same way.
//!
//! One future handles the upstream direction (stdin and terminal sizes), one the downstream (output
//! and the final status). They are independent, so output flows even if the command reads no input.

use super::stream::{Backend, Streams};
use super::{HandlerResult, HttpError};
use bytes::BytesMut;
use http::header::{self, HeaderName};
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use sampan_net::relay::{CLIENT_PING_INTERVAL, CLOSE_TIMEOUT, finish};
use sampan_net::{channels, empty, spdy, websocket};
use sampan_util::task;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf, split};
use tokio::sync::Mutex;

/// Like v5, but without closing of single channels.
const OLDER_PROTOCOL: &str = "v4.channel.k8s.io";
/// The protocol requested from the runtime.
pub(super) const RUNTIME_PROTOCOL: &str = "v4.channel.k8s.io";
const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const STATUS: u8 = 3;
const RESIZE: u8 = 4;

/// How long to wait for the runtime to acknowledge streams after the client has disconnected.
const STREAM_REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// The best supported WebSocket subprotocol that the client offers, if any.
pub(super) fn negotiate_protocol(headers: &HeaderMap) -> Option<&'static str> {
    if !websocket::is_websocket(headers) {
        return None;
    }
    let offered = websocket::offered_protocols(headers);
    let mut known = [channels::PROTOCOL, OLDER_PROTOCOL].into_iter();
    known.find(|known| offered.iter().any(|name| name == known))
}

/// The channels of a session with their SPDY stream types, in the order in which they are opened.
pub(super) fn roles(streams: Streams) -> impl Iterator<Item = (u8, &'static str)> {
    let roles = [
        (true, STATUS, "error"),
        (streams.stdin, STDIN, "stdin"),
        (streams.stdout, STDOUT, "stdout"),
        (streams.stderr, STDERR, "stderr"),
        (streams.tty, RESIZE, "resize"),
    ];
    let wanted = roles.into_iter().filter(|(wanted, ..)| *wanted);
    wanted.map(|(_, channel, name)| (channel, name))
}

/// The response to a client's WebSocket handshake.
pub(super) fn accept(headers: &HeaderMap, protocol: &'static str) -> HandlerResult {
    websocket::accept(headers, Some(protocol)).ok_or_else(|| {
        let problem = "the WebSocket handshake has no key";
        HttpError::new(StatusCode::BAD_REQUEST, problem)
    })
}

/// Opens the streams at the runtime and connects the client's channels to them.
pub(super) async fn serve(
    backend: &Backend,
    mut request: Request<axum::body::Body>,
    address: Uri,
    streams: Streams,
    protocol: &'static str,
) -> HandlerResult {
    let accepted = accept(request.headers(), protocol)?;
    let mut onward = Request::new(empty());
    *onward.method_mut() = Method::POST;
    *onward.uri_mut() = address;
    let headers = onward.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static("SPDY/3.1"));
    headers.insert(
        HeaderName::from_static("x-stream-protocol-version"),
        HeaderValue::from_static(RUNTIME_PROTOCOL),
    );
    let mut answer = backend.send(onward).await?;
    if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
        let problem = format!(
            "the container runtime refused the stream upgrade: {}",
            answer.status()
        );
        return Err(HttpError::new(StatusCode::BAD_GATEWAY, problem));
    }
    task::spawn_contained("channels", async move {
        let client = hyper::upgrade::on(&mut request);
        let runtime = hyper::upgrade::on(&mut answer);
        let result = match futures_util::future::try_join(client, runtime).await {
            Ok((client, runtime)) => {
                translate(
                    TokioIo::new(client),
                    TokioIo::new(runtime),
                    streams,
                    protocol,
                )
                .await
            }
            Err(error) => Err(io::Error::other(error)),
        };
        if let Err(error) = result {
            tracing::debug!(%error, "streaming session failed");
        }
    });
    Ok(accepted)
}

/// The channel on which clients of the older protocol expect an empty message when the session begins.
fn greeting_channel(streams: Streams) -> u8 {
    let outputs = [(streams.stdout, STDOUT), (streams.stderr, STDERR)];
    let first = outputs.into_iter().find(|(wanted, _)| *wanted);
    first.map_or(STATUS, |(_, channel)| channel)
}

/// Relays both directions until the command exits or the client disconnects.
pub(super) async fn translate<C, R>(
    client: C,
    runtime: R,
    streams: Streams,
    protocol: &str,
) -> io::Result<()>
where
    C: AsyncRead + AsyncWrite + Unpin,
    R: AsyncRead + AsyncWrite,
{
    let (mut client, mut to_client) = channels::split(client);
    if protocol == OLDER_PROTOCOL {
        // Even if the client is gone, the runtime must get its streams and see them closed.
        to_client.data(greeting_channel(streams), &[]).await.ok();
    }
    let (from_runtime, mut to_runtime) = split(runtime);
    let mut encoder = spdy::Encoder::default();
    let mut output = BytesMut::new();
    let opened: Vec<(u8, u32)> = roles(streams)
        .map(|(channel, name)| {
            let headers = [("streamtype", name)];
            (channel, encoder.open(&mut output, &headers))
        })
        .collect();
    to_runtime.write_all(&output).await?;
    to_runtime.flush().await?;
    let ends = SessionWriters {
        opened,
        to_client: Mutex::new(to_client),
        to_runtime: Mutex::new(to_runtime),
    };
    let mut runtime = FromRuntime {
        reader: spdy::Reader::new(from_runtime),
        answered: 0,
    };
    let ended = tokio::select! {
        ended = ends.up(&mut client) => SessionEnd::ByClient(ended),
        complete = ends.down(&mut runtime) => match complete {
            Ok(complete) => SessionEnd::ByRuntime { complete },
            // Writing to the client failed.
            Err(error) => SessionEnd::ByClient(Err(error)),
        },
    };
    let streams = ends.opened.len();
    let (to_client, to_runtime) = (ends.to_client.into_inner(), ends.to_runtime.into_inner());
    let runtime_rest = async {
        if matches!(ended, SessionEnd::ByClient(_)) {
            runtime.wait_replies(streams).await;
            finish(to_runtime, runtime.reader.into_inner(), CLOSE_TIMEOUT).await;
        }
    };
    let client_rest = to_client.close(
        client,
        matches!(ended, SessionEnd::ByRuntime { complete: true }),
    );
    tokio::join!(runtime_rest, client_rest);
    match ended {
        SessionEnd::ByClient(result) => result,
        SessionEnd::ByRuntime { .. } => Ok(()),
    }
}

/// Which side ended a session.
enum SessionEnd {
    /// The client closed the connection, is gone, or broke the protocol.
    ByClient(io::Result<()>),
    /// The runtime has finished; `complete` if it sent the command's status.
    ByRuntime { complete: bool },
}

/// Reads the runtime's frames and counts the streams that it has acknowledged.
struct FromRuntime<R> {
    reader: spdy::Reader<ReadHalf<R>>,
    answered: usize,
}

impl<R: AsyncRead> FromRuntime<R> {
    async fn next(&mut self) -> io::Result<Option<spdy::Frame>> {
        let frame = self.reader.next().await?;
        let answers = |frame: &spdy::Frame| {
            matches!(
                frame,
                spdy::Frame::Opened { .. } | spdy::Frame::Reset { .. }
            )
        };
        self.answered += usize::from(frame.as_ref().is_some_and(answers));
        Ok(frame)
    }

    /// Waits for all streams to be acknowledged. A runtime that cannot send its reply blocks
    /// forever on that stream, and so does the container.
    async fn wait_replies(&mut self, streams: usize) {
        let answers = async {
            while self.answered < streams {
                if !matches!(self.next().await, Ok(Some(_))) {
                    break;
                }
            }
        };
        if tokio::time::timeout(STREAM_REPLY_TIMEOUT, answers)
            .await
            .is_err()
        {
            tracing::warn!(
                "timed out waiting for the container runtime to acknowledge a session's streams"
            );
        }
    }
}

/// What both directions write to.
struct SessionWriters<C, R> {
    /// Channels and their streams.
    opened: Vec<(u8, u32)>,
    to_client: Mutex<channels::Writer<C>>,
    to_runtime: Mutex<WriteHalf<R>>,
}

impl<C, R> SessionWriters<C, R>
where
    C: AsyncRead + AsyncWrite + Unpin,
    R: AsyncRead + AsyncWrite,
{
    /// The stream of a channel that the client may write to.
    fn input(&self, wanted: u8) -> Option<u32> {
        let inputs = self
            .opened
            .iter()
            .filter(|(c, _)| matches!(*c, STDIN | RESIZE));
        let mut inputs = inputs.filter(|(channel, _)| *channel == wanted);
        inputs.next().map(|(_, stream)| *stream)
    }

    /// The channel that carries a stream's output.
    fn output(&self, wanted: u32) -> Option<u8> {
        let mut opened = self.opened.iter().filter(|(_, stream)| *stream == wanted);
        opened.next().map(|(channel, _)| *channel)
    }

    /// Relays input until the client disconnects.
    async fn up(&self, client: &mut channels::Reader<C>) -> io::Result<()> {
        let mut output = BytesMut::new();
        while let Some(message) = client.next().await? {
            match message {
                channels::Message::Data { channel, content } => {
                    if let Some(stream) = self.input(channel) {
                        spdy::data(&mut output, stream, &content);
                    }
                }
                channels::Message::End { channel } => {
                    if let Some(stream) = self.input(channel) {
                        spdy::end(&mut output, stream);
                    }
                }
                channels::Message::Ping => self.to_client.lock().await.flush().await?,
            }
            if !output.is_empty() {
                self.write_input(&output).await?;
                output.clear();
            }
        }
        Ok(())
    }

    /// Writes to the runtime. A command may read its input late or never, and the client is not
    /// read meanwhile, so it is pinged periodically to detect a disconnect.
    async fn write_input(&self, input: &[u8]) -> io::Result<()> {
        let write = async {
            let mut to_runtime = self.to_runtime.lock().await;
            // An exited command takes no more input; its remaining output still arrives.
            if to_runtime.write_all(input).await.is_err() {
                tracing::debug!("dropping input received after the command exited");
            }
            to_runtime.flush().await.ok();
        };
        let ask = async {
            loop {
                tokio::time::sleep(CLIENT_PING_INTERVAL).await;
                // If the lock is held, output is being written, which detects a disconnect too.
                if let Ok(mut to_client) = self.to_client.try_lock() {
                    to_client.ping().await?;
                }
            }
        };
        tokio::select! {
            () = write => Ok(()),
            failed = ask => failed,
        }
    }

    /// Relays output until the runtime finishes; returns whether it sent the command's status.
    async fn down(&self, runtime: &mut FromRuntime<R>) -> io::Result<bool> {
        let mut complete = false;
        loop {
            let frame = match runtime.next().await {
                Ok(Some(frame)) => frame,
                Ok(None) => break,
                // Output received before the error still counts.
                Err(error) => {
                    tracing::debug!(%error, "the container runtime aborted a streaming session");
                    break;
                }
            };
            match frame {
                spdy::Frame::Data {
                    stream, content, ..
                } if !content.is_empty() => {
                    let Some(channel) = self.output(stream) else {
                        continue;
                    };
                    complete |= channel == STATUS;
                    self.to_client.lock().await.data(channel, &content).await?;
                }
                // Skip the pong while input is being written: that traffic proves the connection
                // alive too.
                spdy::Frame::Ping { frame } => {
                    if let Ok(mut to_runtime) = self.to_runtime.try_lock()
                        && to_runtime.write_all(&frame).await.is_ok()
                    {
                        to_runtime.flush().await.ok();
                    }
                }
                spdy::Frame::GoAway => break,
                spdy::Frame::Data { .. }
                | spdy::Frame::Opened { .. }
                | spdy::Frame::Reset { .. }
                | spdy::Frame::Other => {}
            }
        }
        Ok(complete)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tokio::io::{AsyncReadExt, DuplexStream, duplex};

    const ALL: Streams = Streams {
        stdin: true,
        stdout: true,
        stderr: true,
        tty: false,
    };

    fn masked(content: &[u8]) -> Vec<u8> {
        masked_as(0x82, content)
    }

    fn masked_as(first: u8, content: &[u8]) -> Vec<u8> {
        let mut frame = vec![first, 0x80 | content.len() as u8, 0, 0, 0, 0];
        frame.extend_from_slice(content);
        frame
    }

    fn session(streams: Streams) -> (DuplexStream, DuplexStream) {
        let (client, ours) = duplex(65_536);
        let (theirs, runtime) = duplex(65_536);
        tokio::spawn(translate(ours, theirs, streams, channels::PROTOCOL));
        (client, runtime)
    }

    async fn skip_openings(runtime: &mut spdy::Reader<ReadHalf<DuplexStream>>, count: usize) {
        for _ in 0..count {
            assert_eq!(runtime.next().await.unwrap(), Some(spdy::Frame::Other));
        }
    }

    #[test]
    fn the_newest_protocol_that_both_speak() {
        let asked = |protocols: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
            let protocols = HeaderValue::from_str(protocols).unwrap();
            headers.insert(header::SEC_WEBSOCKET_PROTOCOL, protocols);
            negotiate_protocol(&headers)
        };
        let both = "v4.channel.k8s.io, v5.channel.k8s.io";
        assert_eq!(asked(both), Some("v5.channel.k8s.io"));
        assert_eq!(asked("v4.channel.k8s.io"), Some("v4.channel.k8s.io"));
        assert_eq!(asked("v4.base64.channel.k8s.io"), None);
        assert_eq!(negotiate_protocol(&HeaderMap::new()), None);
    }

    #[tokio::test]
    async fn older_clients_are_greeted_on_their_first_output() {
        let errors = Streams {
            stdout: false,
            ..ALL
        };
        for (streams, channel) in [(ALL, STDOUT), (errors, STDERR)] {
            let (mut client, ours) = duplex(1024);
            let (theirs, _runtime) = duplex(1024);
            tokio::spawn(translate(ours, theirs, streams, OLDER_PROTOCOL));
            let mut output = [0; 3];
            client.read_exact(&mut output).await.unwrap();
            assert_eq!(output, [0x82, 1, channel]);
        }
    }

    #[test]
    fn streams_of_a_session() {
        let names = |streams| roles(streams).map(|(_, name)| name).collect::<Vec<_>>();
        assert_eq!(names(ALL), ["error", "stdin", "stdout", "stderr"]);
        let terminal = Streams {
            stderr: false,
            tty: true,
            ..ALL
        };
        assert_eq!(names(terminal), ["error", "stdin", "stdout", "resize"]);
    }

    #[tokio::test]
    async fn input_ends_and_output_goes_on_until_the_status() {
        let (mut client, runtime) = session(ALL);
        let (from, mut to) = split(runtime);
        let mut from = spdy::Reader::new(from);
        client.write_all(&masked(b"\0typed")).await.unwrap();
        client.write_all(&masked(b"\xff\0")).await.unwrap();
        // Output is nothing that a client writes to.
        client.write_all(&masked(b"\x01no")).await.unwrap();
        skip_openings(&mut from, 4).await;
        for (content, last) in [(&b"typed"[..], false), (b"", true)] {
            let Some(spdy::Frame::Data {
                stream: 3,
                content: got,
                last: ended,
            }) = from.next().await.unwrap()
            else {
                panic!("no input");
            };
            assert_eq!((&*got, ended), (content, last));
        }
        let mut output = BytesMut::new();
        spdy::data(&mut output, 5, b"out");
        spdy::data(&mut output, 7, b"err");
        spdy::data(&mut output, 1, b"{}");
        to.write_all(&output).await.unwrap();
        to.shutdown().await.unwrap();
        let mut got = Vec::new();
        client.read_to_end(&mut got).await.unwrap();
        let expected = b"\x82\x04\x01out\x82\x04\x02err\x82\x03\x03{}\x88\x02\x03\xe8";
        assert_eq!(got, expected);
    }

    #[tokio::test]
    async fn a_session_without_a_status_is_not_a_success() {
        let (mut client, runtime) = session(ALL);
        drop(runtime);
        let mut got = Vec::new();
        client.read_to_end(&mut got).await.unwrap();
        assert!(got != b"\x88\x02\x03\xe8", "{got:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_size_of_the_window_is_handed_on_and_a_client_that_leaves_ends_it() {
        let terminal = Streams {
            stderr: false,
            tty: true,
            ..ALL
        };
        let (mut client, runtime) = session(terminal);
        let (from, mut to) = split(runtime);
        let mut from = spdy::Reader::new(from);
        client
            .write_all(&masked(b"\x04{\"Width\":9}"))
            .await
            .unwrap();
        skip_openings(&mut from, 4).await;
        let Some(spdy::Frame::Data {
            stream: 7, content, ..
        }) = from.next().await.unwrap()
        else {
            panic!("no size");
        };
        assert_eq!(content, "{\"Width\":9}");
        drop(client);
        let left = tokio::time::timeout(Duration::from_secs(5), from.next()).await;
        assert!(left.is_err(), "it is not hung up on before it has answered");
        answer_streams(&mut to, 4).await;
        assert_eq!(from.next().await.unwrap(), None);
    }

    async fn answer_streams(to: &mut WriteHalf<DuplexStream>, count: u8) {
        for stream in 0..count {
            let reply = [0x80, 3, 0, 2, 0, 0, 0, 4, 0, 0, 0, 2 * stream + 1];
            to.write_all(&reply).await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_runtime_that_never_answers_is_given_up() {
        let (client, runtime) = session(ALL);
        drop(client);
        let mut from = spdy::Reader::new(split(runtime).0);
        skip_openings(&mut from, 4).await;
        let given_up = tokio::time::timeout(STREAM_REPLY_TIMEOUT * 2, from.next()).await;
        assert_eq!(given_up.unwrap().unwrap(), None);
    }

    #[tokio::test]
    async fn a_goodbye_is_answered_and_what_came_before_it_is_handed_on() {
        for (goodbye, code) in [
            (masked_as(0x88, &[3, 233]), [3, 233]),
            // Not allowed: a ping in parts, bits of an extension, a kind that does not exist.
            (masked_as(0x09, b""), [3, 234]),
            (masked_as(0xc2, b"\0x"), [3, 234]),
            (masked_as(0x8b, b""), [3, 234]),
            (vec![0x82, 2, 0, 0], [3, 234]),
        ] {
            let (mut client, runtime) = session(ALL);
            let (from, mut to) = split(runtime);
            let mut from = spdy::Reader::new(from);
            answer_streams(&mut to, 4).await;
            client.write_all(&masked(b"\0last")).await.unwrap();
            client.write_all(&goodbye).await.unwrap();
            let mut answer = [0; 4];
            client.read_exact(&mut answer).await.unwrap();
            assert_eq!(answer, [0x88, 2, code[0], code[1]]);
            skip_openings(&mut from, 4).await;
            let Some(spdy::Frame::Data {
                stream: 3, content, ..
            }) = from.next().await.unwrap()
            else {
                panic!("no input");
            };
            assert_eq!(content, "last");
            assert_eq!(from.next().await.unwrap(), None);
            drop(to);
            assert_eq!(client.read(&mut answer).await.unwrap(), 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn input_that_nobody_takes_does_not_keep_a_client_that_is_gone() {
        let (mut client, ours) = duplex(1024);
        let (theirs, runtime) = duplex(1024);
        let session = tokio::spawn(translate(ours, theirs, ALL, channels::PROTOCOL));
        let (from, mut to) = split(runtime);
        answer_streams(&mut to, 4).await;
        let typed = [b"\0".as_slice(), &[b'x'; 100]].concat();
        let stuck = async {
            loop {
                client.write_all(&masked(&typed)).await.unwrap();
            }
        };
        let full = tokio::time::timeout(CLIENT_PING_INTERVAL * 3, stuck).await;
        assert!(full.is_err(), "nobody takes it");
        assert!(!session.is_finished(), "a client that is there may wait");
        // Three pings were sent.
        let mut asked = [0; 6];
        client.read_exact(&mut asked).await.unwrap();
        assert_eq!(asked, [0x89, 0, 0x89, 0, 0x89, 0]);
        drop(client);
        // The next ping fails; the runtime is then notified and given time to close.
        let ended = tokio::time::timeout(CLIENT_PING_INTERVAL + CLOSE_TIMEOUT * 2, session).await;
        ended.unwrap().unwrap().unwrap_err();
        drop((from, to));
    }
}
