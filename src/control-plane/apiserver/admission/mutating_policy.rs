//! MutatingAdmissionPolicy: mutates objects with CEL expressions.

use futures_util::future::BoxFuture;
use sampan_api::meta::{get, items, text};
use sampan_api::policy::ExpectedType;
use sampan_api::registry::ServedVersion;
use sampan_api::{Reason, Status, meta};
use serde_json::Value;

use super::expression::{Expression, VariableValues};
use super::matching::is_exempt;
use super::policy::{
    Binding, BoundPolicies, Invocation, Policies, PolicyCommon, PolicyConfigError, PolicyMetrics,
    environment, error_type, with_cause,
};
use super::versioned::{self, VersionedObjects, convert_back, has_own_kind};
use super::{PluginDependencies, forbidden};
use crate::conversion::Converter;
use crate::registry::hooks::{Admission, AdmissionRequest, Operation};

mod change;

const NAME: &str = "MutatingAdmissionPolicy";

struct Policy {
    head: PolicyCommon,
    mutations: Vec<Mutation>,
    /// Whether the policy is reinvoked if later plugins change the object.
    again: bool,
}

impl AsRef<PolicyCommon> for Policy {
    fn as_ref(&self) -> &PolicyCommon {
        &self.head
    }
}

enum Mutation {
    Apply(Expression),
    Patch(Expression),
}

impl Policy {
    fn new(policy: &Value) -> Self {
        let head = PolicyCommon::new(policy);
        let spec = get(policy, "spec");
        let environment = environment(spec, true).with_patches();
        let environment = head.variables.added_to(environment);
        let mutations = items(spec, &["mutations"]).iter();
        let mutations = mutations.map(|one| match text(one, &["patchType"]) {
            "JSONPatch" => {
                let text = text(one, &["jsonPatch", "expression"]);
                Mutation::Patch(Expression::new(text, &environment, ExpectedType::Patches))
            }
            _ => {
                let text = text(one, &["applyConfiguration", "expression"]);
                Mutation::Apply(Expression::new(text, &environment, ExpectedType::Object))
            }
        });
        Self {
            mutations: mutations.collect(),
            again: text(spec, &["reinvocationPolicy"]) == "IfNeeded",
            head,
        }
    }
}

pub struct MutatingAdmissionPolicy(Policies<Policy>);

impl MutatingAdmissionPolicy {
    pub fn new(parts: &PluginDependencies<'_>) -> Self {
        let checks = PolicyMetrics::new("apiserver_mutating_admission_policy_check_total");
        Self(Policies::new(parts, "mutating", checks, Policy::new))
    }
}

impl Admission for MutatingAdmissionPolicy {
    fn name(&self) -> &'static str {
        NAME
    }

    fn handles(&self, operation: Operation) -> bool {
        operation != Operation::Delete
    }

    fn measure(&self, out: &mut String) {
        self.0.checks.measure(out);
    }

    fn mutate_later<'r>(
        &'r self,
        request: &'r mut AdmissionRequest<'_>,
    ) -> Option<BoxFuture<'r, Result<(), Status>>> {
        let bound = self.0.bound().filter(|_| !is_exempt(request))?;
        Some(Box::pin(change(bound, request)))
    }
}

/// A failed policy evaluation.
struct PolicyFailure {
    policy: String,
    binding: Option<String>,
    why: String,
    reason: Reason,
}

impl PolicyFailure {
    fn new(
        head: &PolicyCommon,
        binding: Option<&Binding>,
        why: String,
        reason: Reason,
    ) -> Option<Self> {
        (!head.ignore_failures).then(|| Self {
            policy: head.name.clone(),
            binding: binding.map(|binding| binding.name.clone()),
            why,
            reason,
        })
    }

    fn message(&self) -> String {
        match &self.binding {
            Some(binding) => format!(
                "policy '{}' with binding '{binding}' denied request: {}",
                self.policy, self.why
            ),
            None => format!("policy {:?} denied request: {}", self.policy, self.why),
        }
    }
}

async fn change(
    bound: BoundPolicies<'_, Policy>,
    request: &mut AdmissionRequest<'_>,
) -> Result<(), Status> {
    let subject = bound.subject();
    let (invocations, unfit) = bound.invocations(request, &subject).await;
    let mut failed: Vec<PolicyFailure> = unfit
        .iter()
        .filter_map(|one| {
            PolicyFailure::new(one.policy, one.binding, one.why.clone(), Reason::Forbidden)
        })
        .collect();
    if invocations.is_empty() {
        return refuse(request, &failed);
    }
    if request.repeat.is_second_pass {
        let object = request.object.clone();
        request.repeat.of(NAME).begin(&object);
    }
    for invocation in &invocations {
        failed.extend(invoke(&bound, &subject, invocation, request).await?);
    }
    let object = request.object.clone();
    request.repeat.of(NAME).end(&object);
    refuse(request, &failed)
}

