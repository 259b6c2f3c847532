//! The HTTP client: pooled requests, and requests that upgrade to a byte stream.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::{Request, Response, Uri};
use http_body::Body as _;
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::client::legacy::{self, Client};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::pki_types::ServerName;
use sampan_util::task;
use tokio_rustls::TlsConnector;

use crate::dial::Dialer;
use crate::io::{Body, BoxedIo, empty};
use crate::tls::{ClientTls, TlsError};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Lets a tunnel that carried the connection come back.
const RETRY_DELAY: Duration = Duration::from_millis(250);
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// A dead peer is detected after the interval plus the timeout.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("{0:?} is not a URL with a host")]
    Url(String),
    #[error("cannot connect to {host}:{port}: {source}")]
    Connect {
        host: String,
        port: u16,
        source: io::Error,
    },
    #[error(transparent)]
    Http(#[from] hyper::Error),
    /// The HTTP client's outer error only says "client error (Connect)".
    #[error("{}", sampan_util::chain(.0))]
    Request(#[from] legacy::Error),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// The HTTP/2 receive window of one stream.
const STREAM_WINDOW: u32 = 1 << 20;
/// The receive window of a connection. It takes over a thousand unread streams to fill, so that a slowly read watch
/// does not block the other requests.
const CONNECTION_WINDOW: u32 = 1 << 30;

pub struct ClientConfig {
    pub tls: ClientTls,
    pub dialer: Arc<dyn Dialer>,
    /// Offer HTTP/2. Relays do not: an upgrade needs HTTP/1.1.
    pub http2: bool,
}

/// A client with a pool of connections; cheap to clone.
#[derive(Clone)]
pub struct HttpClient {
    pool: Client<Connector, Body>,
    connector: Connector,
}

impl HttpClient {
    pub fn new(config: &ClientConfig) -> Result<Self, ClientError> {
        let protocols: &[&[u8]] = if config.http2 {
            &[b"h2", b"http/1.1"]
        } else {
            &[b"http/1.1"]
        };
        let connector = Connector {
            tls: TlsConnector::from(config.tls.config(protocols)?),
            upgrade_tls: TlsConnector::from(config.tls.config(&[b"http/1.1"])?),
            dialer: Arc::clone(&config.dialer),
        };
        let ping_interval = config.dialer.ping_interval();
        let pool = Client::builder(TokioExecutor::new())
            .timer(TokioTimer::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .http2_keep_alive_interval(ping_interval.unwrap_or(KEEP_ALIVE_INTERVAL))
            .http2_keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            .http2_keep_alive_while_idle(true)
            .http2_initial_stream_window_size(STREAM_WINDOW)
            .http2_initial_connection_window_size(CONNECTION_WINDOW)
            .build(connector.clone());
        Ok(Self { pool, connector })
    }

    /// Sends a request with an absolute URL.
    pub async fn send(&self, request: Request<Body>) -> Result<Response<Incoming>, ClientError> {
        Ok(self.pool.request(request).await?)
    }

    /// Like [`Self::send`], but repeats a GET or HEAD without a body once if its connection ends before the response.
    /// A pooled connection can be closed just as a request takes it.
    pub async fn send_with_retry(
        &self,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, ClientError> {
        let (head, body) = request.into_parts();
        let is_repeatable = head.method.is_safe() && body.is_end_stream();
        let copy = is_repeatable.then(|| head.clone());
        match (
            self.pool.request(Request::from_parts(head, body)).await,
            copy,
        ) {
            (Err(error), Some(head)) if !error.is_connect() => {
                tokio::time::sleep(RETRY_DELAY).await;
                self.send(Request::from_parts(head, empty())).await
            }
            (result, _) => Ok(result?),
        }
    }

    /// Sends a request on a dedicated connection, which a `101` response upgrades to a byte stream.
    pub async fn send_upgradable(
        &self,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, ClientError> {
        let place = ConnectTarget::of(request.uri())?;
        if !request.headers().contains_key(http::header::HOST) {
            let host = place.host_header();
            if let Ok(value) = http::HeaderValue::from_str(&host) {
                request.headers_mut().insert(http::header::HOST, value);
            }
        }
        let path = request
            .uri()
            .path_and_query()
            .map_or_else(|| Uri::from_static("/"), |path| Uri::from(path.clone()));
        *request.uri_mut() = path;
        let stream = self.connector.open(&place, true).await?;
        // Go sends `Host`, not `host`, and the simplest health endpoints know only that.
        let (mut sender, connection) = hyper::client::conn::http1::Builder::new()
            .title_case_headers(true)
            .handshake(TokioIo::new(stream.io))
            .await?;
        task::spawn_plain(async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%error, "upgraded connection closed");
            }
        });
        Ok(sender.send_request(request).await?)
    }
}

/// The byte stream of a `101 Switching Protocols` response.
pub async fn upgraded(response: Response<Incoming>) -> Result<TokioIo<Upgraded>, ClientError> {
    Ok(TokioIo::new(hyper::upgrade::on(response).await?))
}

struct ConnectTarget {
    host: String,
    port: u16,
    encrypted: bool,
}

impl ConnectTarget {
    fn of(url: &Uri) -> Result<Self, ClientError> {
        let encrypted = url.scheme_str() != Some("http");
        let host = url
            .host()
            .ok_or_else(|| ClientError::Url(url.to_string()))?;
        Ok(Self {
            host: host.trim_matches(['[', ']']).to_owned(),
            port: url.port_u16().unwrap_or(if encrypted { 443 } else { 80 }),
            encrypted,
        })
    }

    fn host_header(&self) -> String {
        if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }
}

#[derive(Clone)]
struct Connector {
    tls: TlsConnector,
    upgrade_tls: TlsConnector,
    dialer: Arc<dyn Dialer>,
}

impl Connector {
    async fn open(
        &self,
        place: &ConnectTarget,
        for_upgrade: bool,
    ) -> Result<PooledIo, ClientError> {
        let failed = |source| ClientError::Connect {
            host: place.host.clone(),
            port: place.port,
            source,
        };
        let opened = tokio::time::timeout(CONNECT_TIMEOUT, self.open_untimed(place, for_upgrade));
        match opened.await {
            Ok(result) => result.map_err(failed),
            Err(_) => Err(failed(io::ErrorKind::TimedOut.into())),
        }
    }

    async fn open_untimed(&self, place: &ConnectTarget, for_upgrade: bool) -> io::Result<PooledIo> {
        let stream = self.dialer.dial(&place.host, place.port).await?;
        if !place.encrypted {
            return Ok(PooledIo {
                io: stream,
                http2: false,
            });
        }
        let name = self.dialer.server_name().unwrap_or(&place.host);
        let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
        let connector = if for_upgrade {
            &self.upgrade_tls
        } else {
            &self.tls
        };
        let stream = connector.connect(name, stream).await?;
        let http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
        Ok(PooledIo {
            io: Box::new(stream),
            http2,
        })
    }
}

impl tower::Service<Uri> for Connector {
    type Response = TokioIo<PooledIo>;
    type Error = ClientError;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move {
            let place = ConnectTarget::of(&url)?;
            connector.open(&place, false).await.map(TokioIo::new)
        })
    }
}

