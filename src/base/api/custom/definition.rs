//! Validation of CustomResourceDefinitions. Upstream validates its internal type, which hoists what all versions share
//! to the top level, and names fields accordingly; so does this module.

use std::collections::{BTreeSet, HashSet};

use serde_json::Value;

use super::names::is_protected;
use super::{formats, schema_rules};
use crate::field::{ErrorList, Path};
use crate::meta::{at, boolean, get, items, text};
use crate::names;
use crate::validate::admission::client_config;
use crate::validate::own_names;

const NAMES: [&str; 4] = ["plural", "singular", "kind", "listKind"];
const SCOPES: &[&str] = &["Cluster", "Namespaced"];

pub(crate) fn create(definition: &Value, errors: &mut ErrorList) {
    let spec = get(definition, "spec");
    let (group, plural) = (text(spec, &["group"]), text(spec, &["names", "plural"]));
    let needed = format!("{plural}.{group}");
    own_names(definition, errors, |name, path, errors| {
        if name != needed {
            let why = "must be spec.names.plural+\".\"+spec.group";
            errors.invalid(path, name, why);
        }
    });
    check(definition, None, errors);
}

pub(crate) fn update(definition: &Value, old: &Value, errors: &mut ErrorList) {
    check(definition, Some(old), errors);
    // Stored objects depend on the first two, the CRD's name on the others.
    let fixed: [&[&str]; 4] = [
        &["spec", "scope"],
        &["spec", "names", "kind"],
        &["spec", "group"],
        &["spec", "names", "plural"],
    ];
    let free = if super::names::is_established(old) {
        0
    } else {
        2
    };
    for path in &fixed[free..] {
        crate::validate::immutable(
            at(definition, path),
            at(old, path),
            &Path::new(&path.join(".")),
            errors,
        );
    }
}

pub(crate) fn status(definition: &Value, errors: &mut ErrorList) {
    let accepted = at(definition, &["status", "acceptedNames"]);
    all_names(accepted, &Path::new("status.acceptedNames"), errors);
}

/// Warns about unknown formats, which are ignored. Each is reported when it first appears, not on every update.
pub(crate) fn warnings(definition: &Value, old: &Value) -> Vec<String> {
    let formats_of = |definition: &Value| {
        let mut found = BTreeSet::new();
        for version in items(definition, &["spec", "versions"]) {
            unknown_formats(at(version, &["schema", "openAPIV3Schema"]), &mut found);
        }
        found
    };
    let (found, told) = (formats_of(definition), formats_of(old));
    let formats = found.difference(&told);
    formats
        .map(|format| format!("unrecognized format {format:?}"))
        .collect()
}

fn unknown_formats(schema: &Value, found: &mut BTreeSet<String>) {
    let format = text(schema, &["format"]);
    let kind = text(schema, &["type"]);
    if !format.is_empty() && !formats::is_known(kind, format) {
        found.insert(format.to_owned());
    }
    for (_, property) in get(schema, "properties").as_object().into_iter().flatten() {
        unknown_formats(property, found);
    }
    for key in ["items", "additionalProperties"] {
        if get(schema, key).is_object() {
            unknown_formats(get(schema, key), found);
        }
    }
}

fn check(definition: &Value, old: Option<&Value>, errors: &mut ErrorList) {
    let spec = get(definition, "spec");
    let path = Path::new("spec");
    let group = text(spec, &["group"]);
    group_name(group, &path, errors);
    scope(text(spec, &["scope"]), &path, errors);
    let unknown = ["spec", "preserveUnknownFields"];
    if boolean(definition, &unknown) && !old.is_some_and(|old| boolean(old, &unknown)) {
        let why = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
        errors.invalid(&path.child("preserveUnknownFields"), true, why);
    }
    versions(spec, old, &path, errors);
    let (given, place) = (get(spec, "names"), path.child("names"));
    for key in NAMES {
        crate::validate::required_text(given, key, &place, errors);
    }
    all_names(given, &place, errors);
    let strategy = text(spec, &["conversion", "strategy"]);
    if boolean(definition, &unknown) && strategy != "None" {
        let why = "must be None if spec.preserveUnknownFields is true";
        errors.invalid(&path.child("conversion.strategy"), strategy, why);
    }
    conversion(get(spec, "conversion"), &path.child("conversion"), errors);
    stored_versions(definition, errors);
    if is_protected(group) {
        approved(definition, &Path::new("metadata"), errors);
    }
}

