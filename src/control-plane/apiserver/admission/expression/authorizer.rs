//! The CEL `authorizer` variable: authorization checks for the request's user or a service account.

use std::fmt;
use std::sync::Arc;

use sampan_api::UserInfo;
use sampan_api::cel::{Failure, Foreign, Value};
use sampan_api::names;
use sampan_api::user::well_known::{SERVICE_ACCOUNT_USER_PREFIX, SERVICE_ACCOUNTS};

use super::super::matching::{name_of, namespace_of};
use crate::registry::hooks::AdmissionRequest;
use crate::request::{Attributes, Authorizer, Decision, ResourceAttributes};

/// Builds the variable for a request.
pub(super) fn value(authorizer: &Arc<dyn Authorizer>, request: &AdmissionRequest<'_>) -> Value {
    let own = ResourceCheck {
        group: request.version.group.to_string(),
        resource: request.def.plural.to_string(),
        subresource: request.subresource.to_owned(),
        namespace: namespace_of(request).to_owned(),
        name: name_of(request).to_owned(),
        ..ResourceCheck::default()
    };
    let asking = CelAuthorizer {
        authorizer: authorizer.clone(),
        user: Arc::new(request.user.clone()),
        own: Some(Arc::new(own)),
        step: Step::Start,
    };
    Value::Foreign(Arc::new(asking))
}

#[derive(Debug, Clone, Default)]
struct ResourceCheck {
    group: String,
    resource: String,
    subresource: String,
    namespace: String,
    name: String,
    field_selector: String,
    label_selector: String,
}

#[derive(Debug, Clone)]
enum Step {
    Start,
    Path(String),
    Group(String),
    Resource(ResourceCheck),
    Answer(Decision),
}

#[derive(Clone)]
struct CelAuthorizer {
    authorizer: Arc<dyn Authorizer>,
    user: Arc<UserInfo>,
    /// The resource of the request itself (`requestResource`).
    own: Option<Arc<ResourceCheck>>,
    step: Step,
}

impl fmt::Debug for CelAuthorizer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of {}", self.step, self.user.username)
    }
}

impl CelAuthorizer {
    fn step(&self, step: Step) -> Value {
        Value::Foreign(Arc::new(Self {
            step,
            ..self.clone()
        }))
    }

    fn service_account(&self, namespace: &str, name: &str) -> Result<Value, Failure> {
        if !names::dns1123_subdomain(name).is_empty() {
            return wrong("Invalid service account name");
        }
        if !names::dns1123_label(namespace).is_empty() {
            return wrong("Invalid service account namespace");
        }
        let user = UserInfo {
            username: format!("{SERVICE_ACCOUNT_USER_PREFIX}{namespace}:{name}"),
            groups: vec![
                SERVICE_ACCOUNTS.to_owned(),
                format!("{SERVICE_ACCOUNTS}:{namespace}"),
            ],
            ..UserInfo::default()
        };
        Ok(Value::Foreign(Arc::new(Self {
            user: Arc::new(user),
            own: None,
            ..self.clone()
        })))
    }

    fn decide(&self, attributes: &Attributes<'_>) -> Value {
        self.step(Step::Answer(self.authorizer.authorize(attributes)))
    }

    fn check_path(&self, path: &str, verb: &str) -> Value {
        self.decide(&Attributes {
            user: &self.user,
            verb,
            path,
            resource: None,
        })
    }

    fn check_resource(&self, check: &ResourceCheck, verb: &str) -> Value {
        self.decide(&Attributes {
            user: &self.user,
            verb,
            path: "",
            resource: Some(ResourceAttributes {
                group: &check.group,
                version: "*",
                resource: &check.resource,
                subresource: &check.subresource,
                namespace: &check.namespace,
                name: &check.name,
                field_selector: &check.field_selector,
                label_selector: &check.label_selector,
            }),
        })
    }
}

fn wrong<T>(why: &str) -> Result<T, Failure> {
    Err(Failure::Error(why.to_owned()))
}

impl Foreign for CelAuthorizer {
    fn type_name(&self) -> &'static str {
        match self.step {
            Step::Start => "kubernetes.authorization.Authorizer",
            Step::Path(_) => "kubernetes.authorization.PathCheck",
            Step::Group(_) => "kubernetes.authorization.GroupCheck",
            Step::Resource(_) => "kubernetes.authorization.ResourceCheck",
            Step::Answer(_) => "kubernetes.authorization.Decision",
        }
    }

    fn field(&self, name: &str) -> Option<Value> {
        match (&self.step, &self.own) {
            (Step::Start, Some(own)) if name == "requestResource" => {
                Some(self.step(Step::Resource(ResourceCheck::clone(own))))
            }
            _ => None,
        }
    }

    fn call(&self, name: &str, arguments: &[Value]) -> Option<Result<Value, Failure>> {
        if let Step::Answer(decision) = &self.step {
            return answered(decision, name, arguments).map(Ok);
        }
        let texts: Option<Vec<&str>> = arguments
            .iter()
            .map(|argument| match argument {
                Value::Text(text) => Some(&**text),
                _ => None,
            })
            .collect();
        Some(match (&self.step, name, texts?.as_slice()) {
            (Step::Start, "path", [path]) if path.trim().is_empty() => {
                wrong("path must not be empty")
            }
            (Step::Start, "path", [path]) => Ok(self.step(Step::Path((*path).to_owned()))),
            (Step::Start, "group", [group]) => Ok(self.step(Step::Group((*group).to_owned()))),
            (Step::Start, "serviceAccount", [namespace, name]) => {
                self.service_account(namespace, name)
            }
            (Step::Path(path), "check", [verb]) => Ok(self.check_path(path, verb)),
            (Step::Group(_), "resource", [resource]) if resource.trim().is_empty() => {
                wrong("resource must not be empty")
            }
            (Step::Group(group), "resource", [resource]) => {
                Ok(self.step(Step::Resource(ResourceCheck {
                    group: group.clone(),
                    resource: (*resource).to_owned(),
                    ..ResourceCheck::default()
                })))
            }
            (Step::Resource(check), "check", [verb]) => Ok(self.check_resource(check, verb)),
            (Step::Resource(check), part, [value]) => {
                Ok(self.step(Step::Resource(narrowed(check, part, value)?)))
            }
            _ => return None,
        })
    }
}

fn narrowed(check: &ResourceCheck, part: &str, value: &str) -> Option<ResourceCheck> {
    let mut check = check.clone();
    let slot = match part {
        "subresource" => &mut check.subresource,
        "namespace" => &mut check.namespace,
        "name" => &mut check.name,
        "fieldSelector" => &mut check.field_selector,
        "labelSelector" => &mut check.label_selector,
        _ => return None,
    };
    value.clone_into(slot);
    Some(check)
}

fn answered(decision: &Decision, name: &str, arguments: &[Value]) -> Option<Value> {
    let (allowed, reason) = match decision {
        Decision::Allow(why) => (true, why),
        Decision::Deny(why) | Decision::NoOpinion(why) => (false, why),
    };
    Some(match (name, arguments) {
        ("allowed", []) => Value::Bool(allowed),
        ("reason", []) => Value::from(reason.as_str()),
        // Authorizers return a decision, never an error.
        ("errored", []) => Value::Bool(false),
        ("error", []) => Value::from(""),
        _ => return None,
    })
}
