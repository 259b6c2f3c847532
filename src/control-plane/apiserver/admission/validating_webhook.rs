//! ValidatingAdmissionWebhook: calls the validating webhooks concurrently, after all mutations.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use sampan_api::Status;
use tokio::time::Instant;

use super::PluginDependencies;
use super::webhook::{
    AdmissionReviewRequest, AdmissionReviewResponse, Hook, Hooks, Kind, WebhookMetrics,
    WebhookRejection,
};
use crate::registry::hooks::{Admission, AdmissionRequest, Operation};
use crate::request::wait_time;

/// The prefix of these webhooks' audit annotations.
const AUDIT: &str = "validating.webhook.admission.k8s.io/";

pub struct ValidatingAdmissionWebhook {
    hooks: Hooks,
    measures: Arc<WebhookMetrics>,
}

impl ValidatingAdmissionWebhook {
    pub fn new(parts: &PluginDependencies<'_>, measures: &Arc<WebhookMetrics>) -> Self {
        Self {
            hooks: Hooks::new(parts, Kind::Validating, measures),
            measures: measures.clone(),
        }
    }
}

impl Admission for ValidatingAdmissionWebhook {
    fn name(&self) -> &'static str {
        "ValidatingAdmissionWebhook"
    }

    fn handles(&self, _: Operation) -> bool {
        true
    }

    /// Writes the metrics of both mutating and validating webhooks.
    fn measure(&self, out: &mut String) {
        self.measures.measure(out);
    }

    fn validate_later<'r>(
        &'r self,
        request: &'r mut AdmissionRequest<'_>,
    ) -> Option<BoxFuture<'r, Result<(), Status>>> {
        let all = self.hooks.of_request(request)?;
        Some(Box::pin(async move {
            let hooks: Vec<&Hook> = all.values().flat_map(|hooks| hooks.iter()).collect();
            judge(&self.hooks, &hooks, request).await
        }))
    }
}

async fn judge(
    hooks: &Hooks,
    all: &[&Hook],
    request: &mut AdmissionRequest<'_>,
) -> Result<(), Status> {
    let mut questions = Vec::new();
    {
        let subject = hooks.subject();
        for hook in all {
            if let Some((version, forms)) = hooks.match_request(hook, request, &subject).await? {
                questions.push((*hook, hook.review_request(request, &version, &forms)));
            }
        }
    }
    let deadline = request.deadline;
    let answers = questions
        .into_iter()
        .map(|(hook, question)| ask(hooks, hook, question, deadline));
    let mut verdict = Ok(());
    let begun = Instant::now();
    let answers = join_all(answers).await;
    wait_time::add(begun.elapsed());
    for (index, (hook, took, answer)) in answers.into_iter().enumerate() {
        let decided = answer.and_then(|mut answer| hooks.take(hook, request, &mut answer));
        hooks.count(hook, request, took, decided.as_ref().err());
        if let Err(refusal) = decided {
            let place = format!("{AUDIT}round_0_index_{index}");
            let refused = hooks.refuse(hook, request, refusal, &place);
            // The first rejection is returned; the others are only counted and audited.
            verdict = verdict.and(refused);
        }
    }
    verdict
}

async fn ask<'h>(
    hooks: &Hooks,
    hook: &'h Hook,
    question: Result<AdmissionReviewRequest, WebhookRejection>,
    deadline: Instant,
) -> (
    &'h Hook,
    Duration,
    Result<AdmissionReviewResponse, WebhookRejection>,
) {
    let started = Instant::now();
    let answer = match question {
        Ok(question) => hooks.call(hook, question, deadline).await,
        Err(refusal) => Err(refusal),
    };
    (hook, started.elapsed(), answer)
}
