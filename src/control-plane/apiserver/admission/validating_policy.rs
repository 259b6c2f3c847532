//! ValidatingAdmissionPolicy: validates create, update, delete and connect requests with CEL expressions.

use futures_util::future::BoxFuture;
use sampan_api::cel;
use sampan_api::meta::{get, items, text};
use sampan_api::policy::ExpectedType;
use sampan_api::{Reason, Status};
use serde_json::{Value, json};

use super::expression::{BUDGET, EvaluationError, Expression, RequestActivation, VariableValues};
use super::matching::is_exempt;
use super::policy::{
    BoundPolicies, Invocation, Policies, PolicyCommon, PolicyConfigError, PolicyMetrics,
    environment, error_type, with_cause,
};
use super::versioned::VersionedObjects;
use super::{PluginDependencies, forbidden};
use crate::registry::hooks::{Admission, AdmissionRequest, Operation};

/// The maximum length of a message produced by a `messageExpression`.
const MAX_MESSAGE_LEN: usize = 5 * 1024;
/// The maximum length of an audit annotation's value.
const MAX_ANNOTATION_LEN: usize = 10 * 1024;

struct Policy {
    head: PolicyCommon,
    validations: Vec<Validation>,
    annotations: Vec<(String, Expression)>,
}

impl AsRef<PolicyCommon> for Policy {
    fn as_ref(&self) -> &PolicyCommon {
        &self.head
    }
}

struct Validation {
    expression: Expression,
    message: String,
    message_expression: Option<Expression>,
    reason: Reason,
}

impl Policy {
    fn new(policy: &Value) -> Self {
        let head = PolicyCommon::new(policy);
        let spec = get(policy, "spec");
        let checking = head.variables.added_to(environment(spec, true));
        let telling = head.variables.added_to(environment(spec, false));
        let validations = items(spec, &["validations"]).iter();
        let validations = validations.map(|one| {
            let made = text(one, &["messageExpression"]);
            let made = (!made.trim().is_empty()).then_some(made);
            Validation {
                expression: Expression::new(
                    text(one, &["expression"]),
                    &checking,
                    ExpectedType::Bool,
                ),
                message: text(one, &["message"]).trim().to_owned(),
                message_expression: made
                    .map(|text| Expression::new(text, &telling, ExpectedType::Text)),
                reason: match text(one, &["reason"]) {
                    "Forbidden" => Reason::Forbidden,
                    "Unauthorized" => Reason::Unauthorized,
                    "RequestEntityTooLarge" => Reason::RequestEntityTooLarge,
                    _ => Reason::Invalid,
                },
            }
        });
        let annotations = items(spec, &["auditAnnotations"]).iter();
        let annotations = annotations.map(|one| {
            let value = text(one, &["valueExpression"]);
            let value = Expression::new(value, &checking, ExpectedType::TextOrNull);
            (text(one, &["key"]).to_owned(), value)
        });
        Self {
            validations: validations.collect(),
            annotations: annotations.collect(),
            head,
        }
    }
}

/// A failed validation.
struct Denial {
    /// The index of the validation.
    index: usize,
    reason: Reason,
    message: String,
    /// The expression failed to evaluate.
    is_fault: bool,
}

impl Denial {
    fn fault(index: usize, message: impl std::fmt::Display) -> Self {
        Self {
            index,
            reason: Reason::Invalid,
            message: message.to_string(),
            is_fault: true,
        }
    }
}

/// The result of evaluating a policy for a request.
#[derive(Default)]
struct Findings {
    denials: Vec<Denial>,
    annotations: Vec<(String, String)>,
    /// Errors that deny the request regardless of the binding's actions.
    faults: Vec<Denial>,
}

