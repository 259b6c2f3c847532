//! What the proxy changes in headers.

use http::header::{
    CONNECTION, CONTENT_LENGTH, COOKIE, EXPECT, HOST, TE, TRANSFER_ENCODING, UPGRADE,
};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Uri, Version};

use crate::listener::Peer;
use crate::upstream::Protocol;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

fn is_hop_by_hop(name: &str) -> bool {
    matches!(
        name,
        "connection"
            | "keep-alive"
            | "proxy-authenticate"
            | "proxy-authorization"
            | "proxy-connection"
            | "te"
            | "transfer-encoding"
            | "upgrade"
    )
}

/// Headers that backends believe because only a proxy sets them. CGI and WSGI read `_` as `-`.
pub(crate) fn is_set_by_proxies(name: &str) -> bool {
    if name.contains('_') {
        return is_set_by_proxies(&name.replace('_', "-"));
    }
    // `Proxy` would become a CGI program's HTTP_PROXY.
    name.starts_with("x-forwarded-") || matches!(name, "x-real-ip" | "forwarded" | "proxy")
}

/// Removes the hop-by-hop headers, those that `Connection` names, and those that `also` picks.
fn strip(headers: &mut HeaderMap, also: impl Fn(&str) -> bool) {
    let unwanted = |name: &&HeaderName| is_hop_by_hop(name.as_str()) || also(name.as_str());
    let mut names: Vec<HeaderName> = headers.keys().filter(unwanted).cloned().collect();
    if names.contains(&CONNECTION) {
        let values = headers
            .get_all(CONNECTION)
            .iter()
            .filter_map(|value| value.to_str().ok());
        let options = values.flat_map(|value| value.split(',')).map(str::trim);
        let options = options.filter(|option| !is_hop_by_hop(option));
        names.extend(options.filter_map(|option| option.parse().ok()));
    }
    if names.contains(&TRANSFER_ENCODING) {
        names.push(CONTENT_LENGTH);
    }
    for name in names {
        headers.remove(name);
    }
}

/// The host that the client addressed, as it wrote it; `None` if that is ambiguous.
pub(crate) fn authority(head: &Parts) -> Option<HeaderValue> {
    if let Some(authority) = head.uri.authority() {
        return HeaderValue::from_str(authority.as_str()).ok();
    }
    let mut hosts = head.headers.get_all(HOST).iter();
    let host = hosts
        .next()
        .cloned()
        .unwrap_or(HeaderValue::from_static(""));
    hosts.next().is_none().then_some(host)
}

/// Without port and final dot; `None` if it is no host name or address.
pub(crate) fn host_name(authority: &HeaderValue) -> Option<&str> {
    let text = authority.to_str().ok()?;
    let name = match text.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => text,
    };
    let marks: &[u8] = if name.starts_with('[') {
        b"[]:."
    } else {
        b"-._"
    };
    let legal = |byte: u8| byte.is_ascii_alphanumeric() || marks.contains(&byte);
    name.bytes().all(legal).then(|| name.trim_end_matches('.'))
}

/// The protocol that the client wants to switch to. After an upgrade to h2c its requests would bypass the routes.
pub(crate) fn upgrade(headers: &HeaderMap) -> Option<HeaderValue> {
    let wanted = headers.get(UPGRADE)?;
    let is_h2c = wanted.to_str().ok()?.to_ascii_lowercase().contains("h2c");
    (!is_h2c && sampan_net::reverse_proxy::wants_upgrade(headers)).then(|| wanted.clone())
}

/// Turns the client's request head into the backend's.
pub(crate) fn for_backend(
    head: &mut Parts,
    authority: HeaderValue,
    upgrade: Option<HeaderValue>,
    peer: &Peer,
    protocol: Protocol,
) -> Option<()> {
    let headers = &mut head.headers;
    let wants_trailers = protocol.http2 && headers.get(TE).is_some_and(|te| te == "trailers");
    strip(headers, |name| is_set_by_proxies(name) || name == EXPECT);
    let (scheme, port) = if peer.is_tls {
        ("https", "443")
    } else {
        ("http", "80")
    };
    headers.insert(FORWARDED_FOR, peer.address.clone());
    headers.insert(REAL_IP, peer.address.clone());
    headers.insert(FORWARDED_PROTO, HeaderValue::from_static(scheme));
    headers.insert(FORWARDED_PORT, HeaderValue::from_static(port));
    headers.insert(FORWARDED_HOST, authority.clone());
    if let Some(wanted) = upgrade {
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(UPGRADE, wanted);
    }
    if wants_trailers {
        headers.insert(TE, HeaderValue::from_static("trailers"));
    }
    let path = head.uri.path_and_query()?.clone();
    if protocol.http2 {
        headers.remove(HOST);
        let uri = Uri::builder().scheme(if protocol.tls { "https" } else { "http" });
        head.uri = uri
            .authority(authority.as_bytes())
            .path_and_query(path)
            .build()
            .ok()?;
        head.version = Version::HTTP_2;
    } else {
        if head.version == Version::HTTP_2 {
            join_cookies(headers)?;
        }
        headers.insert(HOST, authority);
        head.uri = path.into();
        head.version = Version::HTTP_11;
    }
    Some(())
}

/// HTTP/2 splits cookies over several fields; HTTP/1 allows one.
fn join_cookies(headers: &mut HeaderMap) -> Option<()> {
    let cookies: Vec<&[u8]> = headers
        .get_all(COOKIE)
        .iter()
        .map(HeaderValue::as_bytes)
        .collect();
    if cookies.len() > 1 {
        let joined = HeaderValue::from_bytes(&cookies.join(&b"; "[..])).ok()?;
        headers.insert(COOKIE, joined);
    }
    Some(())
}

pub(crate) fn for_client(headers: &mut HeaderMap) {
    strip(headers, |_| false);
}
