//! JSON patch (RFC 6902), with negative indices as upstream's library allows them.

use serde_json::Value;

use super::{MAX_COPIED, MAX_DEPTH, MAX_OPERATIONS, PatchError};
use crate::field::shown_name;
use crate::meta;

/// Applies all operations in order.
pub fn apply(target: &mut Value, patch: &Value) -> Result<(), PatchError> {
    if patch.is_null() {
        return Ok(());
    }
    let Some(operations) = patch.as_array() else {
        return Err(PatchError::Malformed(
            "json: cannot unmarshal object into Go value of type []handlers.jsonPatchOp".to_owned(),
        ));
    };
    if operations.len() > MAX_OPERATIONS {
        return Err(PatchError::TooManyOperations(operations.len()));
    }
    let mut copied = 0;
    operations
        .iter()
        .try_for_each(|operation| apply_one(target, operation, &mut copied))
}

/// The messages about unknown fields in the operations.
pub fn unknown_members(patch: &Value) -> Vec<String> {
    const KNOWN: [&str; 4] = ["op", "path", "from", "value"];
    let mut faults = Vec::new();
    for (index, operation) in patch.as_array().into_iter().flatten().enumerate() {
        for key in operation.as_object().into_iter().flat_map(|map| map.keys()) {
            if !KNOWN.contains(&key.as_str()) {
                let key = shown_name(key);
                faults.push(format!("json patch unknown field \"[{index}].{key}\""));
            }
        }
    }
    faults
}

/// Limits the total size of copies, as copies of copies grow exponentially.
fn count_copy(value: &Value, copied: &mut usize) -> Result<(), PatchError> {
    *copied += value.to_string().len();
    if *copied > MAX_COPIED {
        return unfitting(format!(
            "Unable to copy, the accumulated size increase of copy is {copied}, exceeding the limit {MAX_COPIED}"
        ));
    }
    Ok(())
}

/// Limits the depth, as trees are walked recursively.
fn check_depth(path: &str, value: &Value) -> Result<(), PatchError> {
    if path.matches('/').count() + meta::depth(value) > MAX_DEPTH {
        return unfitting(format!(
            "Unable to put a value there, the result is deeper than {MAX_DEPTH} levels"
        ));
    }
    Ok(())
}

fn unfitting<T>(text: impl Into<String>) -> Result<T, PatchError> {
    Err(PatchError::Inapplicable(text.into()))
}

fn text<'a>(operation: &'a Value, name: &str) -> Result<&'a str, PatchError> {
    match operation.get(name) {
        Some(Value::String(text)) => Ok(text),
        Some(_) => Err(PatchError::Malformed(format!(
            "json: cannot unmarshal value into Go struct field jsonPatchOp.{name} of type string"
        ))),
        None if name == "op" => unfitting("Unexpected kind: unknown"),
        None => unfitting(format!("missing {name}")),
    }
}

fn apply_one(target: &mut Value, operation: &Value, copied: &mut usize) -> Result<(), PatchError> {
    if operation.is_null() {
        return unfitting("Unexpected kind: unknown");
    }
    if !operation.is_object() {
        return Err(PatchError::Malformed(
            "json: cannot unmarshal value into Go value of type handlers.jsonPatchOp".to_owned(),
        ));
    }
    let value = || operation.get("value").cloned().unwrap_or(Value::Null);
    let path = text(operation, "path")?;
    let absent =
        |what: &str, path: &str| PatchError::Inapplicable(format!("{what}: {path}: missing value"));
    match text(operation, "op")? {
        "add" => add(target, path, value(), "error in add for path"),
        "remove" => remove(target, path, "error in remove for path").map(drop),
        "replace" => {
            let value = value();
            check_depth(path, &value)?;
            replace(target, path, value)
        }
        "move" => {
            let from = text(operation, "from")?;
            if find(target, from).is_none() {
                let what = "move operation does not apply: doc is missing from path";
                return Err(absent(what, from));
            }
            let moved = remove(target, from, "error in move for path")?;
            // Measuring the depth traverses the value, which costs as much as a copy.
            if path.matches('/').count() > from.matches('/').count() {
                count_copy(&moved, copied)?;
                check_depth(path, &moved)?;
            }
            insert(target, path, moved, "error in move for path")
        }
        "copy" => {
            let from = text(operation, "from")?;
            let what = "copy operation does not apply: doc is missing from path";
            // A missing member is copied as null if its parent is an object.
            let holder = from.rsplit_once('/').map(|(holder, _)| holder);
            let copy = find(target, from).cloned().or_else(|| {
                let holder = find(target, holder?)?;
                holder.is_object().then_some(Value::Null)
            });
            let copy = copy.ok_or_else(|| absent(what, from))?;
            count_copy(&copy, copied)?;
            add(target, path, copy, "error in add for path")
        }
        "test" => test(target, path, &value()),
        other => unfitting(format!("Unexpected kind: {other}")),
    }
}

