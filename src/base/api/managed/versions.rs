//! Field ownership across API versions that name fields differently.
//!
//! The caller does the conversions, which may call a webhook. Each function here works on objects in the version of its
//! `write`, and on the managers that used that version.

use serde_json::Value;

use super::entries::{Identity, Managers};
use super::{Set, Write, reset_fields, typed, unowned};
use crate::meta::{self, items};

const ENTRIES: &[&str] = &["metadata", "managedFields"];

/// Removes the changed fields from `object`'s entries; returns the managers and paths whose values changed.
pub fn take_over(
    object: &mut Value,
    before: &Value,
    after: &Value,
    write: &Write<'_>,
) -> Vec<(String, String)> {
    let mut lost = Vec::new();
    let Some(mut managers) = Managers::read(items(object, ENTRIES)) else {
        return lost;
    };
    let (comparison, reset) = (
        typed::compare(write.schema, before, after),
        reset_fields(write.reset),
    );
    let changed = comparison.changed.recursive_difference(&reset);
    let removed = comparison.removed.recursive_difference(&reset);
    for entry in &mut managers.0 {
        if entry.api_version == write.api_version {
            let paths = entry.set.intersection(&changed).paths();
            lost.extend(paths.into_iter().map(|path| (entry.described(), path)));
            entry.set = std::mem::take(&mut entry.set)
                .difference(&changed)
                .difference(&removed);
        }
    }
    managers.drop_empty();
    meta::remove(object, ENTRIES);
    managers.write(object);
    lost
}

/// Removes the fields that a manager applied last time, unless a manager now owns them in any version.
pub struct Release {
    /// The object merged with the configuration.
    pub merged: Value,
    /// The API version of the previous apply.
    pub version: String,
    last: Set,
    managers: Managers,
}

impl Release {
    /// `None` if there was no previous apply, or if the configuration is invalid.
    pub fn of(live: &Value, config: &Value, write: &Write<'_>) -> Option<Self> {
        let mut managers = Managers::read(items(live, ENTRIES))?;
        let identity = Identity::apply(write.manager, write.subresource);
        let before = managers.find(&identity)?.clone();
        typed::validate(write.schema, config).ok()?;
        managers.replace(
            &identity,
            typed::to_set(write.schema, config),
            write.api_version,
        );
        let mut merged = typed::merge(write.schema, live, config);
        meta::remove(&mut merged, ENTRIES);
        Some(Self {
            merged,
            version: before.api_version,
            last: before.set,
            managers,
        })
    }

    /// Step 1, in the version of the previous apply: removes the fields that no manager of that version still owns.
    pub fn strip(&self, whole: &Value, write: &Write<'_>) -> Value {
        let last = typed::with_named_fields(write.schema, &self.last);
        let rest = self.restore(whole, &typed::remove(write.schema, whole, &last), write);
        self.finish(whole, &rest, write)
    }

    /// Step 2, in each other version: restores the fields that its managers own.
    pub fn restore(&self, whole: &Value, rest: &Value, write: &Write<'_>) -> Value {
        let owners = self
            .managers
            .0
            .iter()
            .filter(|entry| entry.api_version == write.api_version);
        let owned = owners.fold(unowned(), |all, entry| all.union(&entry.set));
        let gone =
            missing(whole, rest, write).difference(&typed::with_named_fields(write.schema, &owned));
        typed::remove(write.schema, whole, &gone)
    }

    /// Step 3, back in the version of the previous apply: only the manager's own former fields stay removed.
    pub fn finish(&self, whole: &Value, rest: &Value, write: &Write<'_>) -> Value {
        let last = typed::with_named_fields(write.schema, &self.last);
        typed::remove(
            write.schema,
            whole,
            &missing(whole, rest, write).intersection(&last),
        )
    }
}

fn missing(whole: &Value, rest: &Value, write: &Write<'_>) -> Set {
    let fields =
        |object| typed::with_named_fields(write.schema, &typed::to_set(write.schema, object));
    fields(whole).difference(&fields(rest))
}
