//! The HTTP, TCP and exec handlers of probes and lifecycle hooks.
//!
//! Error messages match upstream's HTTP client and dialer, since users search for them.

use http::uri::Authority;
use http::{Method, Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use k8s_openapi::api::core::v1::{Container, HTTPGetAction};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use sampan_cri::Runtime;
use sampan_cri::runtime::v1::ExecSyncRequest;
use sampan_net::client::ClientError;
use sampan_net::{ClientConfig, ClientTls, HttpClient, TcpDialer, Trust};
use sampan_reasons::kubelet::{EXEC_TIMED_OUT, PROBE_STATUS};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};

const MAX_BODY: usize = 10 << 10;
const MAX_OUTPUT: usize = 10 << 10;
const MAX_REDIRECTS: usize = 10;
/// Extra time for an exec probe beyond its timeout. The runtime kills the command at the timeout
/// but responds only when its output is closed, and a shell's children can hold that open forever.
const EXEC_SLACK: Duration = Duration::from_secs(30);
pub(crate) const PROBE_AGENT: &str = concat!("kube-probe/", sampan_api::kubernetes_version!());
const HOOK_AGENT: &str = concat!("kube-lifecycle/", sampan_api::kubernetes_version!());

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeOutcome {
    Success,
    /// Success, with a warning to report.
    Warning(String),
    Failure(String),
    /// The probe could not run, so the result is unknown.
    Error(String),
}

#[derive(Clone)]
pub struct Handlers {
    http: HttpClient,
    runtime: Runtime,
}

/// An HTTP request as a pod spec describes it, with all names resolved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpCall {
    pub scheme: &'static str,
    pub host: String,
    pub port: u16,
    pub path: String,
    pub headers: Vec<(String, String)>,
}

impl HttpCall {
    pub fn new(
        action: &HTTPGetAction,
        container: &Container,
        pod_ip: &str,
    ) -> Result<Self, String> {
        let scheme = match action.scheme.as_deref() {
            Some(scheme) if scheme.eq_ignore_ascii_case("https") => "https",
            _ => "http",
        };
        let host = action.host.as_deref().filter(|h| !h.is_empty());
        let path = action.path.as_deref().unwrap_or("/");
        let headers = action.http_headers.iter().flatten();
        Ok(Self {
            scheme,
            host: host.unwrap_or(pod_ip).to_owned(),
            port: port_number(&action.port, container)?,
            path: request_target(path),
            headers: headers.map(|h| (h.name.clone(), h.value.clone())).collect(),
        })
    }

    fn authority(&self) -> String {
        host_port(&self.host, self.port)
    }

    fn url(&self) -> String {
        format!("{}://{}{}", self.scheme, self.authority(), self.path)
    }
}

