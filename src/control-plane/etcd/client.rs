//! One gRPC connection to one etcd member. It never reconnects by itself: what a new connection leads to must be verified first.

use std::path::PathBuf;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use http::uri::PathAndQuery;
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use rustls::pki_types::ServerName;
use sampan_net::{BoxError, BoxedIo, ClientTls, Trust};
use sampan_pki::certificate::certificates_from_pem;
use sampan_pki::{Identity, PrivateKey};
use sampan_util::task;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::metadata::MetadataValue;
use tonic::{Code, Streaming};
use tonic_prost::ProstCodec;

use crate::messages::{
    CompactionRequest, KeyValue, LeaseGrantRequest, LeaseRequest, LeaseResponse,
    MemberListResponse, RangeRequest, RangeResponse, StatusResponse, TxnRequest, TxnResponse,
    WatchCreateRequest, WatchRequest, WatchResponse, prefix_end,
};
use crate::{BULK, Error};

const DEFAULT_PORT: u16 = 2379;

/// Where etcd is, and how to authenticate.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Endpoints {
    pub urls: Vec<String>,
    /// Without it, the machine's CAs are trusted.
    pub ca_file: Option<PathBuf>,
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
}

impl Endpoints {
    /// Whether the TLS files can be used.
    pub fn check(&self) -> Result<(), Error> {
        self.tls().map(drop)
    }

    /// Reads the files anew, so that a renewed certificate needs no restart.
    fn tls(&self) -> Result<TlsConnector, Error> {
        let certificates = |text: &str| certificates_from_pem(text).map(drop);
        let authorities = read_pem("cafile", self.ca_file.as_ref(), certificates)?;
        let certificate = read_pem("certfile", self.cert_file.as_ref(), certificates)?;
        let key = read_pem("keyfile", self.key_file.as_ref(), |text| {
            PrivateKey::from_pem(text).map(drop)
        })?;
        let identity = certificate.zip(key);
        let tls = ClientTls {
            trust: authorities.map_or(Trust::Machine, Trust::Authorities),
            identity: identity.map(|(certificate_pem, key_pem)| Identity {
                certificate_pem,
                key_pem,
            }),
        };
        let config = tls.config(&[b"h2"]).map_err(|error| {
            let (option, path) = match &self.key_file {
                Some(path) => ("keyfile", path.clone()),
                None => ("cafile", self.ca_file.clone().unwrap_or_default()),
            };
            Error::File {
                option,
                path,
                reason: error.to_string(),
            }
        })?;
        Ok(config.into())
    }
}

/// An etcd that expects TLS, or another client certificate, accepts the connection and closes it at the first request.
fn explain_closed(url: &str, error: Error) -> Error {
    let is_closed = matches!(
        &error,
        Error::Connect(_)
            | Error::Request {
                code: Code::Unknown | Code::Cancelled | Code::Internal,
                ..
            }
    );
    let hint = match url.starts_with("https:") {
        true => "check that etcd accepts --datastore-certfile",
        false => "if etcd uses TLS, write https://",
    };
    match error {
        Error::Connect(reason)
        | Error::Request {
            message: reason, ..
        } if is_closed => Error::Connect(format!("{url}: {reason}; {hint}")),
        error => error,
    }
}

fn read_pem(
    option: &'static str,
    path: Option<&PathBuf>,
    check: impl Fn(&str) -> Result<(), sampan_pki::Error>,
) -> Result<Option<String>, Error> {
    let Some(path) = path else { return Ok(None) };
    let text = sampan_util::file::read_text(path).map_err(|error| error.to_string());
    let checked = text.and_then(|text| match check(&text) {
        Ok(()) => Ok(Some(text)),
        Err(error) => Err(error.to_string()),
    });
    checked.map_err(|reason| Error::File {
        option,
        path: path.clone(),
        reason,
    })
}

#[derive(Clone)]
struct Channel(SendRequest<Body>);

impl tower::Service<http::Request<Body>> for Channel {
    type Response = http::Response<Incoming>;
    type Error = hyper::Error;
    type Future = Pin<Box<dyn Future<Output = hyper::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<hyper::Result<()>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(self.0.send_request(request))
    }
}

#[derive(Clone)]
pub(crate) struct Client {
    grpc: Grpc<Channel>,
    timeout: Duration,
}

impl Client {
    /// Connecting and small requests get half of `limit`, which leaves time to turn to another member.
    pub(crate) async fn connect(
        endpoints: &Endpoints,
        url: &str,
        limit: Duration,
    ) -> Result<Self, Error> {
        let tls = (url.starts_with("https:").then(|| endpoints.tls())).transpose()?;
        let grpc = match timeout(limit / 2, handshake(url, tls)).await {
            Ok(Ok(grpc)) => Ok(grpc),
            Ok(Err(error)) => Err(match sampan_util::chain(&*error) {
                reason if reason.contains("UnknownIssuer") => {
                    format!("{reason}; check --datastore-cafile")
                }
                reason => reason,
            }),
            Err(_) => Err("timed out".to_owned()),
        };
        Ok(Self {
            grpc: grpc.map_err(|reason| Error::Connect(format!("{url}: {reason}")))?,
            timeout: limit,
        })
    }

