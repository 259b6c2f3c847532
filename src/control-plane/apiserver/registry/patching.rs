//! Applies each type of patch to an object.

use std::borrow::Cow;

use sampan_api::patch::{self, PatchError};
use sampan_api::registry::ServedVersion;
use sampan_api::resource::PatchType;
use sampan_api::schema::{DecodeError, Origin};
use sampan_api::{Reason, Status, managed, meta};
use serde_json::Value;

use super::call::Call;
use super::codec;
use super::write::{Source, timestamp};
use crate::metadata;

/// Patches `object`, which is in the request's version.
pub fn apply(
    call: &Call,
    kind: PatchType,
    object: &mut Value,
    patch: &Value,
) -> Result<(), Status> {
    let result = match kind {
        PatchType::Json => patch::apply_json(object, patch),
        PatchType::Merge | PatchType::Apply => patch::apply_merge(object, patch.clone()),
        PatchType::Strategic => match codec::schema_of(&call.def, &call.version) {
            Some(schema) if !call.def.is_custom() => {
                let done = patch::apply_strategic(object, patch.clone(), &schema);
                // The result is decoded as the request's kind, regardless of its own `kind` and `apiVersion`.
                if object.is_object() {
                    object["apiVersion"] = call.version.api_version().into();
                    object["kind"] = (&*call.def.kind).into();
                }
                done
            }
            _ => Err(PatchError::Unsupported),
        },
    };
    result.map_err(|error| error.to_status())
}

/// A patch must not change the object's kind.
pub fn check_kind(call: &Call, object: &mut Value) -> Result<(), Status> {
    if call.def.is_custom() {
        return codec::check_custom_type(call, object);
    }
    if !object.is_object() {
        return Err(patch::bad_result(
            object,
            "json: cannot unmarshal the result",
        ));
    }
    if meta::text(object, &["apiVersion"]).is_empty() {
        // Upstream decodes such a document as its internal type, whose field names all differ, and so finds no name.
        return Err(metadata::match_name(&Value::Null, call.name())
            .err()
            .unwrap_or_default());
    }
    if meta::text(object, &["kind"]).is_empty() {
        object["kind"] = (&*call.def.kind).into();
    }
    let (own, wanted) = (call.version.api_version(), &*call.def.kind);
    let (version, kind) = (
        meta::text(object, &["apiVersion"]),
        meta::text(object, &["kind"]),
    );
    if version == own && kind == wanted {
        return Ok(());
    }
    let (group, short) = version.rsplit_once('/').unwrap_or(("", version));
    let known = call.server.core().registry.snapshot();
    let why = if known.by_kind(group, short, kind).is_some() {
        let package = match call.def.group().split('.').next() {
            None | Some("") => "core",
            Some(package) => package,
        };
        format!("converting ({short}.{kind}) to ({package}.{wanted}): unknown conversion")
    } else {
        format!("no kind {kind:?} is registered for version {version:?}")
    };
    Err(patch::bad_result(object, &why))
}

/// Handles a patch's unknown fields according to `fieldValidation`.
pub fn strictness(call: &mut Call, shown: &Value, unknown: Vec<String>) -> Result<(), Status> {
    let mut faults = std::mem::take(&mut call.strict_errors);
    faults.extend(unknown.iter().map(|path| format!("unknown field {path:?}")));
    if faults.is_empty() {
        return Ok(());
    }
    match call.options.field_validation.as_deref() {
        Some("Ignore") => Ok(()),
        Some("Strict") => Err(patch::bad_result(
            shown,
            &format!("strict decoding error: {}", faults.join(", ")),
        )),
        _ => {
            call.warnings.extend(faults);
            Ok(())
        }
    }
}

/// Server-side apply.
pub struct Apply {
    patch: Value,
    /// The precomputed result, if computing it needs a conversion webhook.
    outcome: Option<Value>,
}

impl Apply {
    pub fn new(patch: Value) -> Self {
        Self {
            patch,
            outcome: None,
        }
    }

    /// Precomputes the result before each attempt on an object that has managers in the versions `others`.
    pub(super) async fn foresee(
        &mut self,
        call: &Call,
        old: &Value,
        others: &[ServedVersion],
    ) -> Result<(), Status> {
        self.outcome = None;
        if call.def.is_custom() && !others.is_empty() {
            check_type(call, &self.patch)?;
            self.outcome = Box::pin(call.release(old, &self.patch, others)).await?;
        }
        Ok(())
    }
}

/// An apply configuration must specify the request's `apiVersion` and `kind`.
fn check_type(call: &Call, config: &Value) -> Result<(), Status> {
    let (version, kind) = (
        meta::text(config, &["apiVersion"]),
        meta::text(config, &["kind"]),
    );
    if version == call.version.api_version() && kind == call.def.kind {
        return Ok(());
    }
    let (group, version) = version.rsplit_once('/').unwrap_or(("", version));
    Err(Status::bad_request(format!(
        "invalid object type: {group}/{version}, Kind={kind}"
    )))
}

/// Handles duplicate keys in an apply configuration according to `fieldValidation`.
fn repetitions(call: &mut Call) -> Result<(), Status> {
    let faults = std::mem::take(&mut call.strict_errors);
    if faults.is_empty() || call.options.field_validation.as_deref() == Some("Ignore") {
        return Ok(());
    }
    if call.options.field_validation.as_deref() == Some("Strict") {
        return Err(Status::bad_request(format!(
            "error strict decoding YAML: error converting YAML to JSON: yaml: unmarshal errors:\n  {}",
            faults.join("\n  ")
        )));
    }
    call.warnings.extend(faults);
    Ok(())
}

/// The error for an apply configuration of the right kind whose values cannot be decoded.
fn unfitting(call: &Call, config: &Value, error: &DecodeError) -> Status {
    if call.def.is_custom() {
        return Status::bad_request(error.to_string());
    }
    let (group, version) = (&call.version.group, &call.version.version);
    let kind = format!("{group}/{version}, Kind={}", call.def.kind);
    let why = format!(
        "failed to convert new object ({}/{}; {kind}) to proper version: unable to convert unstructured object to {kind}: {}",
        meta::text(config, &["metadata", "namespace"]),
        meta::text(config, &["metadata", "name"]),
        error.of_tree
    );
    Status::new(Reason::Unknown, why)
}

impl Source for Apply {
    fn make(&mut self, call: &mut Call, old: Option<&Value>) -> Result<Value, Status> {
        check_type(call, &self.patch)?;
        let mut live = old.map(Cow::Borrowed).unwrap_or_default();
        if old.is_some() && (call.def.is_custom() || call.version != *call.def.storage_version()) {
            call.def.encode(&call.version, live.to_mut());
        }
        let api_version = call.version.api_version();
        let time = timestamp(call.now);
        let write = call.field_write(&api_version, &time);
        let force = call.options.force.unwrap_or_default();
        let mut object =
            managed::apply_with_outcome(&live, &self.patch, self.outcome.as_ref(), &write, force)
                .map_err(|error| error.to_status())?;
        repetitions(call)?;
        codec::to_storage(call, Origin::Merge, &mut object)
            .map_err(|error| unfitting(call, &self.patch, &error))?;
        Ok(object)
    }

    fn as_apply(&mut self) -> Option<&mut Apply> {
        Some(self)
    }

    fn creates(&self) -> bool {
        true
    }

    fn tracks_fields(&self) -> bool {
        true
    }
}
