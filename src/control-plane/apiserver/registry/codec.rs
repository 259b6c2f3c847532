//! Converts between the objects that clients send and receive and JSON values in the storage version.

use bytes::Bytes;
use sampan_api::field::{ErrorList, Path};
use sampan_api::registry::ServedVersion;
use sampan_api::resource::api_version;
use sampan_api::schema::{CustomSchema, DecodeError, Origin, SchemaRef};
use sampan_api::{ResourceDef, Status, convert, custom, defaults, meta};
use sampan_client::Body;
use serde_json::Value;

use super::call::Call;
use super::object::{encode, resplice, splice};

/// The body of a create or update in the storage version, defaulted.
pub fn decode(call: &mut Call) -> Result<Value, Status> {
    let Body::Object(mut object) = std::mem::replace(&mut call.body, Body::None) else {
        return Err(Status::bad_request(
            "the request body must contain an object",
        ));
    };
    if object.is_null() {
        object = Value::Object(serde_json::Map::new());
    }
    if !object.is_object() {
        return Err(Status::bad_request(format!(
            "the object provided is unrecognized (must be of type {}): couldn't get version/kind; json parse error: it is no JSON object",
            call.def.kind
        )));
    }
    if call.def.is_custom() {
        check_custom_type(call, &object)?;
    }
    check_type(call, &mut object)?;
    let mut errors = std::mem::take(&mut call.strict_errors);
    if call.def.is_custom() {
        // Only the CRD's schema can identify unknown fields.
        let unknown = to_storage(call, Origin::Text, &mut object)
            .map_err(|error| unfitting(call, &call.def.kind, &call.version.version, &error))?;
        errors.extend(unknown.iter().map(|path| format!("unknown field {path:?}")));
        strictness(call, errors)?;
        return Ok(object);
    }
    // A decoding error is reported alone, without the strict errors.
    to_storage(call, Origin::Text, &mut object)
        .map_err(|error| unfitting(call, &call.def.kind, &call.version.version, &error))?;
    strictness(call, errors)?;
    Ok(object)
}

fn unfitting(call: &Call, kind: &str, version: &str, error: &dyn std::fmt::Display) -> Status {
    Status::bad_request(format!(
        "{kind} in version {version:?} cannot be handled as a {}: {error}",
        call.def.kind
    ))
}

/// Decodes and defaults an object of the request's version, and converts it to the storage version. Drops unknown
/// fields and returns their paths.
pub fn to_storage(
    call: &mut Call,
    origin: Origin,
    object: &mut Value,
) -> Result<Vec<String>, DecodeError> {
    if let Some(definition) = &call.def.custom {
        let unknown = custom::decode(definition, &call.version.version, origin, object)?;
        convert::to_storage(&call.def, &call.version, object);
        return Ok(unknown);
    }
    let mut unknown = Vec::new();
    if let Some(schema) = schema_of(&call.def, &call.version) {
        let found = schema.decode_from(origin, object)?;
        call.empties = found.empty;
        unknown = found.unknown;
        defaults::apply(&schema, object);
    }
    convert::to_storage(&call.def, &call.version, object);
    call.def.strategy.default(object);
    Ok(unknown)
}

/// Sets missing fields that are always serialized (such as a dropped `status`) to their zero value.
pub fn fill(def: &ResourceDef, object: &mut Value) {
    let Some(schema) = schema_of(def, def.storage_version()) else {
        return;
    };
    let fields = schema
        .as_struct()
        .map_or(&[][..], |structure| &structure.fields);
    for field in fields.iter().filter(|field| field.always) {
        if object.get(&*field.name).is_none() {
            let zero = if field.pointer {
                Value::Null
            } else {
                field.schema.zero()
            };
            meta::set(object, &[&field.name], zero);
        }
    }
}

pub fn schema_of(def: &ResourceDef, version: &ServedVersion) -> Option<SchemaRef> {
    def.schema(version)
}

/// `kind` and `apiVersion` are filled in or must be those of the request.
fn check_type(call: &Call, object: &mut Value) -> Result<(), Status> {
    let expected = api_version(&call.version.group, &call.version.version);
    let kind = meta::text(object, &["kind"]);
    let version = meta::text(object, &["apiVersion"]);
    let named = if version.is_empty() {
        &*expected
    } else {
        version
    };
    if (!kind.is_empty() && kind != call.def.kind) || named != expected {
        let kind = if kind.is_empty() {
            &*call.def.kind
        } else {
            kind
        };
        let (group, short) = named.rsplit_once('/').unwrap_or(("", named));
        let known = call.server.core().registry.snapshot();
        return Err(match known.by_kind(group, short, kind) {
            Some(_) if named != expected => Status::bad_request(format!(
                "the API version in the data ({named}) does not match the expected API version ({expected})"
            )),
            Some(_) => unfitting(
                call,
                kind,
                short,
                &format!(
                    "converting ({short}.{kind}) to ({}.{}): unknown conversion",
                    call.version.version, call.def.kind
                ),
            ),
            None => unfitting(
                call,
                kind,
                short,
                &format!("no kind {kind:?} is registered for version {named:?}"),
            ),
        });
    }
    meta::set(object, &["kind"], &*call.def.kind);
    meta::set(object, &["apiVersion"], expected);
    Ok(())
}

