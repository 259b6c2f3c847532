//! Worst-case cost estimates of a CRD's CEL rules. A CRD whose rules could be too expensive is rejected on write.
//!
//! Upstream counterpart: `apiextensions/validation/cel_validation.go`, `apiserver/pkg/cel/common/schemas.go`.

use std::cell::{Cell, RefCell};

use serde_json::Value;

use super::node::SchemaNode;
use super::rules::{is_implicit, named, type_of};
use crate::cel::Sizes;
use crate::meta::{get, text};

/// The maximum request size, in bytes.
const REQUEST: u64 = 3 << 20;
/// The cost limit of one rule, summed over all its occurrences.
const RULE: u64 = 10_000_000;
/// The cost limit of all rules of a schema.
const SCHEMA: u64 = 100_000_000;
/// How many rules are named when a schema is too expensive.
const NAMED: usize = 4;

/// Size bounds derived from a schema.
#[derive(Clone, Copy)]
pub(super) enum Bounds<'s> {
    Schema(&'s SchemaNode, bool),
    /// The metadata that all objects have.
    Metadata,
    /// A leaf with this maximum size.
    Other(u64),
}

/// A string without a declared maximum length.
const TEXT: Bounds<'static> = Bounds::Other(REQUEST - 2);
/// Upstream estimates map keys at length zero.
const KEY: Bounds<'static> = Bounds::Other(0);

/// The value of a keyword such as `maxItems`, if it is declared.
fn maximum(keyword: &Value) -> Option<u64> {
    keyword
        .as_i64()
        .map(|most| u64::try_from(most).unwrap_or(0))
}

impl Sizes for Bounds<'_> {
    fn field(&self, name: &str) -> Option<Self> {
        let Self::Schema(schema, root) = self else {
            let known = matches!(self, Self::Metadata) && ["name", "generateName"].contains(&name);
            return known.then_some(TEXT);
        };
        if schema.text("type") != "object" || schema.additional().is_some() {
            return None;
        }
        if is_implicit(schema, *root, name) {
            return Some(match name {
                "metadata" => Self::Metadata,
                _ => TEXT,
            });
        }
        let property = named(schema, name)?;
        type_of(property, false)?;
        Some(Self::Schema(property, false))
    }

    fn element(&self) -> Option<Self> {
        let Self::Schema(schema, _) = self else {
            return None;
        };
        let element = match schema.text("type") {
            "array" => schema.child("items"),
            "object" => schema.additional(),
            _ => return None,
        };
        Some(Self::Schema(element?, false))
    }

    fn key(&self) -> Option<Self> {
        let is_map =
            |schema: &SchemaNode| schema.text("type") == "object" && schema.additional().is_some();
        matches!(self, Self::Schema(schema, _) if is_map(schema)).then_some(KEY)
    }

    fn most(&self) -> u64 {
        match self {
            Self::Schema(schema, _) => most(schema),
            Self::Metadata => 0,
            Self::Other(most) => *most,
        }
    }
}

fn most(schema: &SchemaNode) -> u64 {
    let room = |each: u64| (REQUEST - 2) / each;
    // Characters may take four bytes.
    let characters = || maximum(schema.get("maxLength")).map(|most| most.saturating_mul(4));
    if schema.boolean("x-kubernetes-int-or-string") {
        return characters().unwrap_or(REQUEST - 2);
    }
    match (schema.text("type"), schema.text("format")) {
        ("array", _) => maximum(schema.get("maxItems"))
            .unwrap_or_else(|| room(smallest(schema.items(), false) + 1)),
        ("object", _) => match schema.additional() {
            Some(values) => maximum(schema.get("maxProperties"))
                .unwrap_or_else(|| room(smallest(values, false) + 6)),
            _ => 0,
        },
        ("string", "byte") => maximum(schema.get("maxLength")).unwrap_or(REQUEST - 2),
        ("string", "date") => 12,
        ("string", "duration" | "date-time") => 32,
        ("string", _) => characters().unwrap_or_else(|| {
            let values = schema.list("enum").iter().filter_map(Value::as_str);
            match schema.list("enum") {
                [] => REQUEST - 2,
                _ => values.map(str::len).max().unwrap_or(0) as u64,
            }
        }),
        _ => 0,
    }
}

