//! Objects as trees of fields: comparing, merging, listing and removing fields, guided by a schema.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::set::{Element, Set};
use crate::field::shown_name;
use crate::meta;
use crate::schema::{List, ListKind, Schema, Shape};
use crate::text::{write_string, write_value};

/// A schema mismatch: the path and message of each error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TypeError(pub Vec<(String, String)>);

impl std::fmt::Display for TypeError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let line = |(path, text): &(String, String)| {
            if path.is_empty() {
                text.clone()
            } else {
                format!("{path}: {text}")
            }
        };
        match self.0.as_slice() {
            [one] => f.write_str(&line(one)),
            many => {
                f.write_str("errors:")?;
                many.iter()
                    .try_for_each(|one| write!(f, "\n  {}", line(one)))
            }
        }
    }
}

/// The granularity of a value.
enum Granularity<'s> {
    /// An atomic value.
    Leaf,
    /// A struct or map, with its schema if known.
    Members(Option<&'s Schema>),
    /// An associative list.
    Elements(&'s List),
}

fn form<'s>(schema: Option<&'s Schema>, value: &Value) -> Granularity<'s> {
    let deduced = || match value {
        Value::Object(_) => Granularity::Members(None),
        _ => Granularity::Leaf,
    };
    let Some(schema) = schema else {
        return deduced();
    };
    match &schema.shape {
        Shape::Struct(structure) if !structure.atomic => Granularity::Members(Some(schema)),
        Shape::Map(map) if !map.atomic => Granularity::Members(Some(schema)),
        Shape::List(list) if list.kind != ListKind::Atomic => Granularity::Elements(list),
        Shape::Any | Shape::Fields | Shape::SchemaOr(..) => deduced(),
        _ => Granularity::Leaf,
    }
}

/// A member's schema (`None` if unconstrained), and whether it is a declared field.
fn member<'s>(schema: Option<&'s Schema>, key: &str) -> (Option<&'s Schema>, bool) {
    match schema.map(|schema| &schema.shape) {
        Some(Shape::Struct(structure)) => match structure.field(key) {
            Some(field) => (Some(&field.schema), true),
            None => (structure.additional.as_deref(), false),
        },
        Some(Shape::Map(map)) => (Some(&map.value), false),
        _ => (None, false),
    }
}

fn is_declared(schema: Option<&Schema>, key: &str) -> bool {
    match schema.map(|schema| &schema.shape) {
        Some(Shape::Struct(structure)) => {
            structure.preserve_unknown
                || structure.additional.is_some()
                || structure.field(key).is_some()
        }
        _ => true,
    }
}

fn members(value: Option<&Value>) -> Option<&Map<String, Value>> {
    value.and_then(Value::as_object)
}

fn elements(value: Option<&Value>) -> &[Value] {
    value.and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

fn is_empty(value: Option<&Value>) -> bool {
    match value {
        None | Some(Value::Null) => true,
        Some(Value::Object(map)) => map.is_empty(),
        Some(Value::Array(items)) => items.is_empty(),
        Some(_) => false,
    }
}

/// The path element that identifies a list item.
fn element_of(list: &List, item: &Value) -> Result<Element, String> {
    if list.kind == ListKind::Set {
        return match item {
            Value::Null => {
                Err("associative list without keys has an element that's an explicit null".into())
            }
            Value::Object(_) => {
                Err("associative list without keys has an element that's a map type".into())
            }
            Value::Array(_) => {
                Err("associative list without keys has an element that's a list type".into())
            }
            scalar => Ok(Element::Value(format!("v:{scalar}"))),
        };
    }
    if !item.is_object() {
        return Err(if item.is_null() {
            "associative list with keys may not have a null element".to_owned()
        } else {
            "associative list with keys may not have non-map elements".to_owned()
        });
    }

    let mut names = Cow::Borrowed(&*list.keys);
    if !names.is_sorted_by(|left, right| left < right) {
        names.to_mut().sort();
        names.to_mut().dedup();
    }
    let mut key = Vec::with_capacity(64);
    for name in names.iter() {
        let value = match meta::get(item, name) {
            Value::Null => key_default(list, name).map(Cow::Owned),
            value => Some(Cow::Borrowed(value)),
        };
        if let Some(value) = value {
            key.extend_from_slice(if key.is_empty() { b"k:{" } else { b"," });
            write_string(&mut key, name);
            key.push(b':');
            write_value(&mut key, &value);
        }
    }
    if key.is_empty() {
        let names: Vec<String> = list.keys.iter().map(|name| format!("{name:?}")).collect();
        return Err(format!(
            "associative list with keys has an element that omits all key fields [{}] (and doesn't have default values for any key fields)",
            names.join(" ")
        ));
    }
    key.push(b'}');
    String::from_utf8(key)
        .map(Element::Key)
        .map_err(|error| error.to_string())
}

fn key_default(list: &List, name: &str) -> Option<Value> {
    let field = list.item.field(name)?;
    field.default.value().or_else(|| {
        let zero = field.schema.zero();
        (field.required && !zero.is_null()).then_some(zero)
    })
}

/// The items with their path elements, in order; an item without a valid key is identified by its index.
fn named<'v>(list: &List, items: &'v [Value]) -> Vec<(Element, &'v Value)> {
    items
        .iter()
        .enumerate()
        .map(|(index, item)| {
            let element = element_of(list, item).unwrap_or(Element::Index(index));
            (element, item)
        })
        .collect()
}

