//! MutatingAdmissionWebhook: calls the mutating webhooks in sequence, each with the result of the previous one.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use sampan_api::registry::ServedVersion;
use sampan_api::schema::json_type;
use sampan_api::{Status, managed, meta, patch};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::PluginDependencies;
use super::versioned::{ConvertBackError, VersionedObjects, convert_back};
use super::webhook::{
    AdmissionReviewResponse, Hook, Hooks, Kind, WebhookMetrics, WebhookRejection,
};
use crate::registry::hooks::{Admission, AdmissionRequest, Operation};
use crate::request::wait_time;

const NAME: &str = "MutatingAdmissionWebhook";

/// The prefix of these webhooks' audit annotations.
const AUDIT: &str = "mutation.webhook.admission.k8s.io/";
/// The prefix of the annotations that hold patches, recorded only at audit levels that include request bodies.
const PATCHES: &str = "patch.webhook.admission.k8s.io/";

pub struct MutatingAdmissionWebhook(Hooks);

impl MutatingAdmissionWebhook {
    pub fn new(parts: &PluginDependencies<'_>, measures: &Arc<WebhookMetrics>) -> Self {
        Self(Hooks::new(parts, Kind::Mutating, measures))
    }
}

impl Admission for MutatingAdmissionWebhook {
    fn name(&self) -> &'static str {
        NAME
    }

    fn handles(&self, _: Operation) -> bool {
        true
    }

    fn mutate_later<'r>(
        &'r self,
        request: &'r mut AdmissionRequest<'_>,
    ) -> Option<BoxFuture<'r, Result<(), Status>>> {
        let all = self.0.of_request(request)?;
        Some(Box::pin(async move {
            let hooks: Vec<&Hook> = all.values().flat_map(|hooks| hooks.iter()).collect();
            if request.repeat.is_second_pass {
                let object = request.object.clone();
                request.repeat.of(NAME).begin(&object);
            }
            let result = change(&self.0, &hooks, request).await;
            let object = request.object.clone();
            request.repeat.of(NAME).end(&object);
            result
        }))
    }
}

async fn change(
    hooks: &Hooks,
    all: &[&Hook],
    request: &mut AdmissionRequest<'_>,
) -> Result<(), Status> {
    let subject = hooks.subject();
    for (index, hook) in all.iter().enumerate() {
        let Some((version, forms)) = hooks.match_request(hook, request, &subject).await? else {
            continue;
        };
        let again = request.repeat.is_second_pass;
        if again && !request.repeat.of(NAME).is_due(&hook.id) {
            continue;
        }
        let place = format!("round_{}_index_{index}", u8::from(again));
        let started = Instant::now();
        let changed = ask(hooks, hook, request, &version, &forms, &place).await;
        let took = started.elapsed();
        wait_time::add(took);
        hooks.count(hook, request, took, changed.as_ref().err());
        note(request, hook, &place, matches!(changed, Ok(true)));
        request.repeat.needed |= matches!(changed, Ok(true));
        let seen = request.repeat.of(NAME);
        if matches!(changed, Ok(true)) {
            seen.changed();
        }
        if hook.reinvoke {
            seen.invoked(hook.id.clone());
        }
        if let Err(refusal) = changed {
            hooks.refuse(hook, request, refusal, &format!("{AUDIT}{place}"))?;
        }
    }
    Ok(())
}

/// Adds the audit annotation that records whether the webhook mutated the object.
fn note(request: &mut AdmissionRequest<'_>, hook: &Hook, place: &str, mutated: bool) {
    let value =
        json!({"configuration": hook.configuration, "webhook": hook.name, "mutated": mutated});
    let key = format!("{AUDIT}{place}");
    request.annotations.push((key, value.to_string()));
}

/// Calls a webhook and applies its patch. Returns whether the object changed.
async fn ask(
    hooks: &Hooks,
    hook: &Hook,
    request: &mut AdmissionRequest<'_>,
    version: &ServedVersion,
    forms: &VersionedObjects,
    place: &str,
) -> Result<bool, WebhookRejection> {
    let question = hook.review_request(request, version, forms)?;
    let mut answer = hooks.call(hook, question, request.deadline).await?;
    hooks.take(hook, request, &mut answer)?;
    let Some(operations) = operations(hook, &answer)? else {
        return Ok(false);
    };
    let shown = forms.object(request);
    if shown.is_null() {
        return Err(WebhookRejection::Fault(Status::internal(format!(
            "admission webhook {:?} attempted to modify the object, which is not supported for this operation",
            hook.name
        ))));
    }
    if answer.patch_type != "JSONPatch" {
        let why = format!("unsupported patch type {:?}", answer.patch_type);
        return Err(hook.call_failed(why, 400));
    }
    let mut object = shown.clone();
    patch::apply_json(&mut object, &operations).map_err(fault)?;
    let changed = object != *shown;
    hooks.check_kind(shown, &object)?;
    let taken = convert_back(&hooks.converter, request, version, object).await;
    // Unknown fields are dropped silently.
    let (object, _) = taken.map_err(|unfit| match unfit {
        ConvertBackError::Decode(error) => fault(error),
        ConvertBackError::Convert(status) => fault(status),
    })?;
    let value = json!({"configuration": hook.configuration, "webhook": hook.name,
        "patch": operations, "patchType": "JSONPatch"});
    let key = format!("{PATCHES}{place}");
    request.annotations.push((key, value.to_string()));
    let before = std::mem::replace(&mut request.object, object);
    keep_owners(request, &before);
    Ok(changed)
}

/// Restores `managedFields` if the webhook left them invalid.
fn keep_owners(request: &mut AdmissionRequest<'_>, before: &Value) {
    let path = ["metadata", "managedFields"];
    let Some(fault) = managed::entries_error(meta::items(&request.object, &path)) else {
        return;
    };
    meta::set(&mut request.object, &path, meta::at(before, &path).clone());
    request.warnings.push(format!(
        ".metadata.managedFields was in an invalid state after admission; this could be caused by an outdated mutating admission controller; please fix your requests: {fault}"
    ));
}

fn fault(why: impl std::fmt::Display) -> WebhookRejection {
    WebhookRejection::Fault(Status::internal(why))
}

/// The operations of the response's patch; `None` if there are none.
fn operations(
    hook: &Hook,
    answer: &AdmissionReviewResponse,
) -> Result<Option<Value>, WebhookRejection> {
    if answer.patch.is_empty() {
        return Ok(None);
    }
    let why = match serde_json::from_slice(&answer.patch) {
        Ok(Value::Null) => return Ok(None),
        Ok(Value::Array(operations)) => {
            return Ok((!operations.is_empty()).then(|| operations.into()));
        }
        Ok(other) => format!(
            "json: cannot unmarshal {} into Go value of type jsonpatch.Patch",
            json_type(&other)
        ),
        Err(error) => error.to_string(),
    };
    let why = format!("received undecodable patch in webhook response: {why}");
    Err(hook.call_failed(why, 503))
}
