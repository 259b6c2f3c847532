//! Tokens of service accounts, bound to the pod and renewed in time.

use crate::pod;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{Pod, ServiceAccount, ServiceAccountTokenProjection};
use parking_lot::Mutex;
use sampan_client::{Client, Error};
use sampan_pki::TokenVerifier;
use sampan_util::{Shutdown, clock};
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use tokio::sync::watch;

const DEFAULT_SECONDS: i64 = 3600;
/// A token is renewed after this share of its TTL, and at the latest after a day.
const USED_PERCENT: i64 = 80;
const MAX_AGE: SignedDuration = SignedDuration::from_hours(24);
/// A token from the offline cache may have expired already.
const MIN_AGE: SignedDuration = SignedDuration::from_secs(30);
/// For a token from a server that does not sign with the required key yet.
const OUTDATED_RETRY: SignedDuration = SignedDuration::from_secs(5);

#[derive(Debug, Clone)]
pub struct Token {
    pub text: String,
    pub renew_at: Timestamp,
    pub expires_at: Timestamp,
    issued_at: Timestamp,
    key_id: Arc<String>,
}

/// The ServiceAccount key that the tokens of all Pods must have, after a rotation. Clones are the same one.
#[derive(Debug, Clone, Default)]
pub struct TokenKey {
    required: watch::Sender<Option<String>>,
    /// The key of each token, as long as a Pod has that token.
    in_use: Arc<Mutex<Vec<Weak<String>>>>,
}

impl TokenKey {
    pub fn require(&self, key_id: Option<String>) {
        self.required
            .send_if_modified(|required| std::mem::replace(required, key_id) != *required);
    }

    /// How many tokens of other keys Pods still have.
    pub fn outdated(&self) -> usize {
        let in_use = self.in_use.lock();
        let keys = in_use.iter().filter_map(Weak::upgrade);
        keys.filter(|key| !self.allows(key)).count()
    }

    /// Makes every Pod check its tokens when the clock is set: they may have expired, or not be valid yet.
    pub(crate) async fn follow_clock(self, shutdown: Shutdown) {
        tokio::select! {
            () = clock::on_clock_set(|| self.required.send_modify(|_| {})) => {}
            () = shutdown.wait() => {}
        }
    }

    pub(crate) fn changes(&self) -> watch::Receiver<Option<String>> {
        self.required.subscribe()
    }

    fn allows(&self, key_id: &str) -> bool {
        self.required
            .borrow()
            .as_ref()
            .is_none_or(|id| id == key_id)
    }

    fn track(&self, token: &Token) {
        let mut in_use = self.in_use.lock();
        in_use.retain(|key| key.strong_count() > 0);
        in_use.push(Arc::downgrade(&token.key_id));
    }
}

/// The tokens of one pod, by audience and lifetime.
#[derive(Debug, Clone, Default)]
pub struct Tokens {
    issued: HashMap<(String, i64), Token>,
    pub(crate) key: TokenKey,
}

/// When a token has to be renewed that was issued at `issued` and ends at `expires`.
fn renewal(issued: Timestamp, expires: Timestamp) -> Timestamp {
    let life = expires.duration_since(issued);
    let used = SignedDuration::from_secs(life.as_secs() * USED_PERCENT / 100);
    issued + used.clamp(MIN_AGE, MAX_AGE)
}

impl Tokens {
    /// A valid token, cached or newly issued.
    pub async fn get(
        &mut self,
        client: &Client,
        pod: &Pod,
        source: &ServiceAccountTokenProjection,
    ) -> Result<Token, Error> {
        let audience = source.audience.clone().unwrap_or_default();
        let seconds = source.expiration_seconds.unwrap_or(DEFAULT_SECONDS);
        let key = (audience, seconds);
        let now = Timestamp::now();
        let is_good = |token: &&Token| {
            (token.issued_at..token.renew_at).contains(&now) && self.key.allows(&token.key_id)
        };
        if let Some(token) = self.issued.get(&key).filter(is_good) {
            return Ok(token.clone());
        }
        let mut token = request(client, pod, &key.0, seconds, now).await?;
        if !self.key.allows(&token.key_id) {
            token.renew_at = Timestamp::now() + OUTDATED_RETRY;
        }
        self.key.track(&token);
        self.issued.insert(key, token.clone());
        Ok(token)
    }
}

async fn request(
    client: &Client,
    pod: &Pod,
    audience: &str,
    seconds: i64,
    now: Timestamp,
) -> Result<Token, Error> {
    let account = pod::spec(pod).service_account_name.as_deref();
    let account = account.filter(|a| !a.is_empty()).unwrap_or("default");
    let audiences = (!audience.is_empty()).then(|| vec![audience.to_owned()]);
    let body = TokenRequest {
        spec: Some(TokenRequestSpec {
            attestations: None,
            audiences: Some(audiences.unwrap_or_default()),
            expiration_seconds: Some(seconds),
            bound_object_ref: Some(BoundObjectReference {
                api_version: Some("v1".to_owned()),
                kind: Some("Pod".to_owned()),
                name: Some(pod::name(pod).to_owned()),
                uid: Some(pod::uid(pod).to_owned()),
            }),
        }),
        ..TokenRequest::default()
    };
    let namespace = Some(pod::namespace(pod));
    let reply: TokenRequest = client
        .create_subresource::<ServiceAccount, _, _>(namespace, account, "token", &body)
        .await?;
    let status = reply.status.unwrap_or_default();
    let expires = status
        .expiration_timestamp
        .map_or(now + SignedDuration::from_secs(seconds), |t| t.0);
    let text = status
        .token
        .ok_or_else(|| Error::Malformed("the TokenRequest response has no token".to_owned()))?;
    Ok(Token {
        key_id: Arc::new(TokenVerifier::peek_key_id(&text).unwrap_or_default()),
        text,
        issued_at: now,
        expires_at: expires,
        renew_at: renewal(now, expires),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_of_another_key_counts_until_its_pod_drops_it() {
        let key = TokenKey::default();
        let tokens = ["old", "new"].map(|id| Token {
            text: String::new(),
            renew_at: Timestamp::MAX,
            expires_at: Timestamp::MAX,
            issued_at: Timestamp::MIN,
            key_id: Arc::new(id.to_owned()),
        });
        tokens.iter().for_each(|token| key.track(token));
        assert_eq!(key.outdated(), 0);
        key.require(Some("new".to_owned()));
        assert_eq!(key.outdated(), 1);
        let [old, _new] = tokens;
        drop(old);
        assert_eq!(key.outdated(), 0);
    }

    #[test]
    fn renewal_is_early_enough() {
        let at = crate::fixture::at;
        assert_eq!(renewal(at(0), at(3600)), at(2880));
        assert_eq!(renewal(at(0), at(365 * 86_400)), at(86_400));
    }
}