/// The request target that Go would send: an absolute path without scheme, host or fragment,
/// percent-encoded as needed.
fn request_target(text: &str) -> String {
    const ILLEGAL: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`');
    const ILLEGAL_IN_PATH: &AsciiSet = &ILLEGAL.add(b'{').add(b'}').add(b'|').add(b'\\').add(b'^');
    const LITERAL: &AsciiSet = &ILLEGAL_IN_PATH.add(b'%');
    let text = split_authority(text).map_or(text, |(_, _, rest)| rest);
    let text = text.split('#').next().unwrap_or_default();
    let (path, query) = text.split_at(text.find('?').unwrap_or(text.len()));
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let is_escaped = path.split('%').skip(1).all(is_escape);
    let path = path.strip_prefix('/').unwrap_or(path);
    let path = utf8_percent_encode(path, if is_escaped { ILLEGAL_IN_PATH } else { LITERAL });
    format!("/{path}{}", utf8_percent_encode(query, ILLEGAL))
}

/// `scheme://authority/rest` or `//authority/rest` in its three parts.
fn split_authority(url: &str) -> Option<(&str, &str, &str)> {
    let (scheme, rest) = url.split_once("//")?;
    let name = if scheme.is_empty() {
        scheme
    } else {
        scheme.strip_suffix(':')?
    };
    let (authority, rest) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    let is_url = name.bytes().all(|byte| byte.is_ascii_alphabetic()) && !authority.is_empty();
    is_url.then_some((name, authority, rest))
}

fn host_port(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// The number of a port given as number or by its name in the container.
pub fn port_number(port: &IntOrString, container: &Container) -> Result<u16, String> {
    let number = match port {
        IntOrString::Int(number) => Some(*number),
        IntOrString::String(name) => name.parse().ok().or_else(|| {
            let mut ports = container.ports.iter().flatten();
            ports
                .find(|p| p.name.as_ref() == Some(name))
                .map(|p| p.container_port)
        }),
    };
    let text = match port {
        IntOrString::Int(number) => number.to_string(),
        IntOrString::String(name) => name.clone(),
    };
    number
        .and_then(|n| u16::try_from(n).ok())
        .filter(|n| *n > 0)
        .ok_or_else(|| format!("invalid port number: {text}"))
}

impl Handlers {
    pub fn new(runtime: Runtime) -> Result<Self, ClientError> {
        let http = HttpClient::new(&ClientConfig {
            tls: ClientTls {
                trust: Trust::Anything,
                identity: None,
            },
            dialer: Arc::new(TcpDialer),
            http2: false,
        })?;
        Ok(Self { http, runtime })
    }

    /// A probe: 200 to 399 is success. As upstream, a body that cannot be read makes the result unknown, not a failure.
    pub async fn probe_http(&self, call: &HttpCall, limit: Duration) -> ProbeOutcome {
        let url = call.url();
        let deadline = Instant::now() + limit;
        let response = match timeout_at(deadline, self.follow(call, PROBE_AGENT)).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => return ProbeOutcome::Failure(format!("Get {url:?}: {error}")),
            Err(_) => {
                return ProbeOutcome::Failure(format!(
                    "Get {url:?}: context deadline exceeded (Client.Timeout exceeded while awaiting headers)"
                ));
            }
        };

        let status = response.status();
        match timeout_at(deadline, read_body(response)).await {
            Err(_) => ProbeOutcome::Error(
                "context deadline exceeded (Client.Timeout or context cancellation while reading body)".to_owned(),
            ),
            Ok(None) => ProbeOutcome::Error("unexpected EOF".to_owned()),
            Ok(Some(_)) if status.is_success() => ProbeOutcome::Success,
            Ok(Some(body)) if status.is_redirection() => {
                ProbeOutcome::Warning(format!("Probe terminated redirects, Response body: {body}"))
            }
            Ok(Some(_)) => ProbeOutcome::Failure(PROBE_STATUS.format([&status.as_u16()])),
        }
    }

    /// A hook has run once it gets a response, whatever its status and body. As upstream, it falls back from HTTPS to HTTP for
    /// manifests from the time when the scheme of hooks was ignored.
    pub async fn hook_http(&self, call: &HttpCall) -> Result<(), String> {
        let Err(error) = self.send_hook(call).await else {
            return Ok(());
        };
        // How rustls reports a peer that does not speak TLS.
        if call.scheme == "https" && error.contains("InvalidContentType") {
            let mut plain = HttpCall {
                scheme: "http",
                ..call.clone()
            };
            plain
                .headers
                .retain(|(name, _)| !name.eq_ignore_ascii_case("authorization"));
            if self.send_hook(&plain).await.is_ok() {
                return Ok(());
            }
        }
        Err(format!("Get {:?}: {error}", call.url()))
    }

    /// Waits for the body too: an app may send its headers first, and then do the hook's work.
    async fn send_hook(&self, call: &HttpCall) -> Result<(), String> {
        read_body(self.follow(call, HOOK_AGENT).await?).await;
        Ok(())
    }

    /// Follows redirects on the same host; a redirect to another host is returned as the response.
    async fn follow(&self, call: &HttpCall, agent: &str) -> Result<Response<Incoming>, String> {
        let mut call = call.clone();
        for _ in 0..MAX_REDIRECTS {
            let response = self.once(&call, agent).await?;
            let next = response
                .headers()
                .get(http::header::LOCATION)
                .filter(|_| matches!(response.status().as_u16(), 301..=303 | 307 | 308))
                .and_then(|location| {
                    redirected(&call, &String::from_utf8_lossy(location.as_bytes()))
                });
            match next {
                Some(next) => call = next,
                None => return Ok(response),
            }
        }
        Err("stopped after 10 redirects".to_owned())
    }

    async fn once(&self, call: &HttpCall, agent: &str) -> Result<Response<Incoming>, String> {
        let mut builder = Request::builder().method(Method::GET).uri(call.url());
        let given = |name: &str| {
            call.headers
                .iter()
                .any(|(n, _)| n.eq_ignore_ascii_case(name))
        };
        if !given("user-agent") {
            builder = builder.header("User-Agent", agent);
        }
        if !given("accept") {
            builder = builder.header("Accept", "*/*");
        }
        builder = builder.header("Connection", "close");
        for (name, value) in &call.headers {
            let has_default = ["accept", "user-agent", "host"]
                .iter()
                .any(|known| name.eq_ignore_ascii_case(known));
            if !(has_default && value.is_empty()) {
                builder = builder.header(name, value);
            }
        }
        let request = builder
            .body(sampan_net::empty())
            .map_err(|e| e.to_string())?;
        let response = self.http.send_upgradable(request).await;
        response.map_err(|error| connection_error(&error))
    }

    pub async fn probe_tcp(&self, host: &str, port: u16, limit: Duration) -> ProbeOutcome {
        let address = host_port(host, port);
        match timeout(limit, TcpStream::connect(&address)).await {
            Ok(Ok(_)) => ProbeOutcome::Success,
            Ok(Err(error)) => {
                ProbeOutcome::Failure(format!("dial tcp {address}: {}", dial_error(&error)))
            }
            Err(_) => ProbeOutcome::Failure(format!("dial tcp {address}: i/o timeout")),
        }
    }

    /// A command in the container; its output explains a failure.
    pub async fn probe_exec(&self, id: &str, command: &[String], limit: Duration) -> ProbeOutcome {
        let limit_secs = i64::try_from(limit.as_secs()).unwrap_or(i64::MAX).max(1);
        let late = || {
            let command = format!("{:?}", command.join(" "));
            ProbeOutcome::Failure(EXEC_TIMED_OUT.format([&command, &limit_secs]))
        };
        let answer = timeout(limit + EXEC_SLACK, self.exec(id, command, limit_secs));
        match answer.await {
            Err(_) => late(),
            Ok(Ok((0, _))) => ProbeOutcome::Success,
            Ok(Ok((_, output))) => ProbeOutcome::Failure(output),
            Ok(Err(error)) if error.code() == Some(tonic::Code::DeadlineExceeded) => late(),
            Ok(Err(error)) => ProbeOutcome::Error(crate::text::grpc(&error)),
        }
    }

    pub async fn hook_exec(&self, id: &str, command: &[String]) -> Result<(), String> {
        match self.exec(id, command, 0).await {
            Ok((0, _)) => Ok(()),
            Ok((code, output)) => Err(format!(
                "command '{}' exited with {code}: {output}",
                command.join(" ")
            )),
            Err(error) => Err(error.to_string()),
        }
    }

    async fn exec(
        &self,
        id: &str,
        command: &[String],
        limit_secs: i64,
    ) -> Result<(i32, String), sampan_cri::Error> {
        let reply = self
            .runtime
            .exec_sync(ExecSyncRequest {
                container_id: id.to_owned(),
                cmd: command.to_vec(),
                timeout: limit_secs,
            })
            .await?;
        let mut output = reply.stdout.to_vec();
        output.extend_from_slice(&reply.stderr);
        output.truncate(MAX_OUTPUT);
        Ok((
            reply.exit_code,
            String::from_utf8_lossy(&output).into_owned(),
        ))
    }
}

/// The start of a response's body; `None` if it ends before the length that it has announced.
async fn read_body(response: Response<Incoming>) -> Option<String> {
    let (head, mut body) = response.into_parts();
    let announces_length = [
        http::header::CONTENT_LENGTH,
        http::header::TRANSFER_ENCODING,
    ]
    .iter()
    .any(|name| head.headers.contains_key(name));

    let mut bytes = Vec::new();
    while bytes.len() < MAX_BODY
        && let Some(frame) = body.frame().await
    {
        match frame {
            Ok(frame) => bytes.extend(frame.into_data().unwrap_or_default()),
            Err(_) if announces_length => return None,
            // It ends with its connection. Many servers close that without TLS's closing alert.
            Err(_) => break,
        }
    }
    bytes.truncate(MAX_BODY);
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Resolves a `Location` against the request (RFC 3986); `None` if it leads to another host.
fn redirected(call: &HttpCall, location: &str) -> Option<HttpCall> {
    let mut next = call.clone();
    let base = call.path.split('?').next().unwrap_or_default();
    let target = if let Some((scheme, authority, rest)) = split_authority(location) {
        let authority: Authority = authority.parse().ok()?;
        if authority.host().trim_matches(['[', ']']) != call.host {
            return None;
        }
        if !scheme.is_empty() {
            next.scheme = ["http", "https"]
                .into_iter()
                .find(|known| scheme.eq_ignore_ascii_case(known))?;
        }
        next.port = authority
            .port_u16()
            .unwrap_or(if next.scheme == "https" { 443 } else { 80 });
        next.headers
            .retain(|(name, _)| !name.eq_ignore_ascii_case("host"));
        rest.to_owned()
    } else {
        match location.chars().next()? {
            '/' => location.to_owned(),
            '?' | '#' => format!("{base}{location}"),
            _ => format!("{}/{location}", base.rsplit_once('/').unwrap_or_default().0),
        }
    };
    next.path = without_dot_segments(&request_target(&target));
    Some(next)
}

fn without_dot_segments(target: &str) -> String {
    let (path, query) = target.split_at(target.find('?').unwrap_or(target.len()));
    let mut segments = Vec::new();
    for segment in path.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => drop(segments.pop()),
            name => segments.push(name),
        }
    }
    if path.ends_with("/.") || path.ends_with("/..") {
        segments.push("");
    }
    format!("/{}{query}", segments.join("/"))
}

