//! The ranges that cluster IPs are allocated from, as defined by the cluster's ServiceCIDRs.

use std::collections::BTreeMap;

use sampan_api::meta::{at, items, text};
use serde_json::Value;

use super::pool::Range;

/// The ServiceCIDR that holds the ranges this server was started with.
pub const DEFAULT: &str = "kubernetes";

/// The ranges of each ServiceCIDR that is ready for allocation.
pub struct Ranges {
    /// Used in place of the default ServiceCIDR until the server has created it.
    configured: Vec<Range>,
    known: BTreeMap<String, Vec<Range>>,
}

impl Ranges {
    pub fn new(configured: &[Range]) -> Self {
        Self {
            configured: configured.to_vec(),
            known: BTreeMap::new(),
        }
    }

    /// Records a ServiceCIDR's new state, or its deletion.
    pub fn change(&mut self, name: &str, object: Option<&Value>) {
        match object {
            Some(object) if is_ready(object) => {
                self.known.insert(name.to_owned(), parse(object));
            }
            Some(_) => {
                self.known.insert(name.to_owned(), Vec::new());
            }
            None => {
                self.known.remove(name);
            }
        }
    }

    /// All ranges, the default ServiceCIDR's first.
    pub fn all(&self) -> impl Iterator<Item = Range> {
        let first = self.known.get(DEFAULT).unwrap_or(&self.configured);
        let others = self.known.iter().filter(|(name, _)| *name != DEFAULT);
        first
            .iter()
            .chain(others.flat_map(|(_, ranges)| ranges))
            .copied()
    }
}

pub fn parse(object: &Value) -> Vec<Range> {
    let texts = items(object, &["spec", "cidrs"]).iter();
    texts
        .filter_map(|text| Range::parse(text.as_str()?))
        .collect()
}

/// A ServiceCIDR without a `Ready` condition counts as ready: the controllers may not be running.
fn is_ready(object: &Value) -> bool {
    let conditions = items(object, &["status", "conditions"]);
    let ready = conditions
        .iter()
        .find(|one| text(one, &["type"]) == "Ready");
    at(object, &["metadata", "deletionTimestamp"]).is_null()
        && ready.is_none_or(|ready| text(ready, &["status"]) == "True")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn only_ready_ranges_give_addresses() {
        let range = |text: &str| Range::parse(text).unwrap();
        let mut ranges = Ranges::new(&[range("10.43.0.0/16")]);
        let shown = |ranges: &Ranges| {
            let all = ranges.all();
            all.map(|range| range.network.to_string())
                .collect::<Vec<_>>()
        };
        let made = |cidr: &str, status: &str| {
            json!({"metadata": {}, "spec": {"cidrs": [cidr]},
                "status": {"conditions": [{"type": "Ready", "status": status}]}})
        };
        let mut more = made("10.9.0.0/24", "True");
        ranges.change("a", Some(&more));
        assert_eq!(shown(&ranges), ["10.43.0.0", "10.9.0.0"]);
        ranges.change(DEFAULT, Some(&made("10.43.0.0/16", "False")));
        assert_eq!(shown(&ranges), ["10.9.0.0"]);
        more["metadata"]["deletionTimestamp"] = json!("1970-01-01T00:00:00Z");
        ranges.change("a", Some(&more));
        assert!(shown(&ranges).is_empty());
        ranges.change(DEFAULT, None);
        assert_eq!(shown(&ranges), ["10.43.0.0"]);
    }
}
