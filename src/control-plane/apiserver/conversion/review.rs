//! `ConversionReview`: builds webhook requests and validates the responses. Pure.

use sampan_api::ResourceDef;
use sampan_api::field::{ErrorList, Path};
use sampan_api::meta::{self, at, get, items, text};
use sampan_api::registry::ServedVersion;
use serde_json::{Value, json};

use crate::metadata;

const GROUP: &str = "apiextensions.k8s.io";
const KIND: &str = "ConversionReview";

/// The `failure_type` label and the error message.
pub(super) type ConversionFailure = (&'static str, String);

const MALFORMED: &str = "conversion_webhook_malformed_response_failure";
const PARTIAL: &str = "conversion_webhook_partial_response_failure";
const INVALID: &str = "conversion_webhook_invalid_converted_object_failure";

/// A review in flight.
pub(super) struct Review<'a> {
    version: &'a str,
    uid: String,
    /// The desired API version.
    to: String,
}

impl<'a> Review<'a> {
    /// Uses the first of the webhook's review versions that this server supports.
    pub(super) fn new(webhook: &'a Value, to: &ServedVersion, uid: String) -> Option<Self> {
        let mut known = items(webhook, &["conversionReviewVersions"])
            .iter()
            .filter_map(Value::as_str);
        let version = known.find(|version| matches!(*version, "v1" | "v1beta1"))?;
        Some(Self {
            version,
            uid,
            to: to.api_version(),
        })
    }

    pub(super) fn request(&self, objects: &[Value]) -> Value {
        json!({
            "kind": KIND,
            "apiVersion": format!("{GROUP}/{}", self.version),
            "request": {"uid": self.uid, "desiredAPIVersion": self.to, "objects": objects},
            "response": {"uid": "", "convertedObjects": null, "result": {"metadata": {}}},
        })
    }

    /// The response's objects, each validated against the one that was sent.
    pub(super) fn read(
        &self,
        mut answer: Value,
        sent: &[Value],
    ) -> Result<Vec<Value>, ConversionFailure> {
        self.check(&answer)
            .map_err(|why| (MALFORMED, format!(" failed: {why}")))?;
        let converted = match at(&answer, &["response", "convertedObjects"]) {
            Value::Array(_) => answer["response"]["convertedObjects"].take(),
            _ => json!([]),
        };
        let converted = match converted {
            Value::Array(list) => list,
            _ => Vec::new(),
        };
        if converted.len() != sent.len() {
            let (got, expected) = (converted.len(), sent.len());
            let why = format!(" returned {got} objects, expected {expected}");
            return Err((PARTIAL, why));
        }
        let pairs = converted.into_iter().zip(sent);
        pairs
            .enumerate()
            .map(|(index, (object, original))| {
                self.accept(object, original, index)
                    .map_err(|why| (INVALID, why))
            })
            .collect()
    }

    fn check(&self, answer: &Value) -> Result<(), String> {
        let strict = self.version == "v1";
        let (version, kind) = (text(answer, &["apiVersion"]), text(answer, &["kind"]));
        if strict && (version != format!("{GROUP}/v1") || kind != KIND) {
            let (group, version) = version.rsplit_once('/').unwrap_or(("", version));
            return Err(format!(
                "expected webhook response of {GROUP}/v1, Kind={KIND}, got {group}/{version}, Kind={kind}"
            ));
        }
        let response = get(answer, "response");
        if !response.is_object() {
            return Err("no response provided".to_owned());
        }
        let uid = text(response, &["uid"]);
        if strict && uid != self.uid {
            return Err(format!("expected response.uid={:?}, got {uid:?}", self.uid));
        }
        match text(response, &["result", "status"]) {
            "Success" => Ok(()),
            status => Err(match text(response, &["result", "message"]) {
                "" => format!("response.result.status was '{status}', not 'Success'"),
                message => message.to_owned(),
            }),
        }
    }

    fn accept(&self, mut object: Value, original: &Value, index: usize) -> Result<Value, String> {
        let invalid = |why: String| format!(" returned invalid object at index {index}: {why}");
        let version = text(&object, &["apiVersion"]);
        if version != self.to {
            return Err(invalid(format!(
                "invalid groupVersion (expected {}, received {version})",
                self.to
            )));
        }
        let (expected, kind) = (text(original, &["kind"]), text(&object, &["kind"]));
        if kind != expected {
            return Err(invalid(format!(
                "invalid kind (expected {expected}, received {kind})"
            )));
        }
        for (key, name) in [("name", "name"), ("namespace", "namespace"), ("uid", "UID")] {
            let path = ["metadata", key];
            let (before, after) = (text(original, &path), text(&object, &path));
            if before != after {
                return Err(format!(
                    " returned invalid object: must have the same {name}: {before} != {after}"
                ));
            }
        }
        keep_metadata(&mut object, original)
            .map_err(|why| format!(" returned invalid metadata: {why}"))?;
        Ok(object)
    }
}

