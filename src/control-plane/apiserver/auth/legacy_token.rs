//! Legacy tokens in Secrets of type `kubernetes.io/service-account-token`, valid as long as the Secret holds them.
//!
//! A label records the date of last use, so that unused tokens can be found. Upstream counterpart:
//! `pkg/serviceaccount/legacy.go`.

use std::sync::Arc;
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan as _};
use parking_lot::Mutex;
use sampan_api::meta::items;
use sampan_api::resource::{GroupVersionResource, PatchType, Target};
use sampan_api::{Options, Reason, UserInfo, Verb};
use sampan_client::{Body, Error, Request, Transport};
use sampan_pki::TokenVerifier;
use sampan_util::Shutdown;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::metrics::METRICS;
use super::notes::AuthenticationNotes;
use super::source::ObjectSource;

const ISSUER: &str = "kubernetes/serviceaccount";
const LAST_USED: &str = "kubernetes.io/legacy-token-last-used";
const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";
const TRACKING: (&str, &str) = (
    "kube-system",
    "kube-apiserver-legacy-service-account-token-tracking",
);
const WARNING: &str = "Use tokens from the TokenRequest API or manually created secret-based tokens instead of auto-generated secret-based tokens.";
/// Capacity of the queue of uses to record. A use that does not fit is recorded the next time the token is used.
const QUEUE_CAPACITY: usize = 64;

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct Claims {
    sub: String,
    #[serde(rename = "kubernetes.io/serviceaccount/namespace")]
    namespace: String,
    #[serde(rename = "kubernetes.io/serviceaccount/secret.name")]
    secret: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.name")]
    account: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.uid")]
    uid: String,
}

/// The first use of a Secret's token on a given day.
#[derive(Debug, PartialEq, Eq)]
struct TokenUse {
    namespace: String,
    name: String,
    uid: String,
    day: String,
}

pub struct LegacyTokens {
    verifier: TokenVerifier,
    source: Arc<dyn ObjectSource>,
    uses: mpsc::Sender<TokenUse>,
    noted: Mutex<Option<mpsc::Receiver<TokenUse>>>,
}

impl LegacyTokens {
    pub fn new(verifier: TokenVerifier, source: Arc<dyn ObjectSource>) -> Self {
        let (uses, noted) = mpsc::channel(QUEUE_CAPACITY);
        Self {
            verifier,
            source,
            uses,
            noted: Mutex::new(Some(noted)),
        }
    }

    /// Whether `token` claims to be a legacy token. Does not verify it.
    pub fn claims_to_be_one(&self, token: &str) -> bool {
        TokenVerifier::peek(token).is_ok_and(|claims| claims["iss"] == ISSUER)
    }

    pub fn authenticate(
        &self,
        token: &str,
        now: SystemTime,
        notes: &mut AuthenticationNotes,
    ) -> Result<UserInfo, String> {
        let claims = self.verifier.verify(token);
        let claims = claims.map_err(|_| "invalid bearer token".to_owned())?;
        let claims: Claims =
            serde_json::from_value(claims).map_err(|_| "invalid bearer token".to_owned())?;
        notes.annotate("legacy-token", &claims.sub);
        METRICS.legacy_token();
        let found = |resource: &str, name: &str| {
            let object = self.source.object("", resource, &claims.namespace, name)?;
            let object: Value = serde_json::from_slice(&object).ok()?;
            object["metadata"]["deletionTimestamp"]
                .is_null()
                .then_some(object)
        };
        let secret = found("secrets", &claims.secret).ok_or("Token has been invalidated")?;
        let account = found("serviceaccounts", &claims.account);
        let result = check(&claims, token, &secret, account.as_ref());
        if !matches!(result, Err(LegacyTokenError::Other(_)))
            && let Some(last) = first_of_day(&secret, now)
        {
            // If the queue is full, the next use retries.
            drop(self.uses.try_send(last));
        }
        if let Some(kind) = kind(&claims.secret, account.as_ref(), &result) {
            kind.note(&claims, notes);
            METRICS.legacy_token_of(kind);
        }
        result.map_err(|(LegacyTokenError::Marked(why) | LegacyTokenError::Other(why))| why)
    }

    /// Records the date on which tracking began, then records token uses until shutdown.
    pub async fn track(&self, transport: Arc<dyn Transport>, shutdown: Shutdown) {
        let noted = self.noted.lock().take();
        let Some(mut noted) = noted else { return };
        if let Err(error) = begin(&*transport).await {
            tracing::warn!(%error, "failed to enable tracking of legacy service account tokens");
        }
        loop {
            let last = tokio::select! {
                last = noted.recv() => last,
                () = shutdown.wait() => return,
            };
            let Some(last) = last else { return };
            if let Err(error) = transport.send(note(&last)).await {
                let TokenUse {
                    namespace, name, ..
                } = &last;
                tracing::warn!(%error, namespace, name, "failed to record the use of a legacy token");
            }
        }
    }
}