impl Policy {
    fn evaluate(&self, sight: &RequestActivation<'_>) -> Findings {
        let mut found = Findings::default();
        let own = VariableValues::new(&self.head.variables, sight);
        match self.head.conditions.hold(sight, Some(&own)) {
            Ok(true) => {}
            Ok(false) => return found,
            Err(why) => {
                found.denials.push(Denial::fault(0, why));
                return self.considered(found);
            }
        }
        match self.denials(sight, &own) {
            Ok(denials) => found.denials = denials,
            Err(fault) => {
                found.denials.push(Denial::fault(0, fault));
                return self.considered(found);
            }
        }
        let mut budget = BUDGET;
        for (key, expression) in &self.annotations {
            match expression.run(sight, Some(&own), &mut budget) {
                Ok(cel::Value::Text(value)) if !value.trim().is_empty() => {
                    let value = value.trim();
                    let end = value.floor_char_boundary(MAX_ANNOTATION_LEN);
                    let value = value[..end].to_owned();
                    found.annotations.push((key.clone(), value));
                }
                Ok(_) => {}
                Err(fault) if !self.head.ignore_failures => {
                    found.faults.push(Denial::fault(0, fault))
                }
                Err(_) => {}
            }
        }
        found
    }

    /// Drops the evaluation errors if the failure policy is `Ignore`.
    fn considered(&self, mut found: Findings) -> Findings {
        if self.head.ignore_failures {
            found.denials.clear();
        }
        found
    }

    fn denials(
        &self,
        sight: &RequestActivation<'_>,
        own: &VariableValues<'_>,
    ) -> Result<Vec<Denial>, EvaluationError> {
        let mut budget = BUDGET;
        let mut results = Vec::new();
        for validation in &self.validations {
            let result = validation.expression.run(sight, Some(own), &mut budget);
            if result == Err(EvaluationError::Budget) {
                return Err(EvaluationError::Budget);
            }
            results.push(result);
        }
        let mut denials = Vec::new();
        for (index, (validation, result)) in self.validations.iter().zip(results).enumerate() {
            match result {
                Ok(cel::Value::Bool(true)) => {}
                Ok(_) => match validation.failure_message(sight, own, &mut budget) {
                    Ok(message) => denials.push(Denial {
                        index,
                        reason: validation.reason,
                        message,
                        is_fault: false,
                    }),
                    Err(fault) => {
                        let why = format!("failed messageExpression: {fault}");
                        denials.extend(
                            (!self.head.ignore_failures).then(|| Denial::fault(index, why)),
                        );
                    }
                },
                Err(_) if self.head.ignore_failures => {}
                Err(fault) => denials.push(Denial::fault(index, fault)),
            }
        }
        Ok(denials)
    }
}

impl Validation {
    /// The message for a failed validation.
    fn failure_message(
        &self,
        sight: &RequestActivation<'_>,
        own: &VariableValues<'_>,
        budget: &mut u64,
    ) -> Result<String, EvaluationError> {
        let made = self
            .message_expression
            .as_ref()
            .map(|expression| expression.run(sight, Some(own), budget));
        match made {
            Some(Ok(cel::Value::Text(made))) => {
                let made = made.trim();
                if !made.is_empty() && made.len() <= MAX_MESSAGE_LEN && !made.contains('\n') {
                    return Ok(made.to_owned());
                }
            }
            Some(Err(EvaluationError::Budget)) => return Err(EvaluationError::Budget),
            _ => {}
        }
        Ok(if self.message.is_empty() {
            format!("failed expression: {}", self.expression.text().trim())
        } else {
            self.message.clone()
        })
    }
}

pub struct ValidatingAdmissionPolicy(Policies<Policy>);

impl ValidatingAdmissionPolicy {
    pub fn new(parts: &PluginDependencies<'_>) -> Self {
        let checks = PolicyMetrics::new("apiserver_validating_admission_policy_check_total");
        Self(Policies::new(parts, "validating", checks, Policy::new))
    }
}

impl Admission for ValidatingAdmissionPolicy {
    fn name(&self) -> &'static str {
        "ValidatingAdmissionPolicy"
    }

    fn handles(&self, _: Operation) -> bool {
        true
    }

    fn measure(&self, out: &mut String) {
        self.0.checks.measure(out);
    }

    fn validate_later<'r>(
        &'r self,
        request: &'r mut AdmissionRequest<'_>,
    ) -> Option<BoxFuture<'r, Result<(), Status>>> {
        let bound = self.0.bound().filter(|_| !is_exempt(request))?;
        Some(Box::pin(judge(bound, request)))
    }
}

