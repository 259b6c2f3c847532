//! Authenticates tokens of external OpenID Connect issuers: verifies them with the issuer's published keys and maps
//! their claims to a user.
//!
//! [`configuration`] is upstream's structured authentication configuration; the `oidc-*` flags are converted to it.
//! Upstream counterpart: `staging/src/k8s.io/apiserver/plugin/pkg/authenticator/token/oidc`.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use futures_util::future::BoxFuture;
use sampan_api::UserInfo;
use sampan_net::{ClientConfig, ClientTls, Dialer, HttpClient, Trust};
use sampan_pki::jwk::UnverifiedToken;
use serde_json::Value;

use super::authenticator::{ExternalIdentity, TokenAuthenticator};
use super::metrics::{self, METRICS};

pub mod configuration;
mod distributed;
mod expression;
mod keys;
mod mapping;

#[cfg(test)]
mod tests;

use configuration::JwtAuthenticator;
use distributed::DistributedClaimResolver;
use keys::IssuerKeys;
use mapping::Rules;

/// The clock skew tolerated for the `nbf` claim.
const LEEWAY: Duration = Duration::from_secs(300);

/// The authenticator for one issuer.
pub struct Issuer {
    url: String,
    /// Identifies the issuer in metrics.
    hash: String,
    audiences: Vec<String>,
    algorithms: Vec<String>,
    rules: Rules,
    keys: IssuerKeys,
    /// Resolves the groups claim if it is a distributed claim.
    groups: Option<DistributedClaimResolver>,
}

impl Issuer {
    /// `configuration` must have been validated.
    pub fn new(
        configuration: &JwtAuthenticator,
        algorithms: &[String],
        dialer: Arc<dyn Dialer>,
    ) -> Result<Self, String> {
        let issuer = &configuration.issuer;
        let trust = match issuer.certificate_authority.as_str() {
            "" => Trust::Machine,
            authority => Trust::Authorities(authority.to_owned()),
        };
        let client = HttpClient::new(&ClientConfig {
            tls: ClientTls {
                trust,
                identity: None,
            },
            dialer,
            http2: true,
        });
        let client = client.map_err(|error| error.to_string())?;
        let groups = configuration.claim_mappings.groups.claim.as_str();
        let groups = Some(groups).filter(|claim| !claim.is_empty());
        Ok(Self {
            url: issuer.url.clone(),
            hash: metrics::hash(&issuer.url),
            audiences: issuer.audiences.clone(),
            algorithms: algorithms.to_vec(),
            rules: Rules::new(configuration)?,
            groups: groups.map(|claim| DistributedClaimResolver::new(claim, client.clone())),
            keys: IssuerKeys::new(client, &issuer.url, &issuer.discovery_url),
        })
    }

    async fn user(&self, token: &str, now: SystemTime) -> Result<Option<UserInfo>, String> {
        let Ok(mut token) = UnverifiedToken::parse(token) else {
            return Ok(None);
        };
        let said = match token.claims["iss"].as_str() {
            Some("accounts.google.com") => "https://accounts.google.com",
            Some(issuer) => issuer,
            None => return Ok(None),
        };
        if said != self.url {
            return Ok(None);
        }
        self.check(&token, now)
            .map_err(|why| format!("oidc: verify token: {why}"))?;
        let signed = self.keys.verify(&token).await;
        signed.map_err(|why| format!("oidc: verify token: {why}"))?;
        if let Some(groups) = &self.groups {
            let found = groups.find(&token.claims, |token| self.check(token, now));
            let found = found.await;
            let found =
                found.map_err(|why| format!("oidc: could not expand distributed claims: {why}"))?;
            if let Some(found) = found {
                token.claims[groups.claim()] = found;
            }
        }
        self.rules.user(&token.claims).map(Some)
    }

    fn check(&self, token: &UnverifiedToken<'_>, now: SystemTime) -> Result<(), String> {
        let claims = &token.claims;
        let audiences: Vec<&str> = match &claims["aud"] {
            Value::Array(all) => all.iter().filter_map(Value::as_str).collect(),
            one => one.as_str().into_iter().collect(),
        };
        if !audiences
            .iter()
            .any(|one| self.audiences.iter().any(|own| own == one))
        {
            return Err(format!(
                "oidc: expected audience in {:?} got {audiences:?}",
                self.audiences
            ));
        }
        let now = now
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        let time = |claim: &str| claims[claim].as_f64().map(Duration::try_from_secs_f64);
        match time("exp") {
            Some(Ok(end)) if end > now => {}
            _ => return Err("oidc: token is expired".to_owned()),
        }
        if let Some(Ok(begin)) = time("nbf")
            && begin > now + LEEWAY
        {
            return Err("oidc: current time before the nbf (not before) time".to_owned());
        }
        if !self.algorithms.contains(&token.algorithm) {
            return Err(format!(
                "oidc: id token signed with unsupported algorithm, expected {:?} got {:?}",
                self.algorithms, token.algorithm
            ));
        }
        Ok(())
    }
}

impl TokenAuthenticator for Issuer {
    fn authenticate<'a>(
        &'a self,
        token: &'a str,
        _: &'a [String],
        now: SystemTime,
    ) -> BoxFuture<'a, Result<Option<ExternalIdentity>, String>> {
        Box::pin(async move {
            let begun = Instant::now();
            let user = self.user(token, now).await;
            // Tokens of other issuers do not count towards this issuer's latency.
            if !matches!(user, Ok(None)) {
                METRICS.issuer(&self.hash, user.is_ok(), begun.elapsed());
            }
            Ok(user?.map(|user| ExternalIdentity {
                user,
                audiences: None,
            }))
        })
    }
}
