//! An admission rule, which matches operations on resources.

use sampan_api::meta::{items, text};
use sampan_api::registry::ServedVersion;
use serde_json::Value;

use super::{is_namespace, name_of, namespace_of};
use crate::registry::hooks::AdmissionRequest;

#[derive(Debug)]
enum RuleScope {
    Anywhere,
    Namespaced,
    Cluster,
}

#[derive(Debug)]
pub struct Rule {
    operations: Vec<String>,
    groups: Vec<String>,
    versions: Vec<String>,
    /// Resource and subresource.
    resources: Vec<(String, String)>,
    place: RuleScope,
    /// Empty matches all names.
    names: Vec<String>,
}

fn texts(holder: &Value, key: &str) -> Vec<String> {
    let all = items(holder, &[key]).iter().filter_map(Value::as_str);
    all.map(str::to_owned).collect()
}

fn holds(list: &[String], wanted: &str) -> bool {
    list.iter().any(|one| one == "*" || one == wanted)
}

impl Rule {
    pub(super) fn all(holder: &Value, key: &str) -> Vec<Self> {
        items(holder, &[key]).iter().map(Self::of).collect()
    }

    fn of(rule: &Value) -> Self {
        let resources = texts(rule, "resources").into_iter();
        let resources = resources.map(|one| match one.split_once('/') {
            Some((resource, sub)) => (resource.to_owned(), sub.to_owned()),
            None => (one, String::new()),
        });
        Self {
            operations: texts(rule, "operations"),
            groups: texts(rule, "apiGroups"),
            versions: texts(rule, "apiVersions"),
            resources: resources.collect(),
            place: match text(rule, &["scope"]) {
                "Namespaced" => RuleScope::Namespaced,
                "Cluster" => RuleScope::Cluster,
                _ => RuleScope::Anywhere,
            },
            names: texts(rule, "resourceNames"),
        }
    }

    /// Whether the rule would match the request if it had been made in `version`.
    pub(super) fn matches(&self, request: &AdmissionRequest<'_>, version: &ServedVersion) -> bool {
        let in_one = || !is_namespace(request) && !namespace_of(request).is_empty();
        let placed = match self.place {
            RuleScope::Anywhere => true,
            RuleScope::Namespaced => in_one(),
            RuleScope::Cluster => !in_one(),
        };
        let resource = |(resource, sub): &(String, String)| {
            (resource == "*" || *resource == *request.def.plural)
                && (sub == "*" || sub == request.subresource)
        };
        placed
            && holds(&self.operations, request.operation.as_str())
            && holds(&self.groups, &version.group)
            && holds(&self.versions, &version.version)
            && self.resources.iter().any(resource)
            && (self.names.is_empty() || self.names.iter().any(|name| name == name_of(request)))
    }
}
