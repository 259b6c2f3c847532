//! Bootstrap tokens: signs the `cluster-info` ConfigMap with them, so that a joining node that holds a token can verify
//! it, and deletes expired tokens.
//!
//! Upstream counterpart: `pkg/controller/bootstrap`.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use sampan_client::runtime::{Action, Controller, Plan, Watches, WriteMode};
use sampan_client::{ListParams, Lister, ObjectKey};
use sampan_pki::detached_signature;
use serde_json::json;

use crate::{Settings, owner, pods};

const NAMESPACE: &str = "kube-system";
const PREFIX: &str = "bootstrap-token-";
/// Namespace and name of the signed ConfigMap.
const SIGNED: (&str, &str) = ("kube-public", "cluster-info");
const CONTENT: &str = "kubeconfig";
const SIGNATURE: &str = "jws-kubeconfig-";

fn secrets() -> ListParams {
    ListParams::fields(
        "type=bootstrap.kubernetes.io/token,metadata.namespace=kube-system".to_owned(),
    )
}

fn data<'a>(secret: &'a Secret, key: &str) -> &'a str {
    let found = secret.data.as_ref().and_then(|data| data.get(key));
    found
        .and_then(|bytes| std::str::from_utf8(&bytes.0).ok())
        .unwrap_or_default()
}

/// When a token expires; `None` if never. An unparsable time counts as expired.
fn end(secret: &Secret) -> Option<Timestamp> {
    let text = data(secret, "expiration");
    let end = || sampan_api::time::parse(text).unwrap_or(Timestamp::MIN);
    (!text.is_empty()).then(end)
}

/// ID and secret of a token that is valid for signing.
fn signs(secret: &Secret, now: Timestamp) -> Option<(&str, &str)> {
    let id = owner::name(&secret.metadata).strip_prefix(PREFIX)?;
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let fits = id.len() == 6 && id.bytes().all(is_plain) && data(secret, "token-id") == id;
    let key = data(secret, "token-secret");
    let is_good = fits
        && !key.is_empty()
        && end(secret).is_none_or(|end| end > now)
        && data(secret, "usage-bootstrap-signing") == "true";
    is_good.then_some((id, key))
}

pub struct BootstrapSigner {
    secrets: Lister<Secret>,
    config_maps: Lister<ConfigMap>,
}

pub struct ObservedClusterInfo {
    config_map: Arc<ConfigMap>,
    secrets: Vec<Arc<Secret>>,
}

impl Controller<Settings> for BootstrapSigner {
    const NAME: &'static str = "bootstrap-signer-controller";
    const IDENTITY: &'static str = "bootstrap-signer";
    const WORKERS: usize = 1;

    type Observed = ObservedClusterInfo;

