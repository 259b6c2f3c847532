//! Admission webhook metrics (calls, latency and outcome), under upstream's names.

use std::time::Duration;

use sampan_util::metrics::series::{Counter, Histogram};

use super::{Hook, Kind, WebhookRejection};

const CALL_BUCKETS: &[f64] = &[0.005, 0.025, 0.1, 0.5, 1.0, 2.5, 10.0, 25.0];
const CONDITION_BUCKETS: &[f64] = &[0.001, 0.005, 0.01, 0.025, 0.1, 0.2, 0.25];

/// Higher status codes are counted as this one.
const MAX_CODE: u16 = 600;

/// The metrics of both mutating and validating webhooks.
pub struct WebhookMetrics {
    took: Histogram,
    requests: Counter,
    rejections: Counter,
    open: Counter,
    looked: Histogram,
    exclusions: Counter,
    faults: Counter,
}

impl Default for WebhookMetrics {
    fn default() -> Self {
        Self {
            took: Histogram::new(
                "apiserver_admission_webhook_admission_duration_seconds",
                "[STABLE] Admission webhook latency in seconds, by name, operation and type.",
                CALL_BUCKETS,
            ),
            requests: Counter::new(
                "apiserver_admission_webhook_request_total",
                "[ALPHA] Admission webhook requests, by name and response code.",
            ),
            rejections: Counter::new(
                "apiserver_admission_webhook_rejection_count",
                "[ALPHA] Admission webhook rejections, by name and error type.",
            ),
            open: Counter::new(
                "apiserver_admission_webhook_fail_open_count",
                "[ALPHA] Admission webhook calls that failed open.",
            ),
            looked: Histogram::new(
                "apiserver_admission_match_condition_evaluation_seconds",
                "[ALPHA] Match condition evaluation latency in seconds.",
                CONDITION_BUCKETS,
            ),
            exclusions: Counter::new(
                "apiserver_admission_match_condition_exclusions_total",
                "[ALPHA] Requests excluded by match conditions.",
            ),
            faults: Counter::new(
                "apiserver_admission_match_condition_evaluation_errors_total",
                "[ALPHA] Match conditions that could not be evaluated.",
            ),
        }
    }
}

impl WebhookMetrics {
    /// Records a call to a webhook, or a failure to make one.
    pub(super) fn record_call(
        &self,
        kind: Kind,
        hook: &Hook,
        operation: &str,
        took: Duration,
        refusal: Option<&WebhookRejection>,
    ) {
        let (step, webhook) = (kind.step(), hook.name.as_str());
        let (code, error) = match refusal {
            None => (200, ""),
            Some(WebhookRejection::CallFailed { code, .. }) if hook.ignore_failures => (*code, ""),
            Some(WebhookRejection::CallFailed { code, .. }) => (*code, "calling_webhook_error"),
            Some(WebhookRejection::Denied(status)) => (status.code, "no_error"),
            Some(WebhookRejection::Fault(_)) => (0, "apiserver_internal_error"),
        };
        let code = code.min(MAX_CODE).to_string();
        let rejected = if error.is_empty() { "false" } else { "true" };
        let labels = [
            ("name", webhook),
            ("operation", operation),
            ("rejected", rejected),
            ("type", step),
        ];
        self.took.observe(&labels, took);
        let [name, operation, rejected, step] = labels;
        self.requests
            .count(&[("code", &code), name, operation, rejected, step]);
        if !error.is_empty() {
            let (error, code) = (("error_type", error), ("rejection_code", code.as_str()));
            self.rejections.count(&[error, name, operation, code, step]);
        }
    }

    pub(super) fn failed_open(&self, kind: Kind, webhook: &str) {
        let labels = [("name", webhook), ("type", kind.step())];
        self.open.count(&labels);
    }

    /// Records an evaluation of match conditions.
    pub(super) fn record_conditions(
        &self,
        kind: Kind,
        webhook: &str,
        operation: &str,
        took: Duration,
        held: &Result<bool, String>,
    ) {
        let step = match kind {
            Kind::Mutating => "admit",
            Kind::Validating => "validate",
        };
        let labels = [
            ("kind", "webhook"),
            ("name", webhook),
            ("operation", operation),
            ("type", step),
        ];
        self.looked.observe(&labels, took);
        match held {
            Ok(true) => {}
            Ok(false) => self.exclusions.count(&labels),
            Err(_) => self.faults.count(&labels),
        }
    }

    pub fn measure(&self, out: &mut String) {
        self.took.render(out);
        self.looked.render(out);
        for counter in [
            &self.requests,
            &self.rejections,
            &self.open,
            &self.exclusions,
            &self.faults,
        ] {
            counter.render(out);
        }
    }
}
