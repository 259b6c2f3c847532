//! Finds duplicate keys in YAML maps. They are not syntax errors, but are reported to clients.

use std::collections::HashSet;
use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{DuplicateKeyPolicy, Options, Spanned};

/// A message for each duplicate, in upstream's order: inner maps first.
pub(super) fn repeated_keys(text: &str) -> Vec<String> {
    let mut options = Options::default();
    options.legacy_octal_numbers = true;
    options.duplicate_keys = DuplicateKeyPolicy::PassThrough;
    let found: Result<DuplicateKeys, _> = serde_saphyr::from_str_with_options(text, options);
    found.map_or_else(|_| Vec::new(), |found| found.0)
}

/// The duplicate-key messages for a value.
#[derive(Default)]
struct DuplicateKeys(Vec<String>);

impl<'de> Deserialize<'de> for DuplicateKeys {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Search)
    }
}

struct Search;

/// Scalars have no keys.
macro_rules! nothing_in {
    ($($visit:ident: $type:ty),+) => {
        $(fn $visit<E>(self, _: $type) -> Result<DuplicateKeys, E> {
            Ok(DuplicateKeys::default())
        })+
    };
}

impl<'de> Visitor<'de> for Search {
    type Value = DuplicateKeys;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    nothing_in! { visit_bool: bool, visit_i64: i64, visit_u64: u64, visit_i128: i128, visit_u128: u128, visit_f64: f64,
    visit_str: &str, visit_bytes: &[u8] }

    fn visit_unit<E>(self) -> Result<DuplicateKeys, E> {
        Ok(DuplicateKeys::default())
    }

    fn visit_none<E>(self) -> Result<DuplicateKeys, E> {
        Ok(DuplicateKeys::default())
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<DuplicateKeys, D::Error> {
        DuplicateKeys::deserialize(deserializer)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<DuplicateKeys, A::Error> {
        let mut all = DuplicateKeys::default();
        while let Some(found) = items.next_element::<DuplicateKeys>()? {
            all.0.extend(found.0);
        }
        Ok(all)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<DuplicateKeys, A::Error> {
        let mut all = DuplicateKeys::default();
        let mut keys: HashSet<String> = HashSet::new();
        while let Some(key) = members.next_key::<String>()? {
            let value = members.next_value::<Spanned<DuplicateKeys>>()?;
            all.0.extend(value.value.0);
            if keys.contains(&key) {
                let line = value.referenced.line();
                let shown = sampan_api::field::shown_name(&key);
                all.0
                    .push(format!("line {line}: key {shown:?} already set in map"));
            }
            keys.insert(key);
        }
        Ok(all)
    }
}