/// Why a token is invalid.
#[derive(Debug, PartialEq, Eq)]
enum LegacyTokenError {
    /// The Secret is labelled invalid. The use is still recorded, to show that a client depends on it.
    Marked(String),
    Other(String),
}

fn check(
    claims: &Claims,
    token: &str,
    secret: &Value,
    account: Option<&Value>,
) -> Result<UserInfo, LegacyTokenError> {
    let other = |why: &str| Err(LegacyTokenError::Other(why.to_owned()));
    let Claims {
        namespace,
        account: name,
        uid,
        ..
    } = claims;
    if claims.sub != format!("system:serviceaccount:{namespace}:{name}") || uid.is_empty() {
        return other("sub claim is invalid");
    }
    let held = secret["data"]["token"].as_str().unwrap_or_default();
    if STANDARD.decode(held).ok().as_deref() != Some(token.as_bytes()) {
        return other("Token does not match server's copy");
    }
    let Some(account) = account else {
        return other(&format!(
            "ServiceAccount {namespace}/{name} has been deleted"
        ));
    };
    let current = account["metadata"]["uid"].as_str().unwrap_or_default();
    if current != uid {
        return other(&format!(
            "ServiceAccount UID ({current}) does not match claim ({uid})"
        ));
    }
    if secret["metadata"]["labels"][INVALID_SINCE]
        .as_str()
        .is_some_and(|since| !since.is_empty())
    {
        return Err(LegacyTokenError::Marked(format!(
            "the token in secret {namespace}/{} for service account {namespace}/{name} has been marked invalid. Use tokens from the TokenRequest API or manually created secret-based tokens, or remove the '{INVALID_SINCE}' label from the secret to temporarily allow use of this token",
            claims.secret
        )));
    }
    Ok(UserInfo::service_account(namespace, name, uid))
}

/// The kind of legacy token that was used, for metrics and audit annotations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The Secret was generated for the ServiceAccount, as in old clusters.
    Automatic,
    Manual,
    Invalidated,
}

impl Kind {
    fn note(self, claims: &Claims, notes: &mut AuthenticationNotes) {
        let Claims {
            namespace, secret, ..
        } = claims;
        match self {
            Self::Automatic => {
                notes.warn(WARNING);
                notes.annotate("legacy-token-autogenerated-secret", secret);
            }
            Self::Manual => notes.annotate("legacy-token-manual-secret", secret),
            Self::Invalidated => {
                notes.annotate("legacy-token-invalidated", format!("{secret}/{namespace}"));
            }
        }
    }
}

fn kind(
    secret: &str,
    account: Option<&Value>,
    result: &Result<UserInfo, LegacyTokenError>,
) -> Option<Kind> {
    let own = account.map_or(&[][..], |account| items(account, &["secrets"]));
    match result {
        Ok(_) if own.iter().any(|one| one["name"] == secret) => Some(Kind::Automatic),
        Ok(_) => Some(Kind::Manual),
        Err(LegacyTokenError::Marked(_)) => Some(Kind::Invalidated),
        Err(LegacyTokenError::Other(_)) => None,
    }
}

/// The use to record, unless today's is already recorded. Another server's clock may be a day ahead.
fn first_of_day(secret: &Value, now: SystemTime) -> Option<TokenUse> {
    let today = Timestamp::try_from(now)
        .ok()?
        .to_zoned(TimeZone::UTC)
        .date();
    let tomorrow = today.checked_add(1.day()).ok()?;
    let metadata = &secret["metadata"];
    let last = metadata["labels"][LAST_USED].as_str().unwrap_or_default();
    let text = |key: &str| metadata[key].as_str().unwrap_or_default().to_owned();
    (last != today.to_string() && last != tomorrow.to_string()).then(|| TokenUse {
        namespace: text("namespace"),
        name: text("name"),
        uid: text("uid"),
        day: today.to_string(),
    })
}

fn target(plural: &'static str, namespace: &str, name: Option<&str>) -> Target {
    Target {
        resource: GroupVersionResource {
            group: "".into(),
            version: "v1".into(),
            resource: plural.into(),
        },
        namespace: Some(namespace.to_owned()),
        name: name.map(str::to_owned),
        subresource: None,
    }
}

fn note(last: &TokenUse) -> Request {
    let labels = json!({LAST_USED: last.day});
    let change = json!({"metadata": {"uid": last.uid, "labels": labels}});
    Request {
        verb: Verb::Patch,
        target: target("secrets", &last.namespace, Some(&last.name)),
        options: Options::default(),
        body: Body::Patch(PatchType::Merge, change),
    }
}

