//! The ledger as a custom resource, so that a restarted server or another leader goes on with it. The CRD is created with
//! the first problem.

use std::time::Duration;

use k8s_openapi::Resource as _;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_api::{Reason, Status};
use sampan_client::client::target_of;
use sampan_client::{Client, Error, crd, optional};
use sampan_types::crd::{CustomResource, array, map, object};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::ledger::Ledger;

pub(crate) const GROUP: &str = NotificationState::GROUP;
pub(crate) const PLURAL: &str = NotificationState::URL_PATH_SEGMENT;
pub(crate) const NAME: &str = "cluster";
const ESTABLISH_TIMEOUT: Duration = Duration::from_secs(4);

/// The status stays JSON, so that an invalid one can be replaced.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NotificationState {
    metadata: ObjectMeta,
    status: Value,
}

sampan_types::custom_resource!(
    NotificationState,
    "notify.sampan.io",
    "notificationstates",
    ClusterResourceScope
);
impl sampan_client::Resource for NotificationState {}

impl CustomResource for NotificationState {
    fn schema() -> Value {
        let text = json!({"type": "string"});
        let number = json!({"type": "integer", "minimum": 0, "maximum": 1_i64 << 40});
        let flag = json!({"type": "boolean"});
        let texts = array(text.clone());

        let summary = object(json!({
            "key": text, "critical": flag, "cause": text, "app": text, "affects": texts, "affectsMore": number,
            "since": {"type": "integer"}, "next": text, "effect": text, "isSymptom": flag, "log": texts,
        }));
        let tracked = json!({"firstSeen": number, "absentSince": number, "relapses": number, "announced": summary, "targets": texts});
        object(json!({"status": object(json!({
            "problems": map(object(tracked)),
            "resolved": map(object(json!({"at": number, "relapses": number}))),
            "outbox": array(object(json!({"problem": summary, "resolvedAt": number, "outcome": text, "isUpdate": flag, "targets": texts}))),
            "lastAnnouncedAt": number,
            "hasLogLines": flag,
            "failures": map(text.clone()),
            "lastingFailures": map(text),
        }))}))
    }
}

/// Reads the `status` of an object.
pub(crate) fn decode(object: &[u8]) -> Option<Ledger> {
    let object: Value = serde_json::from_slice(object).ok()?;
    Ledger::deserialize(&object["status"]).ok()
}

pub async fn load(client: &Client) -> Result<Ledger, Error> {
    match client.get_raw(&target_of::<NotificationState>(None, Some(NAME))).await {
        Err(error) if error.is_not_found() => Ok(Ledger::default()),
        found => Ok(decode(&found?).unwrap_or_else(|| {
            tracing::warn!("the stored state of notifications is invalid; open problems will be announced again");
            Ledger::default()
        })),
    }
}

pub(crate) async fn save(client: &Client, ledger: &Ledger) -> Result<(), Error> {
    if optional(write(client, ledger).await)?.is_some() {
        return Ok(());
    }
    crd::define::<NotificationState>(client).await?;
    crd::once_served(ESTABLISH_TIMEOUT, || write(client, ledger)).await
}

/// Fails with NotFound without the CRD, and also with that of an older release, which drops the fields that it lacks.
async fn write(client: &Client, ledger: &Ledger) -> Result<(), Error> {
    let mut state: NotificationState = crd::singleton(client).await?;
    state.status = json!(ledger);
    let written = match state.metadata.name.replace(NAME.to_owned()) {
        None => client.create(&state).await?,
        Some(_) => client.update(&state).await?,
    };
    // Compared as JSON, since a ledger also has fields that are never stored.
    if json!(Ledger::deserialize(&written.status).ok()) == json!(ledger) {
        return Ok(());
    }
    let message = format!("the CRD {PLURAL}.{GROUP} does not take the state");
    Err(Status::new(Reason::NotFound, message).into())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// The API server drops a field that the schema lacks.
    fn assert_described(value: &Value, schema: &Value) {
        assert!(schema["type"].is_string(), "{value} has no schema");
        for (key, field) in value.as_object().into_iter().flatten() {
            let described = schema["properties"].get(key);
            assert_described(field, described.unwrap_or(&schema["additionalProperties"]));
        }
        for item in value.as_array().into_iter().flatten() {
            assert_described(item, &schema["items"]);
        }
    }

    #[test]
    fn stored_objects_of_v1_keep_their_fields() {
        let summary = json!({"key": "k", "critical": true, "cause": "c", "affects": ["a"], "affectsMore": 1, "since": 2, "next": "n"});
        let object = json!({"status": {
            "problems": {"k": {"firstSeen": 3, "absentSince": 4, "relapses": 1, "announced": summary, "targets": ["ntfy"]}},
            "resolved": {"l": {"at": 5, "relapses": 2}},
            "outbox": [{"problem": summary, "resolvedAt": 6, "targets": ["mail"]}],
            "lastAnnouncedAt": 7,
            "failures": {"mail": "the service did not respond in time"},
        }});
        let ledger = decode(object.to_string().as_bytes()).unwrap();
        assert_eq!(json!(ledger), object["status"]);
        assert_described(&object, &NotificationState::schema());
    }

    #[test]
    fn the_optional_fields_are_kept_too() {
        let summary = json!({"key": "k", "critical": true, "cause": "c", "app": "web", "effect": "web is down", "isSymptom": true, "log": ["l"], "affects": [], "affectsMore": 0, "since": 2, "next": "n"});
        let object = json!({"status": {
            "problems": {}, "resolved": {}, "lastAnnouncedAt": 7, "failures": {}, "hasLogLines": true,
            "outbox": [{"problem": summary, "resolvedAt": 6, "outcome": "removed", "isUpdate": true, "targets": ["mail"]}],
            "lastingFailures": {"mail": "partial", "ntfy": "total"},
        }});
        let ledger = decode(object.to_string().as_bytes()).unwrap();
        assert_eq!(json!(ledger), object["status"]);
        assert_described(&object, &NotificationState::schema());
    }
}
