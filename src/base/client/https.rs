//! The transport of agents and tools: requests as HTTP over TLS.

mod failover;
mod gzip;
pub mod render;
mod shared_connection;
mod watch;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, FutureExt};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use parking_lot::{Mutex, RwLock};
use sampan_api::{Reason, Status, text};
use sampan_net::client::ClientError;
use sampan_net::{ClientConfig, ClientTls, Dialer, HttpClient, TcpDialer, Trust, full};
use sampan_pki::Identity;
use serde::Deserialize;

use self::failover::Servers;
pub use self::gzip::compress;
pub use self::shared_connection::COMPONENT_HEADER;
use self::shared_connection::{IMPERSONATE_USER, SharedConnection};
use crate::traffic::Cause;
use crate::transport::{Error, List, Request, Transport, WatchStream};

/// Timeout of a request other than a watch.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(65);

/// A client's credentials.
#[derive(Clone)]
pub enum Credentials {
    Anonymous,
    Token(String),
    Basic {
        name: String,
        password: String,
    },
    Certificate(Identity),
    /// A front proxy: its client certificate, and the headers that identify the user.
    OnBehalf {
        identity: Identity,
        user: HeaderMap,
    },
}

impl Credentials {
    /// The value of the `Authorization` header.
    pub fn authorization(&self) -> Option<String> {
        match self {
            Self::Token(token) => Some(format!("Bearer {}", token.trim())),
            Self::Basic { name, password } => Some(format!(
                "Basic {}",
                BASE64.encode(format!("{name}:{password}"))
            )),
            Self::Anonymous | Self::Certificate(_) | Self::OnBehalf { .. } => None,
        }
    }
}

/// Several servers, one identity. Cheap to clone; all copies share connections and credentials,
/// which can be replaced while requests run.
#[derive(Clone)]
pub struct HttpsTransport(Arc<Inner>);

struct Inner {
    servers: tokio::sync::watch::Sender<Servers>,
    trust: Trust,
    dialer: Arc<dyn Dialer>,
    user_agent: HeaderValue,
    session: RwLock<Arc<Session>>,
    shared: OnceLock<SharedConnection>,
}

/// Connections under one set of credentials.
struct Session {
    http: HttpClient,
    /// The authentication headers.
    headers: HeaderMap,
    credentials: Credentials,
}

/// An HTTP request, independent of the server that receives it.
#[derive(Clone)]
pub(crate) struct Call {
    pub(crate) method: Method,
    /// Path and query.
    pub(crate) path: String,
    pub(crate) content_type: &'static str,
    pub(crate) body: Bytes,
}

impl HttpsTransport {
    /// `server` is `https://host:port`; `authority_pem` the CA it must chain to. `None` trusts any
    /// server: only to fetch the CA itself, which is then checked against the join token.
    pub fn new(
        server: &str,
        authority_pem: Option<&str>,
        credentials: &Credentials,
        user_agent: &str,
    ) -> Result<Self, Error> {
        let trust = match authority_pem {
            Some(pem) => Trust::Authorities(pem.to_owned()),
            None => Trust::Anything,
        };
        let servers = vec![server.to_owned()];
        Self::with_servers(servers, trust, credentials, user_agent, Arc::new(TcpDialer))
    }

    /// Servers are tried in order, starting with the one that last responded.
    pub fn with_servers(
        servers: Vec<String>,
        trust: Trust,
        credentials: &Credentials,
        user_agent: &str,
        dialer: Arc<dyn Dialer>,
    ) -> Result<Self, Error> {
        let session = open_session(&trust, &dialer, credentials, true)?;
        let user_agent = HeaderValue::from_str(user_agent)
            .unwrap_or_else(|_| HeaderValue::from_static("sampan"));
        Ok(Self(Arc::new(Inner {
            servers: tokio::sync::watch::Sender::new(Servers {
                urls: bare(&servers),
                ..Servers::default()
            }),
            trust,
            dialer,
            user_agent,
            session: RwLock::new(Arc::new(session)),
            shared: OnceLock::new(),
        })))
    }

    /// Sends this transport's requests as `user` over the connections of `kubelet`, where the server allows that. Only the
    /// first call has an effect.
    pub fn share_connection(&self, kubelet: &Self, user: &str) {
        if let Ok(user) = HeaderValue::from_str(user) {
            self.0.shared.get_or_init(|| SharedConnection {
                kubelet: kubelet.clone(),
                user,
                refused_at: Mutex::default(),
            });
        }
    }

    fn session(&self) -> Arc<Session> {
        Arc::clone(&self.0.session.read())
    }

