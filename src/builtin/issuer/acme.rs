//! `instant-acme` on our HTTP client, with errors that preserve their `Retry-After`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::request::Builder;
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Full};
use instant_acme::{Account, BodyWrapper, BytesResponse, Key, Order, OrderStatus, Problem};
use sampan_ingress::issuing::{ACCOUNT_SECRET, AcmeSettings};
use sampan_net::{TcpDialer, Trust};
use sampan_pki::PrivateKey;

use crate::Error;
use crate::web::Web;

pub(crate) const PEER: &str = "the ACME server";
/// For a rate limit without a `Retry-After`.
const RATE_LIMIT_PAUSE: Duration = Duration::from_secs(3600);
const MAX_POLL_PAUSE_SECONDS: u64 = 60;

pub(crate) fn describe(problem: &Problem) -> String {
    let kind = problem.r#type.as_deref().unwrap_or_default();
    let kind = kind.rsplit(':').next().unwrap_or_default();
    format!("{} ({kind})", problem.detail.as_deref().unwrap_or_default())
}

pub(crate) fn is_bad_nonce(problem: &Problem) -> bool {
    (problem.r#type.as_ref()).is_some_and(|kind| kind.ends_with(":badNonce"))
}

pub(crate) fn retry_after(response: &Response<Bytes>) -> Option<Duration> {
    let text = response.headers().get(header::RETRY_AFTER)?.to_str().ok()?;
    let until = || {
        let time = httpdate::parse_http_date(text).ok()?;
        time.duration_since(SystemTime::now()).ok()
    };
    text.parse().ok().map(Duration::from_secs).or_else(until)
}

/// `None` for a success, and for a bad nonce, which the library retries.
fn failure(response: &Response<Bytes>) -> Option<Error> {
    let status = response.status();
    if status.is_success() {
        return None;
    }
    let problem: Option<Problem> = serde_json::from_slice(response.body()).ok();
    let detail = match &problem {
        Some(problem) if is_bad_nonce(problem) => return None,
        Some(problem) if problem.r#type.is_some() => describe(problem),
        _ => status.to_string(),
    };
    let is_limit = status == StatusCode::TOO_MANY_REQUESTS;
    let retry_after = retry_after(response).or(is_limit.then_some(RATE_LIMIT_PAUSE));
    Some(match status.is_client_error() {
        true => Error::Rejected {
            detail,
            retry_after,
        },
        false => Error::Unavailable {
            detail,
            retry_after,
        },
    })
}

/// The CA's end of a [`Connection`].
pub(crate) trait Server: Send + Sync {
    fn send(&self, request: Builder, body: String)
    -> BoxFuture<'_, Result<Response<Bytes>, Error>>;
}

impl Server for Web {
    fn send(
        &self,
        request: Builder,
        body: String,
    ) -> BoxFuture<'_, Result<Response<Bytes>, Error>> {
        Box::pin(Web::send(self, request, body))
    }
}

pub(crate) type Connect = Arc<dyn Fn(&AcmeSettings) -> Result<Connection, Error> + Send + Sync>;

#[derive(Clone)]
pub(crate) struct Connection {
    server: Arc<dyn Server>,
    /// The `Retry-After` of the last response, in seconds.
    poll_pause: Arc<AtomicU64>,
}

impl Connection {
    pub(crate) fn new(server: Arc<dyn Server>) -> Self {
        let poll_pause = Arc::default();
        Self { server, poll_pause }
    }

    pub(crate) fn open(settings: &AcmeSettings) -> Result<Self, Error> {
        let trust = (settings.ca_bundle.clone()).map_or(Trust::Machine, Trust::Authorities);
        let web = Web::new(PEER, trust, Arc::new(TcpDialer))?;
        Ok(Self::new(Arc::new(web)))
    }

    async fn send(&self, request: Builder, body: String) -> Result<Response<Bytes>, Error> {
        if let Some(url) = (request.uri_ref()).filter(|url| url.scheme_str() != Some("https")) {
            return Err(Error::peer(PEER, format!("{url} is not an https URL")));
        }
        let response = self.server.send(request, body).await?;
        failure(&response).map_or(Ok(response), Err)
    }