fn refuse(request: &AdmissionRequest<'_>, failed: &[PolicyFailure]) -> Result<(), Status> {
    let Some(first) = failed.first() else {
        return Ok(());
    };
    let mut refused = forbidden(request, "");
    refused.message = first.message();
    // The status code stays 403, whatever the reason.
    refused.reason = first.reason;
    let refused = failed
        .iter()
        .fold(refused, |refused, one| with_cause(refused, &one.message()));
    Err(refused)
}

/// Applies one policy with one binding and one parameter object.
async fn invoke(
    bound: &BoundPolicies<'_, Policy>,
    subject: &super::matching::NamespaceLookup<'_>,
    invocation: &Invocation<'_, Policy>,
    request: &mut AdmissionRequest<'_>,
) -> Result<Vec<PolicyFailure>, Status> {
    let head = &invocation.policy.head;
    let fails =
        |why: String| PolicyFailure::new(head, Some(invocation.binding), why, Reason::Invalid);
    let version = &invocation.version;
    let mut forms = match VersionedObjects::of(bound.converter(), request, version).await {
        Ok(forms) => forms,
        Err(status) => {
            let unfit = PolicyConfigError::conversion(head, &status);
            let failed = PolicyFailure::new(head, None, unfit.why, Reason::Forbidden);
            return Ok(failed.into_iter().collect());
        }
    };
    let holds = {
        let sight = bound.activation(request, subject, invocation, &forms);
        let own = VariableValues::new(&head.variables, &sight);
        head.conditions.hold(&sight, Some(&own))
    };
    match holds {
        Ok(true) => {}
        Err(why) if !head.ignore_failures => return Ok(fails(why).into_iter().collect()),
        _ => return Ok(Vec::new()),
    }
    let key = key(invocation);
    if request.repeat.is_second_pass && !request.repeat.of(NAME).is_due(&key) {
        return Ok(Vec::new());
    }
    let mut failed = Vec::new();
    let before = request.object.clone();
    for mutation in &invocation.policy.mutations {
        if request.object.is_null() {
            break;
        }
        let made = {
            let sight = bound.activation(request, subject, invocation, &forms);
            let own = VariableValues::new(&head.variables, &sight);
            let shown = forms.object(request);
            change::make(mutation, request, version, shown, &sight, &own)
        };
        let fault = made.as_ref().err().map_or("", String::as_str);
        let error = error_type(fault, made.is_err());
        let binding = &invocation.binding.name;
        bound.checks().count(&head.name, binding, error, "");
        match made {
            Ok(None) => {}
            Ok(Some(object)) => {
                request.object = stored(bound.converter(), request, version, object).await?;
                forms = VersionedObjects::of(bound.converter(), request, version).await?;
            }
            Err(why) => failed.extend(fails(why)),
        }
    }
    let changed = request.object != before;
    request.repeat.needed |= changed;
    let seen = request.repeat.of(NAME);
    if changed {
        seen.changed();
    }
    if invocation.policy.again {
        seen.invoked(key);
    }
    Ok(failed)
}

fn key(invocation: &Invocation<'_, Policy>) -> String {
    let part = |name: &str| text(&invocation.params, &["metadata", name]).to_owned();
    [
        invocation.policy.head.name.clone(),
        invocation.binding.name.clone(),
        part("namespace"),
        part("name"),
    ]
    .join("/")
}

/// Converts a policy's result back to the request's representation.
async fn stored(
    converter: &Converter,
    request: &AdmissionRequest<'_>,
    version: &ServedVersion,
    object: Value,
) -> Result<Value, Status> {
    if has_own_kind(request) {
        return Ok(object);
    }
    let taken = convert_back(converter, request, version, object).await;
    let (mut object, unknown) = taken.map_err(|unfit| match unfit {
        versioned::ConvertBackError::Decode(error) => Status::internal(error),
        versioned::ConvertBackError::Convert(status) => Status::internal(status),
    })?;
    if !unknown.is_empty() && !request.def.is_custom() {
        let all: Vec<String> = unknown
            .iter()
            .map(|path| format!("unknown field {path:?}"))
            .collect();
        return Err(Status::internal(format!(
            "strict decoding error: {}",
            all.join(", ")
        )));
    }
    // Policies must not change `managedFields`.
    let managed = meta::at(&request.object, &["metadata", "managedFields"]);
    if managed.is_null() {
        meta::remove(&mut object, &["metadata", "managedFields"]);
    } else {
        meta::set(&mut object, &["metadata", "managedFields"], managed.clone());
    }
    Ok(object)
}
