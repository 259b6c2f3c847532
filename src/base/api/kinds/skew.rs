//! What a server of the previous Kubernetes minor does not serve. It would hide such an object, drop such a field from
//! the Pods that it creates, or refuse to update the object.

use serde_json::Value;

use super::gated::{PODS, has};
use crate::meta::at;

/// The minor that this release serves.
pub const MINOR: u32 = 37;

/// Finds a use of something new in an object.
type Test = fn(&Value) -> bool;

/// What a minor added.
struct Additions {
    /// Group, kind, and what is new about it.
    kinds: &'static [(&'static str, &'static str, &'static str, Test)],
    /// Paths in a Pod's spec, with `*` for each item of a list.
    pod_fields: &'static [&'static [&'static str]],
}

/// Empty while the previous release serves [`MINOR`] too.
const ADDITIONS: Additions = Additions {
    kinds: &[],
    pod_fields: &[],
};

impl Additions {
    fn concerns(&self, group: &str, kind: &str) -> bool {
        let has_new_pods = !self.pod_fields.is_empty() && pod_spec_path(group, kind).is_some();
        let mut kinds = self.kinds.iter();
        has_new_pods || kinds.any(|entry| (entry.0, entry.1) == (group, kind))
    }

    fn used_by(&self, group: &str, kind: &str, object: &Value) -> Vec<&'static str> {
        let mut found = Vec::new();
        for (of_group, of_kind, name, is_used) in self.kinds {
            if (*of_group, *of_kind) == (group, kind) && is_used(object) {
                found.push(*name);
            }
        }

        for field in self.pod_fields {
            if pod_spec_path(group, kind).is_some_and(|path| has(at(object, path), field)) {
                found.extend(field.last().copied());
            }
        }
        found
    }
}

fn pod_spec_path(group: &str, kind: &str) -> Option<&'static [&'static str]> {
    let entry = PODS
        .iter()
        .find(|entry| (entry.0, entry.1) == (group, kind));
    entry.map(|entry| entry.2)
}

/// Whether an object of this kind can use anything new.
pub fn concerns(group: &str, kind: &str) -> bool {
    ADDITIONS.concerns(group, kind)
}

/// Names the additions that an object uses; none for null.
pub fn additions_in(group: &str, kind: &str, object: &Value) -> Vec<&'static str> {
    ADDITIONS.used_by(group, kind, object)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn new_kinds_and_fields_of_pod_templates_are_found() {
        let next = Additions {
            kinds: &[("toys.test", "Kite", "this kind", Value::is_object)],
            pod_fields: &[&["volumes", "*", "cloud"]],
        };
        assert!(next.concerns("toys.test", "Kite") && next.concerns("apps", "StatefulSet"));
        assert!(!next.concerns("", "Secret"));

        assert_eq!(next.used_by("toys.test", "Kite", &json!({})), ["this kind"]);
        assert!(next.used_by("toys.test", "Kite", &Value::Null).is_empty());

        let with_volume = |source: &str| {
            let set = json!({"spec": {"template": {"spec": {"volumes": [{source: {}}]}}}});
            next.used_by("apps", "StatefulSet", &set)
        };
        assert!(with_volume("secret").is_empty());
        assert_eq!(with_volume("cloud"), ["cloud"]);
    }
}
