//! Strategic merge patch: a merge patch that knows which lists merge by which key.
//!
//! Directives: `$patch: replace|delete|merge`, `$retainKeys`, `$setElementOrder/LIST`,
//! `$deleteFromPrimitiveList/LIST`. Upstream counterpart: `apimachinery/pkg/util/strategicpatch`.

use std::collections::{HashMap, HashSet};

use serde_json::{Map, Value};

use super::{MAX_MERGES, PatchError};
use crate::schema::{Schema, Shape, json_type};

const PATCH: &str = "$patch";
const RETAIN: &str = "$retainKeys";
const ORDER: &str = "$setElementOrder";
const DELETE: &str = "$deleteFromPrimitiveList";

type Object = Map<String, Value>;

/// Merges `patch` into `target`, both in the form of `schema`.
pub fn apply(target: &mut Value, patch: Value, schema: &Schema) -> Result<(), PatchError> {
    match (target, patch) {
        (Value::Object(target), Value::Object(patch)) => merge_map(target, patch, Some(schema)),
        (_, Value::Null) => Ok(()),
        (_, patch) => Err(PatchError::BadFormat(format!(
            "json: cannot unmarshal {} into Go value of type map[string]interface {{}}",
            json_type(&patch)
        ))),
    }
}

fn bad<T>(text: impl Into<String>) -> Result<T, PatchError> {
    Err(PatchError::BadDirective(text.into()))
}

fn bad_format<T>(text: &str) -> Result<T, PatchError> {
    Err(PatchError::BadFormat(text.to_owned()))
}

/// The type that a value has in Go.
fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "%!s(<nil>)",
        Value::Bool(_) => "bool",
        Value::Number(number) if number.is_f64() => "float64",
        Value::Number(_) => "int64",
        Value::String(_) => "string",
        Value::Array(_) => "[]interface {}",
        Value::Object(_) => "map[string]interface {}",
    }
}

const LIST: &str = "[]interface {}";
const MAP: &str = "map[string]interface {}";

/// How the schema says a member is merged.
struct Rule<'s> {
    /// The schema of the member, or of its list's elements.
    inner: Option<&'s Schema>,
    /// For lists: `Some("key")`, `Some("")` for scalars, `None` to replace.
    merge: Option<&'static str>,
    /// For structs: replace, do not merge.
    replace: bool,
}

fn rule<'s>(schema: Option<&'s Schema>, key: &str) -> Rule<'s> {
    let mut rule = Rule {
        inner: None,
        merge: None,
        replace: false,
    };
    let member = match schema.map(|schema| &schema.shape) {
        Some(Shape::Struct(structure)) => structure.field(key).map(|field| {
            rule.replace = field.replace;
            &*field.schema
        }),
        Some(Shape::Map(map)) => Some(&*map.value),
        _ => None,
    };
    match member.map(|schema| &schema.shape) {
        Some(Shape::List(list)) => {
            rule.inner = Some(&list.item);
            rule.merge = list.merge;
        }
        _ => rule.inner = member,
    }
    rule
}

fn merge_map(
    original: &mut Object,
    mut patch: Object,
    schema: Option<&Schema>,
) -> Result<(), PatchError> {
    if let Some(directive) = patch.get(PATCH).cloned() {
        return match directive.as_str() {
            Some("replace") => {
                patch.remove(PATCH);
                *original = patch;
                Ok(())
            }
            Some("delete") => {
                original.clear();
                Ok(())
            }
            _ => bad(format!(
                "unknown patch type: {} in map: {}",
                directive.as_str().unwrap_or_default(),
                go_map(&patch)
            )),
        };
    }
    retain_keys(original, &mut patch)?;
    merge_ordered_lists(original, &mut patch, schema)?;
    for (key, value) in patch {
        merge_member(original, key, value, schema)?;
    }
    Ok(())
}

/// `$retainKeys`: the original keeps only the keys named.
fn retain_keys(original: &mut Object, patch: &mut Object) -> Result<(), PatchError> {
    let Some(directive) = patch.remove(RETAIN) else {
        return Ok(());
    };
    let wrong = || bad_format("invalid patch format of retainKeys");
    let Value::Array(keys) = directive else {
        return wrong();
    };
    let keys: HashSet<&str> = keys.iter().filter_map(Value::as_str).collect();
    let kept = |key: &str| keys.contains(key);
    let strange = patch.iter().any(|(key, value)| {
        !value.is_null() && !key.starts_with(DELETE) && !key.starts_with(ORDER) && !kept(key)
    });
    if strange {
        return wrong();
    }
    original.retain(|key, _| kept(key));
    Ok(())
}

