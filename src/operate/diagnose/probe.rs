//! Sends one request from this machine, as a browser would, and records what happened. It follows no redirect.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::pki_types::{CertificateDer, ServerName};
use sampan_ingress::traffic::PROBE_USER_AGENT;
use sampan_net::{ClientTls, Trust};
use sampan_pki::CertificateInfo;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;

use crate::facts::{Fact, Failure};
use crate::url::Url;

const MAX_RESPONSE_BYTES: usize = 64 << 10;
const MAX_BODY_CHARS: usize = 300;
/// An application gets this many timeouts to respond.
pub(crate) const RESPONSE_FACTOR: u32 = 3;
/// A dashboard polls every few seconds.
const FAILURE_TTL: Duration = Duration::from_secs(5);
const RESPONSE_TTL: Duration = Duration::from_secs(30);
/// Databases ban hosts that keep connecting without logging in.
const CONNECTION_TTL: Duration = Duration::from_secs(3600);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Probe {
    /// One that the cluster publishes. The URL's host is never resolved for a probe.
    pub(crate) address: IpAddr,
    pub(crate) url: Url,
    /// Otherwise it ends after the connection, or the TLS handshake.
    pub(crate) is_http: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Exchange {
    /// This machine's address on the way there.
    pub(crate) source: Option<IpAddr>,
    /// Whether the way leads through a router.
    pub(crate) is_routed: bool,
    pub(crate) certificate: Option<Certificate>,
    pub(crate) reply: Reply,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) enum Reply {
    #[default]
    Connected,
    Refused,
    Unreachable(String),
    TlsFailed(String),
    Silent(u64),
    NotHttp,
    Response(Response),
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) location: Option<String>,
    pub(crate) sets_cookie: bool,
    /// The start of an error page, without markup.
    pub(crate) body: String,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Certificate {
    pub(crate) common_name: String,
    pub(crate) names: Vec<String>,
    pub(crate) issuer: String,
    /// In seconds since 1970.
    pub(crate) not_before: i64,
    pub(crate) not_after: i64,
    /// By this machine's CAs, for the host of the probe.
    pub(crate) is_trusted: bool,
    /// Another has issued it, and the server sent nothing beside it.
    pub(crate) lacks_chain: bool,
}

impl Certificate {
    pub(crate) fn parse(der: &CertificateDer<'_>) -> Option<Self> {
        let info = CertificateInfo::from_der(der).ok()?;
        let seconds = |time: SystemTime| {
            jiff::Timestamp::try_from(time).map_or(i64::MAX, |time| time.as_second())
        };
        let names = info.dns_names.iter().map(|name| name.to_ascii_lowercase());
        Some(Self {
            names: names
                .chain(info.ips.iter().map(IpAddr::to_string))
                .collect(),
            not_before: seconds(info.not_before),
            not_after: seconds(info.not_after),
            common_name: info.common_name,
            issuer: info.issuer,
            is_trusted: false,
            lacks_chain: false,
        })
    }
}

#[derive(Default)]
pub(crate) struct Prober {
    cache: Mutex<BTreeMap<Probe, (Instant, Value)>>,
    verifying: OnceLock<Option<Arc<ClientConfig>>>,
}

fn tls_config(trust: Trust) -> Option<Arc<ClientConfig>> {
    ClientTls {
        trust,
        identity: None,
    }
    .config(&[])
    .ok()
}

impl Prober {
    pub(crate) async fn send(&self, probe: &Probe, limit: Duration) -> Fact {
        if !probe.url.is_valid() {
            return Err(Failure::Unreachable(
                "its host or path cannot be sent".to_owned(),
            ));
        }
        let cache = || self.cache.lock();
        cache().retain(|_, (expiry, _)| *expiry > Instant::now());
        if let Some((_, exchange)) = cache().get(probe) {
            return Ok(exchange.clone());
        }
        let socket = SocketAddr::new(probe.address, probe.url.port);
        let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
        let mut exchange = Exchange {
            source: source_address(socket),
            is_routed: is_routed(&routes, probe.address),
            ..Exchange::default()
        };
        let reply = self.exchange(probe, limit, &mut exchange.certificate).await;
        exchange.reply = reply.unwrap_or_else(|failure| failure);
        let ttl = match &exchange.reply {
            Reply::Connected if !probe.url.is_tls => CONNECTION_TTL,
            Reply::Response(response) if response.status < 400 => RESPONSE_TTL,
            _ => FAILURE_TTL,
        };
        cache().insert(probe.clone(), (Instant::now() + ttl, json!(exchange)));
        Ok(json!(exchange))
    }

    async fn exchange(
        &self,
        probe: &Probe,
        limit: Duration,
        certificate: &mut Option<Certificate>,
    ) -> Result<Reply, Reply> {
        if !probe.url.is_tls {
            return Ok(get(connect(probe, limit).await?, probe, limit).await);
        }
        let stream = handshake(tls_config(Trust::Anything), probe, limit).await?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        *certificate = chain.first().and_then(Certificate::parse).map(|leaf| {
            let own_name = format!("CN={}", leaf.common_name);
            let is_self_signed = leaf.issuer.split(", ").any(|part| part == own_name);
            Certificate {
                lacks_chain: chain.len() == 1 && !is_self_signed,
                ..leaf
            }
        });
        let reply = get(stream, probe, limit).await;
        if let Some(certificate) = certificate {
            let verifying = self.verifying.get_or_init(|| tls_config(Trust::Machine));
            certificate.is_trusted = handshake(verifying.clone(), probe, limit).await.is_ok();
        }
        Ok(reply)
    }
}

async fn connect(probe: &Probe, limit: Duration) -> Result<TcpStream, Reply> {
    match timeout(limit, TcpStream::connect((probe.address, probe.url.port))).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => Err(Reply::Refused),
        Ok(Err(error)) => Err(Reply::Unreachable(error.to_string())),
        Err(_) => Err(Reply::Unreachable(format!("no response within {limit:?}"))),
    }
}