    /// Connects to the first member that has a quorum.
    pub(crate) async fn connect_any(endpoints: &Endpoints, limit: Duration) -> Result<Self, Error> {
        let mut failure = Error::Connect("no endpoint is set".to_owned());
        for url in &endpoints.urls {
            let attempt = async {
                let client = Self::connect(endpoints, url, limit).await?;
                let probe = client.get(crate::layout::META).await;
                probe
                    .map(|_| client)
                    .map_err(|error| explain_closed(url, error))
            };
            match attempt.await {
                Ok(client) => return Ok(client),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// A client for requests that move much data.
    pub(crate) fn bulk(&self) -> Self {
        Self {
            grpc: self.grpc.clone(),
            timeout: self.timeout * 2 * BULK,
        }
    }

    async fn prepare<Q>(&self, message: Q) -> Result<(Grpc<Channel>, tonic::Request<Q>), Error> {
        let mut grpc = self.grpc.clone();
        let ready = grpc.ready().await;
        ready.map_err(|_| Error::Connect("the connection has been closed".to_owned()))?;
        let mut request = tonic::Request::new(message);
        // A member without a leader then fails the request instead of holding it.
        let required = MetadataValue::from_static("true");
        request.metadata_mut().insert("hasleader", required);
        Ok((grpc, request))
    }

    async fn call<Q, R>(&self, method: &'static str, message: Q) -> Result<R, Error>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let (mut grpc, request) = self.prepare(message).await?;
        let method = PathAndQuery::from_static(method);
        let response = grpc.unary(request, method, ProstCodec::<Q, R>::default());
        let response = timeout(self.timeout / 2, Box::pin(response)).await;
        Ok(response.map_err(|_| Error::Timeout)??.into_inner())
    }

    /// Linearizable, as all reads here.
    pub(crate) async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        self.call("/etcdserverpb.KV/Range", request).await
    }

    pub(crate) async fn get(&self, key: &str) -> Result<Option<KeyValue>, Error> {
        Ok(self.range(RangeRequest::key(key)).await?.kvs.pop())
    }

    pub(crate) async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Error> {
        self.call("/etcdserverpb.KV/Txn", request).await
    }

    pub(crate) async fn compact(&self, revision: u64) -> Result<(), Error> {
        let request = CompactionRequest {
            revision,
            physical: true,
        };
        match self.bulk().call("/etcdserverpb.KV/Compact", request).await {
            Err(Error::Compacted) => Ok(()),
            result => result,
        }
    }

    pub(crate) async fn watch(
        &self,
        prefix: &'static str,
        start_revision: u64,
    ) -> Result<Streaming<WatchResponse>, Error> {
        let create = Some(WatchCreateRequest {
            key: prefix.into(),
            range_end: prefix_end(prefix),
            start_revision,
        });
        let (mut grpc, request) = self.prepare(WatchRequest { create }).await?;
        let method = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        let codec = ProstCodec::<WatchRequest, WatchResponse>::default();
        let response = Box::pin(grpc.server_streaming(request, method, codec));
        let response = timeout(self.timeout / 2, response).await;
        Ok(response.map_err(|_| Error::Timeout)??.into_inner())
    }

    pub(crate) async fn grant(&self, ttl: Duration) -> Result<u64, Error> {
        let request = LeaseGrantRequest { ttl: ttl.as_secs() };
        let granted: LeaseResponse = self.call("/etcdserverpb.Lease/LeaseGrant", request).await?;
        Ok(granted.id)
    }

    /// False if the lease has expired.
    pub(crate) async fn renew(&self, id: u64) -> Result<bool, Error> {
        let method = "/etcdserverpb.Lease/LeaseKeepAlive";
        let renewed: LeaseResponse = self.call(method, LeaseRequest { id }).await?;
        Ok(renewed.ttl > 0)
    }

    pub(crate) async fn revoke(&self, id: u64) -> Result<(), Error> {
        let method = "/etcdserverpb.Lease/LeaseRevoke";
        match self.call(method, LeaseRequest { id }).await {
            Err(error) if error.says("lease not found") => Ok(()),
            result => result,
        }
    }

    pub(crate) async fn member_list(&self) -> Result<MemberListResponse, Error> {
        self.call("/etcdserverpb.Cluster/MemberList", ()).await
    }

    pub(crate) async fn size_bytes(&self) -> Result<u64, Error> {
        let status: StatusResponse = self.call("/etcdserverpb.Maintenance/Status", ()).await?;
        Ok(status.db_size)
    }
}

async fn handshake(url: &str, tls: Option<TlsConnector>) -> Result<Grpc<Channel>, BoxError> {
    let origin: Uri = url.parse()?;
    let host = origin.host().unwrap_or_default().trim_matches(['[', ']']);
    let stream = sampan_net::dial::connect(host, origin.port_u16().unwrap_or(DEFAULT_PORT)).await?;
    stream.set_nodelay(true)?;
    let stream: BoxedIo = match tls {
        Some(tls) => {
            let name = ServerName::try_from(host.to_owned())?;
            Box::new(tls.connect(name, stream).await?)
        }
        None => Box::new(stream),
    };
    let builder = Builder::new(TokioExecutor::new());
    let (sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
    // It ends with the last request and the last clone of the sender.
    drop(task::spawn_plain(connection));
    let grpc = Grpc::with_origin(Channel(sender), origin);
    Ok(grpc.max_decoding_message_size(i32::MAX as usize))
}
