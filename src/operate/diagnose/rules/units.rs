//! Quantities that are valid, but whose unit is surely a slip: `memory: 512m` is half a byte.

use sampan_api::Quantity;
use serde_json::Value;

use crate::json::Json;
use crate::kind::Kind;

/// No container and no volume works with fewer bytes.
const MIN_BYTES: i64 = 65_536;
/// `cpu: 100` is the smallest usual number of millicores without its `m`.
const MAX_CORES: i64 = 99;

/// Precedes the right unit in every text about a slip.
pub(super) const REMEDY: &str = "its unit should be";

fn slip(field: &str, resource: &str, text: &str) -> Option<String> {
    let value = text.parse::<Quantity>().ok()?.value();
    let number = text.trim_end_matches(char::is_alphabetic);
    let (meaning, unit) = match (resource, &text[number.len()..]) {
        ("cpu", _) if value <= MAX_CORES => return None,
        ("cpu", _) => (format!("{value} cores"), "m"),
        _ if !(1..MIN_BYTES).contains(&value) => return None,
        (_, "m") => (format!("{number} thousandths of a byte"), "Mi"),
        (_, "") => (format!("{number} bytes"), "Mi or Gi"),
        _ => return None,
    };
    Some(format!(
        "{field}.{resource} is {text}, which means {meaning}: {REMEDY} {unit}"
    ))
}

fn of_resources(holder: &Value, resources: &[&str]) -> Option<String> {
    ["requests", "limits"].into_iter().find_map(|field| {
        let values = &holder["resources"][field];
        let mut resources = resources.iter();
        resources.find_map(|resource| slip(field, resource, values[*resource].as_str()?))
    })
}

pub(super) fn of_container(container: &Value) -> Option<String> {
    of_resources(container, &["cpu", "memory", "ephemeral-storage"])
}

/// The first slip in the memory limit of a Pod or of its containers.
pub(super) fn of_memory_limits(pod: &Value) -> Option<String> {
    let limit = |holder: &Value| slip("limits", "memory", holder.text("resources.limits.memory"));
    let containers = pod.list("spec.containers").iter();
    let mut containers = containers.chain(pod.list("spec.initContainers"));
    limit(&pod["spec"]).or_else(|| {
        containers.find_map(|container| {
            Some(format!(
                "in container {}, {}",
                container.text("name"),
                limit(container)?
            ))
        })
    })
}

/// The first slip in a claim, a Pod or a workload's template.
pub(super) fn of_object(kind: Kind, object: &Value) -> Option<String> {
    let spec = object.at(match kind {
        Kind::PersistentVolumeClaim => return of_resources(&object["spec"], &["storage"]),
        Kind::Pod => "spec",
        Kind::CronJob => "spec.jobTemplate.spec.template.spec",
        _ => "spec.template.spec",
    });
    let containers = spec.list("containers").iter();
    let mut containers = containers.chain(spec.list("initContainers"));
    let in_container = containers.find_map(|one| {
        let slip = of_container(one)?;
        Some(format!("in container {}, {slip}", one.text("name")))
    });
    in_container.or_else(|| {
        let mut volumes = spec.list("volumes").iter();
        volumes.find_map(|one| slip("emptyDir", "sizeLimit", one.text("emptyDir.sizeLimit")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_impossible_amounts_are_slips() {
        for (resource, text, meaning) in [
            ("memory", "512m", Some("512 thousandths of a byte")),
            ("memory", "512", Some("512 bytes")),
            ("storage", "10", Some("10 bytes")),
            ("cpu", "500", Some("500 cores")),
            ("cpu", "1k", Some("1000 cores")),
            ("cpu", "100Mi", Some("104857600 cores")),
            // As the API server writes 1.1Gi.
            ("memory", "1181116006400m", None),
            ("memory", "134217728", None),
            ("memory", "0", None),
            ("storage", "1Ki", None),
            ("cpu", "500m", None),
            ("cpu", "64", None),
            ("cpu", "", None),
        ] {
            match (slip("limits", resource, text), meaning) {
                (Some(found), Some(meaning)) => assert!(found.contains(meaning), "{found}"),
                (found, meaning) => assert_eq!(found.as_deref(), meaning, "{text}"),
            }
        }
    }
}
