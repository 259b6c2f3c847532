//! Just enough gRPC and protobuf for a plugin of our own, sharing no code with the kubelet.

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::Runtime;

/// A length-delimited field of less than 16 KiB.
pub(super) fn field(tag: u8, value: impl AsRef<[u8]>) -> Vec<u8> {
    let (value, length) = (value.as_ref(), value.as_ref().len());
    [
        &[tag << 3 | 2, length as u8 | 0x80, (length >> 7) as u8],
        value,
    ]
    .concat()
}

/// The first length-delimited field with this tag.
pub(super) fn get(mut message: &[u8], tag: u8) -> &[u8] {
    while let [key, rest @ ..] = message {
        let (varint, rest) = rest.split_at(rest.iter().position(|byte| *byte < 0x80).unwrap() + 1);
        let number = varint
            .iter()
            .rfold(0, |sum, byte| sum << 7 | usize::from(byte & 0x7f));
        let (value, rest) = rest.split_at(if key & 7 == 2 { number } else { 0 });
        if key >> 3 == tag {
            return value;
        }
        message = rest;
    }
    &[]
}

pub(super) fn text(message: &[u8], tag: u8) -> &str {
    str::from_utf8(get(message, tag)).unwrap()
}

fn framed(message: &[u8]) -> Bytes {
    [&[0][..], &(message.len() as u32).to_be_bytes(), message]
        .concat()
        .into()
}

/// Responds with what `handle(method, request)` returns; a watch then stays open.
pub(super) fn serve(
    runtime: &Runtime,
    socket: &Path,
    handle: impl Fn(&str, &[u8]) -> Vec<u8> + Send + Sync + 'static,
) {
    let (_entered, handle) = (runtime.enter(), Arc::new(handle));
    let listener = UnixListener::bind(socket).unwrap();
    let service = hyper::service::service_fn(move |request: http::Request<Incoming>| {
        let handle = Arc::clone(&handle);
        async move {
            let method = request.uri().path().to_owned();
            let body = request.into_body().collect().await?.to_bytes();
            let message = Frame::data(framed(&handle(&method, &body[5..])));
            let ok = http::HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
            let end = match method.contains("Watch") {
                true => stream::pending().boxed(),
                false => stream::iter([Frame::trailers(ok)]).boxed(),
            };
            let frames = stream::iter([message]).chain(end).map(Ok::<_, Infallible>);
            Ok::<_, hyper::Error>(http::Response::new(StreamBody::new(frames)))
        }
    });
    runtime.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.serve_connection(TokioIo::new(stream), service.clone()));
        }
    });
}

/// A unary call that must succeed once the socket listens.
pub(super) async fn call(socket: &Path, method: &str, request: &[u8]) -> Result<Bytes, String> {
    let stream = UnixStream::connect(socket)
        .await
        .map_err(|error| error.to_string())?;
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
            .await
            .unwrap();
    tokio::spawn(connection);
    let request =
        http::Request::post(format!("http://localhost{method}")).body(Full::new(framed(request)));
    let response = sender.send_request(request.unwrap()).await.unwrap();
    let body = response.into_body().collect().await.unwrap();
    assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
    Ok(body.to_bytes().slice(5..))
}