fn test(target: &Value, path: &str, expected: &Value) -> Result<(), PatchError> {
    let (holder, last) = path.rsplit_once('/').unwrap_or(("", ""));
    let found = find(target, path);
    if !path.is_empty() && found.is_none() {
        match find(target, holder) {
            None => {
                return unfitting(format!(
                    "test operation does not apply: is missing path: {path}: missing value"
                ));
            }
            Some(Value::Array(_)) => {
                return unfitting(format!(
                    "error in test for path: '{path}': Unable to access invalid index: {last}: invalid index referenced"
                ));
            }
            _ => {}
        }
    }
    let same = match found {
        Some(found) => equal(found, expected),
        None => expected.is_null(),
    };
    if same {
        Ok(())
    } else {
        Err(PatchError::TestFailed(path.to_owned()))
    }
}

/// Equality that treats `1` and `1.0` as equal.
fn equal(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Number(a), Value::Number(b)) => a == b || a.as_f64() == b.as_f64(),
        _ => left == right,
    }
}

/// The unescaped steps of a pointer.
fn steps(path: &str) -> Result<Vec<String>, PatchError> {
    if path.is_empty() {
        return Ok(Vec::new());
    }
    let Some(rest) = path.strip_prefix('/') else {
        return unfitting(format!("path {path} does not begin with a slash"));
    };
    Ok(rest
        .split('/')
        .map(|step| step.replace("~1", "/").replace("~0", "~"))
        .collect())
}

/// The list index of a step, counted from the end if negative.
fn position(step: &str, length: usize) -> Option<usize> {
    if let Some(back) = step.strip_prefix('-') {
        let back: usize = back.parse().ok()?;
        return length.checked_sub(back).filter(|_| back > 0);
    }
    step.parse().ok()
}

fn child_mut<'a>(value: &'a mut Value, step: &str) -> Option<&'a mut Value> {
    match value {
        Value::Object(map) => map.get_mut(step),
        Value::Array(items) => {
            let index = position(step, items.len())?;
            items.get_mut(index)
        }
        _ => None,
    }
}

fn child<'a>(value: &'a Value, step: &str) -> Option<&'a Value> {
    match value {
        Value::Object(map) => map.get(step),
        Value::Array(items) => items.get(position(step, items.len())?),
        _ => None,
    }
}

fn find<'a>(target: &'a Value, path: &str) -> Option<&'a Value> {
    steps(path)
        .ok()?
        .iter()
        .try_fold(target, |value, step| child(value, step))
}

/// The container that holds a path's last step; `None` if it is not there.
fn parent_mut<'a>(
    target: &'a mut Value,
    path: &str,
) -> Result<Option<(&'a mut Value, String)>, PatchError> {
    let mut steps = steps(path)?;
    let Some(last) = steps.pop() else {
        return unfitting("the whole document cannot be changed");
    };
    let parent = steps
        .iter()
        .try_fold(target, |value, step| child_mut(value, step));
    let parent = parent.filter(|parent| parent.is_object() || parent.is_array());
    Ok(parent.map(|parent| (parent, last)))
}

/// The error message for an invalid list index.
fn no_index(step: &str) -> String {
    match step.parse::<i64>() {
        Ok(index) => format!("Unable to access invalid index: {index}: invalid index referenced"),
        Err(_) => format!(
            "value was not a proper array index: '{step}': strconv.Atoi: parsing {step:?}: invalid syntax"
        ),
    }
}

fn add(target: &mut Value, path: &str, value: Value, what: &str) -> Result<(), PatchError> {
    check_depth(path, &value)?;
    insert(target, path, value, what)
}

fn insert(target: &mut Value, path: &str, value: Value, what: &str) -> Result<(), PatchError> {
    let Some((parent, last)) = parent_mut(target, path)? else {
        return unfitting(format!(
            "add operation does not apply: doc is missing path: \"{path}\": missing value"
        ));
    };
    match parent {
        Value::Object(map) => {
            map.insert(last, value);
            Ok(())
        }
        Value::Array(items) => {
            let index = match last.as_str() {
                "-" => Some(items.len()),
                step if step.starts_with('-') => position(step, items.len() + 1),
                step => position(step, items.len()),
            };
            match index.filter(|&index| index <= items.len()) {
                Some(index) => {
                    items.insert(index, value);
                    Ok(())
                }
                None => unfitting(format!("{what}: '{path}': {}", no_index(&last))),
            }
        }
        _ => unfitting(format!("{what}: '{path}': missing value")),
    }
}

/// A missing member is added, as in upstream's library; a list index must exist.
fn replace(target: &mut Value, path: &str, value: Value) -> Result<(), PatchError> {
    if path.is_empty() {
        *target = value;
        return Ok(());
    }
    let Some((parent, last)) = parent_mut(target, path)? else {
        return unfitting(format!(
            "replace operation does not apply: doc is missing path: {path}: missing value"
        ));
    };
    if let Value::Object(map) = parent {
        map.insert(last, value);
        return Ok(());
    }
    let Some(slot) = child_mut(parent, &last) else {
        return unfitting(format!(
            "replace operation does not apply: doc is missing key: {path}: missing value"
        ));
    };
    *slot = value;
    Ok(())
}