    fn new(watches: &mut Watches<'_>, _: &Settings) -> Self {
        let (namespace, name) = SIGNED;
        let key = move || vec![ObjectKey::new(namespace, name)];
        let named = format!("metadata.name={name},metadata.namespace={namespace}");
        Self {
            secrets: watches.mapped_with::<Secret>(secrets(), move |_| key()),
            config_maps: watches
                .mapped_with::<ConfigMap>(ListParams::fields(named), move |_| key()),
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<ObservedClusterInfo> {
        Some(ObservedClusterInfo {
            config_map: self.config_maps.get_key(key)?,
            secrets: self.secrets.list(Some(NAMESPACE)),
        })
    }

    fn reconcile(observed: &ObservedClusterInfo, now: Timestamp) -> Plan {
        let mut plan = Plan::default();
        let empty = BTreeMap::new();
        let held = observed.config_map.data.as_ref().unwrap_or(&empty);
        let Some(content) = held.get(CONTENT) else {
            return plan;
        };
        let mut change = serde_json::Map::new();
        let signing = observed.secrets.iter().filter_map(|one| signs(one, now));
        let signatures: BTreeMap<String, String> = signing
            .map(|(id, key)| {
                (
                    format!("{SIGNATURE}{id}"),
                    detached_signature(content, id, key),
                )
            })
            .collect();
        for (name, signature) in &signatures {
            if held.get(name) != Some(signature) {
                change.insert(name.clone(), json!(signature));
            }
        }
        for name in held.keys().filter(|name| name.starts_with(SIGNATURE)) {
            if !signatures.contains_key(name) {
                change.insert(name.clone(), json!(null));
            }
        }
        if !change.is_empty() {
            let key = ObjectKey::of(&observed.config_map.metadata);
            let change = json!({"data": change});
            plan.push(Action::write::<ConfigMap>(&key, WriteMode::Put, change));
        }
        plan
    }
}

pub struct TokenCleaner {
    secrets: Lister<Secret>,
}

impl Controller<Settings> for TokenCleaner {
    const NAME: &'static str = "token-cleaner-controller";
    const IDENTITY: &'static str = "token-cleaner";
    const WORKERS: usize = 1;

    type Observed = Arc<Secret>;

    fn new(watches: &mut Watches<'_>, _: &Settings) -> Self {
        Self {
            secrets: watches.mapped_with::<Secret>(secrets(), |change| {
                vec![ObjectKey::of(&change.object().metadata)]
            }),
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Arc<Secret>> {
        self.secrets.get_key(key)
    }

    fn reconcile(secret: &Arc<Secret>, now: Timestamp) -> Plan {
        let mut plan = Plan::default();
        match end(secret) {
            Some(end) if end > now => plan.requeue_within(pods::until(now, end)),
            Some(_) if !owner::is_deleting(&secret.metadata) => {
                plan.push(Action::delete(&**secret))
            }
            _ => {}
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use serde_json::Value;

    use super::*;
    use crate::fixtures::{at, object};

    fn token(id: &str, expiration: &str) -> Arc<Secret> {
        let mut secret: Secret = object(json!({
            "metadata": {"namespace": NAMESPACE, "name": format!("{PREFIX}{id}"), "uid": id},
        }));
        let data = [
            ("token-id", id),
            ("token-secret", "0123456789abcdef"),
            ("usage-bootstrap-signing", "true"),
            ("expiration", expiration),
        ];
        let data = data.map(|(key, value)| (key.to_owned(), ByteString(value.into())));
        secret.data = Some(data.into());
        Arc::new(secret)
    }

    fn signed(data: Value, secrets: Vec<Arc<Secret>>) -> Plan {
        let (namespace, name) = SIGNED;
        let metadata = json!({"namespace": namespace, "name": name});
        let config_map = object(json!({"metadata": metadata, "data": data}));
        let observed = ObservedClusterInfo {
            config_map: Arc::new(config_map),
            secrets,
        };
        BootstrapSigner::reconcile(&observed, at(0))
    }

    #[test]
    fn each_good_token_signs_and_no_other_signature_stays() {
        let good = token("abcdef", "");
        let over = token("aaaaaa", "1960-01-01T00:00:00Z");
        let data = json!({CONTENT: "x", "jws-kubeconfig-aaaaaa": "old"});
        let signature = detached_signature("x", "abcdef", "0123456789abcdef");
        assert_eq!(
            signed(data, vec![good.clone(), over]).lines(),
            [format!(
                "write configmaps kube-public/cluster-info {{\"data\":{{\"jws-kubeconfig-aaaaaa\":null,\"jws-kubeconfig-abcdef\":\"{signature}\"}}}}"
            )]
        );
        let current = json!({CONTENT: "x", "jws-kubeconfig-abcdef": signature});
        assert!(signed(current, vec![good.clone()]).is_nothing());
        assert!(signed(json!({"other": "x"}), vec![good]).is_nothing());
    }

    #[test]
    fn tokens_go_when_their_time_is_over() {
        let plan = |expiration| TokenCleaner::reconcile(&token("abcdef", expiration), at(100));
        let gone = ["delete secrets kube-system/bootstrap-token-abcdef"];
        assert_eq!(plan("1970-01-01T00:01:00Z").lines(), gone);
        assert_eq!(plan("soon").lines(), gone);
        assert_eq!(plan(""), Plan::default());
        let later = plan("1970-01-01T00:02:00Z");
        assert!(later.is_nothing());
        assert_eq!(later.requeue_after.map(|after| after.as_secs()), Some(20));
    }
}
