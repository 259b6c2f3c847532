//! Code shared by validating and mutating admission policies: bindings, parameters and exemptions.

use std::sync::Arc;

use sampan_api::meta::{self, get, items, text};
use sampan_api::policy::Environment;
use sampan_api::registry::ServedVersion;
use sampan_api::resource::api_version;
use sampan_api::selector::Selector;
use sampan_api::{ResourceDef, Status};
use serde_json::Value;

use super::PluginDependencies;
use super::expression::{MatchConditions, RequestActivation, Variables};
use super::matching::{DerivedCache, GROUP, MatchCriteria, NamespaceLookup, namespace_of};
use super::versioned::VersionedObjects;
use crate::conversion::Converter;
use crate::registry::hooks::AdmissionRequest;
use crate::registry::server::Core;
use crate::request::Authorizer;

mod checks;

pub use checks::{PolicyMetrics, error_type};

/// The fields common to both kinds of policy.
#[derive(Debug)]
pub struct PolicyCommon {
    pub name: String,
    pub matching: MatchCriteria,
    pub params: Option<ParamKind>,
    /// `failurePolicy: Ignore`: on an error, the policy is skipped.
    pub ignore_failures: bool,
    pub conditions: MatchConditions,
    pub variables: Variables,
}

impl PolicyCommon {
    pub fn new(policy: &Value) -> Self {
        let spec = get(policy, "spec");
        let kind = get(spec, "paramKind");
        let environment = environment(spec, true);
        Self {
            name: text(policy, &["metadata", "name"]).to_owned(),
            matching: MatchCriteria::of_resources(get(spec, "matchConstraints")),
            params: (!kind.is_null()).then(|| ParamKind::of(kind)),
            ignore_failures: text(spec, &["failurePolicy"]) == "Ignore",
            conditions: MatchConditions::new(spec, &environment),
            variables: Variables::new(spec, &environment),
        }
    }
}

/// The CEL environment of a policy's expressions, without its variables.
pub fn environment(spec: &Value, authorizer: bool) -> Environment {
    Environment::new(!get(spec, "paramKind").is_null(), authorizer)
}

/// The kind of a policy's parameters.
#[derive(Debug)]
pub struct ParamKind {
    api_version: String,
    kind: String,
}

impl ParamKind {
    fn of(kind: &Value) -> Self {
        Self {
            api_version: text(kind, &["apiVersion"]).to_owned(),
            kind: text(kind, &["kind"]).to_owned(),
        }
    }

    fn row(&self, core: &Core) -> Result<(Arc<ResourceDef>, ServedVersion), String> {
        let parts = self.api_version.rsplit_once('/');
        let (group, version) = parts.unwrap_or(("", &self.api_version));
        let rows = core.registry.snapshot();
        let row = rows.by_kind(group, version, &self.kind);
        row.and_then(|row| {
            let version = row.version(group, version)?.clone();
            Some((row, version))
        })
        .ok_or_else(|| {
            format!(
                "failed to find resource referenced by paramKind: '{group}/{version}, Kind={}'",
                self.kind
            )
        })
    }
}

/// A binding of a policy of either kind.
#[derive(Debug)]
pub struct Binding {
    pub name: String,
    pub policy: String,
    matching: MatchCriteria,
    params: Option<ParamRef>,
    /// `validationActions`
    pub actions: Vec<String>,
}

#[derive(Debug)]
struct ParamRef {
    name: String,
    namespace: String,
    selector: Option<Result<Selector, String>>,
    /// Whether missing parameters are an error (`parameterNotFoundAction: Deny`).
    needed: bool,
}

impl Binding {
    pub fn new(binding: &Value) -> Self {
        let spec = get(binding, "spec");
        let params = get(spec, "paramRef");
        let actions = items(spec, &["validationActions"]).iter();
        Self {
            name: text(binding, &["metadata", "name"]).to_owned(),
            policy: text(spec, &["policyName"]).to_owned(),
            matching: MatchCriteria::of_resources(get(spec, "matchResources")),
            params: (!params.is_null()).then(|| ParamRef::of(params)),
            actions: actions
                .filter_map(Value::as_str)
                .map(str::to_owned)
                .collect(),
        }
    }
}

