//! Answers as they come, on a connection of their own: reading them into objects would cost more than the server has to do.

use anyhow::ensure;
use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderMap, Method, Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use sampan_client::Credentials;
use sampan_net::{Body, ClientConfig, ClientTls, HttpClient, TcpDialer, empty, full};

use crate::arguments::Access;

pub(crate) const JSON: &str = "application/json";
pub(crate) const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

pub(crate) struct Raw {
    client: HttpClient,
    server: String,
    headers: HeaderMap,
}

impl Raw {
    pub(crate) fn new(access: Access) -> anyhow::Result<Self> {
        let mut headers = HeaderMap::new();
        if let Some(value) = access.credentials.authorization() {
            headers.insert(AUTHORIZATION, value.parse()?);
        }
        let identity = match access.credentials {
            Credentials::Certificate(identity) => Some(identity),
            _ => None,
        };
        let trust = access.trust;
        let client = HttpClient::new(&ClientConfig {
            tls: ClientTls { trust, identity },
            dialer: std::sync::Arc::new(TcpDialer),
            http2: true,
        })?;
        Ok(Self {
            client,
            server: access.server.trim_end_matches('/').to_owned(),
            headers,
        })
    }

    /// A successful answer.
    async fn send(
        &self,
        method: Method,
        path: &str,
        accept: &str,
        body: Body,
    ) -> anyhow::Result<Response<Incoming>> {
        let mut request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.server))
            .header(ACCEPT, accept)
            .header(CONTENT_TYPE, JSON);
        for (name, value) in &self.headers {
            request = request.header(name, value);
        }
        let response = self.client.send(request.body(body)?).await?;
        ensure!(
            response.status().is_success(),
            "{path}: {}",
            response.status()
        );
        Ok(response)
    }

    /// The body of a successful answer.
    pub(crate) async fn open(&self, path: &str, accept: &str) -> anyhow::Result<Incoming> {
        let response = self.send(Method::GET, path, accept, empty()).await?;
        Ok(response.into_body())
    }

    /// Creates what is written down already.
    pub(crate) async fn post(&self, path: &str, object: Bytes) -> anyhow::Result<()> {
        let response = self.send(Method::POST, path, JSON, full(object)).await?;
        response.into_body().collect().await?;
        Ok(())
    }

    /// The beginning of an answer, and how long all of it is.
    pub(crate) async fn drain(&self, path: &str, accept: &str) -> anyhow::Result<(Vec<u8>, usize)> {
        let mut body = self.open(path, accept).await?;
        let (mut head, mut length) = (Vec::new(), 0);
        while let Some(frame) = body.frame().await {
            let data = frame?.into_data().unwrap_or_default();
            head.extend(data.iter().take(1024 - head.len()));
            length += data.len();
        }
        Ok((head, length))
    }

    pub(crate) async fn get(&self, path: &str, accept: &str) -> anyhow::Result<Bytes> {
        Ok(self.open(path, accept).await?.collect().await?.to_bytes())
    }
}

/// How many events of a watch have come, each of which is one line.
pub(crate) struct Events {
    body: Incoming,
}

impl Events {
    pub(crate) fn new(body: Incoming) -> Self {
        Self { body }
    }

    /// Waits for some, and says how many.
    pub(crate) async fn next(&mut self) -> anyhow::Result<usize> {
        loop {
            let frame = self.body.frame().await;
            let frame = frame.ok_or_else(|| anyhow::anyhow!("a watch ended"))??;
            let lines = |data: &Bytes| memchr::memchr_iter(b'\n', data).count();
            let count = frame.data_ref().map_or(0, lines);
            if count > 0 {
                return Ok(count);
            }
        }
    }
}