/// Records when tracking began. Earlier uses are unknown, so no token can count as unused for a while.
async fn begin(transport: &dyn Transport) -> Result<(), Error> {
    let (namespace, name) = TRACKING;
    let today = Timestamp::now().to_zoned(TimeZone::UTC).date();
    let request = Request {
        verb: Verb::Create,
        target: target("configmaps", namespace, None),
        options: Options::default(),
        body: Body::Object(json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": name, "namespace": namespace},
            "data": {"since": today.to_string()},
        })),
    };
    match transport.send(request).await {
        Err(Error::Api(status)) if status.is(Reason::AlreadyExists) => Ok(()),
        other => other.map(drop),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use bytes::Bytes;
    use sampan_pki::{PrivateKey, TokenSigner};

    use super::*;
    use crate::auth::ChangeHandler;

    /// The Secret and the account of the token, as they are now.
    struct Objects(Mutex<(Value, Value)>);

    impl ObjectSource for Objects {
        fn object(&self, _: &str, resource: &str, _: &str, _: &str) -> Option<Bytes> {
            let objects = self.0.lock();
            let object = match resource {
                "secrets" => &objects.0,
                _ => &objects.1,
            };
            (!object.is_null()).then(|| Bytes::from(object.to_string()))
        }

        fn subscribe(&self, _: &str, _: &str, _: ChangeHandler) {}
    }

    #[test]
    fn a_token_is_good_while_its_secret_holds_it() {
        let signer = TokenSigner::new(PrivateKey::generate().unwrap());
        let token = signer
            .sign(&json!({
                "iss": ISSUER,
                "sub": "system:serviceaccount:ns:robot",
                "kubernetes.io/serviceaccount/namespace": "ns",
                "kubernetes.io/serviceaccount/secret.name": "t",
                "kubernetes.io/serviceaccount/service-account.name": "robot",
                "kubernetes.io/serviceaccount/service-account.uid": "a",
            }))
            .unwrap();
        let objects = Arc::new(Objects(Mutex::default()));
        let tokens = LegacyTokens::new(signer.verifier(), objects.clone());
        assert!(tokens.claims_to_be_one(&token) && !tokens.claims_to_be_one("abc"));
        let noted = tokens.noted.lock().take();
        let mut noted = noted.unwrap();
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(100_000);
        let secret = |labels: Value| {
            json!({"metadata": {"namespace": "ns", "name": "t", "uid": "s", "labels": labels},
                "data": {"token": STANDARD.encode(&token)}})
        };
        let mut check = |secret: Value, account: Value| {
            *objects.0.lock() = (secret, account);
            let mut notes = AuthenticationNotes::default();
            let found = tokens.authenticate(&token, now, &mut notes);
            let (key, _) = notes.annotations.remove(0);
            assert_eq!(key, "authentication.k8s.io/legacy-token");
            let said = notes.annotations.pop().map(|(key, value)| {
                let warned = if notes.warnings.is_empty() { "" } else { "!" };
                format!("{key}={value}{warned}")
            });
            let found = found.map(|user| (user.username, said.clone().unwrap_or_default()));
            (found.map_err(|why| (why, said)), noted.try_recv().ok())
        };
        let account = json!({"metadata": {"uid": "a"}});

        let robot = |said: &str| {
            let said = format!("authentication.k8s.io/legacy-token-{said}");
            Ok(("system:serviceaccount:ns:robot".to_owned(), said))
        };
        let (found, used) = check(secret(json!({})), account.clone());
        assert_eq!(found, robot("manual-secret=t"));
        assert_eq!(used.unwrap().day, "1970-01-02");
        let of_old = json!({"metadata": {"uid": "a"}, "secrets": [{"name": "x"}, {"name": "t"}]});
        let (found, used) = check(secret(json!({LAST_USED: "1970-01-02"})), of_old);
        assert_eq!(found, robot("autogenerated-secret=t!"));
        assert!(used.is_none());

        let marked = secret(json!({INVALID_SINCE: "1970-01-01"}));
        let (found, used) = check(marked, account.clone());
        let (why, said) = found.unwrap_err();
        assert!(why.contains("has been marked invalid"));
        let expected = "authentication.k8s.io/legacy-token-invalidated=t/ns";
        assert_eq!(said.as_deref(), Some(expected));
        assert!(used.is_some());

        let other = json!({"metadata": {}, "data": {"token": "eA=="}});
        let refused = [
            (Value::Null, account.clone(), "Token has been invalidated"),
            (other, account, "does not match server's copy"),
            (secret(json!({})), Value::Null, "has been deleted"),
            (
                secret(json!({})),
                json!({"metadata": {"uid": "b"}}),
                "does not match claim",
            ),
        ];
        for (secret, account, expected) in refused {
            let (found, used) = check(secret, account);
            let (why, said) = found.unwrap_err();
            assert!(why.contains(expected), "{expected}");
            assert!(used.is_none() && said.is_none());
        }
    }
}
