//! HTTP requests with limits of time and size.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, header};
use http_body_util::{BodyExt as _, Limited};
use sampan_net::{BoxError, ClientConfig, ClientTls, Dialer, HttpClient, Trust};

use crate::Error;

const TIMEOUT: Duration = Duration::from_secs(60);
const MAX_BODY: usize = 1 << 20;
const USER_AGENT: &str = concat!("sampan/", env!("CARGO_PKG_VERSION"));

pub(crate) struct Web {
    client: HttpClient,
    /// For errors.
    peer: &'static str,
}

impl Web {
    pub(crate) fn new(
        peer: &'static str,
        trust: Trust,
        dialer: Arc<dyn Dialer>,
    ) -> Result<Self, Error> {
        let identity = None;
        let client = HttpClient::new(&ClientConfig {
            tls: ClientTls { trust, identity },
            dialer,
            http2: false,
        });
        let client = client.map_err(|error| Error::peer(peer, error))?;
        Ok(Self { client, peer })
    }

    pub(crate) async fn send(
        &self,
        request: http::request::Builder,
        body: String,
    ) -> Result<Response<Bytes>, Error> {
        let exchange = async {
            let request = request.header(header::USER_AGENT, USER_AGENT);
            let request: Request<_> = request.body(sampan_net::full(body))?;
            let (head, body) = self.client.send(request).await?.into_parts();
            let body = Limited::new(body, MAX_BODY).collect().await?;
            Ok::<_, BoxError>(Response::from_parts(head, body.to_bytes()))
        };
        match tokio::time::timeout(TIMEOUT, exchange).await {
            Ok(response) => response.map_err(|error| Error::peer(self.peer, error)),
            Err(_) => Err(Error::peer(self.peer, "no response in time")),
        }
    }
}
