//! Code shared by mutating and validating webhooks: configuration, matching and calling.
//!
//! No lock is held during a call, because the webhook may call back into this server. Upstream counterpart:
//! `apiserver/pkg/admission/plugin/webhook`.

use std::sync::Arc;
use std::time::Duration;

use sampan_api::meta::{get, integer, items, text};
use sampan_api::registry::ServedVersion;
use sampan_api::{Reason, Status};
use serde_json::Value;
use tokio::time::Instant;

use super::expression::{MatchConditions, RequestActivation};
use super::matching::{DerivedCache, GROUP, MatchCriteria, NamespaceLookup, is_exempt};
use super::versioned::{VersionedObjects, review_request};
use super::{PluginDependencies, forbidden};
use crate::conversion::Converter;
use crate::registry::hooks::AdmissionRequest;
use crate::registry::server::Core;
use crate::request::Authorizer;
use crate::webhook::{WebhookEndpoint, Webhooks};

mod denial;
mod metrics;
mod review;

pub use metrics::WebhookMetrics;
pub use review::{AdmissionReviewRequest, AdmissionReviewResponse};

/// The user of the server's own writes.
const SERVER: &str = "system:apiserver";

/// Whether a webhook is mutating or validating.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Mutating,
    Validating,
}

impl Kind {
    fn plural(self) -> &'static str {
        match self {
            Self::Mutating => "mutatingwebhookconfigurations",
            Self::Validating => "validatingwebhookconfigurations",
        }
    }

    /// The value of the `type` label in webhook metrics.
    fn step(self) -> &'static str {
        match self {
            Self::Mutating => "admit",
            Self::Validating => "validating",
        }
    }
}

/// One webhook of a configuration.
pub struct Hook {
    pub name: String,
    pub configuration: String,
    /// A unique key, since several webhooks may share a name.
    pub id: String,
    /// `failurePolicy: Ignore`: a failed call allows the request.
    pub ignore_failures: bool,
    /// Whether the webhook is reinvoked if later plugins change the object.
    pub reinvoke: bool,
    matching: MatchCriteria,
    conditions: MatchConditions,
    endpoint: WebhookEndpoint,
    timeout: Duration,
    /// Whether the webhook supports dry runs; `None` if `sideEffects` is unset.
    harmless: Option<bool>,
    /// `admissionReviewVersions`, in order of preference.
    reviews: Vec<String>,
}

fn hooks(configuration: &Value) -> Vec<Hook> {
    let name = text(configuration, &["metadata", "name"]);
    let all = items(configuration, &["webhooks"]);
    let mut hooks: Vec<Hook> = Vec::with_capacity(all.len());
    for webhook in all {
        let own = text(webhook, &["name"]);
        let before = hooks.iter().filter(|hook| hook.name == own).count();
        hooks.push(Hook::new(name, webhook, before));
    }
    hooks
}

impl Hook {
    fn new(configuration: &str, webhook: &Value, before: usize) -> Self {
        let name = text(webhook, &["name"]);
        let effects = get(webhook, "sideEffects").as_str();
        let seconds = integer(webhook, &["timeoutSeconds"]).unwrap_or(10);
        let reviews = items(webhook, &["admissionReviewVersions"]).iter();
        Self {
            name: name.to_owned(),
            configuration: configuration.to_owned(),
            id: format!("{configuration}/{name}/{before}"),
            ignore_failures: text(webhook, &["failurePolicy"]) == "Ignore",
            reinvoke: text(webhook, &["reinvocationPolicy"]) == "IfNeeded",
            matching: MatchCriteria::of_webhook(webhook),
            conditions: MatchConditions::of_webhook(webhook),
            endpoint: WebhookEndpoint::of(get(webhook, "clientConfig")),
            timeout: Duration::from_secs(u64::try_from(seconds).unwrap_or(10)),
            harmless: effects.map(|effects| matches!(effects, "None" | "NoneOnDryRun")),
            reviews: reviews
                .filter_map(Value::as_str)
                .map(str::to_owned)
                .collect(),
        }
    }