    /// Replaces the server list; the current server stays the first choice if it is still listed.
    pub fn replace_servers(&self, servers: &[String]) {
        self.0.servers.send_modify(|known| {
            let urls = bare(servers);
            let current = known.urls.get(known.current);
            known.current = urls
                .iter()
                .position(|url| Some(url) == current)
                .unwrap_or(0);
            known.urls = urls;
        });
    }

    /// Marks a server's machine as unresponsive or not. Requests and watches fail over from an unresponsive one.
    pub fn set_silent(&self, url: &str, is_silent: bool) {
        self.0.servers.send_if_modified(|known| match is_silent {
            true => known.silent.insert(url.to_owned()),
            false => known.silent.remove(url),
        });
    }

    /// Offline means that the current server is unresponsive, or that the last request found no working server.
    pub async fn wait_until_offline_is(&self, is_offline: bool) {
        let mut servers = self.0.servers.subscribe();
        // The sender lives in `self`.
        drop(
            servers
                .wait_for(|known| known.is_offline() == is_offline)
                .await,
        );
    }

    /// Resolves when requests should fail over from this server.
    fn left(&self, url: &str) -> BoxFuture<'static, Error> {
        let (transport, url) = (self.clone(), url.to_owned());
        Box::pin(async move {
            let mut servers = transport.0.servers.subscribe();
            drop(servers.wait_for(|known| known.should_leave(&url)).await);
            Error::Unreachable(format!("{url} does not answer"))
        })
    }

    /// Requests from now on use these credentials; running watches go on with the old ones.
    pub fn replace_credentials(&self, credentials: &Credentials) -> Result<(), Error> {
        let session = open_session(&self.0.trust, &self.0.dialer, credentials, true)?;
        *self.0.session.write() = Arc::new(session);
        Ok(())
    }

    /// Opens new connections for later requests. Call this when the machine's address has changed, since responses to
    /// the old one no longer arrive.
    pub fn reconnect(&self) -> Result<(), Error> {
        self.replace_credentials(&self.session().credentials)
    }

    /// Gets a non-resource path, such as `/cacerts` or `/readyz`.
    pub async fn get_path(&self, path: &str) -> Result<Bytes, Error> {
        self.raw(Method::GET, path, "application/json", Bytes::new())
            .await
    }

    /// Like [`Self::get_path`], for a response of any size. The caller limits the time.
    ///
    /// It opens a connection of its own, so that a transfer that fills the link delays no heartbeat. That is HTTP/1.1,
    /// which has no pings that could time out behind the data.
    pub async fn stream_path(&self, path: &str) -> Result<sampan_net::Body, Error> {
        let call = Call {
            method: Method::GET,
            path: path.to_owned(),
            content_type: "application/json",
            body: Bytes::new(),
        };
        let credentials = &self.session().credentials.clone();
        let session = open_session(&self.0.trust, &self.0.dialer, credentials, false)?;
        let (response, _) = self.open_in(&session, &call, None).await?;
        match response.status() {
            StatusCode::OK => Ok(gzip::counted(response)),
            status => Err(Error::Api(status_of(status, &first_bytes(response).await?))),
        }
    }

    /// Like [`Self::get_path`], but reads only the start of the body, which a Pod may send. The caller limits the time.
    pub async fn get_start(&self, path: &str) -> Result<Bytes, Error> {
        let call = Call {
            method: Method::GET,
            path: path.to_owned(),
            content_type: "application/json",
            body: Bytes::new(),
        };
        let (response, _) = self.open(call).await?;
        let status = response.status();
        let body = first_bytes(response).await?;
        if status.is_success() {
            Ok(body)
        } else {
            Err(Error::Api(status_of(status, &body)))
        }
    }

    /// A request to a path outside the API's resources; failures arrive as the server's Status.
    pub async fn raw(
        &self,
        method: Method,
        path: &str,
        content_type: &'static str,
        body: Bytes,
    ) -> Result<Bytes, Error> {
        let call = Call {
            method,
            path: path.to_owned(),
            content_type,
            body,
        };
        self.exchange(call).await
    }

    /// Sends a request and reads the whole response.
    async fn exchange(&self, call: Call) -> Result<Bytes, Error> {
        let answer = async {
            let (response, server) = self.open(call).await?;
            let status = response.status();
            let body = tokio::select! {
                biased;
                body = collect(response) => body?,
                error = self.left(&server) => return Err(error),
            };
            if status.is_success() {
                Ok(body)
            } else {
                Err(Error::Api(status_of(status, &body)))
            }
        };
        match tokio::time::timeout(REQUEST_TIMEOUT, answer).await {
            Ok(result) => result,
            Err(_) => Err(Error::Unreachable("request timed out".to_owned())),
        }
    }

    /// Sends over the shared connection if there is one, and else with this transport's own credentials.
    async fn open(&self, call: Call) -> Result<(http::Response<Incoming>, String), Error> {
        if let Some(shared) = self.0.shared.get().filter(|shared| shared.is_usable()) {
            let session = shared.kubelet.session();
            let (response, server) = self.open_in(&session, &call, Some(&shared.user)).await?;
            if shared.accepts(&response) {
                return Ok((response, server));
            }
        }
        self.open_in(&self.session(), &call, None).await
    }

    /// Sends to the server that last responded, and fails over while a server is unreachable or has no quorum. Returns
    /// the response and the server that sent it.
    async fn open_in(
        &self,
        session: &Session,
        call: &Call,
        component: Option<&HeaderValue>,
    ) -> Result<(http::Response<Incoming>, String), Error> {
        let mut failure = Error::Unreachable("no server address is known".to_owned());
        let mut unavailable = None;
        let servers = self.0.servers.borrow().in_order();
        for url in servers {
            let mut request = self.render(session, &url, call)?;
            if let Some(user) = component {
                request.headers_mut().insert(IMPERSONATE_USER, user.clone());
            }
            let sent = tokio::select! {
                biased;
                // The request may have been sent, but a read can be repeated.
                error = self.left(&url) => Err((error, call.method == Method::GET)),
                sent = session.http.send(request) => {
                    sent.map_err(|error| (Error::Unreachable(error.to_string()), is_unsent(&error)))
                }
            };
            match sent {
                // The request was not executed, so it can be retried on another server.
                Ok(response) if response.status() == StatusCode::SERVICE_UNAVAILABLE => {
                    unavailable = Some((response, url))
                }
                Ok(mut response) => {
                    let cause = Cause::of(&call.path);
                    cause.count(call.path.len());
                    cause.count(call.body.len());
                    response.extensions_mut().insert(cause);
                    self.0
                        .servers
                        .send_if_modified(|known| known.answered(&url));
                    return Ok((response, url));
                }
                Err((error, true)) => failure = error,
                Err((error, false)) => return Err(error),
            }
        }
        self.0
            .servers
            .send_if_modified(|known| !std::mem::replace(&mut known.is_failing, true));
        unavailable.ok_or(failure)
    }

    fn render(
        &self,
        session: &Session,
        server: &str,
        call: &Call,
    ) -> Result<http::Request<sampan_net::Body>, Error> {
        let mut request = http::Request::builder()
            .method(call.method.clone())
            .uri(format!("{server}{}", call.path))
            .header(header::USER_AGENT, self.0.user_agent.clone())
            .header(header::ACCEPT, "application/json");
        for (name, value) in &session.headers {
            request = request.header(name, value);
        }
        if !call.body.is_empty() {
            request = request.header(header::CONTENT_TYPE, call.content_type);
        }
        request
            .body(full(call.body.clone()))
            .map_err(|error| Error::Malformed(error.to_string()))
    }

    async fn open_watch(self, call: Call) -> Result<WatchStream, Error> {
        let (response, server) = match tokio::time::timeout(REQUEST_TIMEOUT, self.open(call)).await
        {
            Ok(response) => response?,
            Err(_) => return Err(Error::Unreachable("request timed out".to_owned())),
        };
        let status = response.status();
        if !status.is_success() {
            let body = collect(response).await?;
            return Err(Error::Api(status_of(status, &body)));
        }
        // End the stream as if the server had closed it, so that the caller resumes at once.
        let events = watch::events(gzip::decoded(response));
        Ok(events.take_until(self.left(&server)).boxed())
    }
}

