//! An issuer's public keys, located through OIDC discovery and refetched when no cached key verifies a token.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, header};
use http_body_util::{BodyExt as _, Limited};
use parking_lot::RwLock;
use sampan_net::{HttpClient, empty};
use sampan_pki::jwk::{KeySet, UnverifiedToken};
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::Instant;

const TIMEOUT: Duration = Duration::from_secs(30);
/// The minimum interval between fetches, so that forged tokens cannot flood the issuer.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(1);
const MAX_RESPONSE_BYTES: usize = 1 << 20;
const WELL_KNOWN: &str = "/.well-known/openid-configuration";

pub struct IssuerKeys {
    client: HttpClient,
    issuer: String,
    discovery_url: String,
    known: RwLock<Arc<KeySet>>,
    /// Held during a fetch.
    fetching: Mutex<KeyFetchState>,
}

#[derive(Default)]
struct KeyFetchState {
    keys_url: Option<String>,
    last: Option<Instant>,
}

impl IssuerKeys {
    /// An empty `discovery_url` selects the issuer's well-known URL.
    pub fn new(client: HttpClient, issuer: &str, discovery_url: &str) -> Self {
        let usual = || format!("{}{WELL_KNOWN}", issuer.trim_end_matches('/'));
        Self {
            client,
            issuer: issuer.to_owned(),
            discovery_url: match discovery_url {
                "" => usual(),
                url => url.to_owned(),
            },
            known: RwLock::default(),
            fetching: Mutex::default(),
        }
    }

    fn known(&self) -> Arc<KeySet> {
        let known = self.known.read();
        Arc::clone(&known)
    }

    /// Whether the issuer has signed the token.
    pub async fn verify(&self, token: &UnverifiedToken<'_>) -> Result<(), String> {
        if self.known().has_signed(token) {
            return Ok(());
        }
        self.renew().await?;
        match self.known().has_signed(token) {
            true => Ok(()),
            false => Err("failed to verify id token signature".to_owned()),
        }
    }

    async fn renew(&self) -> Result<(), String> {
        let mut fetching = self.fetching.lock().await;
        // Callers that waited for the lock use the keys that were just fetched.
        if fetching
            .last
            .is_some_and(|last| last.elapsed() < MIN_FETCH_INTERVAL)
        {
            return Ok(());
        }
        let fetched = self.fetch(&mut fetching).await;
        fetching.last = Some(Instant::now());
        fetched
    }

    async fn fetch(&self, fetching: &mut KeyFetchState) -> Result<(), String> {
        let url = match &fetching.keys_url {
            Some(url) => url.clone(),
            None => self.discover().await?,
        };
        let document = self.get(&url).await?;
        let keys = KeySet::parse(&document)
            .ok_or_else(|| format!("{url} did not return a JSON Web Key Set"))?;
        *self.known.write() = Arc::new(keys);
        fetching.keys_url = Some(url);
        Ok(())
    }

    async fn discover(&self) -> Result<String, String> {
        let document = self.get(&self.discovery_url).await?;
        let issuer = document["issuer"].as_str().unwrap_or_default();
        if issuer != self.issuer {
            return Err(format!(
                "oidc: issuer did not match the issuer returned by provider, expected {:?} got {issuer:?}",
                self.issuer
            ));
        }
        let url = document["jwks_uri"].as_str().filter(|url| !url.is_empty());
        url.map(str::to_owned)
            .ok_or_else(|| "provider did not return JWKS URL".to_owned())
    }

    async fn get(&self, url: &str) -> Result<Value, String> {
        let answer = get(&self.client, url, None).await?;
        serde_json::from_slice(&answer).map_err(|error| wrong(url, &error))
    }
}

fn wrong(url: &str, why: &dyn std::fmt::Display) -> String {
    format!("fetching {url}: {why}")
}

/// GETs `url`, with a bearer token if one is given.
pub(super) async fn get(
    client: &HttpClient,
    url: &str,
    token: Option<&str>,
) -> Result<Bytes, String> {
    let mut request = Request::get(url).header(header::ACCEPT, "application/json, */*");
    if let Some(token) = token {
        request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
    }
    let request = request.body(empty()).map_err(|error| wrong(url, &error))?;
    let exchange = async {
        let response = client.send(request).await;
        let response = response.map_err(|error| wrong(url, &error))?;
        if !response.status().is_success() {
            return Err(wrong(url, &response.status()));
        }
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES);
        let body = body.collect().await.map_err(|error| wrong(url, &error))?;
        Ok(body.to_bytes())
    };
    let answer = tokio::time::timeout(TIMEOUT, exchange).await;
    answer.unwrap_or_else(|_| Err(wrong(url, &"request timed out")))
}
