//! One event of the audit log: `Event` of `audit.k8s.io/v1`. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use sampan_api::{Meta, Status, UserInfo};
use serde::de::IgnoredAny;
use serde::{Serialize, Serializer};
use serde_json::Value;

use super::policy::{Level, Stage};

const MAX_USER_AGENT_LEN: usize = 1024;
/// The annotation of an event whose objects were dropped because it was too large.
const TRUNCATED: &str = "audit.k8s.io/truncated";

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Event {
    kind: &'static str,
    api_version: &'static str,
    pub level: Level,
    #[serde(rename = "auditID")]
    pub audit_id: String,
    pub stage: Stage,
    #[serde(rename = "requestURI")]
    pub request_uri: String,
    pub verb: String,
    #[serde(serialize_with = "shared")]
    pub user: Arc<UserInfo>,
    #[serde(
        serialize_with = "maybe_shared",
        skip_serializing_if = "Option::is_none"
    )]
    pub impersonated_user: Option<Arc<UserInfo>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub authentication_metadata: Option<AuthenticationMetadata>,
    #[serde(rename = "sourceIPs", skip_serializing_if = "Vec::is_empty")]
    pub source_ips: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub user_agent: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub object_ref: Option<ObjectRef>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub response_status: Option<ResponseStatus>,
    /// These two are already JSON and are spliced into the line unchanged.
    #[serde(skip)]
    pub request_object: Option<Bytes>,
    #[serde(skip)]
    pub response_object: Option<Bytes>,
    pub request_received_timestamp: String,
    pub stage_timestamp: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

fn shared<S: Serializer>(user: &Arc<UserInfo>, serializer: S) -> Result<S::Ok, S::Error> {
    user.serialize(serializer)
}

fn maybe_shared<S: Serializer>(
    user: &Option<Arc<UserInfo>>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    user.as_deref().serialize(serializer)
}

/// The object that the request refers to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ObjectRef {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub resource: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub uid: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub api_group: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub api_version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub resource_version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub subresource: String,
}

impl ObjectRef {
    /// Fills in the fields that the request left empty from the object's metadata.
    pub fn complete(&mut self, object: &Value) {
        let meta = Meta::from_value(object);
        for (known, found) in [
            (&mut self.namespace, meta.namespace),
            (&mut self.name, meta.name),
            (&mut self.uid, meta.uid),
            (&mut self.resource_version, meta.resource_version),
        ] {
            if known.is_empty() {
                *known = found;
            }
        }
    }
}

/// The fields of a `Status` whose size is bounded.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct ResponseStatus {
    metadata: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub status: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    #[serde(skip_serializing_if = "Value::is_null")]
    pub details: Value,
    pub code: u16,
}

impl ResponseStatus {
    pub fn of_code(code: u16) -> Self {
        Self {
            code,
            ..Self::default()
        }
    }

    pub fn of_failure(status: &Status) -> Self {
        Self::of_object(&status.to_json())
    }

    /// Converts a response body that is itself a `Status`.
    pub fn of_object(status: &Value) -> Self {
        let text = |key: &str| status[key].as_str().unwrap_or_default().to_owned();
        Self {
            metadata: BTreeMap::new(),
            status: text("status"),
            message: text("message"),
            reason: text("reason"),
            details: status["details"].clone(),
            code: status["code"]
                .as_u64()
                .and_then(|code| u16::try_from(code).ok())
                .unwrap_or_default(),
        }
    }

    /// The status for a client that disconnected before the response.
    pub fn closed_early() -> Self {
        Self {
            status: "Success".to_owned(),
            message: "Connection closed early".to_owned(),
            ..Self::of_code(200)
        }
    }
}

#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct AuthenticationMetadata {
    pub impersonation_constraint: &'static str,
}

impl Event {
    pub fn new(level: Level, user: Arc<UserInfo>, received: String) -> Self {
        Self {
            kind: "Event",
            api_version: "audit.k8s.io/v1",
            level,
            audit_id: String::new(),
            stage: Stage::RequestReceived,
            request_uri: String::new(),
            verb: String::new(),
            user,
            impersonated_user: None,
            authentication_metadata: None,
            source_ips: Vec::new(),
            user_agent: String::new(),
            object_ref: None,
            response_status: None,
            request_object: None,
            response_object: None,
            stage_timestamp: received.clone(),
            request_received_timestamp: received,
            annotations: BTreeMap::new(),
        }
    }

