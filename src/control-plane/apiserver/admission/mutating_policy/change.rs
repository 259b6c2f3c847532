//! Applies the result of a mutation expression to an object.

use sampan_api::patch::{self, PatchError};
use sampan_api::registry::ServedVersion;
use sampan_api::{cel, managed, meta, schema};
use serde_json::{Map, Value, json};

use super::Mutation;
use crate::admission::expression::{BUDGET, RequestActivation, VariableValues};
use crate::registry::codec;
use crate::registry::hooks::AdmissionRequest;

/// The maximum size of one expression's result, larger than any storable object.
const MAX_RESULT_BYTES: usize = 4 << 20;

/// The mutated object, in the version that the policy sees; `None` if it is unchanged.
pub(super) fn make(
    mutation: &Mutation,
    request: &AdmissionRequest<'_>,
    version: &ServedVersion,
    shown: &Value,
    sight: &RequestActivation<'_>,
    own: &VariableValues<'_>,
) -> Result<Option<Value>, String> {
    let mut budget = BUDGET;
    match mutation {
        Mutation::Apply(expression) => {
            let made = expression.run(sight, Some(own), &mut budget);
            let made = made.map_err(|fault| fault.to_string())?;
            overlaid(request, version, shown, &made).map(Some)
        }
        Mutation::Patch(expression) => {
            let made = expression.run(sight, Some(own), &mut budget);
            let made = made.map_err(|fault| fault.to_string())?;
            patched(shown, &made)
        }
    }
}

fn overlaid(
    request: &AdmissionRequest<'_>,
    version: &ServedVersion,
    shown: &Value,
    made: &cel::Value,
) -> Result<Value, String> {
    check_names(made)?;
    let mut room = MAX_RESULT_BYTES;
    let mut config = made
        .to_json(&mut room)
        .map_err(|why| format!("error applying patch: {why}"))?;
    for key in ["apiVersion", "kind"] {
        if let Some(value) = shown.get(key) {
            meta::set(&mut config, &[key], value.clone());
        }
    }
    let sub = request.def.subresource(request.subresource);
    let schema = match sub.and_then(|sub| sub.kind.as_ref()) {
        Some(kind) => {
            schema::of_kind(&kind.group, &kind.version, &kind.kind).map(schema::SchemaRef::Static)
        }
        None => codec::schema_of(request.def, version),
    };
    managed::overlay(schema.as_deref(), shown, &config)
        .map_err(|why| format!("error applying patch: {why}"))
}

fn patched(shown: &Value, made: &cel::Value) -> Result<Option<Value>, String> {
    let cel::Value::List(items) = made else {
        return Err("type mismatch: JSONPatchType.expression should evaluate to array".to_owned());
    };
    let (mut operations, mut room) = (Vec::new(), MAX_RESULT_BYTES);
    for item in items.iter() {
        operations.push(operation(item, &mut room)?);
    }
    let mut object = shown.clone();
    match patch::apply_json(&mut object, &Value::Array(operations)) {
        Ok(()) => Ok(Some(object)),
        // A failed `test` operation means that the patch does not apply to this object.
        Err(PatchError::TestFailed(_)) => Ok(None),
        Err(error) => Err(format!("JSON Patch: {error}")),
    }
}

fn operation(item: &cel::Value, room: &mut usize) -> Result<Value, String> {
    let cel::Value::Message(_, fields) = item else {
        return Err("type mismatch: JSONPatchType.expression should evaluate to array of JSONPatch: cannot convert to native type".to_owned());
    };
    let text = |name: &str| match fields.get(name) {
        Some(cel::Value::Text(text)) => json!(&**text),
        _ => json!(""),
    };
    let mut operation = Map::new();
    operation.insert("op".to_owned(), text("op"));
    operation.insert("path".to_owned(), text("path"));
    if text("from") != "" {
        operation.insert("from".to_owned(), text("from"));
    }
    if let Some(value) = fields.get("value") {
        check_names(value)?;
        let value = value.to_json(room).map_err(|why| {
            format!(
                "JSONPath valueExpression evaluated to a type that could not marshal to JSON: {why}"
            )
        })?;
        operation.insert("value".to_owned(), value);
    }
    Ok(Value::Object(operation))
}

