//! Validates, on every write, the fields that the scale subresource of a custom resource relies on.

use serde_json::Value;

use crate::field::{ErrorList, Path};
use crate::meta::text;

/// Looks up a dotted path; fails if an intermediate value is not an object.
fn nested<'v>(object: &'v Value, path: &str) -> Result<Option<&'v Value>, String> {
    let mut value = object;
    let mut walked = String::new();
    for step in path.trim_start_matches('.').split('.') {
        walked.push('.');
        walked.push_str(step);
        match value {
            Value::Null => return Ok(None),
            Value::Object(map) => match map.get(step) {
                Some(member) => value = member,
                None => return Ok(None),
            },
            other => return Err(wrong_type(&walked, other, "map[string]interface{}")),
        }
    }
    Ok(Some(value))
}

fn wrong_type(path: &str, value: &Value, wanted: &str) -> String {
    let (shown, found) = match value {
        Value::Null => ("<nil>".to_owned(), "<nil>"),
        Value::Bool(value) => (value.to_string(), "bool"),
        Value::Number(number) if number.is_f64() => {
            (number.as_f64().unwrap_or_default().to_string(), "float64")
        }
        Value::Number(number) => (number.to_string(), "int64"),
        Value::String(text) => (text.clone(), "string"),
        Value::Array(_) => (value.to_string().replace(',', " "), "[]interface {}"),
        Value::Object(_) => ("map[]".to_owned(), "map[string]interface {}"),
    };
    format!("{path} accessor error: {shown} is of the type {found}, expected {wanted}")
}

fn count(object: &Value, path: &str, errors: &mut ErrorList) {
    let at = Path::new(path);
    let found = nested(object, path).and_then(|value| match value {
        None => Ok(0),
        Some(Value::Number(number)) if number.is_i64() => Ok(number.as_i64().unwrap_or(0)),
        Some(other) => Err(wrong_type(path, other, "int64")),
    });
    match found {
        Err(why) => errors.invalid(&at, 0, why),
        Ok(number) if number < 0 => {
            errors.invalid(&at, number, "should be a non-negative integer");
        }
        Ok(number) if number > i64::from(i32::MAX) => {
            let why = format!("should be less than or equal to {}", i32::MAX);
            errors.invalid(&at, number, why);
        }
        Ok(_) => {}
    }
}

/// `scale` is the CRD's scale subresource, or null. A status update does not validate the spec.
pub(super) fn check(scale: &Value, object: &Value, of_status: bool, errors: &mut ErrorList) {
    if !scale.is_object() {
        return;
    }
    if !of_status {
        count(object, text(scale, &["specReplicasPath"]), errors);
    }
    count(object, text(scale, &["statusReplicasPath"]), errors);
    let path = text(scale, &["labelSelectorPath"]);
    if path.is_empty() {
        return;
    }
    let found = nested(object, path).and_then(|value| match value {
        None | Some(Value::String(_)) => Ok(()),
        Some(other) => Err(wrong_type(path, other, "string")),
    });
    if let Err(why) = found {
        errors.invalid(&Path::new(path), "", why);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn numbers_of_replicas() {
        let scale = json!({"specReplicasPath": ".spec.i", "statusReplicasPath": ".status.i", "labelSelectorPath": ".status.s"});
        let faults = |object: Value| {
            let mut errors = ErrorList::new();
            check(&scale, &object, false, &mut errors);
            errors
                .into_iter()
                .map(|error| error.to_string())
                .collect::<Vec<_>>()
        };
        assert!(faults(json!({"spec": {"i": 2}, "status": {"s": "a=b"}})).is_empty());
        assert_eq!(
            faults(json!({"spec": {"i": 3.5}, "status": "x"})),
            [
                ".spec.i: Invalid value: 0: .spec.i accessor error: 3.5 is of the type float64, expected int64",
                ".status.i: Invalid value: 0: .status.i accessor error: x is of the type string, expected map[string]interface{}",
                ".status.s: Invalid value: \"\": .status.s accessor error: x is of the type string, expected map[string]interface{}",
            ]
        );
        assert_eq!(
            faults(json!({"spec": {"i": -1}})),
            [".spec.i: Invalid value: -1: should be a non-negative integer"]
        );
    }
}