    /// Without a signature.
    pub(crate) async fn get(&self, url: &str) -> Result<Response<Bytes>, Error> {
        self.send(Request::get(url), String::new()).await
    }

    async fn exchange(&self, request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, Error> {
        let (head, body) = request.into_parts();
        let mut request = Request::builder().method(head.method).uri(head.uri);
        if let Some(kind) = head.headers.get(header::CONTENT_TYPE) {
            request = request.header(header::CONTENT_TYPE, kind);
        }
        let Ok(body) = body.collect().await;
        let body = String::from_utf8_lossy(&body.to_bytes()).into_owned();
        let mut response = self.send(request, body).await?;

        let pause = retry_after(&response).unwrap_or_default().as_secs();
        (self.poll_pause).store(pause.min(MAX_POLL_PAUSE_SECONDS), Ordering::Relaxed);
        // The library adds it to the clock unchecked.
        response.headers_mut().remove(header::RETRY_AFTER);
        Ok(response.map(Full::new).into())
    }

    /// Registers the key, or finds its account. So the key is all that has to be stored.
    pub(crate) async fn account(
        &self,
        settings: &AcmeSettings,
        key_pem: &str,
    ) -> Result<Account, Error> {
        let unusable = || Error::Secret(ACCOUNT_SECRET, "it holds no P-256 key".to_owned());
        let der = PrivateKey::from_pem(key_pem).and_then(|key| key.der());
        let der = der.map_err(|_| unusable())?;
        let key = Key::from_pkcs8_der(der.secret_der().into()).map_err(|_| unusable())?;
        let builder = Account::builder_with_http(Box::new(self.clone()));
        let registered = builder.create_from_key((key, der), settings.directory.clone());
        let (account, _) = registered.await?;
        let contact = format!("mailto:{}", settings.email);
        account.update_contacts(&[&contact]).await?;
        Ok(account)
    }

    /// Polls an order for as long as it has one of these states, and no faster than the CA asks.
    pub(crate) async fn wait_while(
        &self,
        order: &mut Order,
        states: &[OrderStatus],
    ) -> Result<(), Error> {
        let mut pause = Duration::from_millis(250);
        while states.contains(&order.state().status) {
            let asked = Duration::from_secs(self.poll_pause.load(Ordering::Relaxed));
            tokio::time::sleep(pause.max(asked)).await;
            pause = (pause * 2).min(Duration::from_secs(10));
            order.refresh().await?;
        }
        Ok(())
    }
}

impl instant_acme::HttpClient for Connection {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, instant_acme::Error>> {
        let connection = self.clone();
        Box::pin(async move {
            let response = connection.exchange(request).await;
            response.map_err(|error| instant_acme::Error::Other(Box::new(error)))
        })
    }
}

impl From<instant_acme::Error> for Error {
    fn from(error: instant_acme::Error) -> Self {
        match error {
            instant_acme::Error::Other(error) => {
                (error.downcast()).map_or_else(|other| Self::peer(PEER, other), |own| *own)
            }
            error => Self::peer(PEER, error),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// As the issuer sees it after the library has passed it on.
    fn outcome(status: u16, kind: &str) -> Option<Error> {
        let body = format!(r#"{{"type": "urn:ietf:params:acme:error:{kind}", "detail": "no"}}"#);
        let response = Response::builder()
            .status(status)
            .header("retry-after", "90");
        let error = failure(&response.body(body.into()).unwrap())?;
        Some(instant_acme::Error::Other(Box::new(error)).into())
    }

    #[test]
    fn a_refusal_keeps_its_retry_after() {
        let Some(Error::Rejected {
            detail,
            retry_after,
        }) = outcome(429, "rateLimited")
        else {
            panic!("no refusal");
        };
        assert_eq!(detail, "no (rateLimited)");
        assert_eq!(retry_after, Some(Duration::from_secs(90)));
        assert!(matches!(
            outcome(503, "serverInternal"),
            Some(Error::Unavailable {
                retry_after: Some(_),
                ..
            })
        ));
        assert!(outcome(400, "badNonce").is_none());
    }
}
