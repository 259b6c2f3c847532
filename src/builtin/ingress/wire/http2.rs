//! One stream of an HTTP/2 connection, on `h2`.

use std::future::{pending, poll_fn};
use std::pin::Pin;
use std::task::{Poll, ready};

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use http::header::{CONTENT_LENGTH, COOKIE, HOST};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use super::{Channel, Chunk, Error, Framing, Headers, Receiver, Request, Response, Sender};

pub(crate) const SEND_BUFFER_BYTES: usize = 32 << 10;
/// What HTTP/1 clients send in a target and [`Uri`] refuses.
const NOT_IN_URIS: &AsciiSet = &CONTROLS.add(b'"').add(b'<').add(b'>').add(b'`');

/// Names get the spelling that HTTP/1 peers are used to, and cookies one field (RFC 9113, section 8.2.3).
fn headers_of(map: &HeaderMap) -> Headers {
    let mut headers = Headers::with_capacity(512, map.len());
    let mut spelled = Vec::new();
    for (name, value) in map {
        if ![CONTENT_LENGTH, COOKIE, HOST].contains(name) {
            spelled.clear();
            for byte in name.as_str().bytes() {
                let starts_word = spelled.last().is_none_or(|last| *last == b'-');
                spelled.push(if starts_word {
                    byte.to_ascii_uppercase()
                } else {
                    byte
                });
            }
            headers.append(&spelled, value.as_bytes());
        }
    }
    let cookies = Vec::from_iter(map.get_all(COOKIE).iter().map(HeaderValue::as_bytes));
    if !cookies.is_empty() {
        headers.append("Cookie", cookies.join(&b"; "[..]));
    }
    headers
}

fn map_of(headers: &Headers, length: Option<u64>) -> Result<HeaderMap, Error> {
    let mut map = HeaderMap::with_capacity(16);
    for (name, value) in headers.iter() {
        let name = HeaderName::from_bytes(name).map_err(|_| Error::Malformed)?;
        let value = HeaderValue::from_bytes(value).map_err(|_| Error::Malformed)?;
        map.try_append(name, value).map_err(|_| Error::TooLarge)?;
    }
    map.extend(length.map(|length| (CONTENT_LENGTH, length.into())));
    Ok(map)
}

