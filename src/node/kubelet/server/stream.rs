//! Exec, attach and port-forward: the runtime serves the stream and the kubelet relays it.
//!
//! SPDY and the oldest WebSocket protocols are handled alike: the upgrade request is forwarded to
//! the runtime's streaming URL, and bytes are then relayed unchanged. Newer protocols are
//! translated by [`super::channels`]. An exec with piped input is served by [`super::piped_exec`].

use super::query::Query;
use super::route::RequestTarget;
use super::{HandlerResult, HttpError, ServerContext, channels, piped_exec, port_forward, text};
use crate::lookup::ContainerRef;
use http::header::{self, HeaderMap, HeaderName};
use http::{Request, Response, StatusCode, Uri};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use sampan_cri::exec::Exec;
use sampan_cri::runtime::v1::{AttachRequest, ExecRequest, ExecSyncRequest, PortForwardRequest};
use sampan_net::{Body, ClientConfig, ClientTls, HttpClient, TcpDialer, Trust, empty, relay};
use sampan_util::task;
use std::sync::{Arc, OnceLock};

/// The client for the runtime's streaming server on loopback.
#[derive(Default)]
pub(crate) struct Backend(OnceLock<HttpClient>);

impl Backend {
    pub fn new() -> Self {
        Self::default()
    }

    fn client(&self) -> Result<HttpClient, HttpError> {
        if let Some(client) = self.0.get() {
            return Ok(client.clone());
        }
        let config = ClientConfig {
            tls: ClientTls {
                trust: Trust::Anything,
                identity: None,
            },
            dialer: Arc::new(TcpDialer),
            http2: false,
        };
        let client = HttpClient::new(&config).map_err(|error| {
            HttpError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
        })?;
        Ok(self.0.get_or_init(|| client).clone())
    }

    /// Sends an upgrade request.
    pub(super) async fn send(
        &self,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, HttpError> {
        let sent = self.client()?.send_upgradable(request).await;
        sent.map_err(|error| {
            let problem = format!("error dialing backend: {error}");
            HttpError::new(StatusCode::BAD_GATEWAY, problem)
        })
    }
}

/// Which of the three streams, and whether a terminal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Streams {
    pub(super) stdin: bool,
    pub(super) stdout: bool,
    pub(super) stderr: bool,
    pub(super) tty: bool,
}

impl Streams {
    fn parse(query: &Query) -> Result<Self, HttpError> {
        let tty = query.is_set("tty");
        let streams = Self {
            stdin: query.is_set("input"),
            stdout: query.is_set("output"),
            // A terminal has one output only.
            stderr: query.is_set("error") && !tty,
            tty,
        };
        if streams.stdin || streams.stdout || streams.stderr {
            Ok(streams)
        } else {
            Err(HttpError::new(
                StatusCode::BAD_REQUEST,
                "you must specify at least 1 of stdin, stdout, stderr",
            ))
        }
    }

    /// Adjusts to the container: whether it has a TTY is fixed at creation, not by the attaching
    /// client.
    fn of_container(self, has_terminal: bool) -> Self {
        Self {
            tty: has_terminal,
            stderr: self.stderr && !has_terminal,
            // A TTY merges stderr into stdout, so a client that wants only stderr needs stdout.
            stdout: self.stdout || (self.stderr && has_terminal),
            ..self
        }
    }
}

impl ServerContext {
    pub(super) async fn exec(
        &self,
        request: Request<axum::body::Body>,
        target: &RequestTarget,
        query: &Query,
    ) -> HandlerResult {
        let streams = Streams::parse(query)?;
        let container_id = self.container(target)?.container_id;
        let command = query.all("command");
        if streams.stdin
            && !streams.tty
            && let Some(protocol) = piped_exec::Protocol::negotiate(request.headers())
        {
            let containerd = self.state.runtime.containerd();
            if let Some(exec) = Exec::prepare(containerd, &container_id, &command).await? {
                return piped_exec::serve(request, protocol, exec, streams, &self.state.data_dir);
            }
        }

        let exec = ExecRequest {
            container_id,
            cmd: command,
            tty: streams.tty,
            stdin: streams.stdin,
            stdout: streams.stdout,
            stderr: streams.stderr,
        };
        let url = self.state.runtime.exec(exec).await?.url;
        self.session(request, &url, streams).await
    }

    pub(super) async fn attach(
        &self,
        request: Request<axum::body::Body>,
        target: &RequestTarget,
        query: &Query,
    ) -> HandlerResult {
        let container = self.container(target)?;
        let streams = Streams::parse(query)?.of_container(container.tty);
        let attach = AttachRequest {
            container_id: container.container_id,
            stdin: streams.stdin,
            tty: streams.tty,
            stdout: streams.stdout,
            stderr: streams.stderr,
        };
        let url = self.state.runtime.attach(attach).await?.url;
        self.session(request, &url, streams).await
    }

    pub(super) async fn port_forward(
        &self,
        request: Request<axum::body::Body>,
        target: &RequestTarget,
        query: &Query,
    ) -> HandlerResult {
        let lookup = &self.state.lookup;
        let sandbox = lookup.sandbox(&target.namespace, &target.pod, target.uid.as_deref())?;
        let forward = PortForwardRequest {
            pod_sandbox_id: sandbox.sandbox_id.clone(),
            port: parse_ports(query)?,
        };
        let url = self.state.runtime.port_forward(forward).await?.url;
        self.relay(request, &url, Some(sandbox.sandbox_id)).await
    }