async fn handshake(
    config: Option<Arc<ClientConfig>>,
    probe: &Probe,
    limit: Duration,
) -> Result<tokio_rustls::client::TlsStream<TcpStream>, Reply> {
    let failed = |why: &dyn ToString| Reply::TlsFailed(why.to_string());
    let connector = TlsConnector::from(config.ok_or_else(|| failed(&"TLS is not available"))?);
    let name = ServerName::try_from(probe.url.host.clone()).map_err(|error| failed(&error))?;
    let stream = connect(probe, limit).await?;
    let done = timeout(limit * RESPONSE_FACTOR, connector.connect(name, stream)).await;
    done.map_err(|error| failed(&error))?
        .map_err(|error| failed(&error))
}

async fn get(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    probe: &Probe,
    limit: Duration,
) -> Reply {
    if !probe.is_http {
        return Reply::Connected;
    }
    let request = format!(
        "GET {} HTTP/1.1\r\nHost: {}\r\nUser-Agent: {PROBE_USER_AGENT}\r\nAccept: text/html, */*\r\nConnection: close\r\n\r\n",
        probe.url.path,
        probe.url.authority()
    );
    let (mut received, limit) = (Vec::new(), limit * RESPONSE_FACTOR);
    let exchange = async {
        stream.write_all(request.as_bytes()).await?;
        stream.flush().await?;
        // Only the body of an error is of interest; another may never end.
        let is_enough = |bytes: &[u8]| {
            parse_response(bytes)
                .is_some_and(|one| one.status < 400 || one.body.len() >= MAX_BODY_CHARS)
        };
        while received.len() < MAX_RESPONSE_BYTES && !is_enough(&received) {
            received.reserve(4096);
            if stream.read_buf(&mut received).await? == 0 {
                break;
            }
        }
        std::io::Result::Ok(())
    };
    let is_late = timeout(limit, exchange).await.is_err();
    match parse_response(&received) {
        Some(response) => Reply::Response(response),
        None if is_late && received.is_empty() => Reply::Silent(limit.as_secs()),
        None => Reply::NotHttp,
    }
}

fn parse_response(bytes: &[u8]) -> Option<Response> {
    let mut headers = [httparse::EMPTY_HEADER; 128];
    let mut parsed = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(length) = parsed.parse(bytes).ok()? else {
        return None;
    };
    let header = |name: &str| {
        let found = parsed
            .headers
            .iter()
            .find(|one| one.name.eq_ignore_ascii_case(name));
        found.map(|one| String::from_utf8_lossy(one.value).into_owned())
    };
    let status = parsed.code?;
    let body = String::from_utf8_lossy(if status < 400 { &[] } else { &bytes[length..] });
    let is_chunked = header("transfer-encoding").is_some();
    let is_size = |line: &&str| is_chunked && usize::from_str_radix(line, 16).is_ok();
    let lines: Vec<&str> = body.lines().filter(|line| !is_size(line)).collect();
    let page = lines.join(" ");
    let texts = page
        .split('<')
        .map(|part| part.split_once('>').map_or(part, |(_, text)| text));
    let words: Vec<&str> = texts.flat_map(str::split_whitespace).collect();
    Some(Response {
        status,
        location: header("location"),
        sets_cookie: header("set-cookie").is_some(),
        body: words.join(" ").chars().take(MAX_BODY_CHARS).collect(),
    })
}

