//! Admission policies and their bindings.

use std::collections::HashSet;

use serde_json::Value;

use super::{compiles, conditions, rules};
use crate::cel::RESERVED;
use crate::cel::Type;
use crate::field::{ErrorList, Path};
use crate::meta::{get, items, text};
use crate::names;
use crate::policy::{Environment, ExpectedType};
use crate::validate::{
    condition, dns_subdomain, label_name, label_selector, one_of, required_one_of,
};

const SPEC: Path<'static> = Path::new("spec");

fn match_resources(matching: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let at = path.child("matchPolicy");
    match get(matching, "matchPolicy").as_str() {
        None => errors.required(&at, ""),
        Some(policy) => one_of(policy, &["Equivalent", "Exact"], &at, errors),
    }
    for key in ["namespaceSelector", "objectSelector"] {
        let selector = get(matching, key);
        if selector.is_null() {
            errors.required(&path.child(key), "");
        } else {
            label_selector(selector, &path.child(key), errors);
        }
    }
    for key in ["resourceRules", "excludeResourceRules"] {
        rules(matching, key, &path.child(key), errors);
    }
}

fn param_kind(kind: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let version = text(kind, &["apiVersion"]);
    let at = path.child("apiVersion");
    if version.is_empty() {
        errors.required(&at, "");
    } else if version.matches('/').count() > 1 {
        errors.invalid(
            &at,
            version,
            format!("unexpected GroupVersion string: {version}"),
        );
    } else {
        let (group, version_only) = version.split_once('/').unwrap_or(("", version));
        if !group.is_empty() {
            let messages = names::dns1123_subdomain(group);
            if !messages.is_empty() {
                errors.invalid(&at, group, messages.join(","));
            }
        }
        let messages = names::dns1035_label(version_only);
        if version_only.is_empty() {
            errors.invalid(&at, version, "version must be specified");
        } else if !messages.is_empty() {
            errors.invalid(&at, version_only, messages.join(","));
        }
    }
    let name = text(kind, &["kind"]);
    let messages = names::dns1035_label(&name.to_lowercase());
    if name.is_empty() {
        errors.required(&path.child("kind"), "");
    } else if !messages.is_empty() {
        let why = format!(
            "may have mixed case, but should otherwise match: {}",
            messages.join(",")
        );
        errors.invalid(&path.child("kind"), name, why);
    }
}

/// What validating and mutating policies share.
fn policy_common(spec: &Value, errors: &mut ErrorList) {
    let path = SPEC.child("failurePolicy");
    match get(spec, "failurePolicy").as_str() {
        Some(policy) => one_of(policy, &["Fail", "Ignore"], &path, errors),
        None => errors.required(&path, ""),
    }
    let kind = get(spec, "paramKind");
    if !kind.is_null() {
        param_kind(kind, &SPEC.child("paramKind"), errors);
    }
    let matching = get(spec, "matchConstraints");
    let path = SPEC.child("matchConstraints");
    if matching.is_null() {
        errors.required(&path, "");
    } else {
        match_resources(matching, &path, errors);
        if items(matching, &["resourceRules"]).is_empty() {
            errors.required(&path.child("resourceRules"), "");
        }
    }
    let params = !kind.is_null();
    conditions(spec, params, &SPEC.child("matchConditions"), errors);
}

/// Validates a policy's variables and returns their inferred types.
fn variables(spec: &Value, errors: &mut ErrorList) -> Vec<(String, Type)> {
    let mut found: Vec<(String, Type)> = Vec::new();
    let path = SPEC.child("variables");
    let environment = environment(spec, true);
    for (index, variable) in items(spec, &["variables"]).iter().enumerate() {
        let at = path.index(index);
        let name = text(variable, &["name"]);
        if name.trim().is_empty() {
            errors.required(&at.child("name"), "name is not specified");
        } else if !is_identifier(name) {
            errors.invalid(&at.child("name"), name, "must be a valid CEL identifier");
        }
        let (expression, place) = (text(variable, &["expression"]), at.child("expression"));
        if expression.trim().is_empty() {
            errors.required(&place, "expression is not specified");
            continue;
        }
        let environment = environment.clone().with_variables(&found);
        match environment.compile(expression, ExpectedType::Anything) {
            Ok(program) => found.push((name.to_owned(), program.result().clone())),
            Err(why) => {
                // Declare it anyway, so that its users do not fail too.
                found.push((name.to_owned(), Type::Dyn));
                errors.invalid(&place, expression, why);
            }
        }
    }
    found
}

/// The CEL environment of a policy's expressions.
fn environment(spec: &Value, authorizer: bool) -> Environment {
    Environment::new(!get(spec, "paramKind").is_null(), authorizer)
}