fn group_name(group: &str, spec: &Path<'_>, errors: &mut ErrorList) {
    let path = spec.child("group");
    if group.is_empty() {
        errors.required(&path, "");
        return;
    }
    let faults = names::dns1123_subdomain(group);
    if !faults.is_empty() {
        errors.invalid(&path, group, faults.join(","));
    } else if !group.contains('.') {
        errors.invalid(&path, group, "should be a domain with at least one dot");
    }
}

fn scope(scope: &str, spec: &Path<'_>, errors: &mut ErrorList) {
    let path = spec.child("scope");
    if scope.is_empty() {
        errors.required(&path, "");
    } else if !SCOPES.contains(&scope) {
        errors.not_supported(&path, scope, SCOPES);
    }
}

fn versions(spec: &Value, old: Option<&Value>, path: &Path<'_>, errors: &mut ErrorList) {
    let list = items(spec, &["versions"]);
    let at_list = path.child("versions");
    let names_of: Vec<&str> = list
        .iter()
        .map(|version| text(version, &["name"]))
        .collect();
    if names_of.iter().collect::<HashSet<_>>().len() < names_of.len() {
        errors.invalid(&at_list, list, "must contain unique version names");
    }
    let stored = list
        .iter()
        .filter(|version| boolean(version, &["storage"]))
        .count();
    if stored != 1 {
        let detail = "must have exactly one version marked as storage version";
        errors.invalid(&at_list, list, detail);
    }
    for (index, version) in list.iter().enumerate() {
        let place = at_list.index(index);
        let name = text(version, &["name"]);
        errors.invalid_each(&place.child("name"), name, names::dns1035_label(name));
        if index == 0 && !name.is_empty() {
            errors.invalid_each(&path.child("version"), name, names::dns1035_label(name));
        }
        deprecation(version, &place, errors);
    }
    // Fields that are equal in all versions are hoisted to the top level.
    let common = |key: &str| {
        list.windows(2)
            .all(|pair| get(&pair[0], key) == get(&pair[1], key))
    };
    for (key, above) in [
        ("schema", "validation"),
        ("subresources", ""),
        ("additionalPrinterColumns", ""),
        ("selectableFields", ""),
    ] {
        let check =
            |version: &Value, place: &Path<'_>, hoisted: bool, errors: &mut ErrorList| match key {
                "schema" => {
                    let place = place.child(if hoisted { above } else { key });
                    schema(version, is_known(version, old), &place, errors);
                }
                "subresources" => subresources(version, &place.child(key), errors),
                "additionalPrinterColumns" => columns(version, &place.child(key), errors),
                _ => selectable(version, &place.child(key), errors),
            };
        let missing = key == "schema"
            && list
                .iter()
                .any(|version| at(version, &["schema", "openAPIV3Schema"]).is_null());
        match list.first() {
            Some(first) if common(key) && !missing => check(first, path, true, errors),
            _ => {
                for (index, version) in list.iter().enumerate() {
                    check(version, &at_list.index(index), false, errors);
                }
            }
        }
    }
}

fn deprecation(version: &Value, place: &Path<'_>, errors: &mut ErrorList) {
    let warning = get(version, "deprecationWarning");
    let Some(words) = warning.as_str() else {
        return;
    };
    let path = place.child("deprecationWarning");
    if !boolean(version, &["deprecated"]) {
        errors.invalid(&path, words, "can only be set for deprecated versions");
    } else if words.is_empty() {
        errors.invalid(&path, words, "must not be an empty string");
    } else if words.len() > 256 {
        errors.invalid(&path, words, "must be <= 256 characters long");
    }
    let odd = words.char_indices().find(|(_, c)| c.is_control());
    if let Some((index, _)) = odd {
        let why = format!(
            "must only contain printable UTF-8 characters; non-printable character found at index {index}"
        );
        errors.invalid(&path, words, why);
    }
}

/// The keywords allowed at the root of a schema with a status subresource, with upstream's names.
const AT_ROOT: &[(&str, &str)] = &[
    ("description", "Description"),
    ("type", "Type"),
    ("format", "Format"),
    ("title", "Title"),
    ("maximum", "Maximum"),
    ("exclusiveMaximum", "ExclusiveMaximum"),
    ("minimum", "Minimum"),
    ("exclusiveMinimum", "ExclusiveMinimum"),
    ("maxLength", "MaxLength"),
    ("minLength", "MinLength"),
    ("pattern", "Pattern"),
    ("maxItems", "MaxItems"),
    ("minItems", "MinItems"),
    ("uniqueItems", "UniqueItems"),
    ("multipleOf", "MultipleOf"),
    ("required", "Required"),
    ("items", "Items"),
    ("properties", "Properties"),
    ("externalDocs", "ExternalDocs"),
    ("example", "Example"),
    (
        "x-kubernetes-preserve-unknown-fields",
        "XPreserveUnknownFields",
    ),
    ("x-kubernetes-validations", "XValidations"),
];

