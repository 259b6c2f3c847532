//! Sets of field paths, as tries; their JSON encoding is `FieldsV1`.

use std::fmt;

use serde_json::{Map, Value};

use crate::text::needs_escapes;

/// One step of a path. Each text starts with its prefix in `FieldsV1` (`f:`, `k:` or `v:`), so that writing a set copies none.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Element {
    /// A member of a struct or map.
    Field(String),
    /// An element of a list, by its key fields: a JSON object as text, members sorted.
    Key(String),
    /// An element of a set, by value: JSON as text.
    Value(String),
    Index(usize),
}

impl Element {
    pub fn field(name: &str) -> Self {
        let mut text = String::with_capacity(name.len() + 2);
        text.push_str("f:");
        text.push_str(name);
        Self::Field(text)
    }

    /// The text after the prefix; empty for an index.
    pub(super) fn content(&self) -> &str {
        match self {
            Self::Field(text) | Self::Key(text) | Self::Value(text) => {
                text.get(2..).unwrap_or_default()
            }
            Self::Index(_) => "",
        }
    }

    fn into_text(self) -> String {
        match self {
            Self::Field(text) | Self::Key(text) | Self::Value(text) => text,
            Self::Index(index) => format!("i:{index}"),
        }
    }

    fn from_text(text: &str) -> Option<Self> {
        let (prefix, rest) = text.split_at_checked(2)?;
        // Other writers may use whitespace or a different key order.
        let canonical = || {
            let value: Value = serde_json::from_str(rest).ok()?;
            Some(format!("{prefix}{value}"))
        };
        match prefix {
            "f:" => Some(Self::Field(text.to_owned())),
            "k:" if is_plain_name(rest) => Some(Self::Key(text.to_owned())),
            "k:" => canonical().map(Self::Key),
            "v:" => canonical().map(Self::Value),
            "i:" => rest.parse().ok().map(Self::Index),
            _ => None,
        }
    }
}

