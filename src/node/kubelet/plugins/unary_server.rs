//! Serves unary gRPC methods on a unix socket.
//!
//! Most plugins dial the socket's path, which grpc-go sends as `:authority`, and hyper resets a stream whose authority is
//! no host name. So the requests pass through [`replace_authority`] first.

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use sampan_util::{Shutdown, task};
use std::convert::Infallible;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tonic::Status;

const PREFACE_BYTES: u64 = 24;
/// HTTP/2's default for a frame, and our limit for a request and for its headers.
const MAX_SIZE: usize = 16 << 10;
const HEADER_TABLE_BYTES: usize = 4096;
const HEADERS: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
/// The flag for compression and the length before a gRPC message.
const MESSAGE_PREFIX: usize = 5;

/// Takes the path of a method and the encoded request, and returns the encoded response.
pub trait Handler: Clone + Send + Sync + 'static {
    fn handle(
        &self,
        method: &str,
        request: &[u8],
    ) -> impl Future<Output = Result<Vec<u8>, Status>> + Send;
}

pub async fn serve(listener: UnixListener, handler: impl Handler, shutdown: Shutdown) {
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = shutdown.wait() => return,
        };
        match accepted {
            Ok((stream, _)) => drop(task::spawn(
                "plugin-connection",
                serve_connection(stream, handler.clone(), shutdown.clone()),
            )),
            Err(_) => tokio::time::sleep(Duration::from_secs(1)).await,
        }
    }
}

async fn serve_connection(stream: UnixStream, handler: impl Handler, shutdown: Shutdown) {
    let (from_client, to_client) = stream.into_split();
    let (sink, requests) = tokio::io::duplex(MAX_SIZE);
    let service = hyper::service::service_fn(move |request| {
        let handler = handler.clone();
        async move { Ok::<_, Infallible>(respond(call(request, handler).await)) }
    });
    let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    tokio::select! {
        _ = server.serve_connection(TokioIo::new(tokio::io::join(requests, to_client)), service) => {}
        _ = replace_authority(from_client, sink) => {}
        () = shutdown.wait() => {}
    }
}

async fn call(request: http::Request<Incoming>, handler: impl Handler) -> Result<Vec<u8>, Status> {
    let (head, body) = request.into_parts();
    let body = Limited::new(body, MAX_SIZE)
        .collect()
        .await
        .map_err(Status::from_error)?
        .to_bytes();
    handler
        .handle(
            head.uri.path(),
            body.get(MESSAGE_PREFIX..).unwrap_or_default(),
        )
        .await
}

fn respond(result: Result<Vec<u8>, Status>) -> http::Response<tonic::body::Body> {
    let message = match result {
        Ok(message) => message,
        Err(status) => return status.into_http(),
    };
    let framed = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    let trailers = http::HeaderMap::from_iter([(Status::GRPC_STATUS, 0.into())]);
    let body = Full::new(Bytes::from(framed)).with_trailers(std::future::ready(Some(Ok(trailers))));

    let mut response = http::Response::new(tonic::body::Body::new(body));
    response.headers_mut().insert(
        http::header::CONTENT_TYPE,
        http::HeaderValue::from_static("application/grpc"),
    );
    response
}

/// Copies a client's frames until it closes. gRPC clients send their headers in one frame, without padding or priority.
async fn replace_authority(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let (mut decoder, mut encoder) = (loona_hpack::Decoder::new(), loona_hpack::Encoder::new());
    decoder.set_max_allowed_table_size(HEADER_TABLE_BYTES);
    tokio::io::copy(&mut (&mut from).take(PREFACE_BYTES), &mut to).await?;
    loop {
        let mut header = [0; 9];
        from.read_exact(&mut header).await?;
        let [high, middle, low, kind, flags, ..] = header;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        if length > MAX_SIZE || kind == HEADERS && flags & !END_STREAM != END_HEADERS {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut payload = vec![0; length];
        from.read_exact(&mut payload).await?;

        if kind == HEADERS {
            let fields = decoder
                .decode(&payload)
                .map_err(|_| io::ErrorKind::InvalidData)?;
            payload = encoder.encode(fields.iter().map(|(name, value)| match &name[..] {
                b":authority" => (&name[..], &b"localhost"[..]),
                _ => (&name[..], &value[..]),
            }));
            header[..3].copy_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
        }
        to.write_all(&header).await?;
        to.write_all(&payload).await?;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::plugins::PluginClient;
    use prost::Message as _;

    #[derive(Clone)]
    struct Repeater;

    impl Handler for Repeater {
        async fn handle(&self, method: &str, request: &[u8]) -> Result<Vec<u8>, Status> {
            match String::decode(request).unwrap().as_str() {
                "good" => Ok(method.repeat(50_000).encode_to_vec()),
                other => Err(Status::invalid_argument(format!("{other} is bad"))),
            }
        }
    }

    #[tokio::test]
    async fn a_grpc_client_gets_responses_and_errors() {
        let path = std::env::temp_dir().join(format!("sampan-unary-{}", rand::random::<u64>()));
        tokio::spawn(serve(
            UnixListener::bind(&path).unwrap(),
            Repeater,
            Shutdown::new(),
        ));
        let client = PluginClient::new(&path, "a.B", Duration::from_secs(60));
        assert_eq!(
            client.call("C", "good".to_owned()).await,
            Ok("/a.B/C".repeat(50_000))
        );
        let error = client.call::<()>("C", "x".to_owned()).await.unwrap_err();
        assert_eq!(
            error,
            "C failed: rpc error: code = InvalidArgument desc = x is bad"
        );
        std::fs::remove_file(path).unwrap();
    }

    #[tokio::test]
    async fn a_path_as_the_authority_becomes_a_host_name() {
        let session = |authority: &[u8]| {
            let block = loona_hpack::Encoder::new().encode([(&b":authority"[..], authority)]);
            let header = [0, 0, block.len() as u8, HEADERS, END_HEADERS, 0, 0, 0, 1];
            [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &header, &block].concat()
        };
        let mut passed = Vec::new();
        drop(replace_authority(&session(b"/var/lib/kubelet.sock")[..], &mut passed).await);
        assert_eq!(passed, session(b"localhost"));
    }
}
