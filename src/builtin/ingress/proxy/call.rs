//! A request as routes and filters see it: its client, and its forwarding headers as set by this
//! proxy.

use std::net::IpAddr;
use std::sync::Arc;

use http::{Method, StatusCode};

use super::budget::Charge;
use super::listener::Peer;
use super::upstream::Endpoint;
use crate::ranges::{Ranges, is_private};
use crate::traffic::Fault;
use crate::wire::{Headers, Request};

/// RFC 8586. Unlike `Via`, it does not make backends turn compression off.
const LOOP_HEADER: &str = "CDN-Loop";
const LOOP_TOKEN: &str = "sampan";
/// A request may pass the ingress more than once, as when an application is itself a proxy.
const MAX_HOPS: usize = 5;
const MAX_FORWARDED_FOR: usize = 16;

/// Whose `X-Forwarded-For` and `X-Forwarded-Proto` are believed.
#[derive(Debug, Clone, Default)]
pub(crate) struct TrustedProxies {
    /// Filters see the client behind these.
    pub(crate) own: Ranges,
    /// Traefik's `trustedIPs`: a Middleware still sees the proxy, unless its `ipStrategy` says otherwise.
    pub(crate) traefik: Ranges,
}

pub(crate) struct Call<'a> {
    pub(crate) request: Request,
    pub(crate) peer: &'a Peer,
    /// In lower case, without port and final dot.
    pub(crate) host: String,
    /// As a Gateway's listener declares it.
    pub(crate) port: u16,
    pub(crate) client: IpAddr,
    /// The public address for which a private `client`, such as a tunnel, says that it asks. It can only lose access by that.
    pub(crate) visitor: Option<IpAddr>,
    /// What a trusted proxy reported, the nearest hop last.
    pub(crate) forwarded_for: Vec<IpAddr>,
    /// As the client sees it.
    pub(crate) is_https: bool,
    pub(crate) is_upgrade: bool,
    hops: usize,
    /// What filters want added to the response.
    pub(crate) response_headers: Headers,
    pub(crate) max_body_bytes: Option<u64>,
    pub(crate) compress: bool,
    /// The [id](Endpoint::id) of the endpoint to prefer, and later of the one that answered.
    pub(crate) endpoint: Option<u64>,
    /// The endpoint that the response counts for: the last one that was tried.
    pub(super) counted: Option<Arc<Endpoint>>,
    /// The error of that attempt.
    pub(super) fault: Option<Fault>,
    /// Held until the response is complete.
    pub(crate) charges: Vec<Charge>,
}

/// Headers that backends believe because only a proxy sets them. CGI and WSGI read `_` as `-`.
fn is_set_by_proxies(name: &[u8]) -> bool {
    let starts_with = |prefix: &str| {
        let same = |(one, other): (&u8, u8)| {
            one.to_ascii_lowercase() == other || (*one, other) == (b'_', b'-')
        };
        name.len() >= prefix.len() && name.iter().zip(prefix.bytes()).all(same)
    };
    // `Proxy` would become a CGI program's HTTP_PROXY.
    let whole = ["x-real-ip", "forwarded", "proxy", "x-replaced-path"];
    starts_with("x-forwarded-")
        || whole
            .iter()
            .any(|one| one.len() == name.len() && starts_with(one))
}

/// Name and port; `None` if it is no host name or address.
pub(crate) fn split_authority(authority: &str) -> Option<(&str, &str)> {
    let (name, port) = match authority.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => (name, port),
        _ => (authority, ""),
    };
    let marks: &[u8] = if name.starts_with('[') {
        b"[]:."
    } else {
        b"-._"
    };
    let legal = |byte: u8| byte.is_ascii_alphanumeric() || marks.contains(&byte);
    (name.len() <= 255 && name.bytes().all(legal)).then(|| (name.trim_end_matches('.'), port))
}

/// The hops back to the first that is no address: what lies before it is the client's own word.
fn forwarded_for(headers: &Headers, name: &str) -> Vec<IpAddr> {
    let address = |text: &[u8]| {
        let text = str::from_utf8(text).ok()?;
        let with_port = || {
            text.parse()
                .ok()
                .map(|socket: std::net::SocketAddr| socket.ip())
        };
        Some(
            text.parse::<IpAddr>()
                .ok()
                .or_else(with_port)?
                .to_canonical(),
        )
    };
    let all: Vec<&[u8]> = headers.elements(name).collect();
    let nearest = all.into_iter().rev().take(MAX_FORWARDED_FOR);
    let mut hops: Vec<IpAddr> = nearest.map_while(address).collect();
    hops.reverse();
    hops
}

/// The nearest public hop behind a private peer, whether that is trusted or not.
fn visitor(peer: IpAddr, headers: &Headers) -> Option<IpAddr> {
    let names = ["x-forwarded-for", "x-real-ip"].into_iter();
    let given = names.filter(|name| headers.get(name).is_some() && is_private(peer));
    let mut hops = given.flat_map(|name| forwarded_for(headers, name).into_iter().rev());
    hops.find(|hop| !is_private(*hop))
}