/// Groups items by path element. Updates may leave duplicates (an `env` name given twice), which count as one field.
fn namesakes<'v>(list: &List, items: &'v [Value]) -> BTreeMap<Element, Vec<&'v Value>> {
    group(named(list, items))
}

fn group<K: Ord, V>(items: impl IntoIterator<Item = (K, V)>) -> BTreeMap<K, Vec<V>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    for (element, item) in items {
        all.entry(element).or_default().push(item);
    }
    all
}

fn only<'v>(namesakes: &[&'v Value]) -> Option<&'v Value> {
    match namesakes {
        [one] => Some(one),
        _ => None,
    }
}

#[derive(Debug, Default)]
pub(super) struct Comparison {
    /// Added or modified.
    pub(super) changed: Set,
    pub(super) removed: Set,
}

/// The fields that differ between `old` and `new`.
pub(super) fn compare(schema: Option<&Schema>, old: &Value, new: &Value) -> Comparison {
    compare_inside(schema, Some(old), Some(new)).unwrap_or_default()
}

impl Comparison {
    /// Adds the differences under one child, whose values are not equal.
    fn step(
        &mut self,
        element: impl Fn() -> Element,
        schema: Option<&Schema>,
        old: Option<&Value>,
        new: Option<&Value>,
    ) {
        let inside = compare_inside(schema, old, new);
        let is_changed = new.is_some() && (old.is_none() || inside.is_none());
        let Self { changed, removed } = inside.unwrap_or_default();
        if is_changed || !changed.is_empty() {
            self.changed.put(element(), is_changed, changed);
        }
        if new.is_none() || !removed.is_empty() {
            self.removed.put(element(), new.is_none(), removed);
        }
    }
}

/// `None` for values that are compared as a whole.
fn compare_inside(
    schema: Option<&Schema>,
    old: Option<&Value>,
    new: Option<&Value>,
) -> Option<Comparison> {
    let shown = new.filter(|new| !new.is_null()).or(old).or(new)?;
    let changed_kind = matches!((old, new), (Some(old), Some(new))
        if !old.is_null() && !new.is_null()
            && (old.is_object() != new.is_object() || old.is_array() != new.is_array()));
    if changed_kind || is_empty(old) && is_empty(new) {
        return None;
    }
    match form(schema, shown) {
        Granularity::Leaf => None,
        Granularity::Members(schema) => Some(compare_members(schema, members(old), members(new))),
        Granularity::Elements(list) => Some(compare_elements(list, elements(old), elements(new))),
    }
}

fn compare_members(
    schema: Option<&Schema>,
    old: Option<&Map<String, Value>>,
    new: Option<&Map<String, Value>>,
) -> Comparison {
    let none = Map::new();
    let (old, new) = (old.unwrap_or(&none), new.unwrap_or(&none));
    let mut comparison = Comparison::default();
    join(old, new, |key, old, new| {
        if old.is_none() && new.is_some_and(is_scalar) {
            comparison
                .changed
                .put(Element::field(key), true, Set::default());
        } else if old != new {
            comparison.step(|| Element::field(key), member(schema, key).0, old, new);
        }
    });
    comparison
}

fn is_scalar(value: &Value) -> bool {
    !value.is_object() && !value.is_array()
}