impl Transport for HttpsTransport {
    fn send(&self, request: Request) -> BoxFuture<'static, Result<Bytes, Error>> {
        let transport = self.clone();
        async move { transport.exchange(render::call(&request)?).await }.boxed()
    }

    fn list(&self, request: Request) -> BoxFuture<'static, Result<List, Error>> {
        let transport = self.clone();
        async move {
            let body = transport.exchange(render::call(&request)?).await?;
            parse_list(&body)
        }
        .boxed()
    }

    fn watch(&self, mut request: Request) -> BoxFuture<'static, Result<WatchStream, Error>> {
        let transport = self.clone();
        request.options.watch = true;
        async move { transport.open_watch(render::call(&request)?).await }.boxed()
    }

    fn start_over(&self) {
        self.0.servers.send_modify(|known| {
            known.current = (known.current + 1) % known.urls.len().max(1);
            known.is_failing = true;
        });
        if let Err(error) = self.reconnect() {
            tracing::warn!(%error, "failed to reset connections");
        }
    }
}

fn bare(servers: &[String]) -> Vec<String> {
    let urls = servers.iter();
    urls.map(|url| url.trim_end_matches('/').to_owned())
        .collect()
}

fn open_session(
    trust: &Trust,
    dialer: &Arc<dyn Dialer>,
    credentials: &Credentials,
    http2: bool,
) -> Result<Session, Error> {
    let identity = match credentials {
        Credentials::Certificate(identity) | Credentials::OnBehalf { identity, .. } => {
            Some(identity.clone())
        }
        _ => None,
    };
    let config = ClientConfig {
        tls: ClientTls {
            trust: trust.clone(),
            identity,
        },
        dialer: Arc::clone(dialer),
        http2,
    };
    let http = HttpClient::new(&config).map_err(|error| Error::Malformed(error.to_string()))?;
    let mut headers = match credentials {
        Credentials::OnBehalf { user, .. } => user.clone(),
        _ => HeaderMap::new(),
    };
    if let Some(text) = credentials.authorization() {
        let value = HeaderValue::from_str(&text).map_err(|_| {
            Error::Malformed(
                "the token contains characters that are invalid in a header".to_owned(),
            )
        })?;
        headers.insert(header::AUTHORIZATION, value);
    }
    Ok(Session {
        http,
        headers,
        credentials: credentials.clone(),
    })
}

