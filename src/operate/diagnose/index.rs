//! Indexes of the lists in the facts, so that a rule about one object does not read all others.

use std::collections::HashMap;

use parking_lot::Mutex;
use serde_json::Value;

use crate::json::Json as _;

/// What an object is found by.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum IndexKey {
    Name,
    /// The UID of its controller.
    Controller,
    /// The value of any of its labels.
    LabelValue,
    /// The UID of an event's object, or a Node's name: kubelets put that in place of the UID.
    InvolvedObject,
    /// The name of any of a Pod's claims.
    Claim,
}

impl IndexKey {
    fn values(self, object: &Value) -> Vec<String> {
        let single = match self {
            Self::Name => object.name(),
            Self::Controller => object.controller().map_or("", |owner| owner.text("uid")),
            Self::InvolvedObject if object.text("involvedObject.kind") == "Node" => {
                object.text("involvedObject.name")
            }
            Self::InvolvedObject => object.text("involvedObject.uid"),
            Self::LabelValue => {
                let labels = object
                    .at("metadata.labels")
                    .as_object()
                    .into_iter()
                    .flatten();
                return labels.map(|(_, value)| crate::json::plain(value)).collect();
            }
            Self::Claim => {
                return crate::rules::claim::claim_names(object)
                    .map(|(name, _)| name)
                    .collect();
            }
        };
        vec![single.to_owned()]
    }
}

/// For each value, the positions of its objects.
type Index = HashMap<String, Vec<usize>>;

/// Each is built on first use. A list is known by its address and length, since a response never changes or moves.
#[derive(Debug, Default)]
pub(crate) struct Indexes(Mutex<HashMap<(usize, usize, IndexKey), Index>>);

impl Clone for Indexes {
    /// The lists of a copy have other addresses.
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl Indexes {
    /// The objects that have one of the values, in the order of the list.
    pub(crate) fn find<'a>(
        &self,
        list: &'a [Value],
        key: IndexKey,
        values: &[&str],
    ) -> Vec<&'a Value> {
        let mut all = self.0.lock();
        let index = all
            .entry((list.as_ptr().addr(), list.len(), key))
            .or_insert_with(|| {
                let mut index = Index::new();
                for (position, object) in list.iter().enumerate() {
                    for value in key.values(object) {
                        index.entry(value).or_default().push(position);
                    }
                }
                index
            });
        let mut positions = Vec::from_iter(
            values
                .iter()
                .filter_map(|value| index.get(*value))
                .flatten()
                .copied(),
        );
        positions.sort_unstable();
        positions.dedup();
        positions
            .into_iter()
            .filter_map(|position| list.get(position))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_match_is_found_once_and_in_order_in_its_own_list() {
        let list = [["web", "web"], ["db", "x"], ["web", "db"]]
            .map(|[app, tier]| json!({"metadata": {"labels": {"app": app, "tier": tier}}}));
        let indexes = Indexes::default();
        assert_eq!(
            indexes.find(&list, IndexKey::LabelValue, &["db", "web"]),
            list.each_ref()
        );
        assert_eq!(
            indexes.find(&list[1..], IndexKey::LabelValue, &["web"]),
            [&list[2]]
        );
        assert!(indexes.find(&list, IndexKey::Name, &["web"]).is_empty());
    }
}