/// Visits the keys of two ordered maps in order, with the value that each map has.
fn join<K: Ord, V>(
    left: impl IntoIterator<Item = (K, V)>,
    right: impl IntoIterator<Item = (K, V)>,
    mut visit: impl FnMut(K, Option<V>, Option<V>),
) {
    let mut left = left.into_iter().peekable();
    for (key, value) in right {
        let mut partner = None;
        while let Some(order) = left.peek().map(|(other, _)| other.cmp(&key))
            && let Some((other, value)) = left.next_if(|_| order != Ordering::Greater)
        {
            if order == Ordering::Equal {
                partner = Some(value);
                break;
            }
            visit(other, Some(value), None);
        }
        visit(key, partner, Some(value));
    }
    left.for_each(|(key, value)| visit(key, Some(value), None));
}

fn compare_elements(list: &List, old: &[Value], new: &[Value]) -> Comparison {
    let mut comparison = Comparison::default();
    join(
        &namesakes(list, old),
        &namesakes(list, new),
        |element, before, after| {
            let [before, after] = [before, after].map(|items| items.map_or(&[][..], Vec::as_slice));
            if only(before) != only(after) {
                comparison.step(
                    || element.clone(),
                    Some(&list.item),
                    only(before),
                    only(after),
                );
            }
            if after.len() > 1 && before != after {
                comparison.changed.insert(std::slice::from_ref(element));
            } else if before.len() > 1 && after.len() <= 1 {
                comparison.removed.insert(std::slice::from_ref(element));
            }
        },
    );
    comparison
}

/// The fields that a configuration sets.
pub(super) fn to_set(schema: Option<&Schema>, value: &Value) -> Set {
    match form(schema, value) {
        Granularity::Leaf => Set::default(),
        Granularity::Members(schema) => {
            let mut set = Set::default();
            for (key, inner) in members(Some(value)).into_iter().flatten() {
                let (inner_schema, by_name) = member(schema, key);
                let below = to_set(inner_schema, inner);
                let whole = is_empty(Some(inner)) && !inner.is_array()
                    || !by_name
                    || matches!(form(inner_schema, inner), Granularity::Leaf);
                set.put(Element::field(key), whole, below);
            }
            set
        }
        Granularity::Elements(list) => {
            let mut set = Set::default();
            for (element, items) in namesakes(list, elements(Some(value))) {
                let below = only(&items).map(|item| to_set(Some(&list.item), item));
                set.put(element, true, below.unwrap_or_default());
            }
            set
        }
    }
}

/// Merges `config` into `live`: granular structs, maps and lists merge, everything else is replaced. A null leaves a
/// non-empty granular value unchanged.
pub(super) fn merge(schema: Option<&Schema>, live: &Value, config: &Value) -> Value {
    if config.is_null() {
        let stays = !is_empty(Some(live)) && !matches!(form(schema, live), Granularity::Leaf);
        return if stays { live.clone() } else { Value::Null };
    }
    match form(schema, config) {
        Granularity::Members(schema) if live.is_object() && config.is_object() => {
            let mut merged = Map::new();
            join(
                meta::entries(live, &[]),
                meta::entries(config, &[]),
                |key, live, config| {
                    let value = match (live, config) {
                        (Some(live), Some(config)) => merge(member(schema, key).0, live, config),
                        _ => live.or(config).cloned().unwrap_or_default(),
                    };
                    merged.insert(key.clone(), value);
                },
            );
            Value::Object(merged)
        }
        Granularity::Elements(list) if live.is_array() && config.is_array() => Value::Array(
            merge_elements(list, elements(Some(live)), elements(Some(config))),
        ),
        _ => config.clone(),
    }
}

