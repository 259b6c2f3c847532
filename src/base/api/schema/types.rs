//! The static tables made by the build script from `data/types.txt`, and their lookups.

use std::sync::LazyLock;

use super::{
    Field, FieldDefault, List, ListKind, Map, Or, Schema, SchemaRef, Shape, Slice, Struct, Union,
};
use crate::name_table::NameTable;
use crate::resource::Name;

#[allow(
    non_upper_case_globals,
    reason = "generated names mirror the types' names"
)]
mod generated {
    use super::*;
    include!(concat!(env!("OUT_DIR"), "/types.rs"));
}

/// The type of a kind; `DeleteOptions` and other kinds that live in every group are in `meta/v1`.
pub fn of_kind(group: &str, version: &str, kind: &str) -> Option<&'static Schema> {
    static INDICES: LazyLock<NameTable<usize>> = LazyLock::new(|| {
        NameTable::new(
            generated::KINDS
                .iter()
                .map(|((_, _, kind), _)| *kind)
                .zip(0..),
        )
    });
    INDICES.get(kind).find_map(|index| {
        let ((its_group, its_version, _), schema) = generated::KINDS[*index];
        (its_group == group && its_version == version).then_some(schema)
    })
}

/// The type with an OpenAPI name.
pub fn by_name(name: &str) -> Option<&'static Schema> {
    generated::NAMES
        .binary_search_by(|(key, _)| (*key).cmp(name))
        .ok()
        .map(|index| generated::NAMES[index].1)
}

/// The group, version and kind of a top-level type.
pub fn kind_of(name: &str) -> Option<(&'static str, &'static str, &'static str)> {
    let mut kinds = generated::KINDS.iter();
    kinds
        .find(|(_, schema)| schema.name == name)
        .map(|(kind, _)| *kind)
}

/// The allowed values of an enum field; empty for other fields.
pub fn values_of(name: &str, field: &str) -> &'static [&'static str] {
    generated::VALUES
        .binary_search_by(|(key, _)| key.cmp(&(name, field)))
        .map_or(&[], |index| generated::VALUES[index].1)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn every_row_has_a_type() {
        for row in crate::Registry::builtin().snapshot().resources() {
            for version in &row.versions {
                assert!(
                    of_kind(&version.group, &version.version, &row.kind).is_some(),
                    "{row:?}"
                );
            }
        }
    }

    #[test]
    fn fields_are_sorted() {
        for (name, schema) in generated::NAMES {
            let fields = &schema.as_struct().unwrap().fields;
            assert!(fields.is_sorted_by_key(|field| &field.name), "{name}");
            assert!(fields.len() <= crate::schema::FIELDS_MAX, "{name}");
            assert_eq!(*name, schema.name);
        }
        assert!(generated::VALUES.is_sorted_by_key(|(key, _)| key));
        let policies = values_of("io.k8s.api.core.v1.PodSpec", "dnsPolicy");
        assert!(policies.contains(&"ClusterFirst"));
        let pod = of_kind("", "v1", "Pod").unwrap();
        assert_eq!(pod.field("spec").unwrap().tag, 2);
    }
}