    /// The event as one line of JSON.
    pub fn line(&self) -> Option<Bytes> {
        let mut line = serde_json::to_vec(self).ok()?;
        line.pop();
        for (name, object) in [
            ("requestObject", &self.request_object),
            ("responseObject", &self.response_object),
        ] {
            if let Some(object) = object {
                line.extend_from_slice(format!(",\"{name}\":").as_bytes());
                line.extend_from_slice(object.trim_ascii());
            }
        }
        line.extend_from_slice(b"}\n");
        Some(line.into())
    }

    /// Returns `line` if it is at most `most` bytes, or else the event without its objects; `None` if that is also too
    /// long.
    pub fn within(&mut self, line: &Bytes, most: Option<usize>) -> Option<Bytes> {
        let fits = |line: &Bytes| most.is_none_or(|most| line.len() <= most);
        if fits(line) {
            return Some(line.clone());
        }
        if self.level < Level::Request {
            return None;
        }
        let objects = (self.request_object.take(), self.response_object.take());
        let unmarked = self.annotations.clone();
        self.annotations
            .insert(TRUNCATED.to_owned(), "true".to_owned());
        let line = self.line();
        // Restore the event: the next stage is truncated separately.
        (self.request_object, self.response_object) = objects;
        self.annotations = unmarked;
        line.filter(fits)
    }
}

/// The prefix of every line.
const HEAD: &[u8] = br#"{"kind":"Event","apiVersion":"audit.k8s.io/v1","#;

/// Joins the lines into an `EventList`, dropping each event's `kind` and `apiVersion`.
pub fn list(lines: &[Bytes]) -> Bytes {
    let length: usize = lines.iter().map(Bytes::len).sum();
    let mut list = Vec::with_capacity(length + 100);
    list.extend_from_slice(
        br#"{"kind":"EventList","apiVersion":"audit.k8s.io/v1","metadata":{},"items":["#,
    );
    for (index, line) in lines.iter().enumerate() {
        if index > 0 {
            list.push(b',');
        }
        let fields = line.strip_prefix(HEAD).unwrap_or_default();
        list.push(b'{');
        list.extend_from_slice(fields.trim_ascii_end());
    }
    list.extend_from_slice(b"]}\n");
    list.into()
}

/// Serializes an object for an event.
pub fn encode_object(mut object: Value, omit_managed_fields: bool) -> Option<Bytes> {
    if omit_managed_fields {
        forget_managers(&mut object);
    }
    serde_json::to_vec(&object).ok().map(Bytes::from)
}

/// Like [`encode_object`], for an object that is still JSON text.
pub fn encode_raw_object(object: &Bytes, omit_managed_fields: bool) -> Option<Bytes> {
    if omit_managed_fields {
        return encode_object(serde_json::from_slice(object).ok()?, true);
    }
    serde_json::from_slice::<IgnoredAny>(object).ok()?;
    Some(object.clone())
}

/// Removes `managedFields` from an object, a list's items or a table's rows.
fn forget_managers(object: &mut Value) {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
    }
    if let Some(items) = object.get_mut("items").and_then(Value::as_array_mut) {
        items.iter_mut().for_each(forget_managers);
    }
    if let Some(rows) = object.get_mut("rows").and_then(Value::as_array_mut) {
        let objects = rows.iter_mut().filter_map(|row| row.get_mut("object"));
        objects.for_each(forget_managers);
    }
}

