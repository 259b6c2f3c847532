//! The messages of ACME (RFC 8555): an account's signed requests, and the objects that come back.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::{Request, Response, header};
use ring::digest::{SHA256, digest};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
use sampan_ingress::issuing::{ACCOUNT_SECRET, AcmeSettings};
use sampan_net::{TcpDialer, Trust};
use sampan_pki::PrivateKey;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::Error;
use crate::web::Web;

pub(crate) const PEER: &str = "the ACME server";
const MAX_NONCES: usize = 10;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Directory {
    new_nonce: String,
    new_account: String,
    new_order: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Status {
    Pending,
    Ready,
    Processing,
    Valid,
    /// Also expired, revoked or deactivated.
    #[serde(other)]
    Invalid,
}

#[derive(Deserialize)]
pub(crate) struct Order {
    pub(crate) status: Status,
    pub(crate) authorizations: Vec<String>,
    pub(crate) finalize: String,
    pub(crate) certificate: Option<String>,
    pub(crate) error: Option<Problem>,
}

#[derive(Deserialize)]
pub(crate) struct Authorization {
    pub(crate) status: Status,
    pub(crate) identifier: Identifier,
    #[serde(default)]
    pub(crate) wildcard: bool,
    #[serde(default)]
    pub(crate) challenges: Vec<Challenge>,
}

#[derive(Deserialize)]
pub(crate) struct Identifier {
    pub(crate) value: String,
}

#[derive(Deserialize)]
pub(crate) struct Challenge {
    #[serde(rename = "type")]
    pub(crate) kind: String,
    pub(crate) url: String,
    pub(crate) status: Status,
    #[serde(default)]
    pub(crate) token: String,
    pub(crate) error: Option<Problem>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Problem {
    #[serde(rename = "type")]
    kind: String,
    detail: String,
}

impl std::fmt::Display for Problem {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let kind = self.kind.rsplit(':').next().unwrap_or_default();
        write!(out, "{} ({kind})", self.detail)
    }
}

pub(crate) fn base64(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

pub(crate) fn sha256(text: &str) -> String {
    base64(digest(&SHA256, text.as_bytes()))
}

fn header_of(response: &Response<Bytes>, name: &str) -> Option<String> {
    Some(response.headers().get(name)?.to_str().ok()?.to_owned())
}

fn retry_after(response: &Response<Bytes>) -> Option<Duration> {
    let text = header_of(response, "retry-after")?;
    let until = || {
        let time = httpdate::parse_http_date(&text).ok()?;
        time.duration_since(SystemTime::now()).ok()
    };
    text.parse().ok().map(Duration::from_secs).or_else(until)
}

fn decode<T: DeserializeOwned>(response: &Response<Bytes>) -> Result<T, Error> {
    serde_json::from_slice(response.body()).map_err(|error| {
        let status = response.status();
        Error::peer(PEER, format!("unexpected response ({status}): {error}"))
    })
}

fn location(response: &Response<Bytes>) -> Result<String, Error> {
    header_of(response, "location").ok_or_else(|| Error::peer(PEER, "a response has no Location"))
}

pub(crate) struct Account {
    web: Web,
    directory: Directory,
    key: EcdsaKeyPair,
    /// `None` until the server has named it.
    url: Option<String>,
    nonce: Option<String>,
}

impl Account {
    /// Registers the key, or finds its account. So the key is all that has to be stored.
    pub(crate) async fn open(settings: &AcmeSettings, key_pem: &str) -> Result<Self, Error> {
        let unusable = || Error::Secret(ACCOUNT_SECRET, "it holds no P-256 key".to_owned());
        let der = PrivateKey::from_pem(key_pem).and_then(|key| key.der());
        let (der, random) = (der.map_err(|_| unusable())?, SystemRandom::new());
        let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let key = EcdsaKeyPair::from_pkcs8(algorithm, der.secret_der(), &random);
        let trust = (settings.ca_bundle.clone()).map_or(Trust::Machine, Trust::Authorities);
        let web = Web::new(PEER, trust, Arc::new(TcpDialer))?;
        let directory = web.send(Request::get(&settings.directory), String::new());
        let mut account = Self {
            directory: decode(&directory.await?)?,
            web,
            key: key.map_err(|_| unusable())?,
            url: None,
            nonce: None,
        };
        let contact = json!([format!("mailto:{}", settings.email)]);
        let new = json!({"termsOfServiceAgreed": true, "contact": contact});
        let endpoint = account.directory.new_account.clone();
        let response = account.post(&endpoint, Some(new)).await?;
        let url = account.url.insert(location(&response)?).clone();
        // Let's Encrypt stores no contact.
        let known = &decode::<Value>(&response)?["contact"];
        if known.as_array().is_some_and(|all| !all.is_empty()) && *known != contact {
            let update = json!({"contact": contact});
            account.post(&url, Some(update)).await?;
        }
        Ok(account)
    }

    /// In the canonical form of RFC 7638.
    fn jwk(&self) -> String {
        let (x, y) = self.key.public_key().as_ref()[1..].split_at(32);
        let (x, y) = (base64(x), base64(y));
        format!(r#"{{"crv":"P-256","kty":"EC","x":"{x}","y":"{y}"}}"#)
    }

    pub(crate) fn key_authorization(&self, token: &str) -> String {
        format!("{token}.{}", sha256(&self.jwk()))
    }

    async fn sign(&mut self, url: &str, payload: Option<&Value>) -> Result<String, Error> {
        if self.nonce.is_none() {
            let request = Request::head(&self.directory.new_nonce);
            let response = self.web.send(request, String::new()).await?;
            self.nonce = header_of(&response, "replay-nonce");
        }
        let nonce = self.nonce.take();
        let nonce = nonce.ok_or_else(|| Error::peer(PEER, "it hands out no nonce"))?;
        let mut protected = json!({"alg": "ES256", "nonce": nonce, "url": url});
        match &self.url {
            Some(account) => protected["kid"] = account.as_str().into(),
            None => protected["jwk"] = serde_json::from_str(&self.jwk()).unwrap_or_default(),
        }
        let protected = base64(protected.to_string());
        let payload = payload.map_or_else(String::new, |payload| base64(payload.to_string()));
        let signed = format!("{protected}.{payload}");
        let signature = self.key.sign(&SystemRandom::new(), signed.as_bytes());
        let signature = base64(signature.map_err(|_| sampan_pki::Error::Random)?);
        Ok(json!({"protected": protected, "payload": payload, "signature": signature}).to_string())
    }

    /// Without a payload it reads the object.
    pub(crate) async fn post(
        &mut self,
        url: &str,
        payload: Option<Value>,
    ) -> Result<Response<Bytes>, Error> {
        if !url.starts_with("https://") {
            return Err(Error::peer(PEER, format!("{url:?} is not an https URL")));
        }
        for _ in 0..MAX_NONCES {
            let body = self.sign(url, payload.as_ref()).await?;
            let request = Request::post(url).header(header::CONTENT_TYPE, "application/jose+json");
            let response = self.web.send(request, body).await?;
            self.nonce = header_of(&response, "replay-nonce");
            if response.status().is_success() {
                return Ok(response);
            }
            let (status, retry_after) = (response.status(), retry_after(&response));
            let problem: Problem = decode(&response).unwrap_or_default();
            let detail = match problem.kind.is_empty() {
                true => status.to_string(),
                false => problem.to_string(),
            };
            if problem.kind.ends_with(":badNonce") {
                continue;
            }
            return Err(match status.is_client_error() {
                true => Error::Rejected {
                    detail,
                    retry_after,
                },
                false => Error::peer(PEER, detail),
            });
        }
        Err(Error::peer(PEER, "it refuses its own nonces"))
    }

    pub(crate) async fn get<T: DeserializeOwned>(&mut self, url: &str) -> Result<T, Error> {
        decode(&self.post(url, None).await?)
    }

    /// Returns its URL.
    pub(crate) async fn new_order(
        &mut self,
        names: impl Iterator<Item = &String>,
    ) -> Result<String, Error> {
        let identifiers = Value::from_iter(names.map(|name| json!({"type": "dns", "value": name})));
        let (url, order) = (
            self.directory.new_order.clone(),
            json!({"identifiers": identifiers}),
        );
        location(&self.post(&url, Some(order)).await?)
    }

    /// Polls an order for as long as it has one of these states.
    pub(crate) async fn wait_while(
        &mut self,
        url: &str,
        states: &[Status],
    ) -> Result<Order, Error> {
        let mut pause = Duration::from_millis(250);
        loop {
            let response = self.post(url, None).await?;
            let order: Order = decode(&response)?;
            if !states.contains(&order.status) {
                return Ok(order);
            }
            let asked = retry_after(&response).unwrap_or_default();
            tokio::time::sleep(asked.min(Duration::from_secs(60)).max(pause)).await;
            pause = (pause * 2).min(Duration::from_secs(10));
        }
    }
}