/// Checks that a custom resource has the request's kind and version.
pub fn check_custom_type(call: &Call, object: &Value) -> Result<(), Status> {
    let (version, kind) = (
        meta::text(object, &["apiVersion"]),
        meta::text(object, &["kind"]),
    );
    let mut errors = ErrorList::new();
    for (field, given, wanted) in [
        ("kind", kind, &*call.def.kind),
        ("apiVersion", version, &call.version.api_version()),
    ] {
        // In-process clients may omit these fields.
        if given != wanted && !given.is_empty() {
            errors.invalid(&Path::new(field), given, format!("must be {wanted}"));
        }
    }
    let group = version.rsplit_once('/').map_or("", |(group, _)| group);
    errors.into_result(group, kind, meta::text(object, &["metadata", "name"]))
}

/// Handles unknown and duplicate fields according to `fieldValidation`.
pub fn strictness(call: &mut Call, errors: Vec<String>) -> Result<(), Status> {
    if errors.is_empty() {
        return Ok(());
    }
    match call.options.field_validation.as_deref() {
        Some("Ignore") => Ok(()),
        Some("Strict") => Err(Status::bad_request(format!(
            "{} in version {:?} cannot be handled as a {}: strict decoding error: {}",
            call.def.kind,
            &*call.version.version,
            call.def.kind,
            strict_text(&errors)
        ))),
        _ => {
            call.warnings.extend(errors);
            Ok(())
        }
    }
}

/// Joins the errors into one message. The YAML errors, which come first, form one multi-line error.
fn strict_text(errors: &[String]) -> String {
    let of_yaml = errors.iter().take_while(|error| error.starts_with("line "));
    let (lines, others) = errors.split_at(of_yaml.count());
    let yaml = format!("yaml: unmarshal errors:\n  {}", lines.join("\n  "));
    let yaml = (!lines.is_empty()).then_some(yaml);
    let all: Vec<&str> = yaml.iter().chain(others).map(String::as_str).collect();
    all.join(", ")
}

/// Applies the storage version's defaults; repeated after mutating admission.
pub fn default(def: &ResourceDef, object: &mut Value) {
    if let Some(custom) = &def.custom {
        // Remaining nulls came from an apply, so keep them.
        let version = &def.storage_version().version;
        custom::apply_defaults(custom, version, object, custom::Nulls::Keep);
        return;
    }
    if let Some(schema) = schema_of(def, def.storage_version()) {
        defaults::apply(&schema, object);
    }
    def.strategy.default(object);
}

/// Converts a cached object of a built-in kind to `version`.
pub fn serve(def: &ResourceDef, version: &ServedVersion, bytes: &Bytes) -> Result<Bytes, Status> {
    if version == def.storage_version() {
        return Ok(bytes.clone());
    }
    let mut object = parse(bytes)?;
    let revision = meta::text(&object, &["metadata", "resourceVersion"]).parse();
    convert::from_storage(def, version, &mut object);
    render(&object, revision.unwrap_or(0))
}

/// The bytes that follow the kind in an encoded object of this version.
pub fn version_mark(version: &ServedVersion) -> String {
    format!("\",\"apiVersion\":\"{}\"", version.api_version())
}

/// Whether an encoded object is in the version of `mark`. Custom resources keep their stored version when the CRD's
/// storage version changes.
pub fn has_mark(bytes: &[u8], mark: &str) -> bool {
    // Only the object's own version counts: `encode` writes it next after the kind.
    let after_kind = bytes.strip_prefix(b"{\"kind\":\"").and_then(|rest| {
        let end = rest.iter().position(|byte| *byte == b'"')?;
        rest.get(end..)
    });
    after_kind.is_some_and(|rest| rest.starts_with(mark.as_bytes()))
}

/// Encodes an object as served at `revision` (0 for one that was never stored).
pub fn render(object: &Value, revision: u64) -> Result<Bytes, Status> {
    let stored = encode(object).map_err(Status::internal)?;
    Ok(if revision == 0 {
        Bytes::from(stored)
    } else {
        splice(&stored, revision)
    })
}

/// Updates a custom resource stored under an earlier CRD to the current schema; `None` if it is unchanged.
pub fn renewed(custom: &CustomSchema, bytes: &[u8]) -> Option<Bytes> {
    let mut object = parse(bytes).ok()?;
    if !custom::renew(custom, &mut object) {
        return None;
    }
    let revision = meta::text(&object, &["metadata", "resourceVersion"]).parse();
    render(&object, revision.ok()?).ok()
}

pub fn parse(bytes: &[u8]) -> Result<Value, Status> {
    // Validate UTF-8 once, rather than string by string.
    let text = str::from_utf8(bytes).map_err(Status::internal)?;
    serde_json::from_str(text).map_err(Status::internal)
}

/// The same object with another revision.
pub fn under(bytes: &[u8], revision: u64) -> Bytes {
    resplice(bytes, revision)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn only_the_own_version_of_an_object_counts() {
        let of = |version: &'static str| ServedVersion {
            group: "g.example".into(),
            version: version.into(),
            served: true,
        };
        let object = json!({"kind": "K", "apiVersion": "g.example/v1", "metadata": {"name": "a",
            "managedFields": [{"apiVersion": "g.example/v2", "manager": "m"}]}});
        let served = render(&object, 7).unwrap();
        assert!(has_mark(&served, &version_mark(&of("v1"))));
        assert!(
            !has_mark(&served, &version_mark(&of("v2"))),
            "who wrote it is no matter"
        );
        assert!(!has_mark(&served, &version_mark(&of("v"))));
    }
}
