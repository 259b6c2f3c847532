//! The request as presented to policies and webhooks: its description, and its objects in the version they match.

use sampan_api::registry::ServedVersion;
use sampan_api::schema::{self, DecodeError};
use sampan_api::{Status, defaults, meta};
use serde_json::{Value, json};

use super::matching::{name_of, namespace_of};
use crate::conversion::Converter;
use crate::registry::hooks::{AdmissionRequest, Operation};

mod options;

/// The request's objects converted to a version; `None` where no conversion is needed.
#[derive(Debug, Default)]
pub struct VersionedObjects {
    object: Option<Value>,
    old: Option<Value>,
}

impl VersionedObjects {
    pub async fn of(
        converter: &Converter,
        request: &AdmissionRequest<'_>,
        version: &ServedVersion,
    ) -> Result<Self, Status> {
        if has_own_kind(request) || version == request.def.storage_version() {
            return Ok(Self::default());
        }
        let given = [Some(&request.object), request.old];
        let given = given.map(|object| object.filter(|object| !object.is_null()));
        let objects = given.iter().copied().flatten().cloned().collect();
        let converted = converter.convert(request.def, version, objects).await?;
        let mut converted = converted.into_iter();
        let [object, old] = given.map(|object| object.and_then(|_| converted.next()));
        Ok(Self { object, old })
    }

    pub fn object<'f>(&'f self, request: &'f AdmissionRequest<'_>) -> &'f Value {
        self.object.as_ref().unwrap_or(&request.object)
    }

    pub fn old<'f>(&'f self, request: &'f AdmissionRequest<'_>) -> &'f Value {
        let old = self.old.as_ref().or(request.old);
        old.unwrap_or(&Value::Null)
    }
}

/// Whether the request's object has a different kind than the resource, as with some subresources.
pub fn has_own_kind(request: &AdmissionRequest<'_>) -> bool {
    let sub = request.def.subresource(request.subresource);
    request.operation == Operation::Connect || sub.is_some_and(|sub| sub.kind.is_some())
}

/// Why a mutated object cannot be converted back.
pub enum ConvertBackError {
    Decode(DecodeError),
    Convert(Status),
}

/// Decodes and defaults an object that was mutated in `version`, and converts it back to the request's representation.
/// Also returns the paths of unknown fields.
pub async fn convert_back(
    converter: &Converter,
    request: &AdmissionRequest<'_>,
    version: &ServedVersion,
    mut object: Value,
) -> Result<(Value, Vec<String>), ConvertBackError> {
    let def = request.def;
    if has_own_kind(request) {
        let sub = def.subresource(request.subresource);
        let kind = sub.and_then(|sub| sub.kind.as_ref());
        let schema = kind.and_then(|own| schema::of_kind(&own.group, &own.version, &own.kind));
        let Some(schema) = schema else {
            return Ok((object, Vec::new()));
        };
        let unknown = schema
            .decode(&mut object)
            .map_err(ConvertBackError::Decode)?;
        defaults::apply(schema, &mut object);
        return Ok((object, unknown));
    }
    let unknown = def
        .decode(version, &mut object)
        .map_err(ConvertBackError::Decode)?;
    if def.is_custom() {
        let own = def.storage_version();
        let converted = converter.convert_one(def, own, object).await;
        return Ok((converted.map_err(ConvertBackError::Convert)?, unknown));
    }
    def.strategy.default(&mut object);
    Ok((object, unknown))
}

/// The `request` of an `AdmissionReview`, without the objects.
pub fn review_request(request: &AdmissionRequest<'_>, version: &ServedVersion) -> Value {
    let kind = |version: &ServedVersion| {
        let own = request.def.subresource(request.subresource);
        match own.and_then(|sub| sub.kind.as_ref()) {
            Some(kind) => {
                json!({"group": kind.group, "version": kind.version, "kind": kind.kind})
            }
            None => {
                json!({"group": version.group, "version": version.version, "kind": request.def.kind})
            }
        }
    };
    let resource = |version: &ServedVersion| json!({"group": version.group, "version": version.version, "resource": request.def.plural});
    let mut shown = json!({
        "uid": "",
        "kind": kind(version),
        "resource": resource(version),
        "requestKind": kind(request.version),
        "requestResource": resource(request.version),
        "operation": request.operation.as_str(),
        "userInfo": request.user,
        "object": null,
        "oldObject": null,
        "dryRun": request.dry_run,
        "options": options::of(request),
    });
    for (key, value) in [
        ("subResource", request.subresource),
        ("requestSubResource", request.subresource),
        ("name", name_of(request)),
        ("namespace", namespace_of(request)),
    ] {
        if !value.is_empty() {
            meta::set(&mut shown, &[key], value);
        }
    }
    shown
}
