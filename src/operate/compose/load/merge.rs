//! Merges trees in the long syntax, for override files, `extends` and `include`.

use std::collections::{BTreeMap, BTreeSet};

use super::node::{MergeTag, Node, Value};
use super::schema::{Rule, Shape};
use super::{config, scalar};

/// Merges `later` into `base`. Its tags stay, since they apply both to an extended service and to earlier files.
pub fn merge(base: &mut Node, later: Node, shape: &Shape) {
    let drivers = base.text("driver").zip(later.text("driver"));
    let changes_driver =
        shape.has(Rule::ReplaceWithDriver) && drivers.is_some_and(|(old, new)| old != new);
    if later.tag.is_some() || shape.has(Rule::Replace) || changes_driver {
        *base = later;
        return;
    }

    match (&mut base.value, later.value) {
        (_, Value::Null) => {}
        (Value::List(items), Value::List(more)) => append(items, more, shape),
        (Value::Map(map), Value::Map(more)) => {
            for (key, node) in more {
                if let Some(existing) = map.get_mut(&key) {
                    merge(existing, node, shape.child(&key));
                } else {
                    map.insert(key, node);
                }
            }
        }
        (_, value) => *base = Node { value, ..later },
    }
}

/// Appends the items that are new. A `Set` gets all of them, and `finish` keeps the last of each kind.
fn append(items: &mut Vec<Node>, mut more: Vec<Node>, shape: &Shape) {
    if let Shape::List(inner) = shape.base() {
        let content = |item: &Node| config::render(&item.value, inner).to_string();
        let present = BTreeSet::from_iter(items.iter().map(content));
        more.retain(|item| !present.contains(&content(item)));
    }
    items.extend(more);
}

/// Ends a merge: removes the tags, what is reset, and the items that later ones replace.
pub fn finish(node: &mut Node, shape: &Shape) {
    node.tag = None;
    match &mut node.value {
        Value::Map(map) => {
            map.retain(|_, child| child.tag != Some(MergeTag::Reset));
            map.iter_mut()
                .for_each(|(key, child)| finish(child, shape.child(key)));
        }
        Value::List(items) => {
            items.retain(|item| item.tag != Some(MergeTag::Reset));
            items.iter_mut().for_each(|item| finish(item, shape.item()));
            if let Shape::Set(_, keys) = shape.base() {
                deduplicate(items, keys);
            }
        }
        _ => {}
    }
}

/// Keeps the last of equivalent items, in the position of the first.
fn deduplicate(items: &mut Vec<Node>, keys: &[&str]) {
    let mut positions = BTreeMap::new();
    for item in std::mem::take(items) {
        let position = *positions
            .entry(identity(&item, keys))
            .or_insert(items.len());
        match items.get_mut(position) {
            Some(earlier) => *earlier = item,
            None => items.push(item),
        }
    }
}

fn identity(item: &Node, keys: &[&str]) -> Vec<String> {
    if let Some(text) = item.as_text() {
        let end = text.find(':').filter(|_| !keys.is_empty());
        return vec![text[..end.unwrap_or(text.len())].to_owned()];
    }
    let value_or_default = |key: &&str| {
        let value = item
            .get(key)
            .and_then(|node| scalar::to_text(&node.value))
            .unwrap_or_default();
        match (*key, value.as_str()) {
            ("host_ip", "") => "0.0.0.0".to_owned(),
            ("target", "") => format!("/{}", item.text("source").unwrap_or_default()),
            _ => value,
        }
    };
    keys.iter().map(value_or_default).collect()
}
