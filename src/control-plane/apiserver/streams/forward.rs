//! The API server's additions to [`sampan_net::reverse_proxy`]: it strips credentials and rewrites links to go through
//! the proxy.

use std::io::Write as _;
use std::net::IpAddr;

use bytes::Bytes;
use flate2::write::{DeflateDecoder, MultiGzDecoder};
use futures_util::{Stream, StreamExt as _, stream};
use http::header::{
    CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HOST, LOCATION, SEC_WEBSOCKET_PROTOCOL,
};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, Uri};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use sampan_api::{Reason, Status};
use sampan_net::reverse_proxy::{self, Backend};
use sampan_net::{Body, BoxError, HttpClient, client, stream_body};

use super::links::{LinkRewriter, Origin};
use crate::auth::authenticator::is_token_protocol;

/// CORS headers, which only the API server may set.
const OF_ORIGINS: &[&str] = &[
    "access-control-allow-credentials",
    "access-control-allow-headers",
    "access-control-allow-methods",
    "access-control-allow-origin",
];

const FORWARDED_URI: HeaderName = HeaderName::from_static("x-forwarded-uri");

/// A compressed page is decompressed in chunks of this size, since each may expand a thousandfold.
const PACKED_PIECE: usize = 1024;

/// Where a request goes.
pub struct Destination {
    pub url: Uri,
    /// How to rewrite links in the response.
    pub origin: Origin,
    /// Headers that we add.
    pub extra: HeaderMap,
}

impl Destination {
    /// A destination without link rewriting or extra headers.
    pub fn new(url: Uri) -> Self {
        Self {
            url,
            origin: Origin::default(),
            extra: HeaderMap::new(),
        }
    }

    pub(super) fn split(self) -> (Backend, Origin) {
        let (url, mut headers) = (self.url, self.extra);
        if let Ok(host) = HeaderValue::from_str(&self.origin.requested_host)
            && !host.is_empty()
        {
            headers.insert(HOST, host);
        }
        (Backend { url, headers }, self.origin)
    }
}

/// Removes the headers that carry or assert an identity.
pub(super) fn remove_credentials(headers: &mut HeaderMap) {
    for (name, value) in &std::mem::take(headers) {
        let text = name.as_str();
        if name == SEC_WEBSOCKET_PROTOCOL {
            if let Some(value) = without_token(value) {
                headers.append(name, value);
            }
        } else if text != "authorization"
            && !text.starts_with("impersonate-")
            && !text.starts_with("x-remote-")
        {
            headers.append(name, value.clone());
        }
    }
}

/// The subprotocols without the one that carries a bearer token; `None` if no other remains.
fn without_token(protocols: &HeaderValue) -> Option<HeaderValue> {
    let protocols = protocols.to_str().ok()?.split(',').map(str::trim);
    let kept: Vec<&str> = protocols.filter(|one| !is_token_protocol(one)).collect();
    let kept = HeaderValue::from_str(&kept.join(", ")).ok()?;
    (!kept.is_empty()).then_some(kept)
}

pub(super) fn unreachable(error: &client::ClientError) -> Status {
    tracing::info!(%error, "failed to reach a proxy backend");
    Status::new(
        Reason::ServiceUnavailable,
        format!("error trying to reach service: {error}"),
    )
}

/// Proxies an ordinary request and streams the response back, with its links rewritten.
pub async fn forward(
    client: &HttpClient,
    mut request: Request<Incoming>,
    from: IpAddr,
    to: Destination,
) -> Result<Response<Body>, Status> {
    remove_credentials(request.headers_mut());
    let (mut backend, origin) = to.split();
    if let Ok(path) = HeaderValue::from_str(request.uri().path()) {
        backend.headers.insert(FORWARDED_URI, path);
    }
    let response = reverse_proxy::forward(client, request, from, backend).await;
    let response = response.map_err(|error| unreachable(&error))?;
    Ok(lead_back(sanitized(response), origin))
}

/// A backend's response without the headers that only the API server may send.
pub(super) fn sanitized(mut response: Response<Body>) -> Response<Body> {
    remove_credentials(response.headers_mut());
    for name in OF_ORIGINS {
        response.headers_mut().remove(*name);
    }
    response
}

fn lead_back(mut response: Response<Body>, origin: Origin) -> Response<Body> {
    let text = |name: HeaderName| {
        let value = response.headers().get(name)?;
        Some(value.to_str().ok()?.to_owned())
    };
    if let Some(location) = text(LOCATION) {
        if let Some(new) = origin.rewrite(&location)
            && let Ok(value) = HeaderValue::from_str(&new)
        {
            response.headers_mut().insert(LOCATION, value);
        }
        return response;
    }
    let media = text(CONTENT_TYPE).unwrap_or_default();
    if media.split(';').next().unwrap_or_default().trim() != "text/html" {
        return response;
    }
    let Some(unpack) = Unpack::of(text(CONTENT_ENCODING).as_deref()) else {
        return response;
    };
    response.headers_mut().remove(CONTENT_LENGTH);
    response.headers_mut().remove(CONTENT_ENCODING);
    response.map(|body| stream_body(page(body, unpack, LinkRewriter::new(origin))))
}

