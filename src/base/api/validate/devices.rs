//! Device requests: `ResourceClaim`, its template, and `DeviceClass`.

use serde_json::Value;

use super::volume::csi_driver_name;
use super::{dns_label, dns_subdomain, label_name, one_of, same_spec};
use crate::devices::{Selector, is_too_complex};
use crate::field::{ErrorList, Path};
use crate::meta::{at, get, integer, items, text};
use crate::names;

const SPEC: Path<'static> = Path::new("spec");
const REQUESTS_MAX: usize = 32;
const CHOICES_MAX: usize = 8;
const EXPRESSION_MAX: usize = 10 << 10;
const PARAMETERS_MAX: usize = 10 << 10;
const EFFECTS: &[&str] = &["NoExecute", "NoSchedule", "None"];
const NO_REQUEST: &str = "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'";

pub(super) type Check<'c> = &'c dyn Fn(&Value, &Path<'_>, &mut ErrorList);

/// Validates each element, unless the list is too long.
pub(super) fn each(
    list: &[Value],
    most: usize,
    path: &Path<'_>,
    errors: &mut ErrorList,
    check: Check<'_>,
) {
    if list.len() > most {
        errors.too_many(path, list.len(), most);
        return;
    }
    for (index, one) in list.iter().enumerate() {
        check(one, &path.index(index), errors);
    }
}

/// Keys must be unique; a duplicate is reported at its element.
pub(super) fn unique<'v>(
    keys: impl Iterator<Item = &'v str>,
    path: &Path<'_>,
    errors: &mut ErrorList,
) {
    let mut seen = std::collections::BTreeSet::new();
    for (index, key) in keys.enumerate() {
        if !seen.insert(key) {
            errors.duplicate(&path.index(index), key);
        }
    }
}

