//! Webhooks, and what they have in common with admission policies.

use std::collections::{BTreeSet, HashSet};

use serde_json::Value;

use super::{label_name, label_selector, one_of};
use crate::field::{ErrorList, Path};
use crate::meta::{get, integer, items, text};
use crate::names;
use crate::policy::{Environment, ExpectedType};

mod policy;

pub(crate) use policy::{
    mutating_binding, mutating_policy, policy_status, validating_binding, validating_policy,
};

pub(crate) fn webhooks(configuration: &Value, errors: &mut ErrorList) {
    let list = Path::new("webhooks");
    let mut seen = BTreeSet::new();
    for (index, hook) in items(configuration, &["webhooks"]).iter().enumerate() {
        let at = list.index(index);
        webhook(hook, &at, errors);
        review_versions(hook, &at.child("admissionReviewVersions"), errors);
        let name = text(hook, &["name"]);
        if !name.is_empty() && !seen.insert(name) {
            errors.duplicate(&at.child("name"), name);
        }
    }
}

fn webhook(hook: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let name = text(hook, &["name"]);
    if name.is_empty() {
        errors.required(&path.child("name"), "");
    } else {
        errors.invalid_each(&path.child("name"), name, names::fully_qualified(name));
    }
    rules(hook, "rules", &path.child("rules"), errors);
    for (key, valid) in [
        ("failurePolicy", &["Fail", "Ignore"]),
        ("matchPolicy", &["Equivalent", "Exact"]),
    ] {
        if let Some(value) = get(hook, key).as_str() {
            one_of(value, valid, &path.child(key), errors);
        }
    }
    let effects = path.child("sideEffects");
    match get(hook, "sideEffects").as_str() {
        None => errors.required(&effects, "must specify one of None, NoneOnDryRun"),
        Some(value) => one_of(value, &["None", "NoneOnDryRun"], &effects, errors),
    }
    if let Some(seconds) = integer(hook, &["timeoutSeconds"])
        && !(1..=30).contains(&seconds)
    {
        let why = "the timeout value must be between 1 and 30 seconds";
        errors.invalid(&path.child("timeoutSeconds"), seconds, why);
    }
    for key in ["namespaceSelector", "objectSelector"] {
        label_selector(get(hook, key), &path.child(key), errors);
    }
    if let Some(value) = get(hook, "reinvocationPolicy").as_str() {
        one_of(
            value,
            &["IfNeeded", "Never"],
            &path.child("reinvocationPolicy"),
            errors,
        );
    }
    client_config(
        get(hook, "clientConfig"),
        &path.child("clientConfig"),
        errors,
    );
    conditions(hook, false, &path.child("matchConditions"), errors);
}

/// A webhook's `clientConfig`.
pub(crate) fn client_config(config: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let (url, service) = (get(config, "url"), get(config, "service"));
    match (url.as_str(), service.is_null()) {
        (None, true) | (Some(_), false) => {
            errors.required(path, "exactly one of url or service is required");
        }
        (Some(url), true) => webhook_url(url, &path.child("url"), errors),
        (None, false) => webhook_service(service, &path.child("service"), errors),
    }
}

const FORM: &str = "; desired format: https://host[/path]";