impl ParamRef {
    fn of(params: &Value) -> Self {
        let selector = get(params, "selector");
        let parsed = || Selector::from_object(selector).map_err(|why| why.to_string());
        Self {
            name: text(params, &["name"]).to_owned(),
            namespace: text(params, &["namespace"]).to_owned(),
            selector: (!selector.is_null()).then(parsed),
            needed: text(params, &["parameterNotFoundAction"]) == "Deny",
        }
    }

    /// The parameters that the binding names.
    async fn find(
        &self,
        core: &Core,
        converter: &Converter,
        kind: &ParamKind,
        namespace: &str,
    ) -> Result<Vec<Value>, String> {
        let (row, version) = kind.row(core)?;
        let place = match (row.is_namespaced(), self.namespace.as_str()) {
            (true, "") if namespace.is_empty() => {
                return Err("cannot use namespaced paramRef in policy binding that matches cluster-scoped resources".to_owned());
            }
            (true, "") => Some(namespace),
            (true, own) => Some(own),
            (false, "") => None,
            (false, _) => {
                return Err(
                    "paramRef.namespace must not be provided for a cluster-scoped `paramKind`"
                        .to_owned(),
                );
            }
        };
        let (group, plural) = (row.group(), &*row.plural);
        let found = match &self.selector {
            None => super::cached(core, group, plural, place, &self.name)
                .into_iter()
                .collect(),
            Some(selector) => {
                let selector = selector.as_ref().map_err(String::clone)?;
                let mut all = super::under(core, group, plural, place, |_| true);
                all.retain(|one| {
                    selector.matches(&meta::at(one, &["metadata", "labels"]).as_object())
                });
                all
            }
        };
        if found.is_empty() && self.needed {
            return Err(
                "no params found for policy binding with `Deny` parameterNotFoundAction".to_owned(),
            );
        }
        let mut found = converter
            .convert(&row, &version, found)
            .await
            .map_err(|status| status.message)?;
        for one in &mut found {
            meta::set(one, &["kind"], &*kind.kind);
            let spoken = api_version(&version.group, &version.version);
            meta::set(one, &["apiVersion"], spoken);
        }
        Ok(found)
    }
}

/// One evaluation of a policy for a request, with one binding and one parameter object.
pub struct Invocation<'a, P> {
    pub policy: &'a P,
    pub binding: &'a Binding,
    pub version: ServedVersion,
    /// Null if the policy has none.
    pub params: Value,
}

/// A policy or binding that cannot be evaluated.
pub struct PolicyConfigError<'a> {
    pub policy: &'a PolicyCommon,
    pub binding: Option<&'a Binding>,
    pub why: String,
}

impl<'a> PolicyConfigError<'a> {
    fn policy(policy: &'a PolicyCommon, why: &str) -> Self {
        Self {
            policy,
            binding: None,
            why: format!("failed to configure policy: {why}"),
        }
    }

    /// The objects could not be converted to the policy's version.
    pub fn conversion(policy: &'a PolicyCommon, why: &Status) -> Self {
        Self::policy(policy, &format!("failed to convert object version: {why}"))
    }

    fn binding(policy: &'a PolicyCommon, binding: &'a Binding, why: &str) -> Self {
        Self {
            policy,
            binding: Some(binding),
            why: format!("failed to configure binding: {why}"),
        }
    }
}

/// Policies of one kind with their bindings.
pub struct Policies<P> {
    pub checks: PolicyMetrics,
    pub converter: Arc<Converter>,
    core: Arc<Core>,
    authorizer: Arc<dyn Authorizer>,
    policies: Arc<DerivedCache<P>>,
    bindings: Arc<DerivedCache<Binding>>,
}

impl<P: AsRef<PolicyCommon> + Send + Sync + 'static> Policies<P> {
    pub fn new(
        parts: &PluginDependencies<'_>,
        kind: &'static str,
        checks: PolicyMetrics,
        make: fn(&Value) -> P,
    ) -> Self {
        let core = parts.core;
        let policies = format!("{kind}admissionpolicies");
        let bindings = format!("{kind}admissionpolicybindings");
        Self {
            checks,
            converter: parts.converter.clone(),
            core: core.clone(),
            authorizer: parts.authorizer.clone(),
            policies: DerivedCache::new(core, GROUP, &policies, make),
            bindings: DerivedCache::new(core, GROUP, &bindings, Binding::new),
        }
    }

    /// A snapshot of the policies and bindings; `None` if there are no bindings.
    pub fn bound(&self) -> Option<BoundPolicies<'_, P>> {
        let bindings = self.bindings.snapshot();
        if bindings.is_empty() {
            return None;
        }
        Some(BoundPolicies {
            owner: self,
            policies: self.policies.snapshot(),
            bindings,
        })
    }
}