async fn judge(
    bound: BoundPolicies<'_, Policy>,
    request: &mut AdmissionRequest<'_>,
) -> Result<(), Status> {
    let subject = bound.subject();
    let (invocations, unfit) = bound.invocations(request, &subject).await;
    let mut verdict = Verdict::default();
    for one in &unfit {
        verdict.cannot_ask(one);
    }
    for invocation in &invocations {
        let forms = VersionedObjects::of(bound.converter(), request, &invocation.version).await;
        let forms = match forms {
            Ok(forms) => forms,
            Err(status) => {
                verdict.cannot_ask(&PolicyConfigError::conversion(
                    &invocation.policy.head,
                    &status,
                ));
                continue;
            }
        };
        let sight = bound.activation(request, &subject, invocation, &forms);
        let found = invocation.policy.evaluate(&sight);
        count(bound.checks(), invocation, &found);
        verdict.take(invocation, found);
    }
    let Verdict {
        denied,
        warnings,
        annotations,
    } = verdict;
    request.warnings.extend(warnings);
    request.annotations.extend(annotations);
    // Report the first denial by policy name, whether it is a failed validation or an error.
    let first = denied.into_iter().min_by(|a, b| a.0.cmp(&b.0));
    match first {
        None => Ok(()),
        Some((_, reason, message)) => {
            let refused = forbidden(request, &message);
            let code = reason.code();
            let refused = Status {
                reason,
                code,
                ..refused
            };
            Err(with_cause(refused, &message))
        }
    }
}

fn count(checks: &PolicyMetrics, invocation: &Invocation<'_, Policy>, found: &Findings) {
    let (policy, binding) = (&invocation.policy.head.name, invocation.binding);
    for denial in &found.denials {
        let error = error_type(&denial.message, denial.is_fault);
        for action in &binding.actions {
            let action = match action.as_str() {
                "Deny" => "deny",
                "Warn" => "warn",
                _ => "audit",
            };
            checks.count(policy, &binding.name, error, action);
        }
    }
    for fault in &found.faults {
        let error = error_type(&fault.message, true);
        checks.count(policy, &binding.name, error, "deny");
    }
}

#[derive(Default)]
struct Verdict {
    /// Policy, reason, message.
    denied: Vec<(String, Reason, String)>,
    warnings: Vec<String>,
    annotations: Vec<(String, String)>,
}

impl Verdict {
    fn cannot_ask(&mut self, unfit: &PolicyConfigError<'_>) {
        if unfit.policy.ignore_failures {
            return;
        }
        let policy = &unfit.policy.name;
        let by = match unfit.binding {
            Some(binding) => format!(" with binding '{}'", binding.name),
            None => String::new(),
        };
        let message = format!(
            "ValidatingAdmissionPolicy '{policy}'{by} denied request: {}",
            unfit.why
        );
        self.denied.push((policy.clone(), Reason::Invalid, message));
    }

    fn take(&mut self, invocation: &Invocation<'_, Policy>, found: Findings) {
        let (policy, binding) = (&invocation.policy.head.name, invocation.binding);
        for denial in &found.denials {
            for action in &binding.actions {
                match action.as_str() {
                    "Deny" => self.deny(invocation, denial),
                    "Warn" => self.warnings.push(format!(
                        "Validation failed for ValidatingAdmissionPolicy '{policy}' with binding '{}': {}",
                        binding.name, denial.message
                    )),
                    _ => self.annotations.push((
                        "validation.policy.admission.k8s.io/validation_failure".to_owned(),
                        json!([{"message": denial.message, "policy": policy, "binding": binding.name,
                            "expressionIndex": denial.index, "validationActions": binding.actions}])
                        .to_string(),
                    )),
                }
            }
        }
        for fault in &found.faults {
            self.deny(invocation, fault);
        }
        let annotations = found.annotations.into_iter();
        self.annotations
            .extend(annotations.map(|(key, value)| (format!("{policy}/{key}"), value)));
    }

    fn deny(&mut self, invocation: &Invocation<'_, Policy>, denial: &Denial) {
        let (policy, binding) = (&invocation.policy.head.name, &invocation.binding.name);
        let message = format!(
            "ValidatingAdmissionPolicy '{policy}' with binding '{binding}' denied request: {}",
            denial.message
        );
        self.denied.push((policy.clone(), denial.reason, message));
    }
}