/// Walks back from the peer for as long as the hop is trusted.
fn client_behind(peer: IpAddr, hops: &[IpAddr], is_trusted: impl Fn(IpAddr) -> bool) -> IpAddr {
    let earlier = |client, hop: &IpAddr| if is_trusted(client) { *hop } else { client };
    hops.iter().rev().fold(peer, earlier)
}

/// The protocol that the client wants to switch to. After an upgrade to h2c its requests would bypass the routes.
fn upgrade(request: &Request) -> Option<String> {
    let wanted = request.headers.text("upgrade")?;
    let is_meant =
        request.headers.has_element("connection", "upgrade") && !request.framing.has_body;
    (is_meant && !wanted.to_ascii_lowercase().contains("h2c")).then(|| wanted.to_owned())
}

impl<'a> Call<'a> {
    pub(crate) fn new(
        mut request: Request,
        peer: &'a Peer,
        trusted: &TrustedProxies,
    ) -> Result<Self, StatusCode> {
        if request.method == Method::CONNECT {
            return Err(StatusCode::METHOD_NOT_ALLOWED);
        }
        let hops = request.headers.elements(LOOP_HEADER);
        let hops = hops.filter(|hop| *hop == LOOP_TOKEN.as_bytes()).count();
        if hops >= MAX_HOPS {
            return Err(StatusCode::LOOP_DETECTED);
        }
        let upgrade = upgrade(&request);
        let (name, port) = split_authority(&request.authority).ok_or(StatusCode::BAD_REQUEST)?;
        let headers = &mut request.headers;
        let is_trusted = |ip| trusted.own.contains(ip) || trusted.traefik.contains(ip);
        let (mut is_https, mut chain) = (peer.listener.is_tls, Vec::new());
        if is_trusted(peer.address) {
            chain = forwarded_for(headers, "x-forwarded-for");
            let scheme = headers.elements("x-forwarded-proto").last();
            is_https = scheme.map_or(is_https, |scheme| {
                scheme.eq_ignore_ascii_case(b"https") || scheme == b"wss"
            });
        }
        let client = client_behind(peer.address, &chain, |ip| trusted.own.contains(ip));
        let visitor = visitor(peer.address, headers).filter(|_| client == peer.address);
        let wants_trailers = headers.has_element("te", "trailers");
        headers.strip(is_set_by_proxies);
        if chain.is_empty() {
            headers.append("X-Forwarded-For", &peer.address_text);
            headers.append("X-Real-Ip", &peer.address_text);
        } else {
            let client = client_behind(peer.address, &chain, is_trusted);
            // Backends that take the first entry must not get one that the client made up.
            let first = chain
                .iter()
                .rposition(|hop| *hop == client)
                .unwrap_or_default();
            let believed = chain[first..].iter().chain([&peer.address]);
            headers.append(
                "X-Forwarded-For",
                Vec::from_iter(believed.map(IpAddr::to_string)).join(", "),
            );
            headers.append("X-Real-Ip", client.to_string());
        }
        let (scheme, default_port) = if is_https {
            ("https", "443")
        } else {
            ("http", "80")
        };
        headers.append("X-Forwarded-Proto", scheme);
        headers.append(
            "X-Forwarded-Port",
            if port.is_empty() { default_port } else { port },
        );
        headers.append("X-Forwarded-Host", &request.authority);
        if let Some(wanted) = &upgrade {
            headers.append("Connection", "Upgrade");
            headers.append("Upgrade", wanted);
        }
        if wants_trailers {
            headers.append("TE", "trailers");
        }
        Ok(Self {
            host: name.to_ascii_lowercase(),
            port: peer.listener.port,
            client,
            visitor,
            forwarded_for: chain,
            request,
            peer,
            is_https,
            is_upgrade: upgrade.is_some(),
            hops,
            response_headers: Headers::default(),
            max_body_bytes: None,
            compress: false,
            endpoint: None,
            counted: None,
            fault: None,
            charges: Vec::new(),
        })
    }

    /// A tunnel's visitor does not inherit the tunnel's network, unless the ranges name the tunnel's very address.
    pub(crate) fn is_from(&self, ranges: &Ranges) -> bool {
        let is_listed = |visitor| ranges.contains(visitor) || ranges.names(self.client);
        ranges.contains(self.client) && self.visitor.is_none_or(is_listed)
    }

    pub(crate) fn scheme(&self) -> &'static str {
        if self.is_https { "https" } else { "http" }
    }

    pub(crate) fn url(&self) -> String {
        format!(
            "{}://{}{}",
            self.scheme(),
            self.request.authority,
            self.request.target
        )
    }

    /// Counts this hop in a request that the proxy sends, whatever filters have removed.
    pub(crate) fn mark(&self, headers: &mut Headers) {
        let marks = headers.elements(LOOP_HEADER);
        let present = marks.filter(|hop| *hop == LOOP_TOKEN.as_bytes()).count();
        (present..=self.hops).for_each(|_| headers.append(LOOP_HEADER, LOOP_TOKEN));
    }
}
