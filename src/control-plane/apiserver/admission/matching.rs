//! Matches requests against the rules and the namespace and object selectors of a policy or webhook. Pure, except for
//! the namespace, which is looked up at most once per request.

use std::sync::OnceLock;

use sampan_api::registry::ServedVersion;
use sampan_api::selector::Selector;
use sampan_api::{Status, meta};
use serde_json::{Map, Value};

use crate::registry::hooks::{AdmissionRequest, Operation};
use crate::registry::server::Core;

mod derived;
mod rule;

pub use derived::DerivedCache;
pub use rule::Rule;

/// The group of the admission configuration kinds, which are exempt from policies and webhooks.
pub const GROUP: &str = "admissionregistration.k8s.io";

const CONFIGURATIONS: &[&str] = &[
    "ValidatingWebhookConfiguration",
    "MutatingWebhookConfiguration",
    "ValidatingAdmissionPolicy",
    "ValidatingAdmissionPolicyBinding",
    "MutatingAdmissionPolicy",
    "MutatingAdmissionPolicyBinding",
];

/// Authentication and authorization must not depend on policies or webhooks.
const REVIEWS: &[&str] = &["authentication.k8s.io", "authorization.k8s.io"];

/// Whether the request is for an admission configuration or a review, which no policy or webhook sees.
pub fn is_exempt(request: &AdmissionRequest<'_>) -> bool {
    (request.version.group == GROUP && CONFIGURATIONS.contains(&&*request.def.kind))
        || (REVIEWS.contains(&request.def.group()) && !request.def.is_stored())
}

type NamespaceGetter<'a> = Box<dyn Fn(&str) -> Option<Value> + Send + Sync + 'a>;

/// Looks up the request's namespace object on first use.
pub struct NamespaceLookup<'a> {
    find: NamespaceGetter<'a>,
    namespace: OnceLock<Option<Value>>,
}

impl<'a> NamespaceLookup<'a> {
    pub fn new(core: &'a Core) -> Self {
        Self::with(|name| super::cached(core, "", "namespaces", None, name))
    }

    pub(super) fn with(find: impl Fn(&str) -> Option<Value> + Send + Sync + 'a) -> Self {
        Self {
            find: Box::new(find),
            namespace: OnceLock::new(),
        }
    }

    /// The stored Namespace of the request.
    pub fn namespace_object(&self, request: &AdmissionRequest<'_>) -> Option<&Value> {
        let find = || (self.find)(namespace_of(request));
        self.namespace.get_or_init(find).as_ref()
    }
}

/// Whether the request is for a Namespace object.
pub fn is_namespace(request: &AdmissionRequest<'_>) -> bool {
    request.def.group().is_empty() && request.def.plural == "namespaces"
}

/// The request's namespace; for a Namespace object, its name.
pub fn namespace_of<'r>(request: &'r AdmissionRequest<'_>) -> &'r str {
    if is_namespace(request) {
        name_of(request)
    } else {
        request.namespace
    }
}

/// The name in the request, or else the new object's name.
pub fn name_of<'r>(request: &'r AdmissionRequest<'_>) -> &'r str {
    if request.name.is_empty() && request.subresource.is_empty() {
        meta::text(&request.object, &["metadata", "name"])
    } else {
        request.name
    }
}

/// The match criteria from `matchConstraints`, `matchResources` or a webhook.
#[derive(Debug, Default)]
pub struct MatchCriteria {
    rules: Vec<Rule>,
    excluded: Vec<Rule>,
    /// There are no rules, which for a binding matches everything.
    all: bool,
    exact: bool,
    namespaces: Option<Selector>,
    objects: Option<Selector>,
    /// The error of an invalid selector, which validation should have rejected.
    fault: Option<String>,
}

impl MatchCriteria {
    /// `matchConstraints` of a policy or `matchResources` of a binding; null matches everything.
    pub fn of_resources(matching: &Value) -> Self {
        Self {
            all: meta::items(matching, &["resourceRules"]).is_empty(),
            excluded: Rule::all(matching, "excludeResourceRules"),
            ..Self::of(matching, "resourceRules")
        }
    }