fn is_identifier(name: &str) -> bool {
    let mut bytes = name.bytes();
    bytes
        .next()
        .is_some_and(|first| first.is_ascii_alphabetic() || first == b'_')
        && bytes.all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        && !RESERVED.contains(&name)
        && !["true", "false", "null"].contains(&name)
}

pub(crate) fn validating_policy(policy: &Value, errors: &mut ErrorList) {
    let spec = get(policy, "spec");
    policy_common(spec, errors);
    let own = variables(spec, errors);
    let checks = items(spec, &["validations"]);
    let notes = items(spec, &["auditAnnotations"]);
    if checks.is_empty() && notes.is_empty() {
        let why = "validations or auditAnnotations must contain at least one item";
        errors.required(&SPEC.child("validations"), why);
        errors.required(&SPEC.child("auditAnnotations"), why);
    }
    let with = |environment: Environment| match own.is_empty() {
        true => environment,
        false => environment.with_variables(&own),
    };
    let checking = with(environment(spec, true));
    let telling = with(environment(spec, false));
    let path = SPEC.child("validations");
    for (index, check) in checks.iter().enumerate() {
        validation(check, &checking, &telling, &path.index(index), errors);
    }
    audit_annotations(policy, notes, &checking, errors);
}

fn validation(
    check: &Value,
    checking: &Environment,
    telling: &Environment,
    path: &Path<'_>,
    errors: &mut ErrorList,
) {
    let (expression, at) = (text(check, &["expression"]), path.child("expression"));
    if expression.trim().is_empty() {
        errors.required(&at, "expression is not specified");
    } else {
        compiles(checking, expression, ExpectedType::Bool, &at, errors);
    }
    const NOTHING: &str = "must be non-empty if specified";
    let (expression, at) = (
        text(check, &["messageExpression"]),
        path.child("messageExpression"),
    );
    if !expression.trim().is_empty() {
        compiles(telling, expression, ExpectedType::Text, &at, errors);
    } else if !expression.is_empty() {
        errors.invalid(&at, expression, NOTHING);
    }
    let (message, at) = (text(check, &["message"]), path.child("message"));
    if message.trim().contains(['\n', '\r']) {
        errors.invalid(&at, message, "must not contain line breaks");
    } else if !message.is_empty() && message.trim().is_empty() {
        errors.invalid(&at, message, NOTHING);
    }
    if let Some(reason) = get(check, "reason").as_str() {
        let valid = ["Forbidden", "Invalid", "RequestEntityTooLarge"];
        one_of(reason, &valid, &path.child("reason"), errors);
    }
}

/// The maximum length of an audit annotation's expression.
const ANNOTATION: usize = 5 * 1024;

fn audit_annotations(
    policy: &Value,
    notes: &[Value],
    environment: &Environment,
    errors: &mut ErrorList,
) {
    let path = SPEC.child("auditAnnotations");
    if notes.len() > 20 {
        let why = "must not have more than 20 auditAnnotations";
        errors.invalid(&path, notes, why);
    }
    let name = text(policy, &["metadata", "name"]);
    let mut known = HashSet::new();
    for (index, note) in notes.iter().enumerate() {
        let at = path.index(index);
        let key = text(note, &["key"]);
        if name.is_empty() {
            let why = "requires metadata.name be non-empty";
            errors.invalid(&at.child("key"), key, why);
        } else {
            label_name(&format!("{name}/{key}"), &at.child("key"), errors);
        }
        let (value, place) = (
            text(note, &["valueExpression"]),
            at.child("valueExpression"),
        );
        let trimmed = value.trim();
        if trimmed.is_empty() {
            errors.required(&place, "valueExpression is not specified");
        } else if trimmed.len() > ANNOTATION {
            let why = format!("must not exceed {ANNOTATION} bytes in length");
            errors.required(&place, why);
        } else if let Err(why) = environment.compile(trimmed, ExpectedType::TextOrNull) {
            errors.invalid(&place, value, why);
        }
        if !known.insert(key) {
            errors.duplicate(&at.child("key"), key);
        }
    }
}

