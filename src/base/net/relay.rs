//! Relays bytes between two streams.

use std::io;
use std::time::Duration;

use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadHalf, WriteHalf, split,
};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::burst::BurstReader;
use crate::spdy::{SERVER_PING, StreamCounter, is_ping};

/// Large enough for a TLS record.
const BUFFER: usize = 16 * 1024;
/// How long a peer may take to close its side after the last byte.
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a client may take to read the output that is still in socket buffers, as in `kubectl exec … | less`.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long a server must have had no output before it is sent a client's ping.
const IDLE_BEFORE_PING: Duration = Duration::from_secs(1);
/// The interval at which a client is pinged while the server does not read its input.
pub const CLIENT_PING_INTERVAL: Duration = Duration::from_secs(5);
/// How long a server may take to acknowledge the streams of a client that has disconnected.
const ACK_TIMEOUT: Duration = Duration::from_secs(30);

/// Copies in both directions until both sides have ended, or one has failed. A relay does not care how it ended, so
/// there is no result.
pub async fn relay<A, B>(left: A, right: B)
where
    A: AsyncRead + AsyncWrite + Unpin,
    B: AsyncRead + AsyncWrite + Unpin,
{
    let ((from_left, to_left), (from_right, to_right)) = (split(left), split(right));
    if let Err(error) = tokio::try_join!(copy(from_left, to_right), copy(from_right, to_left)) {
        tracing::debug!(%error, "stream relay failed");
    }
}

/// Copies one direction, and passes its end on.
async fn copy(from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut from = BurstReader::new(from);
    while let Some(burst) = from.next().await? {
        to.write_all(&burst).await?;
        to.flush().await?;
    }
    to.shutdown().await
}

/// Relays between a SPDY client and server, until either disconnects.
///
/// The connection to the server is closed only after it has replied to every stream that the client opened: a server
/// that can no longer reply may block forever writing to such a stream.
pub async fn relay_spdy<A, B>(client: A, server: B)
where
    A: AsyncRead + AsyncWrite,
    B: AsyncRead + AsyncWrite,
{
    let (mut from_client, to_client) = split(client);
    let (mut from_server, mut to_server) = split(server);
    let mut asked = StreamCounter::default();
    let client_end = Mutex::new(ClientWriter {
        to: to_client,
        tally: StreamCounter::default(),
        last_sent: Instant::now(),
    });
    let server_ended = tokio::select! {
        () = up(&mut from_client, &mut to_server, &mut asked, &client_end) => false,
        ended = down(&mut from_server, &client_end) => ended.is_ok(),
    };
    let mut told = client_end.into_inner();
    if server_ended {
        finish(told.to, from_client, DRAIN_TIMEOUT).await;
        return;
    }
    let answers = async {
        let mut buffer = vec![0; BUFFER];
        while told.tally.replied < asked.opened {
            match from_server.read(&mut buffer).await {
                Ok(0) | Err(_) => break,
                Ok(count) => told.tally.pass(&buffer[..count]),
            }
        }
    };
    if timeout(ACK_TIMEOUT, answers).await.is_err() {
        tracing::warn!("timed out waiting for the streaming server to acknowledge its streams");
    }
    finish(to_server, from_server, CLOSE_TIMEOUT).await;
}

/// The write half of the client's connection, and the count of the frames sent to it.
struct ClientWriter<T> {
    to: WriteHalf<T>,
    tally: StreamCounter,
    last_sent: Instant,
}

impl<T: AsyncRead + AsyncWrite> ClientWriter<T> {
    async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.tally.pass(bytes);
        self.to.write_all(bytes).await?;
        self.to.flush().await?;
        self.last_sent = Instant::now();
        Ok(())
    }
}

