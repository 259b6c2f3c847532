//! Streams a response over WebSocket, as browsers request: each chunk becomes a message, and the client's messages are
//! discarded.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use sampan_api::Status;
use sampan_net::io::Io;
use sampan_net::websocket::{self, ByteTunnel};
use sampan_net::{Body, BoxError};
use sampan_util::task;
use tokio::io::AsyncWriteExt as _;

use crate::audit::Record;
use crate::auth::authenticator::is_token_protocol;
use crate::metrics::InFlightGuard;

/// The encoding of the messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageEncoding {
    Binary,
    Text,
    Base64,
}

/// A requested WebSocket upgrade.
pub struct Upgrade {
    ours: OnUpgrade,
    headers: HeaderMap,
    /// Held until the last message is sent, so that the audit log and metrics see the real end of the request.
    held: (Record, Option<Arc<InFlightGuard>>),
}

impl Upgrade {
    /// `None` unless the client speaks WebSocket.
    pub fn of(request: &mut Request<Incoming>) -> Option<Self> {
        websocket::is_websocket(request.headers()).then(|| Self {
            ours: hyper::upgrade::on(&mut *request),
            headers: request.headers().clone(),
            held: (Record::of(request), InFlightGuard::of(request)),
        })
    }

    /// The subprotocols that the client offers, in its order, excluding a bearer token.
    pub fn offered(&self) -> Vec<String> {
        let mut offered = websocket::offered_protocols(&self.headers);
        offered.retain(|protocol| !is_token_protocol(protocol));
        offered
    }

    /// The client's subprotocol, if it offers exactly one. Browsers disconnect unless one is selected.
    pub fn only_offer(&self) -> Option<String> {
        let mut offered = self.offered();
        offered.pop().filter(|_| offered.is_empty())
    }

    /// Accepts the upgrade and sends the response body as messages. An error response is returned unchanged.
    pub fn publish(
        self,
        protocol: Option<&str>,
        form: MessageEncoding,
        answer: Response<Body>,
    ) -> Result<Response<Body>, Status> {
        if answer.status() != StatusCode::OK {
            return Ok(answer);
        }
        let accepted = websocket::accept(&self.headers, protocol)
            .ok_or_else(|| Status::bad_request("the WebSocket handshake has no key"))?;
        let body = answer.into_body();
        task::spawn_contained("messages", async move {
            let sent = match self.ours.await {
                Ok(stream) => send(TokioIo::new(stream), body, form).await,
                Err(error) => Err(error.into()),
            };
            if let Err(error) = sent {
                tracing::debug!(%error, "failed to send WebSocket messages");
            }
            drop(self.held);
        });
        Ok(accepted)
    }
}

async fn send(stream: impl Io, mut body: Body, form: MessageEncoding) -> Result<(), BoxError> {
    let mut tunnel = ByteTunnel::new(stream);
    if form != MessageEncoding::Binary {
        tunnel = tunnel.of_text();
    }
    let (mut from, mut to) = tokio::io::split(tunnel);
    let tell = async {
        while let Some(frame) = body.frame().await {
            if let Ok(piece) = frame?.into_data() {
                to.write_all(&encode(piece, form)).await?;
                to.flush().await?;
            }
        }
        to.shutdown().await?;
        Ok(())
    };
    let mut nowhere = tokio::io::sink();
    tokio::select! {
        sent = tell => sent,
        // The client has hung up.
        heard = tokio::io::copy(&mut from, &mut nowhere) => Ok(heard.map(drop)?),
    }
}

fn encode(piece: Bytes, form: MessageEncoding) -> Bytes {
    match form {
        MessageEncoding::Base64 => STANDARD.encode(piece).into(),
        MessageEncoding::Binary | MessageEncoding::Text => piece,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_net::stream_body;
    use tokio::io::{AsyncReadExt as _, duplex};

    use super::*;

    async fn sent(form: MessageEncoding) -> Vec<u8> {
        let (mut client, server) = duplex(1024);
        let pieces = ["a\n", "bc"].map(|text| Ok::<_, BoxError>(Bytes::from(text)));
        let body = stream_body(futures_util::stream::iter(pieces));
        send(server, body, form).await.unwrap();
        let mut all = Vec::new();
        client.read_to_end(&mut all).await.unwrap();
        all
    }

    #[tokio::test]
    async fn each_piece_is_a_message_and_the_end_is_said() {
        let end = b"\x88\x02\x03\xe8";
        assert_eq!(
            sent(MessageEncoding::Binary).await,
            [&b"\x82\x02a\n\x82\x02bc"[..], end].concat()
        );
        assert_eq!(
            sent(MessageEncoding::Text).await,
            [&b"\x81\x02a\n\x81\x02bc"[..], end].concat()
        );
        assert_eq!(
            sent(MessageEncoding::Base64).await,
            [&b"\x81\x04YQo=\x81\x04YmM="[..], end].concat()
        );
    }
}
