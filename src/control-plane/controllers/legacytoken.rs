//! Cleans up auto-generated ServiceAccount token Secrets: a token unused for a year is marked invalid, and deleted
//! after another year.
//!
//! Reads ServiceAccounts, Pods and the ConfigMap that records when usage tracking began; writes the Secrets. Upstream
//! counterpart: `pkg/controller/serviceaccount/legacy_serviceaccount_token_cleaner.go`.

use std::sync::Arc;
use std::time::Duration;

use jiff::civil::Date;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret, ServiceAccount};
use sampan_client::runtime::{Action, Controller, Plan, Watches, WriteMode};
use sampan_client::{Change, DeleteOptions, ListParams, Lister, ObjectKey, json};
use serde_json::{Value, json};

use crate::serviceaccounttoken::{account_of, names, secrets};
use crate::{Settings, owner};

const LAST_USED: &str = "kubernetes.io/legacy-token-last-used";
const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";
const TRACKING: (&str, &str) = (
    "kube-system",
    "kube-apiserver-legacy-service-account-token-tracking",
);
/// How long a token may be unused before it is marked, and marked before it is deleted.
const PERIOD: SignedDuration = SignedDuration::from_hours(24 * 365);
const RECHECK_INTERVAL: Duration = Duration::from_secs(24 * 3600);

pub struct LegacyTokenCleaner {
    secrets: Lister<Secret>,
    accounts: Lister<ServiceAccount>,
    pods: Lister<Pod>,
    tracking: Lister<ConfigMap>,
}

pub struct Observed {
    secret: Arc<Secret>,
    /// Its ServiceAccount lists it, so it was auto-generated.
    automatic: bool,
    mounted: bool,
    /// The day on which usage tracking began.
    tracked: Option<Date>,
}

impl Controller<Settings> for LegacyTokenCleaner {
    const NAME: &'static str = "legacy-serviceaccount-token-cleaner-controller";
    const IDENTITY: &'static str = "legacy-service-account-token-cleaner";
    const WORKERS: usize = 1;

    type Observed = Observed;

