//! Fills Secrets of type `kubernetes.io/service-account-token` with a token, the CA certificate and their namespace,
//! and deletes them with their ServiceAccount.
//!
//! Watches these Secrets and ServiceAccounts; writes both. Upstream counterpart:
//! `pkg/controller/serviceaccount/tokens_controller.go`.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use sampan_client::client::target_of;
use sampan_client::runtime::{
    Action, Controller, DeferredChange, ObjectQuery, Plan, Step, Watches, WriteMode,
};
use sampan_client::{Change, ListParams, Lister, ObjectKey};
use sampan_pki::TokenSigner;
use serde_json::{Value, json};

use crate::{Settings, owner};

pub(crate) const TYPE: &str = "kubernetes.io/service-account-token";
const ACCOUNT_NAME: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";

pub struct TokenController {
    secrets: Lister<Secret>,
    accounts: Lister<ServiceAccount>,
    signer: Option<Arc<TokenSigner>>,
    authority_pem: Arc<str>,
}

pub enum Observed {
    /// A Secret, and its account if that is there.
    Secret {
        secret: Arc<Secret>,
        account: Option<Arc<ServiceAccount>>,
        signer: Option<Arc<TokenSigner>>,
        authority_pem: Arc<str>,
    },
    /// The Secret was deleted, and these ServiceAccounts still list it.
    Gone {
        name: String,
        accounts: Vec<Arc<ServiceAccount>>,
    },
}

/// Selects the ServiceAccount token Secrets.
pub(crate) fn secrets() -> ListParams {
    ListParams::fields(format!("type={TYPE}"))
}

fn annotation<'a>(secret: &'a Secret, key: &str) -> &'a str {
    let annotations = secret.metadata.annotations.as_ref();
    annotations
        .and_then(|map| map.get(key))
        .map_or("", String::as_str)
}

/// The ServiceAccount in the Secret's annotations, if its UID matches too.
pub(crate) fn account_of(
    accounts: &Lister<ServiceAccount>,
    secret: &Secret,
) -> Option<Arc<ServiceAccount>> {
    let namespace = secret.metadata.namespace.as_deref();
    let found = accounts.get(namespace, annotation(secret, ACCOUNT_NAME))?;
    let uid = annotation(secret, ACCOUNT_UID);
    (uid.is_empty() || uid == owner::uid(&found.metadata)).then_some(found)
}

pub(crate) fn names(account: &ServiceAccount, secret: &str) -> bool {
    let references = account.secrets.iter().flatten();
    references
        .into_iter()
        .any(|reference| reference.name.as_deref() == Some(secret))
}

impl Controller<Settings> for TokenController {
    const NAME: &'static str = "serviceaccount-token-controller";
    /// Upstream's controller has no ServiceAccount of its own either.
    const IDENTITY: &'static str = "system:kube-controller-manager";

    type Observed = Observed;