/// Elements in both lists take the configuration's order; those only in `live` stay between them.
fn merge_elements(list: &List, live: &[Value], config: &[Value]) -> Vec<Value> {
    let (live, config) = (named(list, live), named(list, config));
    let [of_live, of_config] =
        [&live, &config].map(|items| group(items.iter().map(|(element, item)| (element, *item))));
    let in_live = |element: &Element| of_live.get(element);
    let in_config = |element: &Element| of_config.contains_key(element);
    let combined =
        |element: &Element, item: &Value| match in_live(element).and_then(|all| only(all)) {
            Some(before) => merge(Some(&list.item), before, item),
            None => item.clone(),
        };
    let mut shared = config
        .iter()
        .map(|(element, _)| element)
        .filter(|element| in_live(element).is_some())
        .peekable();
    let mut merged: Vec<Value> = Vec::with_capacity(live.len().max(config.len()));
    let (mut left, mut right) = (0, 0);
    let mut done: BTreeSet<&Element> = BTreeSet::new();
    while left < live.len() || right < config.len() {
        if let (Some((element, _)), Some((wanted, item))) = (live.get(left), config.get(right)) {
            if element == wanted {
                merged.push(combined(wanted, item));
                done.insert(wanted);
                left += 1;
                right += 1;
                shared.next();
                continue;
            }
            if in_config(element) && shared.peek().is_some_and(|next| *next != element) {
                left += 1;
                continue;
            }
        }
        if let Some((element, item)) = live.get(left) {
            if !in_config(element) {
                merged.push((*item).clone());
                left += 1;
                continue;
            }
            if done.contains(element) {
                left += 1;
            }
        }
        if let Some((element, item)) = config.get(right) {
            merged.push(combined(element, item));
            done.insert(element);
            right += 1;
            if shared.peek().is_some_and(|next| *next == element) {
                shared.next();
            }
        }
    }
    merged
}

/// `value` without the fields of `gone`.
pub(super) fn remove(schema: Option<&Schema>, value: &Value, gone: &Set) -> Value {
    if gone.is_empty() {
        return value.clone();
    }
    match form(schema, value) {
        Granularity::Leaf => value.clone(),
        Granularity::Members(schema) => {
            let Some(map) = value.as_object() else {
                return value.clone();
            };
            let mut kept = Map::new();
            for (key, inner) in map {
                let element = Element::field(key);
                if gone.has(&element) {
                    continue;
                }
                let (inner_schema, _) = member(schema, key);
                let inner = match gone.below(&element) {
                    Some(below) => remove(inner_schema, inner, below),
                    None => inner.clone(),
                };
                kept.insert(key.clone(), inner);
            }
            Value::Object(kept)
        }
        Granularity::Elements(list) => {
            let kept = named(list, elements(Some(value)))
                .into_iter()
                .filter(|(element, _)| !gone.has(element))
                .map(|(element, item)| match gone.below(&element) {
                    Some(below) => remove(Some(&list.item), item, below),
                    None => item.clone(),
                })
                .collect();
            Value::Array(kept)
        }
    }
}

/// Extends the set with every declared field on the path to a member.
pub(super) fn with_named_fields(schema: Option<&Schema>, set: &Set) -> Set {
    let mut result = Set::default();
    for (element, is_member, below) in set.iter() {
        let (inner, by_name) = at_element(schema, element);
        let below = with_named_fields(inner, below);
        result.put(element.clone(), is_member || by_name, below);
    }
    result
}

/// [`member`] for any step.
fn at_element<'s>(schema: Option<&'s Schema>, element: &Element) -> (Option<&'s Schema>, bool) {
    match (element, schema.map(|schema| &schema.shape)) {
        (Element::Field(_), _) => member(schema, element.content()),
        (_, Some(Shape::List(list))) => (Some(&list.item), false),
        _ => (None, false),
    }
}

/// A manager that owned part of a value that the CRD has since made atomic owns all of it.
pub(super) fn follow_schema(schema: Option<&Schema>, set: &mut Set) {
    set.collapse(|element, below| {
        let (inner, _) = at_element(schema, element);
        follow_schema(inner, below);
        inner.is_some_and(is_atomic)
    });
}

fn is_atomic(schema: &Schema) -> bool {
    match &schema.shape {
        Shape::Struct(structure) => structure.atomic,
        Shape::Map(map) => map.atomic,
        Shape::List(list) => list.kind == ListKind::Atomic,
        _ => false,
    }
}

/// The paths of the atomic lists, maps and structs in a configuration.
pub(super) fn atomics(schema: Option<&Schema>, value: &Value) -> Vec<String> {
    let mut found = Vec::new();
    find_atomics(schema, value, "", &mut found);
    found
}

