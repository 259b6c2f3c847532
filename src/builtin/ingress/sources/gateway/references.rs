//! References to Services and Secrets, which need a ReferenceGrant to leave their namespace.

use sampan_client::ObjectKey;
use serde_json::Value;

use super::{ConditionFailure, GROUP};
use crate::compile::Compiler;
use crate::fields::Field;
use crate::objects::Kind;

/// `kind` is of the core group. `invalid` is the reason for a reference to anything else.
pub(super) fn resolve(
    reference: Field<'_>,
    kind: &str,
    invalid: &'static str,
    compiler: &mut Compiler<'_>,
) -> Result<ObjectKey, ConditionFailure> {
    let [group, given, namespace, name] = ["group", "kind", "namespace", "name"]
        .map(|key| reference.get(key).accept().value.as_str());
    let (given, name) = (given.unwrap_or(kind), name.unwrap_or_default());
    if given != kind || group.is_some_and(|group| !group.is_empty()) {
        let message = format!("{given} {name} is not a {kind} of the core group");
        return Err(ConditionFailure::new(invalid, message));
    }
    let source = compiler.source.clone();
    let key = ObjectKey::new(namespace.unwrap_or(&source.key.namespace), name);
    let any = |list: &Value, fits: &dyn Fn(&Value) -> bool| {
        list.as_array().into_iter().flatten().any(fits)
    };
    let is_from = |from: &Value| {
        from["group"] == GROUP
            && from["kind"] == source.kind
            && from["namespace"] == *source.key.namespace
    };
    let is_to = |to: &Value| {
        to["group"].as_str().is_none_or(str::is_empty)
            && to["kind"] == kind
            && (to["name"].is_null() || to["name"] == name)
    };
    let is_granted = key.namespace == source.key.namespace
        || compiler.list(Kind::ReferenceGrant).iter().any(|grant| {
            grant.metadata.namespace.as_ref() == Some(&key.namespace)
                && any(&grant.spec["from"], &is_from)
                && any(&grant.spec["to"], &is_to)
        });
    if !is_granted {
        let message = format!(
            "no ReferenceGrant in namespace {} lets {}s of namespace {} use {kind} {name}",
            key.namespace, source.kind, source.key.namespace
        );
        return Err(ConditionFailure::new("RefNotPermitted", message));
    }
    Ok(key)
}