/// The decompressor for a page, which is forwarded uncompressed.
enum Unpack {
    Nothing,
    Gzip(MultiGzDecoder<Vec<u8>>),
    Deflate(DeflateDecoder<Vec<u8>>),
}

impl Unpack {
    /// `None` for an unsupported encoding.
    fn of(encoding: Option<&str>) -> Option<Self> {
        match encoding.unwrap_or_default() {
            "" => Some(Self::Nothing),
            "gzip" => Some(Self::Gzip(MultiGzDecoder::new(Vec::new()))),
            "deflate" => Some(Self::Deflate(DeflateDecoder::new(Vec::new()))),
            _ => None,
        }
    }

    fn feed(&mut self, piece: &[u8]) -> std::io::Result<Vec<u8>> {
        let out = match self {
            Self::Nothing => return Ok(piece.to_vec()),
            Self::Gzip(decoder) => {
                decoder.write_all(piece)?;
                decoder.flush()?;
                decoder.get_mut()
            }
            Self::Deflate(decoder) => {
                decoder.write_all(piece)?;
                decoder.flush()?;
                decoder.get_mut()
            }
        };
        Ok(std::mem::take(out))
    }
}

fn page(
    body: Body,
    unpack: Unpack,
    page: LinkRewriter,
) -> impl Stream<Item = Result<Bytes, BoxError>> + Send + 'static {
    let pieces = body
        .into_data_stream()
        .flat_map(|piece| {
            let pieces: Vec<Result<Bytes, BoxError>> = match piece {
                Err(error) => vec![Err(error)],
                Ok(bytes) => (0..bytes.len())
                    .step_by(PACKED_PIECE)
                    .map(|from| Ok(bytes.slice(from..bytes.len().min(from + PACKED_PIECE))))
                    .collect(),
            };
            stream::iter(pieces)
        })
        .map(Some)
        .chain(stream::iter([None]));
    let reader = (unpack, page);
    pieces.scan(reader, |(unpack, page), piece| {
        let out = match piece {
            Some(Ok(piece)) => match unpack.feed(&piece) {
                Ok(text) => Ok(page.feed(&text)),
                Err(error) => Err(error.into()),
            },
            Some(Err(error)) => Err(error),
            None => Ok(page.finish()),
        };
        std::future::ready(Some(out.map(Bytes::from)))
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use flate2::Compression;
    use flate2::write::GzEncoder;
    use sampan_net::full;

    use super::*;

    fn map(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(
                HeaderName::from_static(name),
                HeaderValue::from_static(value),
            );
        }
        headers
    }

    fn headers(all: &HeaderMap) -> HeaderMap {
        let mut left = all.clone();
        remove_credentials(&mut left);
        left
    }

    #[test]
    fn credentials_stay_here() {
        let all = map(&[
            ("authorization", "Bearer x"),
            ("impersonate-user", "y"),
            ("x-remote-group", "system:masters"),
            ("x-stream-protocol-version", "v4.channel.k8s.io"),
        ]);
        let out = headers(&all);
        assert_eq!(out.len(), 1);
        assert!(out.contains_key("x-stream-protocol-version"));
    }

    #[test]
    fn tokens_of_browsers_stay_here() {
        let protocol = "sec-websocket-protocol";
        let token = "base64url.bearer.authorization.k8s.io.c2VjcmV0";
        for (offered, passed_on) in [
            ("v5.channel.k8s.io", Some("v5.channel.k8s.io")),
            (token, None),
            (
                "a, base64url.bearer.authorization.k8s.io.c2VjcmV0,b",
                Some("a, b"),
            ),
        ] {
            let out = headers(&map(&[(protocol, offered)]));
            let found = out.get(protocol).map(|value| value.to_str().unwrap());
            assert_eq!(found, passed_on);
        }
        // They may come in several headers, too.
        let out = headers(&map(&[(protocol, "a"), (protocol, token), (protocol, "b")]));
        let all: Vec<_> = out.get_all(protocol).iter().collect();
        assert_eq!(all, ["a", "b"]);
    }

    #[tokio::test]
    async fn packed_pages_are_unpacked() {
        let text = "<a href=\"/x\">y</a>".repeat(20_000);
        let mut packer = GzEncoder::new(Vec::new(), Compression::fast());
        packer.write_all(text.as_bytes()).unwrap();
        let packed = packer.finish().unwrap();
        let origin = Origin {
            prefix: "/p".to_owned(),
            ..Origin::default()
        };
        let unpack = Unpack::of(Some("gzip")).unwrap();
        let body = stream_body(page(full(packed), unpack, LinkRewriter::new(origin)));
        let found = body.collect().await.unwrap().to_bytes();
        assert_eq!(found, text.replace("/x", "/p/x").as_bytes());
    }
}