    /// Builds the AdmissionReview for a request.
    pub fn review_request(
        &self,
        request: &AdmissionRequest<'_>,
        version: &ServedVersion,
        forms: &VersionedObjects,
    ) -> Result<AdmissionReviewRequest, WebhookRejection> {
        if request.dry_run {
            match self.harmless {
                Some(true) => {}
                Some(false) => {
                    let why = format!("admission webhook {:?} does not support dry run", self.name);
                    return Err(WebhookRejection::Fault(Status::bad_request(why)));
                }
                None => return Err(self.call_failed("Webhook SideEffects is nil", 400)),
            }
        }
        let described = review_request(request, version);
        let objects = [forms.object(request), forms.old(request)];
        AdmissionReviewRequest::new(&self.reviews, described, objects).ok_or_else(|| {
            let why = "could not create admission objects: webhook does not accept known AdmissionReview versions (v1, v1beta1)";
            self.call_failed(why, 400)
        })
    }

    pub fn call_failed(&self, why: impl std::fmt::Display, code: u16) -> WebhookRejection {
        WebhookRejection::CallFailed {
            why: format!("failed calling webhook {:?}: {why}", self.name),
            code,
        }
    }
}

/// Why a webhook call blocks a request.
#[derive(Debug)]
pub enum WebhookRejection {
    /// The call failed or the response was invalid; `failurePolicy` decides.
    CallFailed { why: String, code: u16 },
    /// The webhook denied the request.
    Denied(Status),
    /// Any other error; it applies regardless of `failurePolicy`.
    Fault(Status),
}

type HooksByConfiguration = Arc<std::collections::BTreeMap<String, Arc<Vec<Hook>>>>;

/// All webhooks of a kind.
pub struct Hooks {
    pub kind: Kind,
    pub converter: Arc<Converter>,
    measures: Arc<WebhookMetrics>,
    core: Arc<Core>,
    authorizer: Arc<dyn Authorizer>,
    webhooks: Arc<Webhooks>,
    configurations: Arc<DerivedCache<Vec<Hook>>>,
}

impl Hooks {
    pub fn new(parts: &PluginDependencies<'_>, kind: Kind, measures: &Arc<WebhookMetrics>) -> Self {
        Self {
            kind,
            converter: parts.converter.clone(),
            measures: measures.clone(),
            core: parts.core.clone(),
            authorizer: parts.authorizer.clone(),
            webhooks: parts.webhooks.clone(),
            configurations: DerivedCache::new(parts.core, GROUP, kind.plural(), hooks),
        }
    }

    /// The candidate webhooks by configuration name; `None` if there are none or the request is exempt.
    pub fn of_request(&self, request: &AdmissionRequest<'_>) -> Option<HooksByConfiguration> {
        let all = self.configurations.snapshot();
        let is_own = || request.user.username == SERVER && self.webhooks.is_preparing();
        (!all.is_empty() && !is_exempt(request) && !is_own()).then_some(all)
    }