fn find_atomics(schema: Option<&Schema>, value: &Value, path: &str, found: &mut Vec<String>) {
    let Some(schema) = schema else { return };
    if is_atomic(schema) && !value.is_null() {
        found.push(path.to_owned());
    }
    match (&schema.shape, value) {
        (Shape::Struct(structure), Value::Object(map)) => {
            for (key, value) in map {
                let inner = structure.field(key).map(|field| &*field.schema);
                find_atomics(inner, value, &format!("{path}.{key}"), found);
            }
        }
        (Shape::List(list), Value::Array(items)) => {
            for (index, item) in items.iter().enumerate() {
                find_atomics(Some(&list.item), item, &format!("{path}[{index}]"), found);
            }
        }
        _ => {}
    }
}

/// Checks a configuration against its type.
pub(super) fn validate(schema: Option<&Schema>, value: &Value) -> Result<(), TypeError> {
    let mut errors = Vec::new();
    check(schema, value, &mut errors);
    if errors.is_empty() {
        Ok(())
    } else {
        Err(TypeError(errors))
    }
}

/// The paths of the errors are relative to `value`: each caller prepends its step, so that a valid value needs none.
fn check(schema: Option<&Schema>, value: &Value, errors: &mut Vec<(String, String)>) {
    let Some(schema) = schema else { return };
    if value.is_null() {
        return;
    }
    let mut wrong = |text: String| errors.push((String::new(), text));
    match &schema.shape {
        Shape::Struct(_) | Shape::Map(_) => match value.as_object() {
            Some(map) => check_members(schema, map, errors),
            None => wrong(format!("expected map, got {}", shown(value))),
        },
        Shape::List(list) => match value.as_array() {
            Some(items) => check_elements(list, items, errors),
            None => wrong(format!("expected list, got {}", shown(value))),
        },
        Shape::String | Shape::Bytes | Shape::Time | Shape::MicroTime | Shape::Duration => {
            if !value.is_string() {
                wrong(format!("expected string, got {}", shown(value)));
            }
        }
        Shape::Boolean => {
            if !value.is_boolean() {
                wrong(format!("expected boolean, got {}", shown(value)));
            }
        }
        Shape::Int32 | Shape::Int64 | Shape::Double => {
            if !value.is_number() {
                wrong(format!(
                    "expected numeric (int or float), got {}",
                    go_type(value)
                ));
            }
        }
        Shape::Quantity | Shape::IntOrString => {
            if value.is_object() || value.is_array() {
                wrong(format!("expected any scalar, got {}", shown(value)));
            }
        }
        _ => {}
    }
}

/// A value as upstream's library prints it in its messages.
fn shown(value: &Value) -> String {
    match value {
        Value::String(text) => format!("&{{{text}}}"),
        other => format!("&{{{other}}}"),
    }
}

fn go_type(value: &Value) -> &'static str {
    match value {
        Value::String(_) => "string",
        Value::Bool(_) => "bool",
        Value::Array(_) => "[]interface {}",
        Value::Object(_) => "map[string]interface {}",
        Value::Number(_) => "int64",
        Value::Null => "<nil>",
    }
}

/// The maximum number of errors reported; each stores its full path.
const MAX_REPORTED: usize = 100;

fn check_members(schema: &Schema, map: &Map<String, Value>, errors: &mut Vec<(String, String)>) {
    for (key, value) in map {
        if errors.len() >= MAX_REPORTED {
            return;
        }
        let known = errors.len();
        match member(Some(schema), key).0 {
            None if !is_declared(Some(schema), key) => {
                errors.push((String::new(), "field not declared in schema".to_owned()))
            }
            inner => check(inner, value, errors),
        }
        for (path, _) in &mut errors[known..] {
            *path = format!(".{}{path}", shown_name(key));
        }
    }
}

fn check_elements(list: &List, items: &[Value], errors: &mut Vec<(String, String)>) {
    let mut seen: BTreeSet<Element> = BTreeSet::new();
    for (index, item) in items.iter().enumerate() {
        if errors.len() >= MAX_REPORTED {
            return;
        }
        let element = if list.kind == ListKind::Atomic {
            Element::Index(index)
        } else {
            match element_of(list, item) {
                Ok(element) => element,
                Err(why) => {
                    errors.push((String::new(), format!("element {index}: {why}")));
                    return;
                }
            }
        };
        if seen.contains(&element) {
            errors.push((
                String::new(),
                format!("duplicate entries for key {element}"),
            ));
        }
        let known = errors.len();
        check(Some(&list.item), item, errors);
        for (path, _) in &mut errors[known..] {
            *path = format!("{element}{path}");
        }
        seen.insert(element);
    }
}