    fn new(watches: &mut Watches<'_>, settings: &Settings) -> Self {
        let secrets = watches.mapped_with(secrets(), |change: &Change<Secret>| {
            vec![ObjectKey::of(&change.object().metadata)]
        });
        let known = secrets.clone();
        let accounts = watches.mapped(move |change: &Change<ServiceAccount>| {
            let metadata = &change.object().metadata;
            let all = known.list(metadata.namespace.as_deref()).into_iter();
            let own = all.filter(|secret| {
                metadata.name.as_deref() == Some(annotation(secret, ACCOUNT_NAME))
            });
            own.map(|secret| ObjectKey::of(&secret.metadata)).collect()
        });
        Self {
            secrets,
            accounts,
            signer: settings.token_signer.clone(),
            authority_pem: settings.root_ca_pem.as_str().into(),
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Observed> {
        let Some(secret) = self.secrets.get_key(key) else {
            let accounts = self.accounts.list(key.namespace()).into_iter();
            return Some(Observed::Gone {
                name: key.name.clone(),
                accounts: accounts.filter(|one| names(one, &key.name)).collect(),
            });
        };
        Some(Observed::Secret {
            account: account_of(&self.accounts, &secret),
            secret,
            signer: self.signer.clone(),
            authority_pem: Arc::clone(&self.authority_pem),
        })
    }

    fn reconcile(observed: &Observed, _: Timestamp) -> Plan {
        let mut plan = Plan::default();
        match observed {
            Observed::Gone { name, accounts } => {
                for account in accounts {
                    let kept = account.secrets.iter().flatten();
                    let kept = kept.filter(|reference| reference.name.as_ref() != Some(name));
                    let change = json!({"secrets": kept.collect::<Vec<_>>()});
                    let key = ObjectKey::of(&account.metadata);
                    plan.push(Action::write::<ServiceAccount>(
                        &key,
                        WriteMode::Put,
                        change,
                    ));
                }
            }
            Observed::Secret {
                secret,
                account: None,
                ..
            } => {
                let name = annotation(secret, ACCOUNT_NAME);
                if !name.is_empty() && !owner::is_deleting(&secret.metadata) {
                    let namespace = secret.metadata.namespace.as_deref();
                    let uid = annotation(secret, ACCOUNT_UID).to_owned();
                    let is_meant = move |account: &ServiceAccount| {
                        uid.is_empty() || uid == owner::uid(&account.metadata)
                    };
                    // A new account may not have been seen yet.
                    let account = ObjectQuery::new(namespace, Some(name), is_meant);
                    plan.push(Step::from(Action::delete(&**secret)).only_without(account));
                }
            }
            Observed::Secret {
                secret,
                account: Some(account),
                signer: Some(signer),
                authority_pem,
            } => plan
                .actions
                .extend(fill(secret, account, signer, authority_pem).map(Step::from)),
            Observed::Secret { signer: None, .. } => {}
        }
        plan
    }
}

/// Fills in the Secret's missing data.
fn fill(
    secret: &Arc<Secret>,
    account: &Arc<ServiceAccount>,
    signer: &Arc<TokenSigner>,
    authority_pem: &str,
) -> Option<Action> {
    let held = |key: &str| {
        let found = secret.data.as_ref().and_then(|data| data.get(key));
        found.map_or(&[][..], |bytes| &bytes.0)
    };
    let mut data = serde_json::Map::new();
    let mut put = |key: &str, value: &str| {
        data.insert(key.to_owned(), json!(STANDARD.encode(value)));
    };
    if held("ca.crt") != authority_pem.as_bytes() {
        put("ca.crt", authority_pem);
    }
    if held("namespace").is_empty() {
        let namespace = secret.metadata.namespace.as_deref();
        put("namespace", namespace.unwrap_or_default());
    }
    let needs_token = held("token").is_empty();
    if data.is_empty() && !needs_token {
        return None;
    }
    let change = json!({
        "metadata": {"annotations": {
            ACCOUNT_NAME: account.metadata.name,
            ACCOUNT_UID: account.metadata.uid,
        }},
        "data": data,
    });
    let key = ObjectKey::of(&secret.metadata);
    if !needs_token {
        return Some(Action::write::<Secret>(&key, WriteMode::Put, change));
    }
    let (claims, signer) = (claims(secret, account), Arc::clone(signer));
    Some(Action::Make {
        target: target_of::<Secret>(key.namespace(), Some(&key.name)),
        form: WriteMode::Put,
        change: DeferredChange::new(move || {
            let mut change = change.clone();
            match signer.sign(&claims) {
                Ok(token) => change["data"]["token"] = json!(STANDARD.encode(token)),
                Err(error) => tracing::error!(%error, "cannot sign a service account's token"),
            }
            change
        }),
    })
}

/// These tokens do not expire: they are valid as long as their Secret exists.
fn claims(secret: &Secret, account: &ServiceAccount) -> Value {
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    let (namespace, name) = (
        text(&account.metadata.namespace),
        text(&account.metadata.name),
    );
    json!({
        "iss": "kubernetes/serviceaccount",
        "kubernetes.io/serviceaccount/namespace": namespace,
        "kubernetes.io/serviceaccount/secret.name": secret.metadata.name,
        "kubernetes.io/serviceaccount/service-account.name": name,
        "kubernetes.io/serviceaccount/service-account.uid": account.metadata.uid,
        "sub": format!("system:serviceaccount:{namespace}:{name}"),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_pki::{PrivateKey, TokenVerifier};

    use super::*;
    use crate::fixtures::{at, object};

    fn secret(data: Value) -> Arc<Secret> {
        Arc::new(object(json!({
            "metadata": {"namespace": "ns", "name": "t", "uid": "s",
                "annotations": {ACCOUNT_NAME: "robot"}},
            "type": TYPE,
            "data": data,
        })))
    }

    fn account() -> Arc<ServiceAccount> {
        Arc::new(object(json!({
            "metadata": {"namespace": "ns", "name": "robot", "uid": "a"},
            "secrets": [{"name": "t"}, {"name": "other"}],
        })))
    }

    fn plan(secret: Arc<Secret>, account: Option<Arc<ServiceAccount>>) -> Plan {
        let signer = TokenSigner::new(PrivateKey::generate().unwrap());
        let observed = Observed::Secret {
            secret,
            account,
            signer: Some(Arc::new(signer)),
            authority_pem: "PEM".into(),
        };
        TokenController::reconcile(&observed, at(0))
    }

    #[test]
    fn what_is_missing_is_filled_in() {
        let made = plan(secret(json!({})), Some(account()));
        let Action::Make { change, .. } = &made.actions[0].action else {
            panic!("{made}");
        };
        let change = change.make();
        let decode = |key: &str| {
            let bytes = STANDARD.decode(change["data"][key].as_str().unwrap());
            String::from_utf8(bytes.unwrap()).unwrap()
        };
        assert_eq!(
            (decode("ca.crt"), decode("namespace")),
            ("PEM".into(), "ns".into())
        );
        assert_eq!(change["metadata"]["annotations"][ACCOUNT_UID], "a");
        let claims = TokenVerifier::peek(&decode("token")).unwrap();
        assert_eq!(claims["sub"], "system:serviceaccount:ns:robot");
        assert_eq!(claims["kubernetes.io/serviceaccount/secret.name"], "t");
        assert!(claims.get("exp").is_none());

        let whole = json!({"ca.crt": "UEVN", "namespace": "bnM=", "token": "eA=="});
        assert!(plan(secret(whole), Some(account())).is_nothing());
        let moved = json!({"ca.crt": "eA==", "namespace": "bnM=", "token": "eA=="});
        let lines = plan(secret(moved), Some(account())).lines();
        assert!(
            lines[0].contains(r#""data":{"ca.crt":"UEVN"}"#),
            "{lines:?}"
        );
    }

    #[test]
    fn tokens_go_with_their_account_and_references_with_their_secret() {
        let orphan = plan(secret(json!({})), None);
        assert_eq!(orphan.lines(), ["delete secrets ns/t"]);
        assert!(orphan.actions[0].only_without.len() == 1);
        let gone = Observed::Gone {
            name: "t".to_owned(),
            accounts: vec![account()],
        };
        assert_eq!(
            TokenController::reconcile(&gone, at(0)).lines(),
            [r#"write serviceaccounts ns/robot {"secrets":[{"name":"other"}]}"#]
        );
    }
}