fn webhook_url(url: &str, path: &Path<'_>, errors: &mut ErrorList) {
    let first = url.split('/').next().unwrap_or_default();
    let is_scheme = |text: &str| {
        text.starts_with(|c: char| c.is_ascii_alphabetic())
            && text
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
    };
    if first
        .split_once(':')
        .is_some_and(|(scheme, _)| !is_scheme(scheme))
    {
        let why = format!(
            "url must be a valid URL: parse {}: first path segment in URL cannot contain colon{FORM}",
            crate::field::go_quote(url)
        );
        errors.required(path, why);
        return;
    }
    let Some((scheme, rest)) = url.split_once("://") else {
        let why = format!("'https' is the only allowed URL scheme{FORM}");
        errors.invalid(path, first.split_once(':').unwrap_or_default().0, why);
        errors.invalid(path, "", format!("host must be specified{FORM}"));
        return;
    };
    if !scheme.eq_ignore_ascii_case("https") {
        let why = format!("'https' is the only allowed URL scheme{FORM}");
        errors.invalid(path, scheme, why);
    }
    let host = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let (user, host) = match host.rsplit_once('@') {
        Some((user, host)) => (Some(user), host),
        None => (None, host),
    };
    if host.is_empty() {
        errors.invalid(path, host, format!("host must be specified{FORM}"));
    }
    if let Some(user) = user {
        errors.invalid(path, user, "user information is not permitted in the URL");
    }
    let (rest, fragment) = rest.split_once('#').unwrap_or((rest, ""));
    if !fragment.is_empty() {
        errors.invalid(path, fragment, "fragments are not permitted in the URL");
    }
    if let Some((_, query)) = rest.split_once('?')
        && !query.is_empty()
    {
        errors.invalid(path, query, "query parameters are not permitted in the URL");
    }
}

fn webhook_service(service: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    // Upstream swaps the two field names.
    for (key, named) in [("namespace", "name"), ("name", "namespace")] {
        if text(service, &[key]).is_empty() {
            errors.required(&path.child(named), "");
        }
    }
    let port = integer(service, &["port"]).unwrap_or(443);
    for message in names::port_number(port) {
        let why = format!("port is not valid: {message}");
        errors.invalid(&path.child("port"), port, why);
    }
    let Some(target) = get(service, "path").as_str() else {
        return;
    };
    let at = path.child("path");
    if target == "/" || target.is_empty() {
        return;
    }
    if target == "//" {
        errors.invalid(&at, target, "segment[0] may not be empty");
        return;
    }
    if !target.starts_with('/') {
        errors.invalid(&at, target, "must start with a '/'");
    }
    // The first character is assumed to be the slash.
    let body = target.get(1..).unwrap_or_default();
    for (index, step) in body
        .strip_suffix('/')
        .unwrap_or(body)
        .split('/')
        .enumerate()
    {
        if step.is_empty() {
            errors.invalid(&at, target, format!("segment[{index}] may not be empty"));
            continue;
        }
        for message in names::dns1123_subdomain(step) {
            errors.invalid(&at, target, format!("segment[{index}]: {message}"));
        }
    }
}

fn review_versions(hook: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let versions = items(hook, &["admissionReviewVersions"]);
    if versions.is_empty() {
        errors.required(path, "must specify one of v1, v1beta1");
        return;
    }
    let mut accepted = false;
    let mut known = HashSet::new();
    for (index, version) in versions.iter().enumerate() {
        let version = version.as_str().unwrap_or_default();
        let at = path.index(index);
        if !known.insert(version) {
            errors.invalid(&at, version, "duplicate version");
            continue;
        }
        errors.invalid_each(&at, version, names::dns1035_label(version));
        accepted |= matches!(version, "v1" | "v1beta1");
    }
    if !accepted {
        let why = "must include at least one of v1, v1beta1";
        errors.invalid(path, versions, why);
    }
}

fn rules(holder: &Value, list: &str, path: &Path<'_>, errors: &mut ErrorList) {
    for (index, one) in items(holder, &[list]).iter().enumerate() {
        rule(one, &path.index(index), errors);
    }
}

fn wildcard(values: &[Value]) -> bool {
    values.iter().any(|value| value == "*")
}

