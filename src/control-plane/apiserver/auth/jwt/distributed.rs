//! OpenID Connect distributed claims: a token names an endpoint instead of listing its groups. The endpoint returns
//! another token, which is validated like the first and verified with its own issuer's keys.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use sampan_net::HttpClient;
use sampan_pki::jwk::UnverifiedToken;
use sampan_util::lru::Lru;
use serde::Deserialize;
use serde_json::Value;

use super::keys::{self, IssuerKeys};

/// The maximum number of issuers whose keys are cached.
const MAX_CACHED_ISSUERS: usize = 32;

/// Resolves one distributed claim.
pub struct DistributedClaimResolver {
    claim: String,
    client: HttpClient,
    issuers: Mutex<Lru<String, Arc<IssuerKeys>>>,
}

/// The endpoint of a distributed claim.
#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct Source {
    endpoint: String,
    access_token: String,
}

impl DistributedClaimResolver {
    pub fn new(claim: &str, client: HttpClient) -> Self {
        Self {
            claim: claim.to_owned(),
            client,
            issuers: Mutex::new(Lru::new(MAX_CACHED_ISSUERS)),
        }
    }

    pub fn claim(&self) -> &str {
        &self.claim
    }

    /// Fetches the claim if `claims` has only a reference to it. `check` validates the fetched token.
    pub async fn find(
        &self,
        claims: &Value,
        check: impl Fn(&UnverifiedToken<'_>) -> Result<(), String>,
    ) -> Result<Option<Value>, String> {
        let claim = &self.claim;
        let Some(source) = source(claims, claim)? else {
            return Ok(None);
        };
        let url = &source.endpoint;
        let token = Some(source.access_token.as_str()).filter(|token| !token.is_empty());
        let answer = keys::get(&self.client, url, token).await;
        let answer =
            answer.map_err(|why| format!("while getting distributed claim {claim:?}: {why}"))?;
        let text = String::from_utf8_lossy(&answer);
        let unreadable = |why: &dyn std::fmt::Display| {
            format!(
                "getting untrusted issuer from endpoint {url} failed for claim {claim:?}: {why}"
            )
        };
        let found = UnverifiedToken::parse(text.trim()).map_err(|error| unreadable(&error))?;
        let issuer = found.claims["iss"].as_str();
        let issuer = issuer.ok_or_else(|| unreadable(&"the token has no issuer"))?;
        let wrong = |why| format!("verify distributed claim token: {why}");
        check(&found).map_err(wrong)?;
        self.keys(issuer).verify(&found).await.map_err(wrong)?;
        match found.claims.get(claim) {
            Some(value) => Ok(Some(value.clone())),
            None => Err(format!(
                "jwt returned by distributed claim endpoint {url:?} did not contain claim: {claim}"
            )),
        }
    }

    fn keys(&self, issuer: &str) -> Arc<IssuerKeys> {
        let mut all = self.issuers.lock();
        let new = || Arc::new(IssuerKeys::new(self.client.clone(), issuer, ""));
        Arc::clone(all.get_or_insert_with(issuer.to_owned(), new))
    }
}

/// The source of `claim`, if it is distributed.
fn source(claims: &Value, claim: &str) -> Result<Option<Source>, String> {
    let names = &claims["_claim_names"];
    if claims.get(claim).is_some() || names.is_null() {
        return Ok(None);
    }
    let names: HashMap<String, String> = serde_json::from_value(names.clone())
        .map_err(|error| format!("oidc: error parsing distributed claim names: {error}"))?;
    let sources = claims
        .get("_claim_sources")
        .ok_or("oidc: no claim sources")?;
    let mut sources: HashMap<String, Source> = serde_json::from_value(sources.clone())
        .map_err(|error| format!("oidc: could not parse claim sources: {error}"))?;
    let Some(name) = names.get(claim) else {
        return Ok(None);
    };
    let source = sources.remove(name).ok_or_else(|| {
        format!("id token _claim_names contained a source {name} missing in _claims_sources")
    })?;
    // A source without an endpoint may embed the claim (an aggregated claim), which upstream ignores.
    Ok(Some(source).filter(|source| !source.endpoint.is_empty()))
}

#[cfg(test)]
mod tests;