type ObjectsByName<T> = Arc<std::collections::BTreeMap<String, Arc<T>>>;

/// A snapshot of the policies and their bindings.
pub struct BoundPolicies<'a, P> {
    owner: &'a Policies<P>,
    policies: ObjectsByName<P>,
    bindings: ObjectsByName<Binding>,
}

impl<P: AsRef<PolicyCommon> + Send + Sync + 'static> BoundPolicies<'_, P> {
    pub fn checks(&self) -> &PolicyMetrics {
        &self.owner.checks
    }

    pub fn converter(&self) -> &Converter {
        &self.owner.converter
    }

    pub fn subject(&self) -> NamespaceLookup<'_> {
        NamespaceLookup::new(&self.owner.core)
    }

    /// The invocations for the request, ordered by name, and the policies that cannot be evaluated.
    pub async fn invocations(
        &self,
        request: &AdmissionRequest<'_>,
        subject: &NamespaceLookup<'_>,
    ) -> (Vec<Invocation<'_, P>>, Vec<PolicyConfigError<'_>>) {
        let (mut found, mut unfit) = (Vec::new(), Vec::new());
        for policy in self.policies.values() {
            let head: &PolicyCommon = P::as_ref(policy);
            let version = match head.matching.matches(request, subject) {
                Ok(None) => continue,
                Ok(Some(version)) => Ok(version),
                Err(status) => Err(status.message),
            };
            let bindings: Vec<&Binding> = self
                .bindings
                .values()
                .map(|binding| &**binding)
                .filter(|binding| binding.policy == head.name)
                .collect();
            if bindings.is_empty() {
                continue;
            }
            let version = version.and_then(|version| {
                let known = head.params.as_ref().map(|kind| kind.row(&self.owner.core));
                known.transpose().map(|_| version)
            });
            match version {
                Ok(version) => {
                    for binding in bindings {
                        match self.params(head, binding, request, subject).await {
                            Ok(all) => found.extend(all.into_iter().map(|params| Invocation {
                                policy: &**policy,
                                binding,
                                version: version.clone(),
                                params,
                            })),
                            Err(why) => unfit.push(PolicyConfigError::binding(head, binding, &why)),
                        }
                    }
                }
                Err(why) => unfit.push(PolicyConfigError::policy(head, &why)),
            }
        }
        (found, unfit)
    }

    /// The parameter objects with which to evaluate the policy; empty if the binding does not match the request.
    async fn params(
        &self,
        head: &PolicyCommon,
        binding: &Binding,
        request: &AdmissionRequest<'_>,
        subject: &NamespaceLookup<'_>,
    ) -> Result<Vec<Value>, String> {
        let matched = binding.matching.matches(request, subject);
        if matched.map_err(|status| status.message)?.is_none() {
            return Ok(Vec::new());
        }
        match (&head.params, &binding.params) {
            (Some(kind), Some(params)) => {
                let (core, converter) = (&self.owner.core, &self.owner.converter);
                let namespace = namespace_of(request);
                params.find(core, converter, kind, namespace).await
            }
            _ => Ok(vec![Value::Null]),
        }
    }

    pub fn activation<'s>(
        &'s self,
        request: &'s AdmissionRequest<'s>,
        subject: &'s NamespaceLookup<'s>,
        invocation: &'s Invocation<'_, P>,
        forms: &'s VersionedObjects,
    ) -> RequestActivation<'s> {
        RequestActivation::new(
            request,
            subject,
            &self.owner.authorizer,
            &invocation.version,
            forms,
            &invocation.params,
        )
    }
}

/// Adds a policy's denial message to the status as a cause.
pub fn with_cause(mut status: Status, message: &str) -> Status {
    if let Some(details) = &mut status.details {
        details.causes.push(sampan_api::status::Cause {
            message: message.to_owned(),
            ..Default::default()
        });
    }
    status
}
