//! Parses API responses. `managedFields` is half of an object's memory, so it is skipped where no rule reads it.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use crate::facts::{Fact, Failure, Query};
use crate::kind::Kind;

/// The path of `managedFields` in an object, and in a list.
const IN_OBJECT: &[&str] = &["metadata", "managedFields"];
const IN_LIST: &[&str] = &["items", "metadata", "managedFields"];

/// The response to a query.
pub(crate) fn response(query: &Query, json: &[u8]) -> Fact {
    let skipped = match query {
        // It tells whether one has changed since a container read it.
        Query::List(Kind::ConfigMap | Kind::Secret, _) => &[],
        Query::List(kind, _) if !rules_read_managed_fields(*kind) => IN_LIST,
        Query::Events(..) => IN_LIST,
        _ => &[],
    };
    Without(skipped).parse(json)
}

/// One object, for a component inside the server.
pub(crate) fn object(kind: Kind, json: &[u8]) -> Fact {
    let skipped = if rules_read_managed_fields(kind) {
        &[]
    } else {
        IN_OBJECT
    };
    Without(skipped).parse(json)
}

/// One object, for a command that reads no manager.
pub fn without_managed_fields(json: &[u8]) -> serde_json::Result<Value> {
    Without(IN_OBJECT).read(json)
}

/// That of a Lease has the server's time of its renewal. That of a Flux object says whether an undo has suspended it.
fn rules_read_managed_fields(kind: Kind) -> bool {
    matches!(kind, Kind::Lease | Kind::Flux(_))
}

/// Yields a value without the field at this path. The path applies to each element of an array.
#[derive(Clone, Copy)]
struct Without(&'static [&'static str]);

impl Without {
    fn read(self, json: &[u8]) -> serde_json::Result<Value> {
        let mut input = serde_json::Deserializer::from_slice(json);
        let value = self.deserialize(&mut input)?;
        input.end().map(|()| value)
    }

    fn parse(self, json: &[u8]) -> Fact {
        self.read(json)
            .map_err(|error| Failure::Unreachable(format!("the response is not JSON: {error}")))
    }
}

impl<'de> DeserializeSeed<'de> for Without {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<Value, D::Error> {
        match self.0 {
            [] => serde::Deserialize::deserialize(input),
            _ => input.deserialize_any(self),
        }
    }
}

impl<'de> Visitor<'de> for Without {
    type Value = Value;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an object or an array")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut input: A) -> Result<Value, A::Error> {
        std::iter::from_fn(|| input.next_element_seed(self).transpose()).collect()
    }

    fn visit_map<A: MapAccess<'de>>(self, mut input: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some(key) = input.next_key::<String>()? {
            let value = match self.0 {
                [last] if key == *last => {
                    input.next_value::<IgnoredAny>()?;
                    continue;
                }
                [first, rest @ ..] if key == *first => input.next_value_seed(Self(rest))?,
                _ => input.next_value()?,
            };
            fields.insert(key, value);
        }
        Ok(fields.into())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::kind::FluxKind;

    #[test]
    fn only_the_managers_that_no_rule_reads_are_skipped() {
        let spec = json!({"metadata": {"managedFields": 1}, "items": [2]});
        let whole =
            json!({"metadata": {"managedFields": [{"time": "x"}], "name": "a"}, "spec": spec});
        let lean = json!({"metadata": {"name": "a"}, "spec": spec});
        let list = |item: &Value| json!({"metadata": {"continue": ""}, "items": [item, item]});
        for (kind, in_list, alone) in [
            (Kind::Pod, &lean, &lean),
            (Kind::ConfigMap, &whole, &lean),
            (Kind::Lease, &whole, &whole),
            (Kind::Flux(FluxKind::Kustomization), &whole, &whole),
        ] {
            let query = Query::List(kind, String::new());
            let listed = response(&query, list(&whole).to_string().as_bytes());
            assert_eq!(listed.unwrap(), list(in_list), "{kind}");
            let one = object(kind, whole.to_string().as_bytes());
            assert_eq!(one.as_ref(), Ok(alone), "{kind}");
        }
    }

    #[test]
    fn a_list_may_have_no_items_but_must_be_whole() {
        let parse = |json: &str| response(&Query::List(Kind::Pod, String::new()), json.as_bytes());
        assert_eq!(parse(r#"{"items":null}"#), Ok(json!({"items": null})));
        for json in [r#"{"items":[{"metadata":{"managedFields":["#, "{} {}"] {
            assert!(parse(json).is_err(), "{json}");
        }
    }
}