/// Whether the request certainly did not reach the server, so that it can be retried on another.
fn is_unsent(error: &ClientError) -> bool {
    match error {
        ClientError::Connect { .. } | ClientError::Tls(_) => true,
        ClientError::Request(error) => error.is_connect(),
        ClientError::Url(_) | ClientError::Http(_) => false,
    }
}

async fn collect(response: http::Response<Incoming>) -> Result<Bytes, Error> {
    let body = gzip::decoded(response).collect().await;
    body.map(http_body_util::Collected::to_bytes)
        .map_err(|error| Error::Unreachable(error.to_string()))
}

/// Enough of a body for a Status or an error page.
async fn first_bytes(response: http::Response<Incoming>) -> Result<Bytes, Error> {
    const MAX_BYTES: usize = 64 * 1024;
    let body = gzip::first_bytes(response, MAX_BYTES).await;
    body.map_err(|error| Error::Unreachable(error.to_string()))
}

/// The Status in a response, or one derived from its code.
fn status_of(code: StatusCode, body: &[u8]) -> Status {
    if let Ok(status) = serde_json::from_slice::<Status>(body)
        && status.code != 0
    {
        return status;
    }
    let reason = match code.as_u16() {
        400 => Reason::BadRequest,
        401 => Reason::Unauthorized,
        403 => Reason::Forbidden,
        404 => Reason::NotFound,
        405 => Reason::MethodNotAllowed,
        409 => Reason::Conflict,
        410 => Reason::Expired,
        422 => Reason::Invalid,
        429 => Reason::TooManyRequests,
        503 => Reason::ServiceUnavailable,
        504 => Reason::Timeout,
        _ => Reason::InternalError,
    };
    let text = String::from_utf8_lossy(body);
    let mut status = Status::new(reason, format!("the server responded with {code}: {text}"));
    status.code = code.as_u16();
    status
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct WireList {
    #[serde(default)]
    kind: String,
    #[serde(default)]
    api_version: String,
    #[serde(default)]
    metadata: WireListMeta,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase")]
struct WireListMeta {
    #[serde(default)]
    resource_version: String,
    #[serde(default, rename = "continue")]
    continue_token: Option<String>,
    remaining_item_count: Option<i64>,
}

/// Splits a list into its items without parsing them.
fn parse_list(body: &[u8]) -> Result<List, Error> {
    let list: WireList =
        serde_json::from_slice(body).map_err(|error| Error::Malformed(error.to_string()))?;
    let kind = list.kind.strip_suffix("List").unwrap_or(&list.kind);
    let items = match text::member(body, "items") {
        None | Some(b"null") => Vec::new(),
        Some(items) => text::elements(items)
            .ok_or_else(|| Error::Malformed("items is not an array".to_owned()))?,
    };
    Ok(List {
        resource_version: list.metadata.resource_version,
        continue_token: list.metadata.continue_token,
        remaining_item_count: list.metadata.remaining_item_count,
        items: items
            .iter()
            .map(|item| with_type(&String::from_utf8_lossy(item), kind, &list.api_version))
            .collect(),
    })
}

/// Adds `kind` and `apiVersion`, which servers omit from list items and callers expect.
fn with_type(item: &str, kind: &str, api_version: &str) -> Bytes {
    let typed = text::member(item.as_bytes(), "kind").is_some();
    let Some(rest) = item.strip_prefix('{').filter(|_| !typed) else {
        return Bytes::copy_from_slice(item.as_bytes());
    };
    let comma = if rest.trim_start().starts_with('}') {
        ""
    } else {
        ","
    };
    Bytes::from(format!(
        "{{\"kind\":\"{kind}\",\"apiVersion\":\"{api_version}\"{comma}{rest}"
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_list_is_split_and_its_items_get_their_type() {
        let body = r#"{"kind":"PodList","apiVersion":"v1","metadata":{"resourceVersion":"7","continue":"c"},
            "items":[{"metadata":{"name":"a"}},{"kind":"Pod","apiVersion":"v1","metadata":{}}]}"#;
        let list = parse_list(body.as_bytes()).unwrap();
        assert_eq!(list.resource_version, "7");
        assert_eq!(list.continue_token.as_deref(), Some("c"));
        assert_eq!(
            list.items[0],
            r#"{"kind":"Pod","apiVersion":"v1","metadata":{"name":"a"}}"#
        );
        assert_eq!(
            list.items[1],
            r#"{"kind":"Pod","apiVersion":"v1","metadata":{}}"#
        );
    }

    #[tokio::test]
    async fn whoever_gets_no_answer_turns_to_the_next_server() {
        sampan_net::install_crypto_provider();
        // One takes connections and says nothing, the other answers anything.
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let good = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url =
            |address: std::io::Result<std::net::SocketAddr>| format!("http://{}", address.unwrap());
        let servers = vec![url(silent.local_addr()), url(good.local_addr())];
        tokio::spawn(async move {
            use tokio::io::{AsyncReadExt, AsyncWriteExt};
            let (mut stream, _) = good.accept().await.unwrap();
            let _request = stream.read(&mut [0; 1024]).await.unwrap();
            let answer = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
            stream.write_all(answer).await.unwrap();
        });
        let (trust, who) = (Trust::Anything, Credentials::Anonymous);
        let transport =
            HttpsTransport::with_servers(servers, trust, &who, "test", Arc::new(TcpDialer))
                .unwrap();
        let asked = tokio::time::timeout(Duration::from_millis(200), transport.get_path("/readyz"));
        assert!(asked.await.is_err());
        transport.start_over();
        let asked = tokio::time::timeout(Duration::from_secs(30), transport.get_path("/readyz"));
        assert_eq!(asked.await.unwrap().unwrap(), "ok");
    }

    #[tokio::test]
    async fn a_server_without_a_quorum_is_passed_over() {
        sampan_net::install_crypto_provider();
        let serve = async |status: &'static str| {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("http://{}", listener.local_addr().unwrap());
            tokio::spawn(async move {
                use tokio::io::{AsyncReadExt, AsyncWriteExt};
                while let Ok((mut stream, _)) = listener.accept().await {
                    let _request = stream.read(&mut [0; 1024]).await.unwrap();
                    let response = format!(
                        "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: 2\r\n\r\nok"
                    );
                    stream.write_all(response.as_bytes()).await.unwrap();
                }
            });
            url
        };
        let (cut_off, good) = (
            serve("503 Service Unavailable").await,
            serve("200 OK").await,
        );
        let get = async |servers| {
            let (trust, who) = (Trust::Anything, Credentials::Anonymous);
            let transport =
                HttpsTransport::with_servers(servers, trust, &who, "test", Arc::new(TcpDialer));
            transport.unwrap().get_path("/api").await
        };
        assert_eq!(get(vec![cut_off.clone(), good]).await.unwrap(), "ok");
        assert_eq!(
            get(vec![cut_off]).await.unwrap_err().status().unwrap().code,
            503
        );
    }

    #[test]
    fn a_failure_without_a_status_gets_one() {
        let status = status_of(StatusCode::GONE, b"gone");
        assert!(Error::Api(status).is_expired());
        let wire = br#"{"kind":"Status","reason":"Conflict","message":"m","code":409}"#;
        assert_eq!(status_of(StatusCode::CONFLICT, wire).message, "m");
    }
}
