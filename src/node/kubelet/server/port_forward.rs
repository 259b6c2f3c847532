//! Keeps `kubectl port-forward` running when an app resets one connection, as PostgreSQL with TLS does at each end.
//!
//! The runtime reports the reset on that connection's error stream, and kubectl exits on any text there. So that one
//! report is dropped. The connection still ends, and other errors, such as a refused connection, still reach the client.

use sampan_net::relay;
use std::io;
use tokio::io::{
    AsyncBufRead, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};

const BUFFER_BYTES: usize = 128 << 10;
const MAX_REPORT_BYTES: u32 = 2048;
const CONTROL_BIT: u8 = 0x80;

/// Relays a SPDY session for the sandbox.
pub(super) async fn relay(
    client: impl AsyncRead + AsyncWrite,
    runtime: impl AsyncRead + AsyncWrite,
    sandbox_id: &str,
) {
    let (from_runtime, to_runtime) = tokio::io::split(runtime);
    let from_runtime = BufReader::with_capacity(BUFFER_BYTES, from_runtime);
    let (sink, filtered) = tokio::io::duplex(BUFFER_BYTES);
    let filter = async {
        // Its end drops `sink`, which ends the relay once that has passed on the rest.
        drop(drop_resets(from_runtime, sink, sandbox_id).await);
        std::future::pending().await
    };
    tokio::select! {
        () = relay::relay_spdy(client, tokio::io::join(filtered, to_runtime)) => {}
        () = filter => {}
    }
}

async fn drop_resets(
    mut from: impl AsyncBufRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    sandbox_id: &str,
) -> io::Result<()> {
    loop {
        let mut header = [0; 8];
        from.read_exact(&mut header).await?;
        let [first, .., flags, high, middle, low] = header;
        let length = u32::from_be_bytes([0, high, middle, low]);
        if first & CONTROL_BIT != 0 || flags != 0 || length > MAX_REPORT_BYTES {
            to.write_all(&header).await?;
            tokio::io::copy_buf(&mut (&mut from).take(length.into()), &mut to).await?;
            continue;
        }

        let mut payload = vec![0; length as usize];
        from.read_exact(&mut payload).await?;
        if !is_reset_report(&payload, sandbox_id) {
            to.write_all(&header).await?;
            to.write_all(&payload).await?;
        }
    }
}

/// The type of a stream is in its compressed headers, so the report is known by its text, which names the sandbox.
fn is_reset_report(payload: &[u8], sandbox_id: &str) -> bool {
    let text = payload
        .strip_prefix(b"error forwarding port ")
        .and_then(|rest| str::from_utf8(rest).ok());
    text.is_some_and(|text| {
        text.contains(sandbox_id)
            && (text.ends_with("connection reset by peer") || text.ends_with("broken pipe"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::BytesMut;
    use sampan_net::spdy;

    #[tokio::test]
    async fn only_the_report_of_a_reset_is_dropped() {
        let (mut sent, mut expected) = (BytesMut::new(), BytesMut::new());
        for (text, is_kept) in [
            (
                "error forwarding port 5432 to pod 9f3a, uid : read: connection reset by peer",
                false,
            ),
            (
                "error forwarding port 5432 to pod 9f3a, uid : connect: connection refused",
                true,
            ),
            (
                "error forwarding port 5432 to pod other, uid : write: broken pipe",
                true,
            ),
            (&"data".repeat(9000), true),
        ] {
            spdy::data(&mut sent, 1, text.as_bytes());
            if is_kept {
                spdy::data(&mut expected, 1, text.as_bytes());
            }
            for frames in [&mut sent, &mut expected] {
                spdy::end(frames, 1);
                frames.extend(spdy::SERVER_PING);
            }
        }
        let mut received = Vec::new();
        drop(drop_resets(&sent[..], &mut received, "9f3a").await);
        assert_eq!(received, expected);
    }
}
