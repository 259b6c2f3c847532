//! The authorization webhook, which receives a SubjectAccessReview and allows, denies or has no opinion.
//!
//! Requests normally await it. Synchronous callers (admission, impersonation) block their thread, and only a few may do
//! so at once: the runtime moves their other work to a bounded thread pool.

use std::time::Duration;

use futures_util::future::{BoxFuture, ready};
use sampan_api::cel::{Program, Scope, Type, Value as Found};
use sampan_api::selector::{FieldSelector, Operator, Selector};
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::ReviewClient;
use super::cache::{CAPACITY, Hash, ResponseCache, hash};
use crate::auth::authorizer::{Attributes, Authorizer, Decision, ResourceAttributes};
use crate::auth::metrics::{METRICS, WebhookOutcome};

/// The cost limit of one match condition.
const BUDGET: u64 = 1_000_000;
/// The maximum number of threads blocked on the webhook.
const MAX_BLOCKED_THREADS: usize = 16;

#[derive(Debug, Clone, PartialEq)]
pub struct AccessSettings {
    pub name: String,
    /// The version of `authorization.k8s.io`.
    pub version: String,
    pub authorized_ttl: Duration,
    pub unauthorized_ttl: Duration,
    pub timeout: Duration,
    /// Deny if the call fails, instead of deferring to the next authorizer.
    pub deny_on_failure: bool,
    /// Match conditions: the webhook is called only if all are true.
    pub conditions: Vec<String>,
}

pub struct AccessWebhook {
    client: ReviewClient,
    settings: AccessSettings,
    conditions: Vec<Program>,
    answers: ResponseCache<Decision>,
    runtime: Handle,
    waiting: Semaphore,
}

/// A review that is not in the cache.
struct PendingReview {
    hash: Hash,
    spec: Value,
}

/// Compiles a match condition. Its variable `request` is the review's `spec`.
pub fn compile(condition: &str) -> Result<Program, String> {
    let program = Program::compile(condition, &[("request", Type::Dyn)])
        .map_err(|why| format!("compilation failed: {why}"))?;
    match program.result() {
        Type::Bool => Ok(program),
        _ => Err("must evaluate to bool".to_owned()),
    }
}

impl AccessWebhook {
    /// Must be called within a multi-threaded runtime.
    pub fn new(asked: ReviewClient, settings: AccessSettings) -> Result<Self, String> {
        let conditions = settings.conditions.iter().map(|text| compile(text));
        Ok(Self {
            conditions: conditions.collect::<Result<_, _>>()?,
            client: asked,
            settings,
            answers: ResponseCache::new(CAPACITY),
            runtime: Handle::current(),
            waiting: Semaphore::new(MAX_BLOCKED_THREADS),
        })
    }

    fn failed(&self, why: &str) -> Decision {
        tracing::warn!(
            webhook = self.settings.name,
            why,
            "failed to call the authorization webhook"
        );
        match self.settings.deny_on_failure {
            true => Decision::Deny(why.to_owned()),
            false => Decision::NoOpinion(String::new()),
        }
    }

    /// Evaluates the match conditions.
    fn concerns(&self, spec: &Value) -> Result<bool, String> {
        if self.conditions.is_empty() {
            return Ok(true);
        }
        let scope = Scope::new("request", Found::of(spec));
        let mut fault = None;
        for condition in &self.conditions {
            match condition.run(&scope, &mut { BUDGET }) {
                Ok(Found::Bool(true)) => {}
                Ok(_) => return Ok(false),
                Err(failure) => fault = Some(failure.to_string()),
            }
        }
        fault.map_or(Ok(true), Err)
    }
}

fn spec(attributes: &Attributes<'_>) -> Value {
    let user = attributes.user;
    let mut spec = json!({"user": user.username});
    if !user.groups.is_empty() {
        spec["groups"] = json!(user.groups);
    }
    if !user.extra.is_empty() {
        spec["extra"] = json!(user.extra);
    }
    if !user.uid.is_empty() {
        spec["uid"] = json!(user.uid);
    }
    let (key, fields) = match &attributes.resource {
        Some(target) => (
            "resourceAttributes",
            vec![
                ("namespace", target.namespace),
                ("verb", attributes.verb),
                ("group", target.group),
                ("version", target.version),
                ("resource", target.resource),
                ("subresource", target.subresource),
                ("name", target.name),
            ],
        ),
        None => (
            "nonResourceAttributes",
            vec![("path", attributes.path), ("verb", attributes.verb)],
        ),
    };
    let fields = fields.into_iter().filter(|(_, value)| !value.is_empty());
    let fields = fields.map(|(name, value)| (name.to_owned(), json!(value)));
    spec[key] = Value::Object(fields.collect());
    for (name, requirements) in attributes.resource.iter().flat_map(selectors) {
        if !requirements.is_empty() {
            spec[key][name] = json!({"requirements": requirements});
        }
    }
    spec
}

/// Requirements that cannot be expressed are dropped, which only widens the access under review.
fn selectors(target: &ResourceAttributes<'_>) -> [(&'static str, Vec<Value>); 2] {
    let fields = FieldSelector::parse(target.field_selector).unwrap_or_default();
    let fields = fields.terms.iter().map(|term| {
        let operator = if term.equal { "In" } else { "NotIn" };
        json!({"key": term.field, "operator": operator, "values": [term.value]})
    });
    let labels = Selector::parse(target.label_selector).unwrap_or_default();
    let labels = labels.requirements.iter().filter_map(|one| {
        let operator = match one.operator {
            Operator::Equals | Operator::DoubleEquals | Operator::In => "In",
            Operator::NotEquals | Operator::NotIn => "NotIn",
            Operator::Exists => "Exists",
            Operator::DoesNotExist => "DoesNotExist",
            Operator::GreaterThan | Operator::LessThan => return None,
        };
        Some(json!({"key": one.key, "operator": operator, "values": one.values}))
    });
    [
        ("fieldSelector", fields.collect()),
        ("labelSelector", labels.collect()),
    ]
}