/// `h2` checks that the data match this.
fn length_of(map: &HeaderMap) -> Option<u64> {
    map.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// A client's request, and the stream to answer it on.
pub(crate) fn accept(
    request: http::Request<RecvStream>,
    respond: SendResponse<Bytes>,
) -> (Request, Channel) {
    let (head, body) = request.into_parts();
    let host = head.headers.get(HOST).and_then(|host| host.to_str().ok());
    let authority = head.uri.authority().map(|one| one.as_str()).or(host);
    let length = length_of(&head.headers);
    let request = Request {
        target: head
            .uri
            .path_and_query()
            .map_or("/", |one| one.as_str())
            .to_owned(),
        authority: authority.unwrap_or_default().to_owned(),
        headers: headers_of(&head.headers),
        framing: Framing {
            has_body: !body.is_end_stream() && length != Some(0),
            length,
        },
        method: head.method,
    };
    let channel = Channel {
        receiver: Receiver::Http2(Reader::Body(body, Bytes::new())),
        sender: Sender::Http2(Writer::Head(respond)),
    };
    (request, channel)
}

/// Sends a request's head to an endpoint.
pub(crate) fn open(
    connection: &mut SendRequest<Bytes>,
    request: &Request,
    is_tls: bool,
) -> Result<Channel, Error> {
    let uri = Uri::builder()
        .scheme(if is_tls { "https" } else { "http" })
        .authority(request.authority.as_str())
        .path_and_query(utf8_percent_encode(&request.target, NOT_IN_URIS).to_string());
    let mut head = http::Request::new(());
    *head.method_mut() = request.method.clone();
    *head.uri_mut() = uri.build().map_err(|_| Error::Malformed)?;
    *head.headers_mut() = map_of(&request.headers, request.framing.length)?;
    let has_body = request.framing.has_body;
    let (response, stream) = connection.send_request(head, !has_body)?;
    Ok(Channel {
        receiver: Receiver::Http2(Reader::Head(response)),
        sender: Sender::Http2(if has_body {
            Writer::Body(stream)
        } else {
            Writer::Done
        }),
    })
}

pub(crate) enum Reader {
    Head(ResponseFuture),
    /// With the data last handed out. The peer may send more once they have been passed on.
    Body(RecvStream, Bytes),
}

impl Reader {
    pub(super) async fn response(&mut self, method: &Method) -> Result<Response, Error> {
        let Self::Head(future) = self else {
            return Err(Error::Closed);
        };
        let next = poll_fn(|cx| match ready!(future.poll_informational(cx)) {
            Some(interim) => Poll::Ready(interim.map(|interim| interim.map(|()| None))),
            None => Pin::new(&mut *future)
                .poll(cx)
                .map_ok(|last| last.map(Some)),
        });
        let (head, body) = next.await?.into_parts();
        let mut response = Response::new(head.status);
        response.headers = headers_of(&head.headers);
        if let Some(body) = body {
            let (may_have_body, length) =
                (response.may_have_body(method), length_of(&head.headers));
            let has_body = may_have_body && !body.is_end_stream();
            let length = if may_have_body && !has_body {
                Some(0)
            } else {
                length
            };
            response.framing = Framing { has_body, length };
            *self = Self::Body(body, Bytes::new());
        }
        Ok(response)
    }

    pub(super) async fn next(&mut self) -> Result<Chunk<'_>, Error> {
        let Self::Body(stream, last) = self else {
            return Err(Error::Closed);
        };
        stream
            .flow_control()
            .release_capacity(std::mem::take(last).len())?;
        match stream.data().await {
            Some(data) => *last = data?,
            None => {
                return Ok(Chunk::End(
                    stream.trailers().await?.as_ref().map(headers_of),
                ));
            }
        }
        Ok(Chunk::Data(last))
    }
}

pub(crate) enum Writer {
    Head(SendResponse<Bytes>),
    Body(SendStream<Bytes>),
    Done,
}

impl Writer {
    pub(super) fn response(&mut self, response: &Response) -> Result<(), Error> {
        let Self::Head(respond) = self else {
            return Err(Error::Closed);
        };
        let Framing { has_body, length } = response.framing;
        let mut head = http::Response::new(());
        *head.status_mut() = response.status;
        *head.headers_mut() = map_of(&response.headers, length.filter(|length| *length > 0))?;
        if response.is_interim() {
            return Ok(respond.send_informational(head)?);
        }
        let stream = respond.send_response(head, !has_body)?;
        *self = if has_body {
            Self::Body(stream)
        } else {
            Self::Done
        };
        Ok(())
    }

    pub(super) async fn data<'a>(&mut self, data: &'a [u8]) -> Result<&'a [u8], Error> {
        let Self::Body(stream) = self else {
            return Err(Error::Closed);
        };
        stream.reserve_capacity(data.len().min(SEND_BUFFER_BYTES));
        while stream.capacity() == 0 && !data.is_empty() {
            poll_fn(|cx| stream.poll_capacity(cx))
                .await
                .ok_or(Error::Closed)??;
        }
        let (now, rest) = data.split_at(stream.capacity().min(data.len()));
        stream.send_data(Bytes::copy_from_slice(now), false)?;
        Ok(rest)
    }

    pub(super) fn end(&mut self, trailers: Option<&Headers>) -> Result<(), Error> {
        match (std::mem::replace(self, Self::Done), trailers) {
            (Self::Body(mut stream), Some(trailers)) => {
                stream.send_trailers(map_of(trailers, None)?)?
            }
            (Self::Body(mut stream), None) => stream.send_data(Bytes::new(), true)?,
            _ => {}
        }
        Ok(())
    }

    pub(super) async fn reset(&mut self) {
        match self {
            Self::Head(respond) => drop(poll_fn(|cx| respond.poll_reset(cx)).await),
            Self::Body(stream) => drop(poll_fn(|cx| stream.poll_reset(cx)).await),
            Self::Done => pending().await,
        }
    }
}