/// A connection that reports its negotiated protocol to the pool.
struct PooledIo {
    io: BoxedIo,
    http2: bool,
}

impl Connection for PooledIo {
    fn connected(&self) -> Connected {
        if self.http2 {
            Connected::new().negotiated_h2()
        } else {
            Connected::new()
        }
    }
}

impl tokio::io::AsyncRead for PooledIo {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut tokio::io::ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl tokio::io::AsyncWrite for PooledIo {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::{TcpDialer, Trust};

    #[tokio::test]
    async fn only_a_safe_request_is_repeated_after_its_connection_has_ended() {
        for (method, succeeds) in [("GET", true), ("POST", false)] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("http://{}/", listener.local_addr().unwrap());
            tokio::spawn(async move {
                for response in ["", "HTTP/1.1 204 No Content\r\n\r\n"] {
                    let (mut stream, _) = listener.accept().await.unwrap();
                    assert!(stream.read(&mut [0; 1000]).await.unwrap() > 0);
                    stream.write_all(response.as_bytes()).await.unwrap();
                }
            });
            let config = ClientConfig {
                tls: ClientTls {
                    trust: Trust::Anything,
                    identity: None,
                },
                dialer: Arc::new(TcpDialer),
                http2: false,
            };
            let request = Request::builder().method(method).uri(url).body(empty());
            let client = HttpClient::new(&config).unwrap();
            assert_eq!(
                client.send_with_retry(request.unwrap()).await.is_ok(),
                succeeds,
                "{method}"
            );
        }
    }
}