/// The user agent, truncated to the maximum length.
pub fn user_agent(text: &str) -> String {
    let end = text
        .char_indices()
        .map(|(at, _)| at)
        .find(|at| *at >= MAX_USER_AGENT_LEN);
    match end {
        Some(end) => format!("{}...TRUNCATED", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    fn event(level: Level) -> Event {
        let user = Arc::new(UserInfo::authenticated("a", &[]));
        let mut event = Event::new(level, user, "2026-01-01T00:00:00.000000Z".to_owned());
        event.audit_id = "id".to_owned();
        event.request_uri = "/api/v1/namespaces/n/pods".to_owned();
        event.verb = "create".to_owned();
        event
    }

    #[test]
    fn events_are_written_as_upstream_writes_them() {
        let mut event = event(Level::Metadata);
        event.object_ref = Some(ObjectRef {
            resource: "pods".to_owned(),
            namespace: "n".to_owned(),
            api_version: "v1".to_owned(),
            ..ObjectRef::default()
        });
        let object = json!({"metadata": {"name": "p", "namespace": "other"}});
        event.object_ref.as_mut().unwrap().complete(&object);
        event.response_status = Some(ResponseStatus::of_code(201));
        event.annotations.insert(
            "authorization.k8s.io/decision".to_owned(),
            "allow".to_owned(),
        );
        assert_eq!(
            String::from_utf8(event.line().unwrap().into()).unwrap(),
            concat!(
                r#"{"kind":"Event","apiVersion":"audit.k8s.io/v1","level":"Metadata","auditID":"id","stage":"RequestReceived","#,
                r#""requestURI":"/api/v1/namespaces/n/pods","verb":"create","user":{"username":"a","groups":["system:authenticated"]},"#,
                r#""objectRef":{"resource":"pods","namespace":"n","name":"p","apiVersion":"v1"},"responseStatus":{"metadata":{},"code":201},"#,
                r#""requestReceivedTimestamp":"2026-01-01T00:00:00.000000Z","stageTimestamp":"2026-01-01T00:00:00.000000Z","#,
                r#""annotations":{"authorization.k8s.io/decision":"allow"}}"#,
                "\n"
            )
        );
    }

    #[test]
    fn long_events_lose_their_objects_for_that_line_alone() {
        let mut event = event(Level::Request);
        event.request_object = encode_object(json!({"data": "x".repeat(1000)}), false);
        let whole = event.line().unwrap();
        let short = event.within(&whole, Some(900)).unwrap();
        let text = std::str::from_utf8(&short).unwrap();
        assert!(text.contains(r#""annotations":{"audit.k8s.io/truncated":"true"}"#));
        assert!(!text.contains("requestObject"));
        assert!(event.annotations.is_empty() && event.request_object.is_some());
        assert!(event.within(&whole, Some(100)).is_none());
        assert_eq!(event.within(&whole, None), Some(whole));
    }

    #[test]
    fn events_are_sent_as_a_list_that_names_their_kind_once() {
        let event = event(Level::Metadata);
        let line = event.line().unwrap();
        let sent = list(&[line.clone(), line]);
        let sent: Value = serde_json::from_slice(&sent).unwrap();
        assert_eq!(sent["kind"], "EventList");
        assert_eq!(sent["items"].as_array().unwrap().len(), 2);
        assert_eq!(sent["items"][1]["auditID"], "id");
        assert_eq!(sent["items"][1]["kind"], Value::Null);
    }

    #[test]
    fn managers_are_left_out_wherever_they_stand() {
        let managed = json!({"metadata": {"name": "a", "managedFields": [{}]}});
        let object = json!({
            "metadata": {"managedFields": []},
            "items": [managed.clone()],
            "rows": [{"cells": [], "object": managed}],
        });
        let text = String::from_utf8(encode_object(object, true).unwrap().into()).unwrap();
        assert!(!text.contains("managedFields"), "{text}");
        let text = Bytes::from_static(br#"{"metadata":{"managedFields":[1]},"b":2}"#);
        let kept = encode_raw_object(&text, false).unwrap();
        assert_eq!(kept, text);
        let without = encode_raw_object(&text, true).unwrap();
        assert_eq!(without, r#"{"b":2,"metadata":{}}"#);
    }

    #[test]
    fn clients_do_not_fill_the_log_with_their_names() {
        assert_eq!(user_agent("kubectl/v1"), "kubectl/v1");
        let long = user_agent(&"\u{e9}".repeat(2000));
        assert!(long.ends_with("\u{e9}...TRUNCATED") && long.len() < 1050);
    }
}