    fn new(watches: &mut Watches<'_>, _: &Settings) -> Self {
        let (namespace, name) = TRACKING;
        let tracking = format!("metadata.name={name},metadata.namespace={namespace}");
        Self {
            secrets: watches.mapped_with(secrets(), |change: &Change<Secret>| {
                vec![ObjectKey::of(&change.object().metadata)]
            }),
            accounts: watches.reads(),
            pods: watches.reads(),
            tracking: watches.reads_with(ListParams::fields(tracking)),
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Observed> {
        let secret = self.secrets.get_key(key)?;
        let account = account_of(&self.accounts, &secret);
        let automatic = account.is_some_and(|account| names(&account, &key.name));
        let pods = || self.pods.list(key.namespace());
        let tracking = self.tracking.get(Some(TRACKING.0), TRACKING.1);
        let since = tracking.and_then(|map| map.data.as_ref()?.get("since")?.parse().ok());
        Some(Observed {
            // Few tokens are auto-generated, so this scan of Pods is rare.
            mounted: automatic
                && pods()
                    .iter()
                    .any(|pod| uses(&json::to_value(&pod.spec), &key.name)),
            secret,
            automatic,
            tracked: since,
        })
    }

    fn reconcile(observed: &Observed, now: Timestamp) -> Plan {
        let mut plan = Plan::default();
        let secret = &observed.secret;
        if !observed.automatic || owner::is_deleting(&secret.metadata) {
            return plan;
        }
        plan.requeue_within(RECHECK_INTERVAL);
        let created = secret.metadata.creation_timestamp.as_ref();
        let today = now.to_zoned(TimeZone::UTC).date();
        let limit = (now - PERIOD).to_zoned(TimeZone::UTC).date();
        let day = |key: &str| {
            let labels = secret.metadata.labels.as_ref();
            labels
                .and_then(|map| map.get(key))
                .map(|text| text.parse::<Date>())
        };
        // An unparsable date counts as in use.
        let in_use = day(LAST_USED).is_some_and(|day| day.map_or(true, |day| day >= limit));
        let is_known = observed.tracked.is_some_and(|since| since < limit);
        let is_old = created.is_some_and(|created| created.0 < now - PERIOD);
        if !is_known || !is_old || in_use || observed.mounted {
            return plan;
        }
        match day(INVALID_SINCE) {
            Some(Ok(since)) if since >= limit => {}
            Some(Ok(_)) => {
                // Conditional on the resourceVersion: a user may just have removed the mark to retain the token.
                let seen = secret.metadata.resource_version.clone().unwrap_or_default();
                plan.push(Action::delete_with(
                    &**secret,
                    DeleteOptions::default().resource_version(&seen),
                ));
            }
            _ => {
                let change = json!({"metadata": {
                    "uid": secret.metadata.uid,
                    "labels": {INVALID_SINCE: today.to_string()},
                }});
                let key = ObjectKey::of(&secret.metadata);
                plan.push(Action::write::<Secret>(&key, WriteMode::Merge, change));
            }
        }
        plan
    }
}

/// Whether a Pod's spec refers to a Secret, in whichever field.
fn uses(spec: &Value, secret: &str) -> bool {
    match spec {
        Value::Array(items) => items.iter().any(|item| uses(item, secret)),
        Value::Object(fields) => fields.iter().any(|(field, value)| {
            let names_one = |value: &Value| value["name"] == secret;
            match field.as_str() {
                "secretName" => value == secret,
                "imagePullSecrets" => value
                    .as_array()
                    .is_some_and(|all| all.iter().any(names_one)),
                "secretKeyRef" => names_one(value),
                field if field.to_lowercase().ends_with("secretref") => names_one(value),
                "secret" => names_one(value) || uses(value, secret),
                _ => uses(value, secret),
            }
        }),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::object;

    fn plan(labels: Value, change: impl FnOnce(&mut Observed)) -> Vec<String> {
        let secret = object(
            json!({"metadata": {"namespace": "ns", "name": "t", "uid": "u",
            "creationTimestamp": "2020-01-01T00:00:00Z", "labels": labels}}),
        );
        let mut observed = Observed {
            secret: Arc::new(secret),
            automatic: true,
            mounted: false,
            tracked: Some(jiff::civil::date(2021, 1, 1)),
        };
        change(&mut observed);
        let now = jiff::civil::date(2024, 6, 1).to_zoned(TimeZone::UTC);
        let now = now.map(|now| now.timestamp()).unwrap_or(Timestamp::MIN);
        LegacyTokenCleaner::reconcile(&observed, now).lines()
    }

    #[test]
    fn unused_tokens_are_marked_and_then_removed() {
        let marked = r#"write secrets ns/t {"metadata":{"labels":{"kubernetes.io/legacy-token-invalid-since":"2024-06-01"},"uid":"u"}}"#;
        assert_eq!(plan(json!({}), |_| ()), [marked]);
        assert_eq!(plan(json!({LAST_USED: "2022-01-01"}), |_| ()), [marked]);
        assert_eq!(
            plan(json!({INVALID_SINCE: "2023-01-01"}), |_| ()),
            ["delete secrets ns/t"]
        );
        for kept in [
            json!({LAST_USED: "2024-01-01"}),
            json!({LAST_USED: "once"}),
            json!({INVALID_SINCE: "2024-01-01"}),
        ] {
            assert!(plan(kept.clone(), |_| ()).is_empty(), "{kept}");
        }
        assert!(plan(json!({}), |seen| seen.automatic = false).is_empty());
        assert!(plan(json!({}), |seen| seen.mounted = true).is_empty());
        assert!(plan(json!({}), |seen| seen.tracked = None).is_empty());
        assert!(
            plan(json!({}), |seen| seen.tracked =
                Some(jiff::civil::date(2024, 1, 1)))
            .is_empty()
        );
    }

    #[test]
    fn a_secret_is_found_wherever_a_pod_names_it() {
        for spec in [
            json!({"volumes": [{"secret": {"secretName": "t"}}]}),
            json!({"volumes": [{"projected": {"sources": [{"secret": {"name": "t"}}]}}]}),
            json!({"containers": [{"env": [{"valueFrom": {"secretKeyRef": {"name": "t", "key": "k"}}}]}]}),
            json!({"containers": [{"envFrom": [{"secretRef": {"name": "t"}}]}]}),
            json!({"imagePullSecrets": [{"name": "t"}]}),
            json!({"volumes": [{"csi": {"nodePublishSecretRef": {"name": "t"}}}]}),
        ] {
            assert!(uses(&spec, "t") && !uses(&spec, "u"), "{spec}");
        }
        assert!(!uses(
            &json!({"volumes": [{"name": "t", "configMap": {"name": "t"}}]}),
            "t"
        ));
    }
}