/// A rule's operations and resources.
fn rule(rule: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    names_of(rule, path, errors);
    let operations = items(rule, &["operations"]);
    let at = path.child("operations");
    if operations.is_empty() {
        errors.required(&at, "");
    }
    if operations.len() > 1 && wildcard(operations) {
        let why = "if '*' is present, must not specify other operations";
        errors.invalid(&at, operations, why);
    }
    for (index, operation) in operations.iter().enumerate() {
        let valid = ["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
        one_of(
            operation.as_str().unwrap_or_default(),
            &valid,
            &at.index(index),
            errors,
        );
    }
    for (key, what) in [("apiGroups", "API groups"), ("apiVersions", "API versions")] {
        let at = path.child(key);
        let values = items(rule, &[key]);
        if values.is_empty() {
            errors.required(&at, "");
        }
        if values.len() > 1 && wildcard(values) {
            let why = format!("if '*' is present, must not specify other {what}");
            errors.invalid(&at, values, why);
        }
        for (index, value) in values.iter().enumerate() {
            if key == "apiVersions" && value == "" {
                errors.required(&at.index(index), "");
            }
        }
    }
    let resources = items(rule, &["resources"]);
    let at = path.child("resources");
    if resources.is_empty() {
        errors.required(&at, "");
    }
    rule_resources(resources, &at, errors);
    if let Some(scope) = get(rule, "scope").as_str() {
        one_of(
            scope,
            &["*", "Cluster", "Namespaced"],
            &path.child("scope"),
            errors,
        );
    }
}

fn names_of(rule: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let list = items(rule, &["resourceNames"]);
    let at = path.child("resourceNames");
    let mut known = HashSet::new();
    for (index, name) in list.iter().enumerate() {
        let name = name.as_str().unwrap_or_default();
        errors.invalid_each(&at.index(index), name, names::path_segment(name));
        if !known.insert(name) {
            errors.duplicate(&at.index(index), name);
        }
    }
}

/// An entry is checked against earlier wildcards only.
fn rule_resources(resources: &[Value], path: &Path<'_>, errors: &mut ErrorList) {
    let mut before = HashSet::new();
    let mut last_plain = "*";
    for (index, resource) in resources.iter().filter_map(Value::as_str).enumerate() {
        let at = path.index(index);
        match resource.split_once('/') {
            None if resource.is_empty() => errors.required(&at, ""),
            None => last_plain = resource,
            Some((kind, sub)) => {
                for wide in [format!("{kind}/*"), format!("*/{sub}")] {
                    if before.contains(wide.as_str()) {
                        errors.invalid(
                            &at,
                            resource,
                            format!("if '{wide}' is present, must not specify {resource}"),
                        );
                    }
                }
            }
        }
        before.insert(resource);
    }
    if resources.len() > 1 && before.contains("*/*") {
        errors.invalid(
            path,
            resources,
            "if '*/*' is present, must not specify other resources",
        );
    }
    if before.contains("*") && last_plain != "*" {
        let why = "if '*' is present, must not specify other resources without subresources";
        errors.invalid(path, resources, why);
    }
}

fn conditions(holder: &Value, params: bool, path: &Path<'_>, errors: &mut ErrorList) {
    let list = items(holder, &["matchConditions"]);
    if list.len() > 64 {
        errors.too_many(path, list.len(), 64);
    }
    if list.is_empty() {
        return;
    }
    let environment = Environment::new(params, true);
    let mut known = HashSet::new();
    for (index, condition) in list.iter().enumerate() {
        let at = path.index(index);
        let expression = text(condition, &["expression"]).trim();
        let place = at.child("expression");
        if expression.is_empty() {
            errors.required(&place, "");
        } else {
            compiles(&environment, expression, ExpectedType::Bool, &place, errors);
        }
        let name = text(condition, &["name"]);
        if name.is_empty() {
            errors.required(&at.child("name"), "");
            continue;
        }
        label_name(name, &at.child("name"), errors);
        if !known.insert(name) {
            errors.duplicate(&at.child("name"), name);
        }
    }
}

fn compiles(
    environment: &Environment,
    expression: &str,
    gives: ExpectedType,
    path: &Path<'_>,
    errors: &mut ErrorList,
) {
    if let Err(why) = environment.compile(expression, gives) {
        errors.invalid(path, expression, why);
    }
}