    /// Runs a command without streams and responds with its output.
    pub(super) async fn run(&self, target: &RequestTarget, query: &Query) -> HandlerResult {
        let command = query.first("cmd").unwrap_or_default();
        let exec = ExecSyncRequest {
            container_id: self.container(target)?.container_id,
            cmd: command.split(' ').map(str::to_owned).collect(),
            timeout: 0,
        };
        let reply = self.state.runtime.exec_sync(exec).await?;
        let mut output = String::from_utf8_lossy(&reply.stdout).into_owned();
        output.push_str(&String::from_utf8_lossy(&reply.stderr));
        match reply.exit_code {
            0 => Ok(text(StatusCode::OK, output)),
            code => Err(HttpError::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                format!("command '{command}' exited with {code}: {output}"),
            )),
        }
    }

    fn container(&self, target: &RequestTarget) -> Result<ContainerRef, HttpError> {
        let found = self.state.lookup.container(
            &target.namespace,
            &target.pod,
            target.uid.as_deref(),
            &target.container,
        );
        Ok(found?)
    }

    /// Exec and attach, by whichever protocol the client asks for.
    async fn session(
        &self,
        request: Request<axum::body::Body>,
        url: &str,
        streams: Streams,
    ) -> HandlerResult {
        if let Some(protocol) = channels::negotiate_protocol(request.headers()) {
            let address = parse_address(url)?;
            return channels::serve(&self.backend, request, address, streams, protocol).await;
        }
        self.relay(request, url, None).await
    }

    /// Forwards the client's upgrade request to the runtime and relays between the two connections.
    /// `sandbox_id` is given for port-forward only.
    async fn relay(
        &self,
        mut request: Request<axum::body::Body>,
        url: &str,
        sandbox_id: Option<String>,
    ) -> HandlerResult {
        if !request.headers().contains_key(header::UPGRADE) {
            return Err(HttpError::new(
                StatusCode::BAD_REQUEST,
                "Upgrade request required",
            ));
        }
        let address = parse_address(url)?;
        let mut onward = Request::new(empty());
        *onward.method_mut() = request.method().clone();
        *onward.uri_mut() = address;
        *onward.headers_mut() = forwarded(request.headers());
        let mut answer = self.backend.send(onward).await?;
        if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Ok(answer.map(|body| body.map_err(Into::into).boxed_unsync()));
        }
        let is_spdy = !sampan_net::websocket::is_websocket(request.headers());
        let mut switch = Response::new(empty());
        *switch.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        *switch.headers_mut() = answer.headers().clone();
        task::spawn_contained("relay", async move {
            let client = hyper::upgrade::on(&mut request);
            let runtime = hyper::upgrade::on(&mut answer);
            match futures_util::future::try_join(client, runtime).await {
                Ok((client, runtime)) if is_spdy => {
                    let (client, runtime) = (TokioIo::new(client), TokioIo::new(runtime));
                    match sandbox_id {
                        Some(id) => port_forward::relay(client, runtime, &id).await,
                        None => relay::relay_spdy(client, runtime).await,
                    }
                }
                Ok((client, runtime)) => {
                    relay::relay(TokioIo::new(client), TokioIo::new(runtime)).await;
                }
                Err(error) => tracing::debug!(%error, "stream upgrade failed"),
            }
        });
        Ok(switch)
    }
}

fn parse_address(url: &str) -> Result<Uri, HttpError> {
    url.parse().map_err(|_| {
        let problem = format!("the container runtime returned an invalid streaming URL {url:?}");
        HttpError::new(StatusCode::INTERNAL_SERVER_ERROR, problem)
    })
}

/// Only WebSocket clients name the ports here.
fn parse_ports(query: &Query) -> Result<Vec<i32>, HttpError> {
    let texts = query.all("port");
    let ports = texts.iter().flat_map(|text| text.split(','));
    ports
        .map(|text| match text.parse::<u16>() {
            Ok(port) if port > 0 => Ok(i32::from(port)),
            _ => Err(HttpError::new(
                StatusCode::BAD_REQUEST,
                format!("invalid port {text:?}"),
            )),
        })
        .collect()
}

/// Connection-specific headers and credentials, which are not sent to the runtime.
const NOT_FORWARDED: [HeaderName; 5] = [
    header::HOST,
    header::AUTHORIZATION,
    header::CONTENT_LENGTH,
    header::TRANSFER_ENCODING,
    header::COOKIE,
];

fn forwarded(headers: &HeaderMap) -> HeaderMap {
    let mut headers = headers.clone();
    for name in NOT_FORWARDED {
        headers.remove(name);
    }
    headers
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_terminal_has_no_stderr_and_something_must_be_streamed() {
        let all = Streams::parse(&Query::parse("input=1&output=1&error=1&tty=1")).unwrap();
        assert!(all.stdin && all.stdout && !all.stderr && all.tty);
        assert!(Streams::parse(&Query::parse("output=true")).is_err());
    }

    #[test]
    fn who_attaches_gets_the_containers_terminal() {
        let asked = |query| Streams::parse(&Query::parse(query)).unwrap();
        let got = asked("input=1&output=1&error=1").of_container(true);
        assert!(got.stdin && got.stdout && !got.stderr && got.tty);
        let got = asked("error=1").of_container(true);
        assert!(got.stdout && !got.stderr && !got.stdin);
        let got = asked("output=1&tty=1").of_container(false);
        assert!(got.stdout && !got.tty && !got.stderr);
    }

    #[test]
    fn ports_are_checked() {
        assert_eq!(
            parse_ports(&Query::parse("port=80,443&port=1")).unwrap(),
            [80, 443, 1]
        );
        assert!(parse_ports(&Query::parse("port=0")).is_err());
        assert_eq!(parse_ports(&Query::parse("")).unwrap(), Vec::<i32>::new());
    }
}