/// In v1beta1 the `groups` field is named `group`.
fn in_version(mut spec: Value, version: &str) -> Value {
    if version == "v1beta1"
        && let Some(fields) = spec.as_object_mut()
        && let Some(groups) = fields.remove("groups")
    {
        fields.insert("group".to_owned(), groups);
    }
    spec
}

fn read(status: &Value) -> Result<Decision, String> {
    let reason = status["reason"].as_str().unwrap_or_default().to_owned();
    match (status["allowed"] == true, status["denied"] == true) {
        (true, true) => {
            Err("webhook subject access review returned both allow and deny response".to_owned())
        }
        (true, false) => Ok(Decision::Allow(reason)),
        (false, true) => Ok(Decision::Deny(reason)),
        (false, false) => Ok(Decision::NoOpinion(reason)),
    }
}

impl AccessWebhook {
    /// Decides from the match conditions or the cache, or returns the review to send.
    fn known(&self, attributes: &Attributes<'_>) -> Result<Decision, PendingReview> {
        let spec = spec(attributes);
        match self.concerns(&spec) {
            Ok(true) => {}
            Ok(false) => return Ok(Decision::NoOpinion(String::new())),
            Err(why) => return Ok(self.failed(&why)),
        }
        let hash = hash(&[spec.to_string().as_bytes()]);
        self.answers.get(&hash).ok_or(PendingReview { hash, spec })
    }

    async fn find(&self, question: PendingReview) -> Decision {
        let version = &self.settings.version;
        let spec = in_version(question.spec, version);
        let review = json!({"kind": "SubjectAccessReview", "apiVersion": format!("authorization.k8s.io/{version}"),
            "metadata": {}, "spec": spec, "status": {"allowed": false}});
        let begun = Instant::now();
        let answer = self.client.review(&review, self.settings.timeout).await;
        let took = begun.elapsed();
        let answer = answer.and_then(|answer| read(&answer["status"]));
        let outcome = match answer {
            Ok(_) => WebhookOutcome::Success,
            Err(_) if took >= self.settings.timeout => WebhookOutcome::Timeout,
            Err(_) => WebhookOutcome::Failure,
        };
        METRICS.webhook(&self.settings.name, outcome, took);
        let decision = match answer {
            Ok(decision) => decision,
            Err(why) => {
                if !self.settings.deny_on_failure {
                    METRICS.webhook_failed_open(&self.settings.name, outcome);
                }
                return self.failed(&why);
            }
        };
        let time = match &decision {
            Decision::Allow(_) => self.settings.authorized_ttl,
            _ => self.settings.unauthorized_ttl,
        };
        self.answers.insert(question.hash, decision.clone(), time);
        decision
    }
}

impl Authorizer for AccessWebhook {
    fn authorize(&self, attributes: &Attributes<'_>) -> Decision {
        let question = match self.known(attributes) {
            Ok(decision) => return decision,
            Err(question) => question,
        };
        let Ok(_place) = self.waiting.try_acquire() else {
            // Deny regardless of the failure policy: any client can provoke this failure.
            return Decision::Deny(
                "too many pending requests to the authorization webhook".to_owned(),
            );
        };
        let asking = self.find(question);
        tokio::task::block_in_place(|| self.runtime.block_on(asking))
    }

    fn ask<'a>(&'a self, attributes: &'a Attributes<'a>) -> Option<BoxFuture<'a, Decision>> {
        Some(match self.known(attributes) {
            Ok(decision) => Box::pin(ready(decision)),
            Err(question) => Box::pin(self.find(question)),
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_api::UserInfo;

    use super::*;

    #[test]
    fn reviews_say_what_is_asked() {
        let user = UserInfo::authenticated("a", &[]);
        let mut attributes = Attributes {
            user: &user,
            verb: "get",
            path: "/x",
            resource: None,
        };
        let common = json!({"user": "a", "groups": ["system:authenticated"], "nonResourceAttributes": {"path": "/x", "verb": "get"}});
        assert_eq!(spec(&attributes), common);
        attributes.resource = Some(ResourceAttributes {
            resource: "pods",
            namespace: "n",
            field_selector: "spec.nodeName!=a",
            label_selector: "app=b,size>1",
            ..ResourceAttributes::default()
        });
        let found = spec(&attributes);
        let expected = json!({"namespace": "n", "verb": "get", "resource": "pods",
            "fieldSelector": {"requirements": [{"key": "spec.nodeName", "operator": "NotIn", "values": ["a"]}]},
            "labelSelector": {"requirements": [{"key": "app", "operator": "In", "values": ["b"]}]}});
        assert_eq!(found["resourceAttributes"], expected);
        let condition = compile(
            "has(request.resourceAttributes) && request.resourceAttributes.namespace == 'n'",
        )
        .unwrap();
        let scope = Scope::new("request", Found::of(&found));
        let held = condition.run(&scope, &mut { BUDGET }).unwrap();
        assert!(matches!(held, Found::Bool(true)));
        assert!(compile("request.user").is_err());
        assert_eq!(
            in_version(found, "v1beta1")["group"][0],
            "system:authenticated"
        );
        assert_eq!(
            read(&json!({"denied": true, "reason": "no"})),
            Ok(Decision::Deny("no".to_owned()))
        );
        assert!(read(&json!({"denied": true, "allowed": true})).is_err());
    }
}