/// Webhooks may change labels and annotations, and nothing else of the metadata.
fn keep_metadata(object: &mut Value, original: &Value) -> Result<(), String> {
    let Some(given) = object.get("metadata").cloned() else {
        return Err("missing metadata in converted object".to_owned());
    };
    if !given.is_object() {
        return Err("invalid metadata in converted object".to_owned());
    }
    object["metadata"] = get(original, "metadata").clone();
    for key in ["labels", "annotations"] {
        let (new, before) = (get(&given, key), at(original, &["metadata", key]));
        if new.is_null() {
            meta::remove(object, &["metadata", key]);
            continue;
        }
        let Some(entries) = new.as_object() else {
            return Err(format!("invalid metadata.{key} in converted object"));
        };
        if let Some((name, value)) = entries.iter().find(|(_, value)| !value.is_string()) {
            return Err(format!(
                "metadata.{key}[{name}] must be a string, but is {} in converted object",
                type_name(value)
            ));
        }
        meta::set(object, &["metadata", key], new.clone());
        if new != before {
            let mut errors = ErrorList::new();
            let path = Path::new("metadata");
            match key {
                "labels" => metadata::labels(object, &path.child("labels"), &mut errors),
                _ => metadata::annotations(object, &path.child("annotation"), &mut errors),
            }
            if !errors.is_empty() {
                return Err(errors.aggregate());
            }
        }
    }
    Ok(())
}

/// The Go type name used in messages.
fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "<nil>",
        Value::Bool(_) => "bool",
        Value::Number(number) if number.is_f64() => "float64",
        Value::Number(_) => "int64",
        Value::String(_) => "string",
        Value::Array(_) => "[]interface {}",
        Value::Object(_) => "map[string]interface {}",
    }
}

/// `GROUP/VERSION, Kind=KIND` of an object, for messages.
pub(super) fn described(def: &ResourceDef, object: &Value) -> String {
    format!("{}, Kind={}", text(object, &["apiVersion"]), def.kind)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn review(webhook: &Value) -> Review<'_> {
        let to = ServedVersion {
            group: "g.example".into(),
            version: "v2".into(),
            served: true,
        };
        Review::new(webhook, &to, "u".to_owned()).unwrap()
    }

    fn object(version: &str) -> Value {
        json!({"apiVersion": format!("g.example/{version}"), "kind": "K",
            "metadata": {"name": "a", "uid": "1", "generation": 3, "labels": {"a": "b"}}})
    }

    fn answer(objects: &Value) -> Value {
        json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "ConversionReview",
            "response": {"uid": "u", "result": {"status": "Success"}, "convertedObjects": objects}})
    }

    #[test]
    fn labels_may_change_and_other_metadata_may_not() {
        let webhook = json!({"conversionReviewVersions": ["v2", "v1", "v1beta1"]});
        let review = review(&webhook);
        let sent = [object("v1")];
        let question = review.request(&sent);
        assert_eq!(question["apiVersion"], "apiextensions.k8s.io/v1");
        assert_eq!(question["request"]["desiredAPIVersion"], "g.example/v2");
        let mut converted = object("v2");
        converted["metadata"]["labels"] = json!({"c": "d"});
        converted["metadata"]["generation"] = json!(9);
        converted["new"] = json!(1);
        let read = review.read(answer(&json!([converted])), &sent).unwrap();
        assert_eq!(read[0]["metadata"]["labels"], json!({"c": "d"}));
        assert_eq!(read[0]["metadata"]["generation"], 3);
        assert_eq!(read[0]["new"], 1);
    }

    #[test]
    fn answers_that_are_none_are_refused() {
        let webhook = json!({"conversionReviewVersions": ["v1"]});
        let review = review(&webhook);
        let sent = [object("v1")];
        let with = |path: &[&str], value: Value| {
            let mut answer = answer(&json!([object("v2")]));
            meta::set(&mut answer, path, value);
            review.read(answer, &sent).unwrap_err().1
        };
        let objects = ["response", "convertedObjects"];
        let mut renamed = object("v2");
        renamed["metadata"]["name"] = json!("b");
        let mut labelled = object("v2");
        labelled["metadata"]["labels"] = json!({"a": "not valid"});
        for (found, expected) in [
            (
                with(&["kind"], json!("")),
                "got apiextensions.k8s.io/v1, Kind=",
            ),
            (with(&["response"], Value::Null), "no response provided"),
            (
                with(&["response", "uid"], json!("x")),
                "expected response.uid=\"u\", got \"x\"",
            ),
            (
                with(
                    &["response", "result"],
                    json!({"status": "Failure", "message": "no way"}),
                ),
                " failed: no way",
            ),
            (with(&objects, json!([])), " returned 0 objects, expected 1"),
            (
                with(&objects, json!([object("v1")])),
                "invalid groupVersion (expected g.example/v2",
            ),
            (
                with(&objects, json!([renamed])),
                "must have the same name: a != b",
            ),
            (
                with(&objects, json!([labelled])),
                "returned invalid metadata: metadata.labels",
            ),
        ] {
            assert!(found.contains(expected), "{found}");
        }
    }
}