fn merge_member(
    original: &mut Object,
    key: String,
    mut value: Value,
    schema: Option<&Schema>,
) -> Result<(), PatchError> {
    let (key, deleting) = if key.starts_with(DELETE) {
        match key.split_once('/') {
            Some((DELETE, list)) => (list.to_owned(), true),
            _ => return bad_format("invalid patch format of primitive list"),
        }
    } else {
        (key, false)
    };
    if value.is_null() {
        original.remove(&key);
        return Ok(());
    }
    let take = |original: &mut Object, key: String, mut value: Value| {
        discard_nulls(&mut value);
        if remove_directives(&mut value) {
            original.insert(key, value);
        } else {
            original.remove(&key);
        }
    };
    let Some(existing) = original.get_mut(&key) else {
        if !deleting {
            take(original, key, value);
        }
        return Ok(());
    };
    let rule = rule(schema, &key);
    match (existing, &mut value) {
        (Value::Object(existing), Value::Object(patch)) => {
            let patch = std::mem::take(patch);
            if rule.replace {
                *existing = patch;
                Ok(())
            } else {
                merge_map(existing, patch, rule.inner)
            }
        }
        (Value::Array(existing), Value::Array(patch)) => {
            let patch = std::mem::take(patch);
            if deleting || rule.merge.is_some() {
                merge_list(existing, patch, &rule, deleting)
            } else {
                *existing = patch;
                Ok(())
            }
        }
        _ if deleting => Ok(()),
        _ => {
            take(original, key, value);
            Ok(())
        }
    }
}

/// Handles each `$setElementOrder/LIST` together with the patch's LIST, which is taken out.
fn merge_ordered_lists(
    original: &mut Object,
    patch: &mut Object,
    schema: Option<&Schema>,
) -> Result<(), PatchError> {
    let directives: Vec<String> = patch
        .keys()
        .filter(|key| key.starts_with(ORDER))
        .cloned()
        .collect();
    for directive in directives {
        let order = match patch.remove(&directive) {
            Some(Value::Array(order)) => order,
            other => return bad_type(LIST, &other.unwrap_or_default()),
        };
        let Some((ORDER, list)) = directive.split_once('/') else {
            return bad_format("invalid patch format of setElementOrder list");
        };
        let patch_list = match patch.remove(list) {
            None | Some(Value::Null) => None,
            Some(Value::Array(items)) => Some(items),
            Some(other) => return bad_type(LIST, &other),
        };
        let rule = rule(schema, list);
        merge_ordered(original, list, patch_list, &order, &rule)?;
    }
    Ok(())
}

fn bad_type<T>(expected: &str, value: &Value) -> Result<T, PatchError> {
    bad(format!(
        "expected a {expected}, but received a {}",
        type_name(value)
    ))
}

fn merge_ordered(
    original: &mut Object,
    list: &str,
    patch_list: Option<Vec<Value>>,
    order: &[Value],
    rule: &Rule<'_>,
) -> Result<(), PatchError> {
    let key = rule.merge.unwrap_or_default();
    check_order(patch_list.as_deref().unwrap_or_default(), order, key)?;
    let existing = match original.get(list) {
        None | Some(Value::Null) => None,
        Some(Value::Array(items)) => Some(items.clone()),
        Some(other) => return bad_type(LIST, other),
    };
    let live_order = existing.clone().unwrap_or_default();
    let merged = match (existing, patch_list) {
        (None, None) => return Ok(()),
        (Some(existing), None) => existing,
        (None, Some(patch)) => {
            let mut added = Value::Array(patch);
            remove_directives(&mut added);
            match added {
                Value::Array(items) => items,
                _ => Vec::new(),
            }
        }
        (Some(mut existing), Some(patch)) => {
            if rule.merge.is_some() {
                merge_list(&mut existing, patch, rule, false)?;
                existing
            } else {
                patch
            }
        }
    };
    let ordered = enforce_order(merged, order, &live_order, key);
    original.insert(list.to_owned(), Value::Array(ordered));
    Ok(())
}