    /// The criteria of one webhook.
    pub fn of_webhook(webhook: &Value) -> Self {
        Self::of(webhook, "rules")
    }

    fn of(holder: &Value, rules: &str) -> Self {
        let mut fault = None;
        let mut selector = |key: &str| {
            let found = meta::get(holder, key);
            match Selector::from_object(found) {
                _ if found.is_null() => None,
                Ok(selector) => (!selector.is_everything()).then_some(selector),
                Err(why) => {
                    fault = Some(why.to_string());
                    None
                }
            }
        };
        let (namespaces, objects) = (selector("namespaceSelector"), selector("objectSelector"));
        Self {
            rules: Rule::all(holder, rules),
            // An unset `matchPolicy` means `Exact` here, although the API defaults it to `Equivalent`.
            exact: meta::text(holder, &["matchPolicy"]) != "Equivalent",
            namespaces,
            objects,
            fault,
            ..Self::default()
        }
    }

    /// The resource version in which the request matches, or `None` if it does not match.
    pub fn matches<'r>(
        &self,
        request: &'r AdmissionRequest<'_>,
        subject: &NamespaceLookup<'_>,
    ) -> Result<Option<&'r ServedVersion>, Status> {
        // A missing namespace is an error only if everything else matches.
        let namespace = self.matches_namespace(request, subject);
        if matches!(namespace, Ok(false)) || !self.matches_object(request) {
            return Ok(None);
        }
        if self.by_rules(&self.excluded, request).is_some() {
            return Ok(None);
        }
        let found = if self.all {
            Some(request.version)
        } else {
            self.by_rules(&self.rules, request)
        };
        if found.is_some() {
            namespace?;
        }
        match (&self.fault, found) {
            (Some(why), Some(_)) => Err(Status::internal(why)),
            _ => Ok(found),
        }
    }

    fn by_rules<'r>(
        &self,
        rules: &[Rule],
        request: &'r AdmissionRequest<'_>,
    ) -> Option<&'r ServedVersion> {
        let meant =
            |version: &ServedVersion| rules.iter().any(|rule| rule.matches(request, version));
        if meant(request.version) {
            return Some(request.version);
        }
        if self.exact {
            return None;
        }
        // Rule order takes precedence over version order: the first rule that matches any version decides.
        let others = || {
            let (versions, custom) = (request.def.versions.iter(), request.def.is_custom());
            versions.filter(move |one| (one.served || custom) && *one != request.version)
        };
        rules
            .iter()
            .find_map(|rule| others().find(|version| rule.matches(request, version)))
    }

    fn matches_namespace(
        &self,
        request: &AdmissionRequest<'_>,
        subject: &NamespaceLookup<'_>,
    ) -> Result<bool, Status> {
        let Some(selector) = &self.namespaces else {
            return Ok(true);
        };
        let namespace = namespace_of(request);
        // The selector never excludes cluster-scoped objects, except namespaces themselves.
        if namespace.is_empty() && !is_namespace(request) {
            return Ok(true);
        }
        let writes = matches!(request.operation, Operation::Create | Operation::Update);
        if is_namespace(request) && request.subresource.is_empty() && writes {
            return Ok(selector.matches(&labels(&request.object)));
        }
        match subject.namespace_object(request) {
            Some(object) => Ok(selector.matches(&labels(object))),
            None => Err(Status::not_found("", "namespaces", namespace)),
        }
    }

    fn matches_object(&self, request: &AdmissionRequest<'_>) -> bool {
        let Some(selector) = &self.objects else {
            return true;
        };
        let fits = |object: &Value| object.is_object() && selector.matches(&labels(object));
        // The options of a CONNECT request do not count as an object.
        (request.operation != Operation::Connect && fits(&request.object))
            || request.old.is_some_and(fits)
    }
}

fn labels(object: &Value) -> Option<&Map<String, Value>> {
    meta::at(object, &["metadata", "labels"]).as_object()
}

#[cfg(test)]
mod tests;
