//! Ownership where versions of a kind name fields differently.
//!
//! The caller converts, which may take a webhook. Each function here looks at objects in the version of its `write`, and
//! at the managers who spoke that one.

use serde_json::Value;

use super::entries::{Identity, Managers};
use super::{Set, Write, reset_fields, typed, unowned};
use crate::meta::{self, items};

const ENTRIES: &[&str] = &["metadata", "managedFields"];

/// Takes what differs out of `object`'s entries; gives the managers and paths that have got another value.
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

/// What a manager applied last time goes, unless somebody owns it now in whichever version.
pub struct Release {
    /// The object with the configuration laid over it.
    pub merged: Value,
    /// In which it was applied last time.
    pub version: String,
    last: Set,
    managers: Managers,
}

impl Release {
    /// `None` if there was no last time, or if the configuration will be refused.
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

    /// First, in the version of last time: without what nobody of that version owns any more.
    pub fn strip(&self, whole: &Value, write: &Write<'_>) -> Value {
        let last = typed::with_named_fields(write.schema, &self.last);
        let rest = self.restore(whole, &typed::remove(write.schema, whole, &last), write);
        self.finish(whole, &rest, write)
    }

    /// Then in each other version: with what its managers own.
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

    /// Back in the version of last time: only what was the manager's stays away.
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