fn remove(target: &mut Value, path: &str, what: &str) -> Result<Value, PatchError> {
    let Some((parent, last)) = parent_mut(target, path)? else {
        return unfitting(format!(
            "remove operation does not apply: doc is missing path: \"{path}\": missing value"
        ));
    };
    let removed = match parent {
        Value::Object(map) => map
            .remove(&last)
            .ok_or_else(|| format!("Unable to remove nonexistent key: {last}: missing value")),
        Value::Array(items) => match position(&last, items.len()) {
            Some(index) if index < items.len() => Ok(items.remove(index)),
            _ => Err(no_index(&last)),
        },
        _ => Err("missing value".to_owned()),
    };
    removed.or_else(|why| unfitting(format!("{what}: '{path}': {why}")))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    fn patched(mut target: Value, patch: Value) -> Result<Value, PatchError> {
        apply(&mut target, &patch).map(|()| target)
    }

    #[test]
    fn operations() {
        let target = json!({"a": {"b/c": 1}, "l": [1, 2, 3]});
        let result = patched(
            target,
            json!([
                {"op": "test", "path": "/a/b~1c", "value": 1.0},
                {"op": "replace", "path": "/a/b~1c", "value": 5},
                {"op": "add", "path": "/l/-", "value": 4},
                {"op": "add", "path": "/l/0", "value": 0},
                {"op": "remove", "path": "/l/1"},
                {"op": "move", "from": "/a", "path": "/x"},
                {"op": "copy", "from": "/l/-1", "path": "/last"},
            ]),
        );
        assert_eq!(
            result.unwrap(),
            json!({"x": {"b/c": 5}, "l": [0, 2, 3, 4], "last": 4})
        );
    }

    #[test]
    fn copies_are_limited_in_size_and_depth() {
        let double = json!({"op": "copy", "from": "/l", "path": "/l/-"});
        let refused = |target, patch| patched(target, patch).unwrap_err().to_string();
        // Each copy doubles what is there.
        let text = refused(
            json!({"l": ["x".repeat(1024)]}),
            json!(vec![double.clone(); 40]),
        );
        assert!(
            text.contains("accumulated size increase of copy is"),
            "{text}"
        );
        assert!(text.ends_with("exceeding the limit 3145728"), "{text}");
        // Each copy goes as deep as all before it together.
        let mut deep = Vec::new();
        let mut path = String::new();
        for _ in 0..12 {
            deep.push(json!({"op": "copy", "from": "/a", "path": format!("/a{path}/b")}));
            path = format!("{path}/b{path}");
        }
        let text = refused(json!({"a": {}}), json!(deep));
        assert!(text.ends_with("deeper than 100 levels"), "{text}");
        let nest = |depth| (0..depth).fold(json!({}), |below, _| json!({"b": below}));
        for op in ["add", "replace"] {
            let patch = json!([{"op": op, "path": "/a", "value": nest(100)}]);
            assert!(refused(json!({"a": 1}), patch).ends_with("100 levels"));
        }
        let fits = json!([{"op": "add", "path": "/a", "value": nest(90)}, {"op": "copy", "from": "/a", "path": "/c"}]);
        patched(json!({}), fits).unwrap();
    }

    #[test]
    fn what_is_not_there_is_copied_as_null() {
        let copy = json!([{"op": "copy", "from": "/a/b", "path": "/c"}]);
        assert_eq!(
            patched(json!({"a": {}}), copy.clone()).unwrap(),
            json!({"a": {}, "c": null})
        );
        assert!(patched(json!({}), copy).is_err());
    }

    #[test]
    fn faults() {
        let unfitting = |patch| {
            matches!(
                patched(json!({"a": [1]}), patch),
                Err(PatchError::Inapplicable(_) | PatchError::TestFailed(_))
            )
        };
        assert!(unfitting(json!([{"op": "remove", "path": "/b"}])));
        assert!(unfitting(
            json!([{"op": "replace", "path": "/b/c", "value": 1}])
        ));
        assert!(unfitting(
            json!([{"op": "add", "path": "/a/5", "value": 1}])
        ));
        assert!(unfitting(
            json!([{"op": "add", "path": "/b/c", "value": 1}])
        ));
        assert!(unfitting(
            json!([{"op": "test", "path": "/a/0", "value": 2}])
        ));
        assert!(unfitting(json!([{"op": "increment", "path": "/a"}])));
        assert!(matches!(
            patched(json!({}), json!({"op": "add"})),
            Err(PatchError::Malformed(_))
        ));
    }

    #[test]
    fn moves_cost_only_what_they_take_deeper() {
        let target = json!({"a": "x".repeat(1 << 20), "b": {}});
        let there_and_back = |there: &str| {
            let moves = [("/a", there), (there, "/a")].repeat(4).into_iter();
            let moves = moves.map(|(from, path)| json!({"op": "move", "from": from, "path": path}));
            patched(target.clone(), moves.collect())
        };
        assert!(there_and_back("/c").is_ok());
        assert!(there_and_back("/b/c").is_err());
    }
}