/// Checks that each type name equals the field's path from the root object.
fn check_names(made: &cel::Value) -> Result<(), String> {
    let mut faults = Vec::new();
    if let cel::Value::Message(name, _) = made {
        find_misnamed(made, name, &mut faults);
    }
    if faults.is_empty() {
        return Ok(());
    }
    Err(format!("type mismatch: {}", faults.join("\n")))
}

fn find_misnamed(value: &cel::Value, path: &str, faults: &mut Vec<String>) {
    match value {
        cel::Value::Message(name, fields) => {
            if **name != *path {
                faults.push(format!(
                    "unexpected type name {:?}, expected {path:?}, which matches field name path from root Object type",
                    &**name
                ));
            }
            for (field, value) in fields.iter() {
                find_misnamed(value, &format!("{path}.{field}"), faults);
            }
        }
        cel::Value::List(items) => {
            for item in items.iter() {
                find_misnamed(item, path, faults);
            }
        }
        cel::Value::Map(map) => {
            for value in map.values() {
                find_misnamed(value, path, faults);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use sampan_api::policy::{Environment, ExpectedType};

    fn made(text: &str) -> cel::Value {
        let environment = Environment::new(false, false).with_patches();
        let program = environment.compile(text, ExpectedType::Anything).unwrap();
        let object = cel::Value::of(&json!({"a": "x"}));
        let scope = cel::Scope::new("object", object);
        program.run(&scope, &mut 100_000).unwrap()
    }

    #[test]
    fn types_are_named_by_where_they_stand() {
        for fine in [
            "Object{}",
            "Object{spec: Object.spec{list: [Object.spec.list{a: 1}], map: {'k': Object.spec.map{}}}}",
            "Object.spec{a: Object.spec.a{}}",
        ] {
            assert_eq!(check_names(&made(fine)), Ok(()), "{fine}");
        }
        let why = check_names(&made("Object{spec: Object.other{}, b: [Object.c{}]}")).unwrap_err();
        assert!(why.contains("unexpected type name \"Object.other\", expected \"Object.spec\""));
        assert!(why.contains("unexpected type name \"Object.c\", expected \"Object.b\""));
    }

    #[test]
    fn patches_are_made_of_what_expressions_give() {
        let shown = json!({"data": {"a": "b"}});
        let patched = |text: &str| patched(&shown, &made(text));
        let found = patched(
            "[JSONPatch{op: 'add', path: '/data/' + jsonpatch.escapeKey('c/d'), value: [1, 2]}]",
        );
        assert_eq!(
            found.unwrap().unwrap(),
            json!({"data": {"a": "b", "c/d": [1, 2]}})
        );
        let moved = patched("[JSONPatch{op: 'move', from: '/data/a', path: '/data/z'}]");
        assert_eq!(moved.unwrap().unwrap(), json!({"data": {"z": "b"}}));
        assert_eq!(
            patched(
                "[JSONPatch{op: 'test', path: '/data/a', value: 'no'}, JSONPatch{op: 'remove', path: '/data'}]"
            ),
            Ok(None),
            "a patch that is not for this object"
        );
        for (text, why) in [
            (
                "[JSONPatch{op: 'remove', path: '/no'}]",
                "JSON Patch: error in remove for path: '/no'",
            ),
            (
                "[JSONPatch{op: 'add', path: '/x', value: Object.a{b: Object.c{}}}]",
                "type mismatch",
            ),
            (
                "[JSONPatch{op: 'add', path: '/x', value: type(1)}]",
                "could not marshal to JSON",
            ),
            ("[1]", "should evaluate to array of JSONPatch"),
        ] {
            let found = patched(text).unwrap_err();
            assert!(found.contains(why), "{text}: {found}");
        }
        let all = "[1,2,3,4,5,6,7,8,9,10]";
        let grown =
            format!("{all}.map(i, JSONPatch{{op: 'add', path: '/x', value: {all}.map(j, {all})}})");
        assert!(patched(&grown).is_ok());
    }
}
