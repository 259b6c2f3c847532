//! The proxy variables that containerd pulls with. A lookup must take the same way.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures_util::future::BoxFuture;
use ipnet::IpNet;
use sampan_net::{BoxedIo, Dialer, TcpDialer};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use url::Url;

const MAX_HEAD_BYTES: usize = 8192;

/// `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`, each empty if it is not set.
#[derive(Default)]
pub(super) struct Proxies {
    http: String,
    https: String,
    exempt: String,
}

impl Proxies {
    pub(super) fn from_environment() -> Self {
        let variable = |name: &str| {
            let upper = std::env::var(name).ok().filter(|value| !value.is_empty());
            upper.unwrap_or_else(|| std::env::var(name.to_lowercase()).unwrap_or_default())
        };
        Self {
            http: variable("HTTP_PROXY"),
            https: variable("HTTPS_PROXY"),
            exempt: variable("NO_PROXY"),
        }
    }

    pub(super) fn dialer(&self, url: &Url) -> io::Result<Arc<dyn Dialer>> {
        let proxy = match url.scheme() {
            "https" => &self.https,
            _ => &self.http,
        };
        if proxy.is_empty() || self.is_exempt(url) {
            return Ok(Arc::new(TcpDialer));
        }
        let scheme = if proxy.contains("://") { "" } else { "http://" };
        match Url::parse(&format!("{scheme}{proxy}")) {
            Ok(proxy) if proxy.scheme() == "http" => Ok(Arc::new(Tunnel(proxy))),
            // The URL may have a password.
            _ => Err(io::Error::other("only an http:// proxy is supported")),
        }
    }

    /// Follows Go's rules.
    fn is_exempt(&self, url: &Url) -> bool {
        let host = bare_host(url);
        let address = host.parse::<IpAddr>().ok();
        let port = format!(":{}", url.port_or_known_default().unwrap_or_default());
        let matches = |entry: &str| {
            let entry = entry.trim().to_ascii_lowercase();
            if let Ok(range) = entry.parse::<IpNet>() {
                return address.is_some_and(|address| range.contains(&address));
            }
            let name = entry.strip_suffix(&port).unwrap_or(&entry);
            let name = name.trim_matches(['[', ']']);
            let domain = name.trim_start_matches(['*', '.']);
            name == "*" || name == host || host.ends_with(&format!(".{domain}"))
        };
        host == "localhost"
            || address.is_some_and(|address| address.is_loopback())
            || self.exempt.split(',').any(matches)
    }
}

fn bare_host(url: &Url) -> &str {
    url.host_str().unwrap_or_default().trim_matches(['[', ']'])
}

/// Dials through an HTTP proxy, by `CONNECT`.
struct Tunnel(Url);

impl Dialer for Tunnel {
    fn dial(&self, host: &str, port: u16) -> BoxFuture<'static, io::Result<BoxedIo>> {
        let proxy = &self.0;
        let target = if host.contains(':') {
            format!("[{host}]:{port}")
        } else {
            format!("{host}:{port}")
        };
        let mut request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n");
        if !proxy.username().is_empty() {
            let login = format!("{}:{}", proxy.username(), proxy.password().unwrap_or(""));
            let login = Vec::from_iter(percent_encoding::percent_decode_str(&login));
            request += &format!(
                "Proxy-Authorization: Basic {}\r\n",
                BASE64_STANDARD.encode(login)
            );
        }
        request += "\r\n";
        let connecting = TcpDialer.dial(bare_host(proxy), proxy.port().unwrap_or(80));

        Box::pin(async move {
            let mut stream = connecting.await?;
            stream.write_all(request.as_bytes()).await?;
            // Byte by byte, since what follows the head belongs to the tunnel.
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") && head.len() < MAX_HEAD_BYTES {
                head.push(stream.read_u8().await?);
            }
            match String::from_utf8_lossy(&head).split_whitespace().nth(1) {
                Some("200") => Ok(stream),
                status => Err(io::Error::other(format!(
                    "the proxy responded with {:.3}",
                    status.unwrap_or_default()
                ))),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn no_proxy_has_names_domains_ports_and_ranges() {
        let proxies = Proxies {
            exempt: "a.test, .B.test,c.test:5000,192.0.2.0/24,,".to_owned(),
            ..Proxies::default()
        };
        let is_exempt = |host| proxies.is_exempt(&Url::parse(&format!("https://{host}")).unwrap());
        for host in [
            "a.test",
            "x.a.test",
            "x.b.test",
            "c.test:5000",
            "192.0.2.7",
            "[::1]:5000",
        ] {
            assert!(is_exempt(host), "{host}");
        }
        for host in ["xa.test", "b.test", "c.test", "198.51.100.1"] {
            assert!(!is_exempt(host), "{host}");
        }
    }

    #[tokio::test]
    async fn the_tunnel_logs_in_and_leaves_the_first_bytes_to_its_user() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let expected = "CONNECT r.test:443 HTTP/1.1\r\nHost: r.test:443\r\nProxy-Authorization: Basic dTpwQA==\r\n\r\n";
        let proxy = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = vec![0; expected.len()];
            stream.read_exact(&mut request).await.unwrap();
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n!").await.unwrap();
            request
        };

        let tunnel = Tunnel(Url::parse(&format!("http://u:p%40@{address}")).unwrap());
        let (request, stream) = tokio::join!(proxy, tunnel.dial("r.test", 443));
        assert_eq!(String::from_utf8_lossy(&request), expected);
        assert_eq!(stream.unwrap().read_u8().await.unwrap(), b'!');
    }
}