fn below_root(schema: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let said = |value: &Value| value != &Value::Bool(false) && value != "" && !value.is_null();
    let odd = schema
        .as_object()
        .into_iter()
        .flatten()
        .find(|(key, value)| said(value) && !AT_ROOT.iter().any(|row| row.0 == key.as_str()));
    let kind = text(schema, &["type"]);
    let first = odd.map_or("", |(key, _)| key.as_str());
    if !matches!(kind, "" | "object") && !matches!(first, "id" | "$schema" | "$ref") {
        let why = "only \"object\" is allowed as the type at the root of the schema if the status subresource is enabled";
        errors.invalid(&path.child("type"), kind, why);
    } else if odd.is_some() {
        let names: Vec<&str> = AT_ROOT.iter().map(|row| row.1).collect();
        let why = format!(
            "only [{}] fields are allowed at the root of the schema if the status subresource is enabled",
            names.join(" ")
        );
        errors.invalid(path, schema.clone(), why);
    }
}

/// Whether the version's schema is unchanged.
fn is_known(version: &Value, old: Option<&Value>) -> bool {
    let mut before = old
        .map_or(&[][..], |old| items(old, &["spec", "versions"]))
        .iter();
    let before = before.find(|one| get(one, "name") == get(version, "name"));
    before.is_some_and(|before| get(before, "schema") == get(version, "schema"))
}

fn schema(version: &Value, known: bool, place: &Path<'_>, errors: &mut ErrorList) {
    let path = place.child("openAPIV3Schema");
    let schema = at(version, &["schema", "openAPIV3Schema"]);
    if schema.is_null() {
        errors.required(&path, "");
        return;
    }
    if !at(version, &["subresources", "status"]).is_null() {
        below_root(schema, &path, errors);
    }
    schema_rules::root(schema, &path, known, errors);
}

/// Validates a simple JSON path, which must be under one of `roots` if any are given.
fn simple_path(path: &str, roots: &[&str], at: &Path<'_>, errors: &mut ErrorList) {
    if !path.starts_with('.') {
        errors.invalid(at, path, "must be a simple json path starting with .");
    } else if !roots.is_empty() && !roots.iter().any(|root| path.starts_with(root)) {
        let roots: Vec<&str> = roots
            .iter()
            .map(|root| root.trim_end_matches('.'))
            .collect();
        let detail = match roots[..] {
            [root] => format!("should be a json path under {root}"),
            _ => format!("should be a json path under either {}", roots.join(" or ")),
        };
        errors.invalid(at, path, detail);
    }
}

fn subresources(version: &Value, place: &Path<'_>, errors: &mut ErrorList) {
    let scale = at(version, &["subresources", "scale"]);
    if !scale.is_object() {
        return;
    }
    let place = place.child("scale");
    let rows: [(&str, &[&str]); 3] = [
        ("specReplicasPath", &[".spec."]),
        ("statusReplicasPath", &[".status."]),
        ("labelSelectorPath", &[".spec.", ".status."]),
    ];
    for (key, roots) in rows {
        match text(scale, &[key]) {
            "" if key == "labelSelectorPath" => {}
            "" => errors.required(&place.child(key), ""),
            path => simple_path(path, roots, &place.child(key), errors),
        }
    }
}

const COLUMN_TYPES: &[&str] = &["boolean", "date", "integer", "number", "string"];
const COLUMN_FORMATS: &[&str] = &[
    "byte",
    "date",
    "date-time",
    "double",
    "float",
    "int32",
    "int64",
    "password",
];