/// The patch's elements must appear in the order list, in the same order.
fn check_order(patch: &[Value], order: &[Value], key: &str) -> Result<(), PatchError> {
    if patch.is_empty() || order.is_empty() {
        return Ok(());
    }
    if let Some(odd) = patch
        .iter()
        .find(|item| !key.is_empty() && !item.is_object())
    {
        return bad_type(MAP, odd);
    }
    let mut wanted = patch
        .iter()
        .filter(|item| item.get(PATCH).is_none())
        .peekable();
    for element in order {
        match wanted.peek() {
            Some(item) if same(item, element, key)? => {
                wanted.next();
            }
            Some(_) => {}
            None => break,
        }
    }
    if wanted.peek().is_none() {
        return Ok(());
    }
    bad(format!(
        "The order in patch list:\n{}\n doesn't match {ORDER} list:\n{}\n",
        go_list(patch),
        go_list(order),
    ))
}

/// Whether two elements have the same key, or are the same scalar.
fn same(left: &Value, right: &Value, key: &str) -> Result<bool, PatchError> {
    if key.is_empty() {
        return Ok(left == right);
    }
    if !right.is_object() {
        return bad_type(MAP, right);
    }
    match (left.get(key), right.get(key)) {
        (Some(left), Some(right)) => Ok(left == right),
        (None, _) => no_key(left, key),
        (_, None) => no_key(right, key),
    }
}

fn no_key<T>(item: &Value, key: &str) -> Result<T, PatchError> {
    bad(format!(
        "map: {} does not contain declared merge key: {key}",
        go_value(item)
    ))
}

fn merge_list(
    original: &mut Vec<Value>,
    patch: Vec<Value>,
    rule: &Rule<'_>,
    deleting: bool,
) -> Result<(), PatchError> {
    if original.is_empty() && patch.is_empty() {
        return Ok(());
    }
    let mut all = original.iter().chain(&patch);
    let first = all.next().unwrap_or(&Value::Null);
    if first.is_array() {
        return Err(PatchError::Inapplicable(
            "lists of lists are not supported".to_owned(),
        ));
    }
    let of_maps = first.is_object();
    if all.any(|item| type_name(item) != type_name(first)) {
        return bad(format!(
            "list element types are not identical: [{} {}]",
            go_list(original),
            go_list(&patch)
        ));
    }
    let live_order = original.clone();
    let (merged, order) = if of_maps {
        merge_maps(std::mem::take(original), patch, rule)?
    } else if deleting {
        let gone: HashSet<&Value> = patch.iter().collect();
        original.retain(|item| !gone.contains(item));
        return Ok(());
    } else {
        let mut known = HashSet::new();
        let all = original.iter().chain(&patch);
        let merged = all.filter(|item| known.insert(*item)).cloned().collect();
        (merged, patch)
    };
    let key = if of_maps {
        rule.merge.unwrap_or_default()
    } else {
        ""
    };
    *original = enforce_order(merged, &order, &live_order, key);
    Ok(())
}

/// Merges lists of maps by key. Also returns the patch's elements without directives.
fn merge_maps(
    mut original: Vec<Value>,
    patch: Vec<Value>,
    rule: &Rule<'_>,
) -> Result<(Vec<Value>, Vec<Value>), PatchError> {
    let key = match rule.merge {
        Some(key) if !key.is_empty() => key,
        _ => return bad("cannot merge lists without merge key"),
    };
    let mut plain = Vec::new();
    let mut gone = HashSet::new();
    let mut replace = false;
    for item in patch {
        match item
            .get(PATCH)
            .map(|directive| directive.as_str().unwrap_or_default())
        {
            None => plain.push(item),
            Some("delete") => match item.get(key) {
                Some(wanted) => {
                    gone.insert(wanted.clone());
                }
                None => return no_key(&item, key),
            },
            Some("replace") => replace = true,
            Some("merge") => return bad("merging lists cannot yet be specified in the patch"),
            Some(other) => {
                return bad(format!(
                    "unknown patch type: {other} in map: {}",
                    go_value(&item)
                ));
            }
        }
    }
    if replace {
        return Ok((plain, Vec::new()));
    }
    original.retain(|one| one.get(key).is_none_or(|own| !gone.contains(own)));
    let mut places: HashMap<Value, usize> = HashMap::new();
    for (place, one) in original.iter().enumerate() {
        if let Some(own) = one.get(key) {
            places.entry(own.clone()).or_insert(place);
        }
    }
    let mut merges: HashMap<&Value, usize> = HashMap::new();
    for item in &plain {
        let Some(wanted) = item.get(key) else {
            return no_key(item, key);
        };
        let count = merges.entry(wanted).or_default();
        *count += 1;
        if *count > MAX_MERGES {
            return Err(PatchError::TooManyMerges(key.to_owned()));
        }
        let found = places
            .get(wanted)
            .and_then(|place| original.get_mut(*place));
        match (found.and_then(Value::as_object_mut), item) {
            (Some(found), Value::Object(item)) => merge_map(found, item.clone(), rule.inner)?,
            _ => {
                places.insert(wanted.clone(), original.len());
                original.push(item.clone());
            }
        }
    }
    Ok((original, plain))
}

