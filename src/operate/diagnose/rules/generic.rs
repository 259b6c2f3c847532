//! Kinds without rules of their own, by the conventions that all share: finalizers, conditions, events and owners.

use serde_json::Value;

use super::{examine, finalizers};
use crate::discovery::{self, ApiResource};
use crate::facts::{Failure, Query};
use crate::json::{Json, event_time};
use crate::kind::Kind;
use crate::reader::{Need, Outcome, Reader};
use crate::report::{Finding, Layer};
use crate::text::{text, title};

/// Sampan repeats the event of a lasting problem every 30 minutes.
const RECENT_SECONDS: i64 = 31 * 60;
/// Endings of the condition types that are good when true, and of those that are bad.
const GOOD: [&str; 11] = [
    "Ready",
    "Available",
    "Synced",
    "Healthy",
    "Established",
    "Accepted",
    "Programmed",
    "ResolvedRefs",
    "Succeeded",
    "Reconciled",
    "Valid",
];
const BAD: [&str; 8] = [
    "Failed",
    "Failure",
    "Degraded",
    "Stalled",
    "Error",
    "Denied",
    "NotReady",
    "Unavailable",
];
const BAD_PHASES: [&str; 9] = [
    "failed",
    "error",
    "errored",
    "invalid",
    "degraded",
    "faulted",
    "pending",
    "expired",
    "unhealthy",
];
const OWNED: [Kind; 7] = [
    Kind::Deployment,
    Kind::StatefulSet,
    Kind::DaemonSet,
    Kind::Job,
    Kind::Pod,
    Kind::PersistentVolumeClaim,
    Kind::Service,
];

pub(super) fn is_owned_by(object: &Value, owner: &Value) -> bool {
    let mut owners = object.list("metadata.ownerReferences").iter();
    owners.any(|one| one["uid"] == owner["metadata"]["uid"])
}

pub(super) fn recent_warning<'a>(reader: &Reader<'a>, object: &Value) -> Option<&'a Value> {
    let mut events = reader.events(object).into_iter();
    events.find(|event| {
        event["type"] == "Warning" && reader.facts.now - event_time(event) <= RECENT_SECONDS
    })
}

fn bad_condition(object: &Value) -> Option<&Value> {
    object.list("status.conditions").iter().find(|one| {
        let is = |endings: &[&str]| {
            endings
                .iter()
                .any(|ending| one.text("type").ends_with(ending))
        };
        if is(&BAD) {
            one["status"] == "True"
        } else {
            is(&GOOD) && one["status"] != "True"
        }
    })
}

/// What an object's own status says is wrong.
fn reported(object: &Value) -> Option<String> {
    if let Some(one) = bad_condition(object) {
        return Some(format!(
            "reports {}={}: {} {}",
            one.text("type"),
            one.text("status"),
            one.text("reason"),
            one.text("message")
        ));
    }
    let mut phases = ["status.phase", "status.state"]
        .into_iter()
        .map(|key| object.text(key));
    let phase = phases.find(|phase| BAD_PHASES.contains(&phase.to_lowercase().as_str()))?;
    Some(format!(
        "is {phase}: {} {}",
        object.text("status.reason"),
        object.text("status.message")
    ))
}

pub(super) fn explain(reader: &Reader<'_>, kind: Kind, object: &Value) -> Outcome {
    let (name, warning) = (object.name(), recent_warning(reader, object));
    let finding = |what: &str| {
        Finding::about(
            Layer::Controller,
            text!("{} {what}", title(kind, name)),
            kind,
            object,
        )
    };
    if let Some(found) = finalizers(kind, object)? {
        return Ok(Some(found.event(warning)));
    }
    if let Some(found) = super::entry_points::broken_stream_backend(reader, kind, object)? {
        return Ok(Some(found));
    }
    let owned = OWNED
        .into_iter()
        .filter(|_| !object.namespace().is_empty())
        .map(|kind| (kind, reader.list_detail(kind, object.namespace())));
    let broken = owned
        .collect::<Vec<_>>()
        .into_iter()
        .find_map(|(kind, all)| {
            all.iter()
                .filter(|one| is_owned_by(one, object))
                .find_map(|one| examine(reader, kind, one))
        });
    if let Some(found) = broken {
        return Ok(Some(found.condition(bad_condition(object))));
    }
    if let Some(what) = reported(object) {
        return Ok(Some(
            finding(&what)
                .with(format!("status: {}", object["status"]))
                .event(warning),
        ));
    }
    if object.at("spec.suspend") == true || object.at("spec.paused") == true {
        return Ok(Some(
            finding("is suspended").with("spec.suspend or spec.paused is true"),
        ));
    }
    if let Some(what) = broken_owner(reader, object)? {
        return Ok(Some(finding(&what).with(format!(
            "ownerReferences: {}",
            object.at("metadata.ownerReferences")
        ))));
    }
    let is_confirmed = object
        .list("status.conditions")
        .iter()
        .any(|one| GOOD.contains(&one.text("type")));
    if let Some(event) = warning.filter(|_| !is_confirmed) {
        return Ok(Some(
            finding(&format!("has a warning: {}", event.text("message"))).event(warning),
        ));
    }
    let is_custom = |resource: &ApiResource| {
        resource.group().contains('.') && !resource.group().ends_with(".k8s.io")
    };
    let lacks_status = matches!(kind, Kind::Other(resource) if resource.has_status && is_custom(resource) && !object.has("status"));
    let observed = object.at("status.observedGeneration").as_i64();
    if lacks_status || observed.is_some_and(|observed| observed < object.int("metadata.generation"))
    {
        let found = finding(
            "has not been acted on as it is now: its controller is not installed, not running, or ignores it",
        );
        return Ok(Some(
            found.with("its status is missing or of an older generation"),
        ));
    }
    match is_confirmed {
        true => Ok(None),
        false => Err(reader.mark_unchecked(format!(
            "the content of {kind} {name} (it has no rules and no Ready condition)"
        ))),
    }
}

fn broken_owner(
    reader: &Reader<'_>,
    object: &Value,
) -> Result<Option<String>, crate::reader::MissingFact> {
    for reference in object.list("metadata.ownerReferences") {
        let (kind, name) = (reference.text("kind"), reference.text("name"));
        let path = discovery::path_of(reference.text("apiVersion"));
        let missing = || {
            Ok(Some(format!(
                "is owned by {kind} {name}, which does not exist"
            )))
        };
        let query = Query::Discovery(path.clone());
        let document = match reader.fact(&query, Need::Detail)? {
            Err(Failure::Status(404, _)) => return missing(),
            _ => reader.read(query, Need::Detail)?,
        };
        let Some(resource) = ApiResource::find(&path, document, &kind.to_lowercase()) else {
            return missing();
        };
        let query = Query::Owner(resource, object.namespace().to_owned(), name.to_owned());
        let owner = match reader.fact(&query, Need::Detail)? {
            Err(Failure::Status(404, _)) => return missing(),
            _ => reader.read(query, Need::Detail)?,
        };
        if let Some(what) = reported(owner) {
            return Ok(Some(format!("is owned by {kind} {name}, which {what}")));
        }
    }
    Ok(None)
}