fn columns(version: &Value, place: &Path<'_>, errors: &mut ErrorList) {
    for (index, column) in items(version, &["additionalPrinterColumns"])
        .iter()
        .enumerate()
    {
        let place = place.index(index);
        let part = |key: &str| text(column, &[key]);
        if part("name").is_empty() {
            errors.required(&place.child("name"), "");
        }
        let valid = format!("must be one of {}", COLUMN_TYPES.join(","));
        match part("type") {
            "" => errors.required(&place.child("type"), valid),
            kind if !COLUMN_TYPES.contains(&kind) => {
                errors.invalid(&place.child("type"), kind, valid);
            }
            _ => {}
        }
        let format = part("format");
        if !format.is_empty() && !COLUMN_FORMATS.contains(&format) {
            let valid = format!("must be one of {}", COLUMN_FORMATS.join(","));
            errors.invalid(&place.child("format"), format, valid);
        }
        match part("jsonPath") {
            "" => errors.required(&place.child("JSONPath"), ""),
            path => simple_path(path, &[], &place.child("JSONPath"), errors),
        }
    }
}

const SELECTABLE_MAX: usize = 8;

fn selectable(version: &Value, place: &Path<'_>, errors: &mut ErrorList) {
    let schema = at(version, &["schema", "openAPIV3Schema"]);
    let mut seen: HashSet<&str> = HashSet::new();
    let fields = items(version, &["selectableFields"]);
    for (index, field) in fields.iter().enumerate() {
        let item = place.index(index);
        let path = item.child("jsonPath");
        let json_path = text(field, &["jsonPath"]);
        if json_path.is_empty() {
            errors.required(&path, "");
            continue;
        }
        let found = match field_at(json_path, schema) {
            Ok(found) => found,
            Err(why) => {
                errors.invalid(&path, json_path, format!("is an invalid path: {why}"));
                continue;
            }
        };
        if json_path.split('.').nth(1) == Some("metadata") {
            errors.invalid(&path, json_path, "must not point to fields in metadata");
        }
        if !matches!(text(found, &["type"]), "string" | "boolean" | "integer") {
            let detail = "must point to a field of type string, boolean or integer. Enum string fields and strings with formats are allowed.";
            errors.invalid(&path, json_path, detail);
        }
        if !seen.insert(json_path) {
            errors.duplicate(&path, json_path);
        }
    }
    if seen.len() > SELECTABLE_MAX {
        errors.too_many(place, seen.len(), SELECTABLE_MAX);
    }
}

/// The schema of the field at `.a.b`.
fn field_at<'v>(path: &str, schema: &'v Value) -> Result<&'v Value, String> {
    const NOWHERE: &str = "does not refer to a valid field";
    const ARRAY: &str = "array notation is not allowed";
    let Some(steps) = path.strip_prefix('.') else {
        let token = path.split(['.', '[', ']']).next().unwrap_or_default();
        return Err(match path.starts_with('[') {
            true => ARRAY.to_owned(),
            false => format!("expected [ or . but got: {token}"),
        });
    };
    let mut found = schema;
    for step in steps.split('.') {
        let (name, rest) = step.split_at(step.find('[').unwrap_or(step.len()));
        if name.is_empty() && rest.is_empty() {
            return Err("unexpected end of JSON path".to_owned());
        }
        found = match (get(found, "properties"), get(found, "additionalProperties")) {
            (properties @ Value::Object(_), _) => get(properties, name),
            (_, additional) => additional,
        };
        if !found.is_object() {
            return Err(NOWHERE.to_owned());
        }
        if !rest.is_empty() {
            return Err(ARRAY.to_owned());
        }
    }
    Ok(found)
}

fn all_names(given: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let get_text = |key: &str| text(given, &[key]);
    for key in NAMES {
        let value = get_text(key);
        let place = path.child(key);
        if value.is_empty() {
            continue;
        }
        let mixed = matches!(key, "kind" | "listKind");
        let faults = names::dns1035_label(&if mixed {
            value.to_lowercase()
        } else {
            value.to_owned()
        });
        if !faults.is_empty() {
            let words = faults.join(",");
            let detail = if mixed {
                format!("may have mixed case, but should otherwise match: {words}")
            } else {
                words
            };
            errors.invalid(&place, value, detail);
        }
    }
    if !get_text("kind").is_empty() && get_text("kind") == get_text("listKind") {
        errors.invalid(
            &path.child("listKind"),
            get_text("listKind"),
            "kind and listKind may not be the same",
        );
    }
    for key in ["shortNames", "categories"] {
        let place = path.child(key);
        for (index, value) in items(given, &[key]).iter().enumerate() {
            let value = value.as_str().unwrap_or_default();
            let faults = names::dns1035_label(value);
            if !faults.is_empty() {
                errors.invalid(&place.index(index), value, faults.join(","));
            }
        }
    }
}

