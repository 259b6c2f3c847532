//! Results that hold for as long as their [`Facts`](crate::facts::Facts), whose responses are added but never change.

use std::collections::BTreeMap;

use parking_lot::Mutex;

#[derive(Debug)]
pub(crate) struct Memo<K, V>(Mutex<BTreeMap<K, V>>);

impl<K, V> Default for Memo<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K, V> Clone for Memo<K, V> {
    /// A copy of the facts may get other responses.
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl<K: Ord, V: Clone> Memo<K, V> {
    pub(crate) fn get(&self, key: &K) -> Option<V> {
        self.0.lock().get(key).cloned()
    }

    pub(crate) fn insert(&self, key: K, value: V) {
        self.0.lock().insert(key, value);
    }
}
