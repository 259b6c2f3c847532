//! A reverse proxy: passes a request to a backend and streams the response back, or joins the two connections after an
//! upgrade.
//!
//! It removes hop-by-hop headers and extends `X-Forwarded-For`. Credentials that the backend must not see are the
//! caller's to remove.

use std::net::IpAddr;

use http::header::{CONNECTION, CONTENT_LENGTH, HOST, UPGRADE};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, Uri};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use sampan_util::task;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::client::ClientError;
use crate::{Body, HttpClient, empty, relay};

/// Headers that belong to one connection, besides those that `Connection` names.
const HOP_BY_HOP: &[&str] = &[
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// The target of a proxied request.
pub struct Backend {
    pub url: Uri,
    /// Replace the client's headers of the same names, and cannot be removed through `Connection`. Without a `Host`
    /// among them the backend sees the host of `url`.
    pub headers: HeaderMap,
}

/// Sends an ordinary request and streams the response back.
pub async fn forward(
    client: &HttpClient,
    request: Request<Incoming>,
    from: IpAddr,
    to: Backend,
) -> Result<Response<Body>, ClientError> {
    let (parts, body) = request.into_parts();
    let mut out = Request::new(body.map_err(Into::into).boxed_unsync());
    *out.headers_mut() = request_headers(&parts.headers, from, to.headers);
    *out.method_mut() = parts.method;
    *out.uri_mut() = to.url;
    client.send_with_retry(out).await.map(downstream)
}

pub fn wants_upgrade(headers: &HeaderMap) -> bool {
    connection_options(headers).any(|option| option.eq_ignore_ascii_case("upgrade"))
        && headers.contains_key(UPGRADE)
}

/// Sends an upgrade request. After a 101 the two connections are joined, and `held` is dropped when they end; any other
/// response is passed back.
pub async fn upgrade(
    client: &HttpClient,
    mut request: Request<Incoming>,
    from: IpAddr,
    to: Backend,
    held: impl Send + 'static,
) -> Result<Response<Body>, ClientError> {
    let ours = hyper::upgrade::on(&mut request);
    let mut headers = request_headers(request.headers(), from, to.headers);
    for name in [CONNECTION, UPGRADE] {
        for value in request.headers().get_all(&name) {
            headers.append(&name, value.clone());
        }
    }
    headers.remove(CONTENT_LENGTH);
    let mut out = Request::new(empty());
    *out.method_mut() = request.method().clone();
    *out.uri_mut() = to.url;
    *out.headers_mut() = headers;
    let mut theirs = client.send_upgradable(out).await?;
    if theirs.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Ok(downstream(theirs));
    }
    let mut response = Response::new(empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    *response.headers_mut() = theirs.headers().clone();
    join(ours, hyper::upgrade::on(&mut theirs), held, |stream| stream);
    Ok(response)
}

/// Copies bytes between two upgraded connections in a task of its own. `wrap` adapts the client's side.
pub fn join<T>(
    ours: OnUpgrade,
    theirs: OnUpgrade,
    held: impl Send + 'static,
    wrap: impl FnOnce(TokioIo<Upgraded>) -> T + Send + 'static,
) where
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    task::spawn_contained("relay", async move {
        match futures_util::future::try_join(ours, theirs).await {
            Ok((ours, theirs)) => {
                relay::relay(wrap(TokioIo::new(ours)), TokioIo::new(theirs)).await;
            }
            Err(error) => tracing::debug!(%error, "connection upgrade failed"),
        }
        drop(held);
    });
}

/// A backend's response as the client gets it.
pub fn downstream(response: Response<Incoming>) -> Response<Body> {
    let (parts, body) = response.into_parts();
    let mut response = Response::new(body.map_err(Into::into).boxed_unsync());
    *response.status_mut() = parts.status;
    *response.headers_mut() = end_to_end(&parts.headers);
    response
}

/// The host that the client addressed, in HTTP/1.1 or HTTP/2.
pub fn host<B>(request: &Request<B>) -> &str {
    let header = request.headers().get(HOST);
    let header = header.and_then(|host| host.to_str().ok());
    let authority = request.uri().authority().map(http::uri::Authority::as_str);
    header.or(authority).unwrap_or_default()
}

fn request_headers(received: &HeaderMap, from: IpAddr, own: HeaderMap) -> HeaderMap {
    let mut headers = end_to_end(received);
    let earlier = headers.get_all(&FORWARDED_FOR).iter();
    let mut chain: Vec<&str> = earlier.filter_map(|value| value.to_str().ok()).collect();
    let from = from.to_canonical().to_string();
    chain.push(&from);
    if let Ok(value) = HeaderValue::from_str(&chain.join(", ")) {
        headers.insert(FORWARDED_FOR, value);
    }
    headers.remove(HOST);
    headers.extend(own);
    headers
}

fn connection_options(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let values = headers.get_all(CONNECTION).into_iter();
    values
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(str::trim)
}

fn end_to_end(headers: &HeaderMap) -> HeaderMap {
    let mut out = headers.clone();
    for name in connection_options(headers).chain(HOP_BY_HOP.iter().copied()) {
        out.remove(name);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let pair = |&(name, value)| {
            (
                HeaderName::from_static(name),
                HeaderValue::from_static(value),
            )
        };
        pairs.iter().map(pair).collect()
    }

    #[test]
    fn the_backend_gets_end_to_end_headers_the_client_address_and_our_own_headers() {
        let received = map(&[
            ("host", "front.test"),
            ("connection", "keep-alive, X-Mine, X-User, not a name"),
            ("x-mine", "1"),
            ("te", "trailers"),
            ("accept", "*/*"),
            ("x-user", "forged"),
            ("x-forwarded-for", "192.0.2.1"),
        ]);
        let from = std::net::Ipv4Addr::new(10, 0, 0, 1).to_ipv6_mapped().into();
        let sent = request_headers(&received, from, map(&[("x-user", "alice")]));
        let expected = map(&[
            ("accept", "*/*"),
            ("x-forwarded-for", "192.0.2.1, 10.0.0.1"),
            ("x-user", "alice"),
        ]);
        assert_eq!(sent, expected);
    }

    #[test]
    fn an_upgrade_needs_both_headers() {
        let (connection, upgrade) = (("connection", "keep-alive, Upgrade"), ("upgrade", "h2c"));
        assert!(wants_upgrade(&map(&[connection, upgrade])));
        assert!(!wants_upgrade(&map(&[connection])));
        assert!(!wants_upgrade(&map(&[upgrade])));
    }
}