/// The index of each list element by merge key, or by value for scalars. For duplicates the first counts.
struct ElementPositions<'v> {
    key: &'v str,
    by_key: HashMap<&'v Value, usize>,
}

impl<'v> ElementPositions<'v> {
    fn new(list: &'v [Value], key: &'v str) -> Self {
        let mut places = Self {
            key,
            by_key: HashMap::with_capacity(list.len()),
        };
        for (place, item) in list.iter().enumerate() {
            if let Some(own) = places.key_of(item) {
                places.by_key.entry(own).or_insert(place);
            }
        }
        places
    }

    fn key_of<'i>(&self, item: &'i Value) -> Option<&'i Value> {
        if self.key.is_empty() {
            Some(item)
        } else {
            item.get(self.key)
        }
    }

    fn of(&self, item: &Value) -> Option<usize> {
        self.by_key.get(self.key_of(item)?).copied()
    }
}

/// Orders the elements that are listed in `order`; the others keep their position relative to them in `live_order`.
fn enforce_order(
    merged: Vec<Value>,
    order: &[Value],
    live_order: &[Value],
    key: &str,
) -> Vec<Value> {
    let (order, live_order) = (
        ElementPositions::new(order, key),
        ElementPositions::new(live_order, key),
    );
    let (mut named, mut others): (Vec<Value>, Vec<Value>) = merged
        .into_iter()
        .partition(|item| order.of(item).is_some());
    named.sort_by_key(|item| order.of(item));
    others.sort_by_key(|item| live_order.of(item).unwrap_or(usize::MAX));
    let mut result = Vec::with_capacity(named.len() + others.len());
    let (mut named, mut others) = (named.into_iter().peekable(), others.into_iter().peekable());
    loop {
        let before = match (others.peek(), named.peek()) {
            (Some(other), Some(name)) => matches!(
                (live_order.of(other), live_order.of(name)),
                (Some(left), Some(right)) if left < right
            ),
            (Some(_), None) => true,
            (None, _) => false,
        };
        match if before { others.next() } else { named.next() } {
            Some(item) => result.push(item),
            None => return result,
        }
    }
}