fn review_versions(reviews: &[Value], path: &Path<'_>, errors: &mut ErrorList) {
    if reviews.is_empty() {
        errors.required(path, "");
        return;
    }
    let mut known = HashSet::new();
    for (index, review) in reviews.iter().enumerate() {
        let (place, version) = (path.index(index), review.as_str().unwrap_or_default());
        if !known.insert(review) {
            errors.invalid(&place, version, "duplicate version");
        } else {
            errors.invalid_each(&place, version, names::dns1035_label(version));
        }
    }
    if !reviews.iter().any(|one| one == "v1" || one == "v1beta1") {
        let why = "must include at least one of v1, v1beta1";
        errors.invalid(path, reviews, why);
    }
}

fn conversion(conversion: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let strategy = text(conversion, &["strategy"]);
    let config = at(conversion, &["webhook", "clientConfig"]);
    let reviews = items(conversion, &["webhook", "conversionReviewVersions"]);
    match strategy {
        "Webhook" => {
            let place = path.child("webhookClientConfig");
            if config.is_null() {
                errors.required(&place, "required when strategy is set to Webhook");
            } else {
                client_config(config, &place, errors);
            }
            review_versions(reviews, &path.child("conversionReviewVersions"), errors);
        }
        other => {
            crate::validate::required_one_of(
                other,
                &["None", "Webhook"],
                &path.child("strategy"),
                errors,
            );
            let detail = "should not be set when strategy is not set to Webhook";
            if !config.is_null() {
                errors.forbidden(&path.child("webhookClientConfig"), detail);
            }
            if !reviews.is_empty() {
                errors.forbidden(&path.child("conversionReviewVersions"), detail);
            }
        }
    }
}

fn stored_versions(definition: &Value, errors: &mut ErrorList) {
    let status = Path::new("status");
    let path = status.child("storedVersions");
    let stored = items(definition, &["status", "storedVersions"]);
    if stored.is_empty() {
        errors.invalid(&path, Value::Null, "must have at least one stored version");
        return;
    }
    let versions = items(definition, &["spec", "versions"]);
    // If several are marked as storage, upstream uses the last.
    let storage = versions
        .iter()
        .rfind(|version| boolean(version, &["storage"]));
    for (index, name) in stored.iter().enumerate() {
        if !versions.iter().any(|version| get(version, "name") == name) {
            let version = name.as_str().unwrap_or_default();
            let why = format!(
                "missing from spec.versions; {version} was previously a storage version, and must remain in spec.versions until a storage migration ensures no data remains persisted in {version} and removes {version} from status.storedVersions"
            );
            errors.invalid(&path.index(index), name.clone(), why);
        }
    }
    if let Some(storage) = storage.map(|version| get(version, "name"))
        && !stored.contains(storage)
    {
        let name = storage.as_str().unwrap_or_default();
        errors.invalid(
            &path,
            stored,
            format!("must have the storage version {name}"),
        );
    }
}

const APPROVED: &str = "api-approved.kubernetes.io";
const PULL: &str = "https://github.com/kubernetes/enhancements/pull/1111";

fn approved(definition: &Value, metadata: &Path<'_>, errors: &mut ErrorList) {
    let annotations = metadata.child("annotations");
    let path = annotations.key(APPROVED);
    let value = text(definition, &["metadata", "annotations", APPROVED]);
    if value.is_empty() {
        errors.required(
            &path,
            format!("protected groups must have approval annotation {APPROVED:?}, see {PULL}"),
        );
    } else if !value.starts_with("unapproved")
        && value
            .split_once("://")
            .is_none_or(|(scheme, rest)| scheme.is_empty() || rest.is_empty())
    {
        errors.invalid(
            &path,
            value,
            format!("protected groups must have approval annotation {APPROVED:?} with either a URL or a reason starting with \"unapproved\", see {PULL}"),
        );
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn unknown_formats_are_told_once() {
        let with = |formats: &[&str]| {
            let properties = formats.iter().map(|format| {
                let schema = json!({"type": "string", "format": format});
                ((*format).to_owned(), schema)
            });
            let properties: serde_json::Map<_, _> = properties.collect();
            json!({"spec": {"versions": [{"schema": {"openAPIV3Schema": {
                "type": "object", "properties": properties}}}]}})
        };
        let old = with(&["int64", "date"]);
        assert_eq!(
            warnings(&old, &Value::Null),
            ["unrecognized format \"int64\""]
        );
        let new = with(&["int64", "quantity"]);
        assert_eq!(warnings(&new, &old), ["unrecognized format \"quantity\""]);
    }
}