/// The minimum serialized size of a value of this schema, in bytes.
fn smallest(schema: &SchemaNode, root: bool) -> u64 {
    if schema.boolean("x-kubernetes-int-or-string") {
        return 1;
    }
    match (schema.text("type"), schema.text("format")) {
        ("boolean", _) => 4,
        ("number" | "integer", _) => 1,
        ("string", "duration") => 3,
        ("string", "date") => 12,
        ("string", "date-time") => 21,
        ("object", _) if schema.additional().is_none() => {
            let needed = schema.list("required").iter();
            let needed = needed.filter_map(Value::as_str).filter_map(|name| {
                let own = name.len() as u64 + 4;
                if is_implicit(schema, root, name) {
                    return Some(own + 2);
                }
                let property = schema.property(name)?;
                let counts = property.get("default").is_null() && is_seen(property);
                counts.then(|| own + smallest(property, false))
            });
            needed.fold(2, u64::saturating_add)
        }
        _ => 2,
    }
}

/// Whether values of this schema are visible to CEL.
fn is_seen(schema: &SchemaNode) -> bool {
    let inner = match schema.text("type") {
        "array" => schema.child("items"),
        "object" if schema.additional().is_some() => schema.additional(),
        kind => return !kind.is_empty() || schema.boolean("x-kubernetes-int-or-string"),
    };
    inner.is_some_and(is_seen)
}

/// How often a schema's values can occur in an object; `None` if only the request size limits that.
pub(super) type Cardinality = Option<u64>;

/// The cardinality of a schema's children.
pub(super) fn child_cardinality(schema: &Value, places: Cardinality) -> Cardinality {
    let elements = match text(schema, &["type"]) {
        "array" => maximum(get(schema, "maxItems")),
        "object" if !get(schema, "additionalProperties").is_null() => {
            maximum(get(schema, "maxProperties"))
        }
        _ => Some(1),
    };
    Some(places?.saturating_mul(elements?))
}

/// The cost of one evaluation, multiplied by the cardinality.
pub(super) fn total_cost(schema: &SchemaNode, root: bool, places: Cardinality, cost: u64) -> u64 {
    let places = places.unwrap_or_else(|| REQUEST / (smallest(schema, root) + 1));
    cost.saturating_mul(places)
}

/// Accumulates the estimated costs of one schema.
#[derive(Default)]
pub(super) struct Costs {
    total: Cell<u64>,
    expensive: RefCell<Vec<(u64, String)>>,
    /// The schema is unchanged, so the limit per expression is not enforced.
    known: bool,
}

impl Costs {
    pub(super) fn new(known: bool) -> Self {
        Self {
            known,
            ..Self::default()
        }
    }

    /// Adds an expression's cost; returns an error message if it exceeds the limit.
    pub(super) fn count(
        &self,
        what: &str,
        cost: u64,
        path: impl FnOnce() -> String,
    ) -> Option<String> {
        self.total.set(self.total.get().saturating_add(cost));
        if cost >= SCHEMA / 100 {
            let mut expensive = self.expensive.borrow_mut();
            expensive.push((cost, path()));
            expensive.sort_by_key(|rule| std::cmp::Reverse(rule.0));
            expensive.truncate(NAMED);
        }
        (cost > RULE && !self.known).then(|| told(what, cost, RULE))
    }

    /// If the schema exceeds its limit: the paths of its most expensive rules, and the error message.
    pub(super) fn over_budget(&self) -> Option<(Vec<String>, String)> {
        let total = self.total.get();
        if total <= SCHEMA {
            return None;
        }
        let rules = self
            .expensive
            .borrow()
            .iter()
            .map(|(_, path)| path.clone())
            .collect();
        let what = "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
        Some((rules, told(what, total, SCHEMA)))
    }
}

fn told(what: &str, cost: u64, limit: u64) -> String {
    let factor = cost as f64 / limit as f64;
    let factor = if factor > 100.0 {
        "more than 100x".to_owned()
    } else if factor < 1.5 {
        format!("{factor:.6}x")
    } else {
        format!("{factor:.1}x")
    };
    format!(
        "{what} exceeds budget by factor of {factor} (try simplifying the rule, or adding maxItems, maxProperties, and maxLength where arrays, maps, and strings are declared)"
    )
}

#[cfg(test)]
mod tests;
