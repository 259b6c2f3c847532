//! A cache of recent conversions: a change often goes to several watchers, and old states accompany new ones.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use parking_lot::Mutex;
use sampan_api::schema::CustomSchema;

/// The cache's total size in bytes, across all custom resources.
const MAX_BYTES: usize = 4 << 20;

/// The source bytes identify the object and its revision; the other fields identify the CRD and the target version.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Key {
    definition: String,
    generation: i64,
    version: String,
    from: Bytes,
}

#[derive(Default)]
struct State {
    found: HashMap<Key, Bytes>,
    order: VecDeque<Key>,
    bytes: usize,
}

/// A size-bounded cache of the latest conversions.
#[derive(Default)]
pub(crate) struct ConversionCache(Mutex<State>);

fn key(definition: &CustomSchema, version: &str, from: &Bytes) -> Key {
    Key {
        definition: definition.uid.clone(),
        generation: definition.generation,
        version: version.to_owned(),
        from: from.clone(),
    }
}

impl ConversionCache {
    pub(crate) fn get(
        &self,
        definition: &CustomSchema,
        version: &str,
        from: &Bytes,
    ) -> Option<Bytes> {
        let key = key(definition, version, from);
        let state = self.0.lock();
        state.found.get(&key).cloned()
    }

    pub(crate) fn insert(
        &self,
        definition: &CustomSchema,
        version: &str,
        from: &Bytes,
        to: &Bytes,
    ) {
        let key = key(definition, version, from);
        let mut state = self.0.lock();
        if state.found.insert(key.clone(), to.clone()).is_some() {
            return;
        }
        state.bytes += from.len() + to.len();
        state.order.push_back(key);
        while state.bytes > MAX_BYTES {
            let Some(oldest) = state.order.pop_front() else {
                return;
            };
            let to = state.found.remove(&oldest).map_or(0, |to| to.len());
            state.bytes -= (oldest.from.len() + to).min(state.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_are_kept_within_bounds() {
        let known = ConversionCache::default();
        let definition = CustomSchema::default();
        let state = |number: usize| Bytes::from(format!("{number:0>60000}"));
        for number in 0..100 {
            known.insert(&definition, "v1", &state(number), &state(number));
        }
        assert_eq!(known.get(&definition, "v1", &state(99)), Some(state(99)));
        assert_eq!(known.get(&definition, "v2", &state(99)), None);
        assert_eq!(known.get(&definition, "v1", &state(0)), None);
        let newer = CustomSchema {
            generation: 1,
            ..CustomSchema::default()
        };
        assert_eq!(known.get(&newer, "v1", &state(99)), None);
        let state = known.0.lock();
        assert!(state.bytes <= MAX_BYTES && state.order.len() == state.found.len());
    }
}
