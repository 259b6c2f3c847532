//! PATCH: applies a patch to the current object.

use sampan_api::field::{ErrorList, Path};
use sampan_api::patch::{PatchError, bad_result};
use sampan_api::resource::PatchType;
use sampan_api::schema::Origin;
use sampan_api::{Status, convert};
use sampan_client::Body;
use serde_json::Value;

use super::super::call::Call;
use super::super::codec;
use super::super::patching;
use super::super::write::Source;
use super::create::validate_options;
use crate::request::Reply;

pub async fn run(mut call: Call) -> Result<Reply, Status> {
    let Body::Patch(kind, patch) = std::mem::replace(&mut call.body, Body::None) else {
        return Err(Status::bad_request("the request body must contain a patch"));
    };
    check_options(&call, kind)?;
    let written = if kind == PatchType::Apply {
        call.update(&mut patching::Apply::new(patch)).await?
    } else {
        call.update(&mut Patched { kind, patch }).await?
    };
    Ok(Reply::Object {
        code: if written.created { 201 } else { 200 },
        object: call.show(&written.bytes).await?,
        warnings: call.warnings.take(),
    })
}

fn check_options(call: &Call, kind: PatchType) -> Result<(), Status> {
    if kind == PatchType::Strategic && call.def.is_custom() {
        return Err(PatchError::Unsupported.to_status());
    }
    let mut errors = ErrorList::new();
    if kind == PatchType::Apply {
        if call
            .options
            .field_manager
            .as_deref()
            .unwrap_or_default()
            .is_empty()
        {
            errors.required(&Path::new("fieldManager"), "is required for apply patch");
        }
    } else if call.options.force.is_some() {
        errors.forbidden(
            &Path::new("force"),
            "may not be specified for non-apply patch",
        );
    }
    errors.into_result("meta.k8s.io", "PatchOptions", "")?;
    validate_options(call, "PatchOptions")
}

struct Patched {
    kind: PatchType,
    patch: Value,
}

impl Patched {
    /// The patched object in the request's version, not yet decoded.
    fn applied_to(&self, call: &Call, old: &Value) -> Result<Value, Status> {
        let mut object = old.clone();
        convert::from_storage(&call.def, &call.version, &mut object);
        patching::apply(call, self.kind, &mut object, &self.patch)?;
        patching::check_kind(call, &mut object)?;
        Ok(object)
    }
}

impl Source for Patched {
    fn make(&mut self, call: &mut Call, old: Option<&Value>) -> Result<Value, Status> {
        let Some(old) = old else {
            return Err(call.not_found(call.name()));
        };
        let mut object = self.applied_to(call, old)?;
        // Strategic merge works on typed objects, the others on documents that are read again.
        let origin = match self.kind {
            PatchType::Strategic => Origin::Merge,
            _ => Origin::Text,
        };
        let decoded = codec::to_storage(call, origin, &mut object);
        if decoded.as_ref().is_ok_and(Vec::is_empty) && call.strict_errors.is_empty() {
            return Ok(object);
        }

        // An error quotes the input of decoding. That is rare, so it is made again, and no patch pays for a copy.
        let shown = match self.kind {
            PatchType::Strategic => self.patch.clone(),
            _ => self.applied_to(call, old)?,
        };
        let unknown = decoded.map_err(|error| match self.kind {
            PatchType::Strategic => bad_result(&shown, &error.of_tree),
            _ => bad_result(&shown, &error.text),
        })?;
        patching::strictness(call, &shown, unknown)?;
        Ok(object)
    }

    fn creates(&self) -> bool {
        false
    }
}