/// Connecting a UDP socket chooses a route and sends nothing.
fn source_address(target: SocketAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind(if target.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    })
    .ok()?;
    socket.connect(target).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Whether the most specific route in `/proc/net/route` has a gateway. Always false for IPv6.
fn is_routed(table: &str, address: IpAddr) -> bool {
    let IpAddr::V4(address) = address else {
        return false;
    };
    let matching = table.lines().filter_map(|line| {
        let field = |index| u32::from_str_radix(line.split_whitespace().nth(index)?, 16).ok();
        let (network, gateway, mask) = (field(1)?, field(2)?, field(7)?);
        (u32::from_ne_bytes(address.octets()) & mask == network)
            .then_some((mask.count_ones(), gateway == 0))
    });
    matching.max().is_some_and(|(_, is_direct)| !is_direct)
}

/// The addresses of a name, as this machine resolves it. Empty if it has none.
pub(crate) async fn resolve(host: &str, limit: Duration) -> Value {
    let found = timeout(limit, tokio::net::lookup_host((host, 0))).await;
    let sockets = found.ok().and_then(Result::ok).into_iter().flatten();
    sockets.map(|socket| socket.ip().to_string()).collect()
}

/// The first search domain that has a wildcard record, with its address; null if there is none.
pub(crate) async fn search_wildcard(limit: Duration) -> Value {
    let config = sampan_util::resolv_conf::ResolvConf::read("/etc/resolv.conf".as_ref());
    let lookups = config
        .unwrap_or_default()
        .searches
        .into_iter()
        .map(|domain| async move {
            let addresses = resolve(&format!("sampan-why-wildcard.{domain}."), limit).await;
            Some(serde_json::json!({"domain": domain, "address": addresses.get(0)?}))
        });
    let found = futures_util::future::join_all(lookups).await;
    found.into_iter().flatten().next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn a_probe_goes_to_its_address_with_its_host_and_is_not_repeated() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = listener.local_addr().unwrap();
        let url = Url::parse(&format!("shop.test:{}/a", socket.port())).unwrap();
        let probe = Probe {
            address: socket.ip(),
            url,
            is_http: true,
        };
        let serve = async {
            let mut stream = listener.accept().await.unwrap().0;
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                assert_ne!(stream.read_buf(&mut request).await.unwrap(), 0);
            }
            stream
                .write_all(b"HTTP/1.1 302 Found\r\nLocation: /b\r\n\r\n")
                .await
                .unwrap();
            String::from_utf8(request).unwrap()
        };
        let (prober, limit) = (Prober::default(), Duration::from_secs(60));
        let (request, fact) = tokio::join!(serve, prober.send(&probe, limit));
        assert!(
            request.starts_with("GET /a HTTP/1.1\r\nHost: shop.test:"),
            "{request}"
        );
        assert_eq!(
            fact.as_ref().unwrap()["reply"]["Response"]["location"],
            "/b"
        );
        drop(listener);
        assert_eq!(prober.send(&probe, limit).await, fact);
    }

    #[test]
    fn an_error_page_is_reduced_to_its_text() {
        let page = b"HTTP/1.1 400 No\r\nTransfer-Encoding: chunked\r\n\r\n1a\r\n<h1>Bad</h1>\n<p>host</p>\r\n0\r\n\r\n";
        assert_eq!(parse_response(page).unwrap().body, "Bad host");
        assert!(parse_response(b"SSH-2.0-x\r\n").is_none());
    }

    #[test]
    fn an_address_outside_of_every_link_is_routed() {
        let hex = |octets| format!("{:08X}", u32::from_ne_bytes(octets));
        let (gateway, network, mask) = (
            hex([10, 0, 0, 1]),
            hex([10, 0, 0, 0]),
            hex([255, 255, 255, 0]),
        );
        let table = format!(
            "Iface Destination\neth0 0 {gateway} 3 0 0 0 0\neth0 {network} 0 1 0 0 0 {mask}\n"
        );
        assert!(!is_routed(&table, [10, 0, 0, 240].into()));
        assert!(is_routed(&table, [10, 0, 1, 240].into()));
    }
}