fn discard_nulls(value: &mut Value) {
    match value {
        Value::Object(map) => {
            map.retain(|_, member| !member.is_null());
            map.values_mut().for_each(discard_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(discard_nulls),
        _ => {}
    }
}

/// Removes the directives from a value that is copied as a whole; returns false if the value itself is a directive.
fn remove_directives(value: &mut Value) -> bool {
    match value {
        Value::Object(map) => {
            if map.contains_key(PATCH) {
                return false;
            }
            map.retain(|_, member| remove_directives(member));
            true
        }
        Value::Array(items) => {
            items.retain_mut(remove_directives);
            true
        }
        _ => true,
    }
}

/// A value as Go's `%v` prints it.
fn go_value(value: &Value) -> String {
    match value {
        Value::Null => "<nil>".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) => go_list(items),
        Value::Object(map) => go_map(map),
        other => other.to_string(),
    }
}

fn go_list(items: &[Value]) -> String {
    let items: Vec<String> = items.iter().map(go_value).collect();
    format!("[{}]", items.join(" "))
}

fn go_map(map: &Object) -> String {
    let members: Vec<String> = map
        .iter()
        .map(|(key, value)| format!("{key}:{}", go_value(value)))
        .collect();
    format!("map[{}]", members.join(" "))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::schema::of_kind;
    use serde_json::json;

    fn patch_pod(mut spec: Value, patch: Value) -> Result<Value, PatchError> {
        let pod = of_kind("", "v1", "Pod").unwrap();
        let schema = &pod.field("spec").unwrap().schema;
        apply(&mut spec, patch, schema).map(|()| spec)
    }

    #[test]
    fn lists_merge_by_key_and_keep_order() {
        let spec =
            json!({"containers": [{"name": "a", "image": "1"}, {"name": "b", "image": "1"}]});
        assert_eq!(
            patch_pod(
                spec.clone(),
                json!({"containers": [{"name": "b", "image": "2"}, {"name": "c", "image": "3"}]})
            )
            .unwrap(),
            json!({"containers": [{"name": "a", "image": "1"}, {"name": "b", "image": "2"}, {"name": "c", "image": "3"}]})
        );
        assert_eq!(
            patch_pod(
                spec.clone(),
                json!({"$setElementOrder/containers": [{"name": "c"}, {"name": "a"}],
                    "containers": [{"name": "c", "image": "3"}, {"name": "b", "$patch": "delete"}]})
            )
            .unwrap(),
            json!({"containers": [{"name": "c", "image": "3"}, {"name": "a", "image": "1"}]})
        );
        assert_eq!(
            patch_pod(spec, json!({"containers": [{"image": "x"}]})).unwrap_err(),
            PatchError::BadDirective(
                "map: map[image:x] does not contain declared merge key: name".to_owned()
            )
        );
    }

    #[test]
    fn elements_of_other_types_are_refused() {
        let spec = json!({"containers": [{"name": "a"}]});
        let refused = |patch| patch_pod(spec.clone(), patch).unwrap_err();
        assert_eq!(
            refused(json!({"containers": [null]})),
            PatchError::BadDirective(
                "list element types are not identical: [[map[name:a]] [<nil>]]".to_owned()
            )
        );
        assert_eq!(
            refused(
                json!({"$setElementOrder/containers": [{"x": 1}], "containers": [{"name": "a"}]})
            ),
            PatchError::BadDirective(
                "map: map[x:1] does not contain declared merge key: name".to_owned()
            )
        );
        assert_eq!(
            refused(json!({"$setElementOrder/containers": "x"})).to_string(),
            "expected a []interface {}, but received a string"
        );
        let status = refused(json!({"$retainKeys": "x"})).to_status();
        assert_eq!(status.code, 400);
    }

    #[test]
    fn too_many_elements_with_one_key_are_the_clients_error() {
        let spec = json!({"containers": [{"name": "a"}]});
        let patch = |count| json!({"containers": vec![json!({"name": "a"}); count]});
        assert!(patch_pod(spec.clone(), patch(MAX_MERGES)).is_ok());
        let refused = patch_pod(spec, patch(MAX_MERGES + 1)).unwrap_err();
        assert_eq!(refused.to_status().code, 413);
    }

    #[test]
    fn strange_directives_are_shown() {
        assert_eq!(
            patch_pod(json!({}), json!({"hostname": "h", "$patch": "merge"})).unwrap_err(),
            PatchError::BadDirective(
                "unknown patch type: merge in map: map[$patch:merge hostname:h]".to_owned()
            )
        );
    }

    #[test]
    fn retain_keys_and_nulls() {
        let spec = json!({"volumes": [{"name": "v", "emptyDir": {}}]});
        assert_eq!(
            patch_pod(
                spec,
                json!({"volumes": [{"name": "v", "$retainKeys": ["name", "hostPath"], "hostPath": {"path": "/h", "type": null}}]})
            )
            .unwrap(),
            json!({"volumes": [{"name": "v", "hostPath": {"path": "/h"}}]})
        );
    }

    #[test]
    fn primitive_lists() {
        let mut meta = json!({"finalizers": ["a", "b"]});
        let pod = of_kind("", "v1", "Pod").unwrap();
        let schema = &pod.field("metadata").unwrap().schema;
        apply(
            &mut meta,
            json!({"$deleteFromPrimitiveList/finalizers": ["a"], "finalizers": ["c"]}),
            schema,
        )
        .unwrap();
        // What is new comes first, as with upstream.
        assert_eq!(meta, json!({"finalizers": ["c", "b"]}));
    }
}