/// Whether `key` is `{"name":"…"}` without escapes: the most common key, in canonical form.
fn is_plain_name(key: &str) -> bool {
    let name = key
        .strip_prefix(r#"{"name":""#)
        .and_then(|rest| rest.strip_suffix(r#""}"#));
    name.is_some_and(|name| !needs_escapes(name))
}

/// `.name`, `[key="value"]`, `[="value"]`, `[0]`
impl fmt::Display for Element {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Field(_) => write!(f, ".{}", self.content()),
            Self::Key(_) => {
                let parsed: Map<String, Value> =
                    serde_json::from_str(self.content()).unwrap_or_default();
                let parts: Vec<String> = parsed
                    .iter()
                    .map(|(name, value)| format!("{name}={value}"))
                    .collect();
                write!(f, "[{}]", parts.join(","))
            }
            Self::Value(_) => write!(f, "[={}]", self.content()),
            Self::Index(index) => write!(f, "[{index}]"),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Set {
    /// Ordered by element. Most sets are small and built in order, for which a map costs several times as much.
    nodes: Vec<(Element, Node)>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Node {
    /// The path up to here is in the set.
    member: bool,
    below: Set,
}

impl Node {
    fn is_empty(&self) -> bool {
        !self.member && self.below.is_empty()
    }
}

impl Set {
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    fn position(&self, element: &Element) -> Result<usize, usize> {
        self.nodes.binary_search_by(|(known, _)| known.cmp(element))
    }

    fn get(&self, element: &Element) -> Option<&Node> {
        Some(&self.nodes[self.position(element).ok()?].1)
    }

    /// The node of `element`, inserted if it is absent. Callers with many elements must insert them in order.
    fn entry(&mut self, element: Element) -> &mut Node {
        let index = self.position(&element).unwrap_or_else(|index| {
            self.nodes.insert(index, (element, Node::default()));
            index
        });
        &mut self.nodes[index].1
    }

    pub fn insert(&mut self, path: &[Element]) {
        let Some((first, rest)) = path.split_first() else {
            return;
        };
        let node = self.entry(first.clone());
        if rest.is_empty() {
            node.member = true;
        } else {
            node.below.insert(rest);
        }
    }

    /// Marks the step `element` and puts `below` under it.
    pub(super) fn put(&mut self, element: Element, member: bool, below: Set) {
        if !member && below.is_empty() {
            return;
        }
        if self.nodes.last().is_none_or(|(last, _)| *last < element) {
            self.nodes.push((element, Node { member, below }));
            return;
        }
        let node = self.entry(element);
        node.member |= member;
        node.below.add(below);
    }

    pub(super) fn has(&self, element: &Element) -> bool {
        self.get(element).is_some_and(|node| node.member)
    }

    pub(super) fn below(&self, element: &Element) -> Option<&Set> {
        self.get(element)
            .map(|node| &node.below)
            .filter(|set| !set.is_empty())
    }

    /// Steps with whether they are members and what is below them.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&Element, bool, &Set)> {
        self.nodes
            .iter()
            .map(|(element, node)| (element, node.member, &node.below))
    }

    /// Replaces each subtree for which `whole` returns true with its root, as a member.
    pub(super) fn collapse(&mut self, whole: impl Fn(&Element, &mut Set) -> bool) {
        for (element, node) in &mut self.nodes {
            if !node.below.is_empty() && whole(element, &mut node.below) {
                (node.member, node.below) = (true, Set::default());
            }
        }
    }

    pub fn union(mut self, other: &Set) -> Set {
        self.add(other.clone());
        self
    }

    pub(super) fn add(&mut self, other: Set) {
        if self.is_empty() {
            *self = other;
            return;
        }
        let mut all = std::mem::take(&mut self.nodes);
        all.extend(other.nodes);
        sort(&mut all);
        for (element, node) in all {
            self.put(element, node.member, node.below);
        }
    }

    /// Whether every member is also one of `other`.
    pub(super) fn is_subset(&self, other: &Set) -> bool {
        self.nodes.iter().all(|(element, mine)| {
            other.get(element).is_some_and(|theirs| {
                (theirs.member || !mine.member) && mine.below.is_subset(&theirs.below)
            })
        })
    }

    pub fn intersection(&self, other: &Set) -> Set {
        self.combine(other, |mine, theirs| Node {
            member: mine.member && theirs.member,
            below: mine.below.intersection(&theirs.below),
        })
    }

    fn combine(&self, other: &Set, both: impl Fn(&Node, &Node) -> Node) -> Set {
        let nodes = self
            .nodes
            .iter()
            .filter_map(|(element, mine)| {
                let node = both(mine, other.get(element)?);
                (!node.is_empty()).then(|| (element.clone(), node))
            })
            .collect();
        Set { nodes }
    }

    /// Removes the members of `other`, but not their descendants.
    pub fn difference(mut self, other: &Set) -> Set {
        self.subtract(other);
        self
    }

    /// [`Set::difference`] in place.
    pub(super) fn subtract(&mut self, other: &Set) {
        self.prune(other, &|node| node.member = false);
    }

    /// Removes the members of `other` and their descendants.
    pub fn recursive_difference(mut self, other: &Set) -> Set {
        self.prune(other, &|node| *node = Node::default());
        self
    }

    /// Calls `cut` on each node that is a member of `other`, then drops empty branches.
    fn prune(&mut self, other: &Set, cut: &impl Fn(&mut Node)) {
        if other.is_empty() {
            return;
        }
        self.nodes.retain_mut(|(element, mine)| {
            if let Some(theirs) = other.get(element) {
                if theirs.member {
                    cut(mine);
                }
                mine.below.prune(&theirs.below, cut);
            }
            !mine.is_empty()
        });
    }

    /// All members as text, `.spec.containers[name="a"].image`.
    pub fn paths(&self) -> Vec<String> {
        let mut found = Vec::new();
        self.collect("", &mut found);
        found
    }

    fn collect(&self, prefix: &str, found: &mut Vec<String>) {
        // Conflicts are reported in this order: members first, then their descendants.
        let members = self.nodes.iter().filter(|(_, node)| node.member);
        found.extend(members.map(|(element, _)| format!("{prefix}{element}")));
        for (element, node) in &self.nodes {
            // Truncate the prefix, as every descendant repeats it.
            let prefix = format!("{prefix}{element}");
            node.below.collect(&format!("{prefix:.512}"), found);
        }
    }

    pub fn to_fields(&self) -> Value {
        self.clone().into_fields(false)
    }

    /// `is_member` says whether the path to this set is itself a member.
    pub(super) fn into_fields(self, is_member: bool) -> Value {
        let mut map = Map::new();
        if self.is_empty() {
            return Value::Object(map);
        }
        // Backwards, because the map searches from its first key.
        for (element, node) in self.nodes.into_iter().rev() {
            map.insert(element.into_text(), node.below.into_fields(node.member));
        }
        if is_member {
            map.insert(".".to_owned(), Value::Object(Map::new()));
        }
        Value::Object(map)
    }

    /// Parses `FieldsV1`; `None` if it is malformed. Unrecognized path elements are skipped.
    pub fn from_fields(fields: &Value) -> Option<Set> {
        let fields = fields.as_object()?;
        let mut nodes = Vec::with_capacity(fields.len());
        for (key, value) in fields {
            let Some(element) = Element::from_text(key) else {
                continue;
            };
            let members = value.as_object()?;
            let below = Set::from_fields(value)?;
            let member = below.is_empty() || members.contains_key(".");
            nodes.push((element, Node { member, below }));
        }

        if !nodes.is_sorted_by(|left, right| left.0 < right.0) {
            // Of several spellings of one key, the last counts.
            nodes.reverse();
            sort(&mut nodes);
            nodes.dedup_by(|left, right| left.0 == right.0);
        }
        Some(Set { nodes })
    }
}

fn sort(nodes: &mut [(Element, Node)]) {
    nodes.sort_by(|left, right| left.0.cmp(&right.0));
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    fn set(fields: Value) -> Set {
        Set::from_fields(&fields).unwrap()
    }

    #[test]
    fn json_form() {
        let fields = json!({"f:a": {}, "f:b": {".": {}, "k:{\"name\":\"x\"}": {"f:y": {}}}, "f:l": {"v:\"1\"": {}}});
        let read = set(fields.clone());
        assert_eq!(read.to_fields(), fields);
        assert_eq!(read.paths(), [".a", ".b", ".b[name=\"x\"].y", ".l[=\"1\"]"]);
    }

    #[test]
    fn algebra() {
        let a = set(json!({"f:a": {}, "f:b": {".": {}, "f:c": {}}}));
        let b = set(json!({"f:b": {}}));
        assert_eq!(
            a.clone().difference(&b).to_fields(),
            json!({"f:a": {}, "f:b": {"f:c": {}}})
        );
        assert_eq!(
            a.clone().recursive_difference(&b).to_fields(),
            json!({"f:a": {}})
        );
        assert_eq!(a.intersection(&b).to_fields(), json!({"f:b": {}}));
        assert_eq!(b.union(&a), a);
        assert!(a.clone().difference(&a).is_empty());
    }

    #[test]
    fn a_long_step_is_not_told_again_and_again() {
        let mut set = Set::default();
        set.insert(&[Element::field(&"a".repeat(9_000)), Element::field("b")]);
        assert_eq!(set.paths()[0].len(), 514);
    }

    #[test]
    fn keys_are_read_in_any_spelling_and_order() {
        let read = set(
            json!({"i:10": {}, "i:9": {}, "k:{ \"name\": \"x\"}": {"f:a": {}}, "k:{\"name\":\"x\"}": {"f:b": {}},
            "k:{\"name\":\"\\u0079\"}": {}, "k:{\"name\":\"z\",\"a\":\"b\"}": {}, "k:{\"name\":\"}": {}, "三": {}}),
        );
        assert_eq!(
            read.paths(),
            [
                r#"[a="b",name="z"]"#,
                r#"[name="y"]"#,
                "[9]",
                "[10]",
                r#"[name="x"].b"#
            ]
        );
        assert!(read.has(&Element::Key(r#"k:{"name":"y"}"#.to_owned())));
    }
}
