//! Resources that may only be consumed under a covering quota: upstream's `limitedResources`.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::Value;

use super::{Amounts, Scope, Subject, Write};
use crate::meta::{entries, items, text};

/// One entry of `limitedResources`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Limited {
    pub api_group: String,
    pub resource: String,
    /// Matches resource names that contain one of these strings.
    pub match_contains: Vec<String>,
    /// Matches objects in one of these scopes.
    pub match_scopes: Vec<Selector>,
}

/// A scope selector requirement.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Selector {
    pub scope_name: String,
    pub operator: String,
    pub values: Vec<Value>,
}

impl Selector {
    fn scope(&self) -> Scope<'_> {
        Scope {
            name: &self.scope_name,
            operator: &self.operator,
            values: &self.values,
        }
    }

    fn told(&self) -> String {
        let values = self.values.iter().filter_map(Value::as_str);
        let values: Vec<&str> = values.collect();
        let (name, operator) = (&self.scope_name, &self.operator);
        format!("{{{name} {operator} [{}]}}", values.join(" "))
    }
}

/// The object's limited resources that no quota covers, separated by commas.
pub(super) fn uncovered_amounts(
    rules: &[Limited],
    covering: &[&Value],
    subject: Subject<'_>,
    usage: &Amounts,
) -> Option<String> {
    let own = |rule: &&Limited| rule.api_group == subject.group && rule.resource == subject.plural;
    let is_limited = |name: &str| {
        let mut parts = rules
            .iter()
            .filter(own)
            .flat_map(|rule| &rule.match_contains);
        parts.any(|part| name.contains(part.as_str()))
    };
    let is_covered = |name: &str| {
        let mut hard = covering
            .iter()
            .flat_map(|quota| entries(quota, &["status", "hard"]));
        subject.has(name) && hard.any(|(covered, _)| covered == name)
    };
    let missing: Vec<&str> = usage
        .iter()
        .filter(|(_, amount)| !amount.is_zero() && !amount.is_negative())
        .map(|(name, _)| name.as_str())
        .filter(|name| is_limited(name) && !is_covered(name))
        .collect();
    (!missing.is_empty()).then(|| missing.join(","))
}

/// The object's limited scopes that no quota covers.
pub(super) fn uncovered_scopes(
    rules: &[Limited],
    quotas: &[&Value],
    write: &Write<'_>,
) -> Option<String> {
    let is_in = |scope: &Scope<'_>| write.subject.is_in(scope, write.object);
    let mut covered = BTreeSet::new();
    for quota in quotas {
        let scopes = super::scopes(quota).filter(&is_in);
        covered.extend(scopes.map(|scope| scope.name));
    }
    let missing: Vec<String> = rules
        .iter()
        .flat_map(|rule| &rule.match_scopes)
        .filter(|selector| is_in(&selector.scope()))
        .filter(|selector| !covered.contains(selector.scope_name.as_str()))
        .map(Selector::told)
        .collect();
    (!missing.is_empty()).then(|| missing.join(" "))
}

/// All scopes that a quota names.
pub(super) fn scopes(quota: &Value) -> impl Iterator<Item = Scope<'_>> {
    let named = items(quota, &["spec", "scopes"]).iter().map(|name| Scope {
        name: name.as_str().unwrap_or_default(),
        operator: "Exists",
        values: &[],
    });
    let selected = items(quota, &["spec", "scopeSelector", "matchExpressions"])
        .iter()
        .map(|rule| Scope {
            name: text(rule, &["scopeName"]),
            operator: text(rule, &["operator"]),
            values: items(rule, &["values"]),
        });
    named.chain(selected)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::super::{POD, Refusal, charges};
    use super::*;

    fn told(rule: Value, quotas: &[Value], class: &str) -> String {
        let rules = [serde_json::from_value(rule).unwrap()];
        let pod = json!({"spec": {"priorityClassName": class, "containers": [
            {"name": "c", "resources": {"requests": {"example.com/gpu": "1"}}}]}});
        let quotas: Vec<&Value> = quotas.iter().collect();
        let write = Write {
            related: &crate::quota::tests::GpuCluster,
            subject: POD,
            subresource: "",
            object: &pod,
            old: &Value::Null,
            now: jiff::Timestamp::UNIX_EPOCH,
            limited: &rules,
        };
        match charges(&quotas, &write) {
            Ok(_) => String::new(),
            Err(Refusal::Forbidden(why) | Refusal::Fault(why)) => why,
        }
    }

    #[test]
    fn what_is_limited_needs_a_quota_that_covers_it() {
        let gpus = json!({"resource": "pods", "matchContains": ["gpu", "memory"]});
        let quota = |name: &str| json!({"metadata": {"name": "q"}, "spec": {}, "status": {"hard": {name: "1"}, "used": {name: "0"}}});
        let missing = "insufficient quota to consume: requests.example.com/gpu";
        assert_eq!(told(gpus.clone(), &[], ""), missing);
        assert_eq!(told(gpus.clone(), &[quota("pods")], ""), missing);
        assert_eq!(told(gpus, &[quota("requests.example.com/gpu")], ""), "");
        let services = json!({"resource": "services", "matchContains": ["gpu"]});
        assert_eq!(told(services, &[], ""), "");
    }

    #[test]
    fn objects_in_a_limited_scope_need_a_quota_about_it() {
        let high = json!({"scopeName": "PriorityClass", "operator": "In", "values": ["high"]});
        let rule = json!({"resource": "pods", "matchScopes": [high]});
        assert_eq!(
            told(rule.clone(), &[], "high"),
            "insufficient quota to match these scopes: [{PriorityClass In [high]}]"
        );
        assert_eq!(told(rule.clone(), &[], "low"), "");
        let quota = json!({"metadata": {"name": "q"}, "spec": {"scopeSelector": {"matchExpressions": [high]}},
            "status": {"hard": {"pods": "1"}, "used": {"pods": "0"}}});
        assert_eq!(told(rule, &[quota], "high"), "");
    }
}