pub(crate) fn mutating_policy(policy: &Value, errors: &mut ErrorList) {
    let spec = get(policy, "spec");
    policy_common(spec, errors);
    mutating_operations(spec, "matchConstraints", errors);
    let own = variables(spec, errors);
    let environment = environment(spec, true).with_patches().with_variables(&own);
    let path = SPEC.child("mutations");
    let mutations = items(spec, &["mutations"]);
    if mutations.is_empty() {
        errors.required(&path, "mutations must contain at least one item");
    }
    for (index, mutation) in mutations.iter().enumerate() {
        let at = path.index(index);
        let kind = text(mutation, &["patchType"]);
        let (own, other, gives) = match kind {
            "ApplyConfiguration" => ("applyConfiguration", "jsonPatch", ExpectedType::Object),
            "JSONPatch" => ("jsonPatch", "applyConfiguration", ExpectedType::Patches),
            _ => {
                let valid = ["ApplyConfiguration", "JSONPatch"];
                required_one_of(kind, &valid, &at.child("patchType"), errors);
                continue;
            }
        };
        if get(mutation, own).is_null() {
            let why = format!("must be specified when patchType is {kind}");
            errors.required(&at.child(own), why);
        } else {
            let expression = text(mutation, &[own, "expression"]).trim();
            let at = at.child(own);
            let at = at.child("expression");
            if expression.is_empty() {
                errors.required(&at, "");
            } else {
                compiles(&environment, expression, gives, &at, errors);
            }
        }
        if !get(mutation, other).is_null() {
            let why = format!("must not be specified when patchType is {kind}");
            errors.invalid(&at.child(other), format!("{{{other}}}"), why);
        }
    }
    let policy = text(spec, &["reinvocationPolicy"]);
    let path = SPEC.child("reinvocationPolicy");
    required_one_of(policy, &["IfNeeded", "Never"], &path, errors);
}

/// `DELETE` cannot be mutated.
fn mutating_operations(spec: &Value, holder: &str, errors: &mut ErrorList) {
    let path = SPEC.child(holder);
    let path = path.child("resourceRules.operations");
    for rule in items(spec, &[holder, "resourceRules"]) {
        for operation in items(rule, &["operations"]) {
            let valid = ["*", "CONNECT", "CREATE", "UPDATE"];
            one_of(
                operation.as_str().unwrap_or_default(),
                &valid,
                &path,
                errors,
            );
        }
    }
}

fn policy_binding(spec: &Value, errors: &mut ErrorList) {
    let name = text(spec, &["policyName"]);
    if name.is_empty() {
        errors.required(&SPEC.child("policyName"), "");
    } else {
        dns_subdomain(name, &SPEC.child("policyName"), errors);
    }
    let reference = get(spec, "paramRef");
    if !reference.is_null() {
        param_ref(reference, &SPEC.child("paramRef"), errors);
    }
    let matching = get(spec, "matchResources");
    if !matching.is_null() {
        match_resources(matching, &SPEC.child("matchResources"), errors);
    }
}

fn param_ref(reference: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let (name, selector) = (text(reference, &["name"]), get(reference, "selector"));
    let named = !name.is_empty();
    if named {
        errors.invalid_each(&path.child("name"), name, names::path_segment(name));
    }
    label_selector(selector, &path.child("selector"), errors);
    if named && !selector.is_null() {
        let why = "name and selector are mutually exclusive";
        errors.forbidden(&path.child("name"), why);
        errors.forbidden(&path.child("selector"), why);
    }
    if !named && selector.is_null() {
        errors.required(path, "one of name or selector must be specified");
    }
    let at = path.child("parameterNotFoundAction");
    match get(reference, "parameterNotFoundAction").as_str() {
        None | Some("") => errors.required(&at, ""),
        Some(action) => one_of(action, &["Deny", "Allow"], &at, errors),
    }
}

/// A policy's status; independent of the old object.
pub(crate) fn policy_status(policy: &Value, errors: &mut ErrorList) {
    let status = get(policy, "status");
    let path = Path::new("status");
    let list = path.child("typeChecking.expressionWarnings");
    let warnings = items(status, &["typeChecking", "expressionWarnings"]);
    for (index, warning) in warnings.iter().enumerate() {
        let at = list.index(index);
        for key in ["warning", "fieldRef"] {
            if text(warning, &[key]).trim().is_empty() {
                errors.required(&at.child(key), "");
            }
        }
    }
    condition::all(
        items(status, &["conditions"]),
        &path.child("conditions"),
        errors,
    );
}

pub(crate) fn validating_binding(binding: &Value, errors: &mut ErrorList) {
    let spec = get(binding, "spec");
    policy_binding(spec, errors);
    let actions = items(spec, &["validationActions"]);
    let path = SPEC.child("validationActions");
    let mut known = HashSet::new();
    for (index, action) in actions.iter().enumerate() {
        let action = action.as_str().unwrap_or_default();
        one_of(
            action,
            &["Audit", "Deny", "Warn"],
            &path.index(index),
            errors,
        );
        if !known.insert(action) {
            errors.duplicate(&path.index(index), action);
        }
    }
    let has = |word: &str| actions.iter().any(|one| one == word);
    if has("Deny") && has("Warn") {
        let why = "must not contain both Deny and Warn (repeating the same validation failure information in the API response and headers serves no purpose)";
        errors.invalid(&path, actions, why);
    }
    if actions.is_empty() {
        errors.required(&path, "at least one validation action is required");
    }
}

pub(crate) fn mutating_binding(binding: &Value, errors: &mut ErrorList) {
    policy_binding(get(binding, "spec"), errors);
    mutating_operations(get(binding, "spec"), "matchResources", errors);
}