/// Forwards the client's bytes until it disconnects.
///
/// A server may read its input late or never, and meanwhile the client is not read either. So the client is pinged
/// periodically: the write fails if it has disconnected.
async fn up<A, B>(
    from: &mut ReadHalf<A>,
    to: &mut WriteHalf<B>,
    asked: &mut StreamCounter,
    client: &Mutex<ClientWriter<A>>,
) where
    A: AsyncRead + AsyncWrite,
    B: AsyncRead + AsyncWrite,
{
    let mut buffer = vec![0; BUFFER];
    loop {
        let Ok(mut count @ 1..) = from.read(&mut buffer).await else {
            return;
        };
        // A runtime closes its socket once the output is written. A ping would then reset the connection, and discard
        // what a slow client has not let through yet.
        if asked.is_between_frames() && is_ping(&buffer[..count]) {
            tokio::select! {
                () = until_idle(client) => {}
                more = from.read(&mut buffer[count..]) => match more {
                    Ok(0) | Err(_) => return,
                    Ok(more) => count += more,
                },
            }
        }
        asked.pass(&buffer[..count]);
        let write = async {
            to.write_all(&buffer[..count]).await?;
            to.flush().await
        };
        tokio::select! {
            written = write => if written.is_err() {
                // A server that no longer reads may still have output.
                return std::future::pending().await;
            },
            _gone = ping_until_gone(client) => return,
        }
    }
}

/// Waits until no output has been on its way to the client for a while.
async fn until_idle<T>(client: &Mutex<ClientWriter<T>>) {
    loop {
        let idle_at = client.lock().await.last_sent + IDLE_BEFORE_PING;
        if idle_at <= Instant::now() {
            return;
        }
        sleep_until(idle_at).await;
    }
}

/// Pings the client until a write fails.
async fn ping_until_gone<T: AsyncRead + AsyncWrite>(
    client: &Mutex<ClientWriter<T>>,
) -> io::Result<()> {
    loop {
        sleep(CLIENT_PING_INTERVAL).await;
        // A write in progress detects a disconnect too.
        if let Ok(mut told) = client.try_lock()
            && told.tally.is_between_frames()
        {
            told.send(&SERVER_PING).await?;
        }
    }
}

/// Forwards the server's bytes until its end; fails if a write to the client fails.
async fn down<A, B>(from: &mut ReadHalf<B>, client: &Mutex<ClientWriter<A>>) -> io::Result<()>
where
    A: AsyncRead + AsyncWrite,
    B: AsyncRead + AsyncWrite,
{
    let mut from = BurstReader::new(from);
    while let Ok(Some(burst)) = from.next().await {
        client.lock().await.send(&burst).await?;
    }
    Ok(())
}