fn plain(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn claim_spec(spec: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let devices = get(spec, "devices");
    let path = path.child("devices");
    let requests = items(devices, &["requests"]);
    let list = path.child("requests");
    each(requests, REQUESTS_MAX, &list, errors, &request);
    if requests.len() <= REQUESTS_MAX {
        unique(
            requests.iter().map(|one| text(one, &["name"])),
            &list,
            errors,
        );
    }
    let constraints = items(devices, &["constraints"]);
    let list = path.child("constraints");
    each(constraints, 32, &list, errors, &|one, path, errors| {
        named_requests(one, requests, path, errors);
        constraint(one, path, errors);
    });
    let configurations = items(devices, &["config"]);
    let list = path.child("config");
    each(configurations, 32, &list, errors, &|one, path, errors| {
        named_requests(one, requests, path, errors);
        configuration(one, path, errors);
    });
}

fn request(request: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    dns_label(text(request, &["name"]), &path.child("name"), errors);
    let exact = get(request, "exactly");
    let choices = items(request, &["firstAvailable"]);
    let one = "exactly one of `exactly` or `firstAvailable` is required";
    match (exact.is_null(), choices.is_empty()) {
        (true, true) => errors.required(path, one),
        (false, false) => {
            let why = format!("{one}, but multiple fields are set");
            errors.invalid(path, Value::Null, why);
        }
        (false, true) => exact_request(exact, &path.child("exactly"), errors),
        (true, false) => {
            let list = path.child("firstAvailable");
            each(
                choices,
                CHOICES_MAX,
                &list,
                errors,
                &|choice, path, errors| {
                    dns_label(text(choice, &["name"]), &path.child("name"), errors);
                    exact_request(choice, path, errors);
                },
            );
            if choices.len() <= CHOICES_MAX {
                unique(
                    choices.iter().map(|one| text(one, &["name"])),
                    &list,
                    errors,
                );
            }
        }
    }
}

fn exact_request(request: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    match text(request, &["deviceClassName"]) {
        "" => errors.required(&path.child("deviceClassName"), ""),
        class => dns_subdomain(class, &path.child("deviceClassName"), errors),
    }
    selectors(request, path, errors);
    let count = integer(request, &["count"]).unwrap_or(0);
    let at_count = path.child("count");
    match text(request, &["allocationMode"]) {
        "All" if count != 0 => {
            let why = "must not be specified when allocationMode is 'All'";
            errors.invalid(&at_count, count, why);
        }
        "ExactCount" if count <= 0 => errors.invalid(&at_count, count, "must be greater than zero"),
        mode => one_of(
            mode,
            &["All", "ExactCount"],
            &path.child("allocationMode"),
            errors,
        ),
    }
    let list = path.child("tolerations");
    for (index, one) in items(request, &["tolerations"]).iter().enumerate() {
        toleration(one, &list.index(index), errors);
    }
}

fn selectors(holder: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let list = path.child("selectors");
    each(
        items(holder, &["selectors"]),
        32,
        &list,
        errors,
        &|one, path, errors| {
            let path = path.child("cel");
            if get(one, "cel").is_null() {
                errors.required(&path, "");
            } else {
                expression(
                    text(one, &["cel", "expression"]),
                    &path.child("expression"),
                    errors,
                );
            }
        },
    );
}

fn expression(expression: &str, path: &Path<'_>, errors: &mut ErrorList) {
    if expression.len() > EXPRESSION_MAX {
        errors.too_long(path, EXPRESSION_MAX);
        return;
    }
    if let Err(why) = Selector::compile(expression) {
        errors.invalid(path, expression, why);
    } else if is_too_complex(expression) {
        errors.forbidden(path, "too complex, exceeds cost limit");
    }
}

fn toleration(one: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let part = |key: &str| text(one, &[key]);
    if !part("key").is_empty() {
        label_name(part("key"), &path.child("key"), errors);
    }
    let (operator, value) = (part("operator"), part("value"));
    match operator {
        "Exists" if !value.is_empty() => {
            let why = "must be empty for operator `Exists`";
            errors.invalid(&path.child("value"), value, why);
        }
        "Equal" => errors.invalid_each(&path.child("value"), value, names::label_value(value)),
        "" => errors.required(&path.child("operator"), ""),
        other => one_of(other, &["Equal", "Exists"], &path.child("operator"), errors),
    }
    if !part("effect").is_empty() {
        one_of(part("effect"), EFFECTS, &path.child("effect"), errors);
    }
}

/// The name of a request, or of a request and one of its subrequests.
pub(super) fn request_reference(
    name: &str,
    requests: &[Value],
    path: &Path<'_>,
    errors: &mut ErrorList,
) {
    let parts: Vec<&str> = name.split('/').collect();
    if parts.len() <= 2 {
        parts.iter().for_each(|part| dns_label(part, path, errors));
    }
    let known = requests.iter().any(|one| {
        let choices = items(one, &["firstAvailable"]);
        let has = |choice| choices.iter().any(|one| text(one, &["name"]) == choice);
        text(one, &["name"]) == parts[0] && parts.get(1).copied().is_none_or(has)
    });
    if parts.len() > 2 || !known {
        errors.invalid(path, name, NO_REQUEST);
    }
}

/// Names of requests, in constraints and configurations.
pub(super) fn named_requests(
    holder: &Value,
    requests: &[Value],
    path: &Path<'_>,
    errors: &mut ErrorList,
) {
    let list = path.child("requests");
    let named = items(holder, &["requests"]);
    each(named, REQUESTS_MAX, &list, errors, &|one, path, errors| {
        request_reference(plain(one), requests, path, errors);
    });
    unique(named.iter().map(plain), &list, errors);
}

fn constraint(one: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let keys = ["matchAttribute", "distinctAttribute"];
    let Some(key) = keys.into_iter().find(|key| !get(one, key).is_null()) else {
        let why = "exactly one of \"matchAttribute\" or \"distinctAttribute\" is required, but multiple fields are set";
        errors.required(path, why);
        return;
    };
    let (name, path) = (text(one, &[key]), path.child(key));
    qualified_name(name, &path, errors);
    if !name.contains('/') {
        let why = "a fully qualified name must be a domain and a name separated by a slash";
        errors.invalid(&path, name, why);
    }
}

/// The name of an attribute or a capacity: an identifier with an optional domain.
pub(super) fn qualified_name(name: &str, path: &Path<'_>, errors: &mut ErrorList) {
    match name.split('/').collect::<Vec<_>>()[..] {
        [id] => identifier(id, path, errors),
        [domain, id] => {
            match domain {
                "" => errors.invalid(path, "", "the domain must not be empty"),
                domain => csi_driver_name(domain, path, errors),
            }
            match id {
                "" => errors.invalid(path, "", "the name must not be empty"),
                id => identifier(id, path, errors),
            }
        }
        _ => {}
    }
}

fn identifier(id: &str, path: &Path<'_>, errors: &mut ErrorList) {
    const ID_MAX: usize = 32;
    if id.len() > ID_MAX {
        errors.too_long(path, ID_MAX);
    }
    let fits = id.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && id.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    if !fits {
        let why = "a valid C identifier must start with alphabetic character or '_', followed by a string of alphanumeric characters or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName', regex used for validation is '[A-Za-z_][A-Za-z0-9_]*')";
        errors.invalid(path, id, why);
    }
}

pub(super) fn configuration(one: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let (opaque, path) = (get(one, "opaque"), path.child("opaque"));
    if opaque.is_null() {
        errors.required(&path, "");
        return;
    }
    csi_driver_name(text(opaque, &["driver"]), &path.child("driver"), errors);
    raw_object(get(opaque, "parameters"), &path.child("parameters"), errors);
}

/// Opaque driver parameters.
pub(super) fn raw_object(parameters: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    match parameters {
        Value::Null => errors.required(path, ""),
        Value::Object(_) if parameters.to_string().len() > PARAMETERS_MAX => {
            errors.too_long(path, PARAMETERS_MAX);
        }
        Value::Object(_) => {}
        _ => errors.invalid(path, "<value omitted>", "must be a valid JSON object"),
    }
}

pub(crate) fn claim(claim: &Value, errors: &mut ErrorList) {
    claim_spec(get(claim, "spec"), &SPEC, errors);
}

/// Metadata fields that a template must not set, with upstream's names.
const NOT_IN_TEMPLATE: &[(&str, &str)] = &[
    ("name", "name"),
    ("generateName", "generateName"),
    ("uid", "uID"),
    ("resourceVersion", "resourceVersion"),
    ("generation", "generation"),
    ("selfLink", "selfLink"),
    ("creationTimestamp", "creationTimestamp"),
    ("deletionTimestamp", "deletionTimestamp"),
    ("deletionGracePeriodSeconds", "deletionGracePeriodSeconds"),
    ("ownerReferences", "ownerReferences"),
    ("finalizers", "finalizers"),
    ("managedFields", "managedFields"),
    ("namespace", "namespace"),
];

/// A template's metadata: only labels and annotations.
pub(super) fn template_metadata(metadata: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    super::labels(get(metadata, "labels"), &path.child("labels"), errors);
    let annotations = path.child("annotations");
    for (key, _) in crate::meta::entries(metadata, &["annotations"]) {
        errors.invalid_each(&annotations, key, names::label_key(&key.to_lowercase()));
    }
    for (key, shown) in NOT_IN_TEMPLATE {
        let given = match get(metadata, key) {
            Value::Null => false,
            Value::String(text) => !text.is_empty(),
            Value::Array(list) => !list.is_empty(),
            value => value != &Value::from(0),
        };
        if given {
            errors.forbidden(&path.child(shown), "cannot be set");
        }
    }
}

pub(crate) fn claim_template(template: &Value, errors: &mut ErrorList) {
    let metadata = at(template, &["spec", "metadata"]);
    template_metadata(metadata, &SPEC.child("metadata"), errors);
    claim_spec(at(template, &["spec", "spec"]), &SPEC.child("spec"), errors);
}

pub(crate) fn claim_template_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    claim_template(new, errors);
    same_spec(new, old, errors);
}