fn connection_error(error: &ClientError) -> String {
    match error {
        ClientError::Connect { host, port, source } => {
            format!(
                "dial tcp {}: {}",
                host_port(host, *port),
                dial_error(source)
            )
        }
        ClientError::Http(error) if error.is_incomplete_message() => "EOF".to_owned(),
        other => sampan_util::chain(other),
    }
}

fn dial_error(error: &io::Error) -> String {
    let text = match error.kind() {
        io::ErrorKind::ConnectionRefused => "connection refused",
        io::ErrorKind::HostUnreachable => "no route to host",
        io::ErrorKind::NetworkUnreachable => "network is unreachable",
        io::ErrorKind::TimedOut => return "i/o timeout".to_owned(),
        io::ErrorKind::ConnectionReset => "connection reset by peer",
        _ => return error.to_string(),
    };
    format!("connect: {text}")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    fn call(action: serde_json::Value) -> Result<HttpCall, String> {
        let container = json!({"name": "a", "ports": [{"name": "web", "containerPort": 8080}]});
        HttpCall::new(
            &serde_json::from_value(action).unwrap(),
            &serde_json::from_value(container).unwrap(),
            "10.0.0.1",
        )
    }

    #[test]
    fn names_of_ports_and_hosts_are_resolved() {
        let plain = call(json!({"port": "web", "path": "healthz?x=1"})).unwrap();
        assert_eq!(plain.url(), "http://10.0.0.1:8080/healthz?x=1");
        let secure = call(json!({"port": 443, "scheme": "HTTPS", "host": "::1"})).unwrap();
        assert_eq!(secure.url(), "https://[::1]:443/");
        assert_eq!(
            call(json!({"port": "none"})).unwrap_err(),
            "invalid port number: none"
        );
    }

    /// As the runtime does while a child of the command holds its output.
    #[tokio::test(start_paused = true)]
    async fn a_command_that_is_never_answered_has_failed() {
        sampan_net::install_crypto_provider();
        let path = std::env::temp_dir().join(format!("sampan-silent-{}", std::process::id()));
        drop(std::fs::remove_file(&path));
        let _silent = std::os::unix::net::UnixListener::bind(&path).unwrap();
        let handlers = Handlers::new(Runtime::new(sampan_cri::connect_lazy(&path))).unwrap();
        let command = ["sh".to_owned(), "-c".to_owned(), "hang".to_owned()];
        let outcome = handlers
            .probe_exec("c", &command, Duration::from_secs(1))
            .await;
        let text = "command timed out: \"sh -c hang\" timed out after 1s";
        assert_eq!(outcome, ProbeOutcome::Failure(text.to_owned()));
        std::fs::remove_file(path).unwrap();
    }

    #[test]
    fn redirects_stay_on_the_host() {
        let from = call(json!({"port": 80})).unwrap();
        assert_eq!(redirected(&from, "/x").unwrap().path, "/x");
        assert_eq!(redirected(&from, "http://10.0.0.1:81/y").unwrap().port, 81);
        assert_eq!(redirected(&from, "http://elsewhere/"), None);
    }

    #[test]
    fn paths_are_sent_as_go_sends_them() {
        for (path, sent) in [
            ("", "/"),
            ("/a b/ü?q=a b#top", "/a%20b/%C3%BC?q=a%20b"),
            ("/a%2Fb", "/a%2Fb"),
            ("/100%", "/100%25"),
            ("http://other/x?u=http://y", "/x?u=http://y"),
            ("/x?u=http://y", "/x?u=http://y"),
        ] {
            assert_eq!(request_target(path), sent);
        }
    }

    #[test]
    fn relative_redirects_are_resolved() {
        let from = call(json!({"port": 81, "host": "::1", "path": "/a/b?x"})).unwrap();
        for (location, url) in [
            ("login", "http://[::1]:81/a/login"),
            ("./web/../../c?d=/..", "http://[::1]:81/c?d=/.."),
            ("?y", "http://[::1]:81/a/b?y"),
            ("//[::1]:82", "http://[::1]:82/"),
            ("HTTPS://[::1]/z", "https://[::1]:443/z"),
        ] {
            assert_eq!(redirected(&from, location).unwrap().url(), url);
        }
        assert_eq!(redirected(&from, "//elsewhere/x"), None);
    }

    #[tokio::test]
    async fn a_hook_takes_any_status_and_a_probe_does_not() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        sampan_net::install_crypto_provider();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = [0; 4096];
                let _length = stream.read(&mut request).await.unwrap();
                let head = if !String::from_utf8_lossy(&request).contains("\r\nHost: ") {
                    "400 Bad Request"
                } else if request.starts_with(b"GET /app/ ") {
                    "302 Found\r\nLocation: down"
                } else {
                    "503 Down"
                };
                let response = format!("HTTP/1.1 {head}\r\nContent-Length: 0\r\n\r\n");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        let handlers =
            Handlers::new(Runtime::new(sampan_cri::connect_lazy("/nowhere".as_ref()))).unwrap();
        let with = |scheme| {
            call(json!({"port": port, "host": "127.0.0.1", "path": "/app/", "scheme": scheme}))
                .unwrap()
        };
        assert_eq!(
            handlers
                .probe_http(&with("HTTP"), Duration::from_secs(60))
                .await,
            ProbeOutcome::Failure("HTTP probe failed with statuscode: 503".to_owned())
        );
        assert_eq!(handlers.hook_http(&with("HTTP")).await, Ok(()));
        assert_eq!(handlers.hook_http(&with("HTTPS")).await, Ok(()));
    }

    /// Sends `response` to each client, and then closes the connection with a reset or keeps it open.
    async fn server(response: &'static str, is_reset: bool) -> HttpCall {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            let mut open = Vec::new();
            while let Ok((mut stream, _)) = listener.accept().await {
                // The kernel resets a connection that is closed with unread data.
                stream.read_exact(&mut [0; 1]).await.unwrap();
                stream.write_all(response.as_bytes()).await.unwrap();
                if !is_reset {
                    open.push(stream);
                }
            }
        });
        call(json!({"port": port, "host": "127.0.0.1"})).unwrap()
    }

    #[tokio::test]
    async fn trouble_with_the_body_fails_neither_a_probe_nor_a_hook() {
        const SHORT: &str = "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nok";
        sampan_net::install_crypto_provider();
        let handlers =
            Handlers::new(Runtime::new(sampan_cri::connect_lazy("/nowhere".as_ref()))).unwrap();
        let limit = Duration::from_secs(60);

        let without_length = server("HTTP/1.0 200 OK\r\n\r\nok", true).await;
        assert_eq!(
            handlers.probe_http(&without_length, limit).await,
            ProbeOutcome::Success
        );

        let cut = server(SHORT, true).await;
        let unknown = ProbeOutcome::Error("unexpected EOF".to_owned());
        assert_eq!(handlers.probe_http(&cut, limit).await, unknown);
        assert_eq!(handlers.hook_http(&cut).await, Ok(()));

        let slow = server(SHORT, false).await;
        let outcome = handlers.probe_http(&slow, Duration::from_secs(2)).await;
        assert!(
            matches!(&outcome, ProbeOutcome::Error(text) if text.contains("reading body")),
            "{outcome:?}"
        );
    }
}