/// Closes a connection gracefully, giving the peer `limit` to close its side. Input that is unread or arrives after the
/// close would reset the connection, and discard data that the peer has not read yet.
pub async fn finish<T>(mut to: WriteHalf<T>, mut from: ReadHalf<T>, limit: Duration)
where
    T: AsyncRead + AsyncWrite,
{
    let rest = async {
        to.shutdown().await?;
        let mut buffer = vec![0; BUFFER];
        while from.read(&mut buffer).await? > 0 {}
        io::Result::Ok(())
    };
    let _in_time = timeout(limit, rest).await;
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use bytes::BytesMut;
    use tokio::io::{DuplexStream, duplex};

    use super::*;
    use crate::spdy;

    const REPLY: [u8; 12] = [0x80, 3, 0, 2, 0, 0, 0, 4, 0, 0, 0, 1];

    fn joined() -> (DuplexStream, DuplexStream) {
        let (client, ours) = duplex(4096);
        let (theirs, server) = duplex(4096);
        tokio::spawn(relay_spdy(ours, theirs));
        (client, server)
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_is_hung_up_on_when_it_has_answered() {
        let (mut client, mut server) = joined();
        let mut asked = BytesMut::new();
        let mut encoder = spdy::Encoder::default();
        encoder.open(&mut asked, &[("streamtype", "error")]);
        encoder.open(&mut asked, &[("streamtype", "stdout")]);
        client.write_all(&asked).await.unwrap();
        drop(client);
        let mut got = vec![0; asked.len()];
        server.read_exact(&mut got).await.unwrap();
        assert_eq!(got, asked);
        for _ in 0..2 {
            let open = timeout(Duration::from_secs(10), server.read_u8()).await;
            assert!(open.is_err(), "it is not hung up on before it has answered");
            server.write_all(&REPLY).await.unwrap();
        }
        assert_eq!(server.read(&mut got).await.unwrap(), 0, "and then it is");
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_that_never_answers_is_given_up() {
        let (mut client, mut server) = joined();
        let mut asked = BytesMut::new();
        spdy::Encoder::default().open(&mut asked, &[]);
        client.write_all(&asked).await.unwrap();
        drop(client);
        let mut got = Vec::new();
        let ended = timeout(ACK_TIMEOUT * 2, server.read_to_end(&mut got)).await;
        ended.unwrap().unwrap();
        assert_eq!(got, asked);
    }

    #[tokio::test(start_paused = true)]
    async fn input_that_nobody_takes_does_not_keep_a_client_that_is_gone() {
        let (mut client, ours) = duplex(1024);
        let (theirs, server) = duplex(1024);
        let relay = tokio::spawn(relay_spdy(ours, theirs));
        let stuck = async { while client.write_all(&[0; 64]).await.is_ok() {} };
        let full = timeout(CLIENT_PING_INTERVAL * 2 + Duration::from_secs(5), stuck).await;
        assert!(full.is_err(), "nobody takes it");
        assert!(!relay.is_finished(), "a client that is there may wait");
        let mut asked = [0; 24];
        client.read_exact(&mut asked).await.unwrap();
        assert_eq!(asked, [SERVER_PING, SERVER_PING].concat()[..]);
        drop(client);
        timeout(CLIENT_PING_INTERVAL * 2, relay)
            .await
            .unwrap()
            .unwrap();
        drop(server);
    }

    #[tokio::test(start_paused = true)]
    async fn no_question_within_a_frame() {
        let (mut client, ours) = duplex(1024);
        let (theirs, mut server) = duplex(1024);
        tokio::spawn(relay_spdy(ours, theirs));
        let mut frame = BytesMut::new();
        spdy::data(&mut frame, 1, b"whole");
        server.write_all(&frame[..9]).await.unwrap();
        let stuck = async { while client.write_all(&[0; 64]).await.is_ok() {} };
        assert!(timeout(CLIENT_PING_INTERVAL * 2, stuck).await.is_err());
        server.write_all(&frame[9..]).await.unwrap();
        let mut got = vec![0; frame.len() + 12];
        client.read_exact(&mut got).await.unwrap();
        assert_eq!(got, [&frame[..], &SERVER_PING].concat());
    }

    #[tokio::test(start_paused = true)]
    async fn what_a_server_said_last_arrives() {
        let (mut client, mut server) = joined();
        client.write_all(b"unread").await.unwrap();
        server.write_all(b"the status").await.unwrap();
        drop(server);
        let mut got = Vec::new();
        client.read_to_end(&mut got).await.unwrap();
        assert_eq!(got, b"the status");
    }

    #[tokio::test(start_paused = true)]
    async fn a_ping_waits_for_output_but_input_does_not() {
        let (mut client, mut server) = joined();
        let (mut ping, mut output) = ([0; 12], [0; 6000]);
        server.write_all(&output).await.unwrap();
        client.write_all(&SERVER_PING).await.unwrap();
        let early = timeout(Duration::from_secs(60), server.read_u8()).await;
        assert!(early.is_err(), "the client has not read the output");
        client.read_exact(&mut output).await.unwrap();
        server.read_exact(&mut ping).await.unwrap();
        assert_eq!(ping, SERVER_PING);

        server.write_all(&output).await.unwrap();
        client.write_all(&SERVER_PING).await.unwrap();
        sleep(Duration::from_secs(10)).await;
        client.write_all(b"input").await.unwrap();
        let mut got = [0; 17];
        server.read_exact(&mut got).await.unwrap();
        assert_eq!(got, [&SERVER_PING[..], b"input"].concat()[..]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_stays_connected_after_the_last_byte() {
        let (mut client, mut server) = joined();
        server.write_all(b"the status").await.unwrap();
        drop(server);
        sleep(CLOSE_TIMEOUT * 20).await;
        client.write_all(&SERVER_PING).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_is_gone_ends_it_while_the_server_goes_on_talking() {
        let (client, mut server) = joined();
        drop(client);
        // It ends by itself or by being cut off; what counts is that it ends.
        let talk = async {
            while server.write_all(&[0; 512]).await.is_ok() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(Duration::from_secs(60), talk).await.unwrap();
    }
}