pub(crate) fn class(class: &Value, errors: &mut ErrorList) {
    let spec = get(class, "spec");
    selectors(spec, &SPEC, errors);
    each(
        items(spec, &["config"]),
        32,
        &SPEC.child("config"),
        errors,
        &configuration,
    );
    if let Some(name) = get(spec, "extendedResourceName").as_str()
        && !super::resources::is_extended(name)
    {
        let why = "must be a valid extended resource name";
        errors.invalid(&SPEC.child("extendedResourceName"), name, why);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn faults(check: fn(&Value, &mut ErrorList), object: Value) -> Vec<String> {
        let mut errors = ErrorList::new();
        check(&object, &mut errors);
        errors.into_iter().map(|error| error.to_string()).collect()
    }

    #[test]
    fn requests_of_claims() {
        let exact = json!({"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 1,
            "selectors": [{"cel": {"expression": "device.driver == 'd.example'"}}]});
        let good = json!({"spec": {"devices": {"requests": [{"name": "a", "exactly": exact}],
            "constraints": [{"requests": ["a"], "matchAttribute": "d.example/numa"}]}}});
        assert_eq!(faults(claim, good), Vec::<String>::new());
        let bad = json!({"spec": {"devices": {"requests": [{"name": "a", "exactly": exact}, {"name": "a", "exactly": exact}],
            "config": [{"requests": ["b"]}]}}});
        assert_eq!(
            faults(claim, bad),
            [
                "spec.devices.requests[1]: Duplicate value: \"a\"".to_owned(),
                format!("spec.devices.config[0].requests[0]: Invalid value: \"b\": {NO_REQUEST}"),
                "spec.devices.config[0].opaque: Required value".to_owned(),
            ]
        );
    }

    #[test]
    fn selectors_of_classes() {
        let of = |expression: &str| {
            let object = json!({"spec": {"selectors": [{"cel": {"expression": expression}}]}});
            faults(class, object)
        };
        assert!(of("device.attributes['a.b'].c").is_empty());
        assert!(of("1")[0].ends_with("must evaluate to bool or the unknown type, not int"));
        assert!(of("device.(")[0].contains("compilation failed"));
    }
}