    pub fn subject(&self) -> NamespaceLookup<'_> {
        NamespaceLookup::new(&self.core)
    }

    /// The version in which the webhook matches the request, and the objects converted to it; `None` if it does not
    /// match.
    pub async fn match_request(
        &self,
        hook: &Hook,
        request: &AdmissionRequest<'_>,
        subject: &NamespaceLookup<'_>,
    ) -> Result<Option<(ServedVersion, VersionedObjects)>, Status> {
        let Some(version) = hook.matching.matches(request, subject)?.cloned() else {
            return Ok(None);
        };
        let forms = VersionedObjects::of(&self.converter, request, &version).await;
        let forms = forms.map_err(Status::internal)?;
        if hook.conditions.is_empty() {
            return Ok(Some((version, forms)));
        }
        let started = Instant::now();
        let params = Value::Null;
        let held = {
            let sight = RequestActivation::new(
                request,
                subject,
                &self.authorizer,
                &version,
                &forms,
                &params,
            );
            hook.conditions.hold(&sight, None)
        };
        let operation = request.operation.as_str();
        let took = started.elapsed();
        self.measures
            .record_conditions(self.kind, &hook.name, operation, took, &held);
        match held {
            Ok(true) => Ok(Some((version, forms))),
            Err(why) if !hook.ignore_failures => Err(forbidden(request, &why)),
            _ => Ok(None),
        }
    }

    /// Records the outcome of a call in the metrics.
    pub fn count(
        &self,
        hook: &Hook,
        request: &AdmissionRequest<'_>,
        took: Duration,
        refusal: Option<&WebhookRejection>,
    ) {
        let operation = request.operation.as_str();
        self.measures
            .record_call(self.kind, hook, operation, took, refusal);
    }

    /// Calls the webhook and validates its response.
    pub async fn call(
        &self,
        hook: &Hook,
        question: AdmissionReviewRequest,
        deadline: Instant,
    ) -> Result<AdmissionReviewResponse, WebhookRejection> {
        let left = deadline.saturating_duration_since(Instant::now());
        let patience = hook.timeout.min(left);
        let answer = self
            .webhooks
            .call(&hook.endpoint, question.body(), patience);
        let uncalled =
            |why: &str, code| hook.call_failed(format!("failed to call webhook: {why}"), code);
        let answer = answer.await.map_err(|failure| match failure.is_unsent {
            true => hook.call_failed(failure.message, failure.code),
            false => uncalled(&failure.message, failure.code),
        })?;
        question
            .decode(&answer)
            .map_err(|why| uncalled(&why, 503))?;
        question
            .read(answer, self.kind == Kind::Mutating)
            .map_err(|why| {
                let why = format!("received invalid webhook response: {why}");
                hook.call_failed(why, 503)
            })
    }

    /// Rejects a mutation that changes the object's `apiVersion` or `kind`.
    pub fn check_kind(&self, before: &Value, object: &Value) -> Result<(), WebhookRejection> {
        let of = |object| (text(object, &["apiVersion"]), text(object, &["kind"]));
        let ((own_version, own_kind), (version, kind)) = (of(before), of(object));
        if (own_version, own_kind) == (version, kind) {
            return Ok(());
        }
        let (group, short) = version.rsplit_once('/').unwrap_or(("", version));
        let known = self.core.registry.snapshot();
        if known.by_kind(group, short, kind).is_none() {
            let why = format!("no kind {kind:?} is registered for version {version:?}");
            return Err(WebhookRejection::Fault(Status::internal(why)));
        }
        let (own_group, _) = own_version
            .rsplit_once('/')
            .unwrap_or(("core", own_version));
        let package = own_group.split('.').next().unwrap_or_default();
        let why =
            format!("converting ({short}.{kind}) to ({package}.{own_kind}): unknown conversion");
        Err(WebhookRejection::Fault(Status::new(Reason::Unknown, why)))
    }

    /// Adds the response's warnings and audit annotations to the request, and fails if the webhook denied it.
    pub fn take(
        &self,
        hook: &Hook,
        request: &mut AdmissionRequest<'_>,
        answer: &mut AdmissionReviewResponse,
    ) -> Result<(), WebhookRejection> {
        request.warnings.append(&mut answer.warnings);
        let annotations = std::mem::take(&mut answer.annotations).into_iter();
        let named = annotations.map(|(key, value)| (format!("{}/{key}", hook.name), value));
        request.annotations.extend(named);
        if answer.allowed {
            return Ok(());
        }
        Err(WebhookRejection::Denied(denial::status(
            &hook.name,
            &answer.result,
        )))
    }

    /// Applies the failure policy to a rejection. `place` identifies the webhook in audit annotations.
    pub fn refuse(
        &self,
        hook: &Hook,
        request: &mut AdmissionRequest<'_>,
        refusal: WebhookRejection,
        place: &str,
    ) -> Result<(), Status> {
        let why = match refusal {
            WebhookRejection::Denied(status) | WebhookRejection::Fault(status) => {
                return Err(status);
            }
            WebhookRejection::CallFailed { why, .. } => why,
        };
        if !hook.ignore_failures {
            tracing::warn!(webhook = hook.name, %why, "failing closed");
            return Err(Status::internal(why));
        }
        tracing::warn!(webhook = hook.name, %why, "failing open");
        self.measures.failed_open(self.kind, &hook.name);
        let key = format!("failed-open.{place}");
        request.annotations.push((key, hook.name.clone()));
        if Instant::now() >= request.deadline {
            return Err(timed_out());
        }
        Ok(())
    }
}

/// The status for a request whose deadline has passed.
pub fn timed_out() -> Status {
    Status::new(
        Reason::Timeout,
        "Timeout: request did not complete within requested timeout",
    )
    .with_details(sampan_api::status::Details::default())
}

#[cfg(test)]
mod tests;
