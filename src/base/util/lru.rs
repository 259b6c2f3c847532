//! Bounded caches that evict the least recently used entry when full.

use std::borrow::Borrow;
use std::hash::{Hash, RandomState};
use std::time::Duration;

use hashlink::LruCache;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// A map of at most `capacity` entries. Keys often come from clients, so it uses the standard library's keyed hash.
#[derive(Debug)]
pub struct Lru<K, V>(LruCache<K, V, RandomState>);

impl<K: Eq + Hash, V> Lru<K, V> {
    /// Allocates as it fills, not up front.
    pub fn new(capacity: usize) -> Self {
        Self(LruCache::with_hasher(capacity, RandomState::new()))
    }

    /// Marks the entry as recently used.
    pub fn get<Q>(&mut self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
        Q: Eq + Hash + ?Sized,
    {
        self.0.get(key)
    }

    pub fn insert(&mut self, key: K, value: V) {
        self.0.insert(key, value);
    }

    /// The entry of `key`, created if missing, and marked as recently used.
    pub fn get_or_insert_with(&mut self, key: K, create: impl FnOnce() -> V) -> &mut V {
        // `entry` neither refreshes an existing key nor evicts in time.
        if self.0.get(&key).is_none() && self.0.len() >= self.0.capacity() {
            self.0.remove_lru();
        }
        self.0.entry(key).or_insert_with(create)
    }

    pub fn remove<Q>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
        Q: Eq + Hash + ?Sized,
    {
        self.0.remove(key)
    }

    /// Also frees the capacity of the removed entries.
    pub fn retain(&mut self, is_needed: impl Fn(&V) -> bool) {
        let empty = Self::new(self.0.capacity());
        let all = std::mem::replace(self, empty).0;
        self.0
            .extend(all.into_iter().filter(|(_, value)| is_needed(value)));
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }
}

/// An [`Lru`] behind a lock whose entries also expire.
#[derive(Debug)]
pub struct TtlCache<K, V>(Mutex<Lru<K, Expiring<V>>>);

#[derive(Debug)]
struct Expiring<V> {
    value: V,
    inserted: Instant,
    ttl: Duration,
}

impl<K: Eq + Hash, V: Clone> TtlCache<K, V> {
    pub fn new(capacity: usize) -> Self {
        Self(Mutex::new(Lru::new(capacity)))
    }

    /// A hit does not extend the entry's TTL.
    pub fn get(&self, key: &K) -> Option<V> {
        let mut entries = self.lock();
        let entry = entries.get(key)?;
        if entry.inserted.elapsed() < entry.ttl {
            return Some(entry.value.clone());
        }
        entries.remove(key);
        None
    }

    /// A TTL of zero caches nothing.
    pub fn insert(&self, key: K, value: V, ttl: Duration) {
        if ttl.is_zero() {
            self.lock().remove(&key);
            return;
        }
        let inserted = Instant::now();
        self.lock().insert(
            key,
            Expiring {
                value,
                inserted,
                ttl,
            },
        );
    }

    fn lock(&self) -> MutexGuard<'_, Lru<K, Expiring<V>>> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_cache_evicts_only_the_least_recently_used_entry() {
        let mut cache = Lru::new(2);
        cache.insert('a', 1);
        cache.insert('b', 2);
        assert_eq!(cache.get(&'a'), Some(&1));
        cache.insert('c', 3);
        assert_eq!(cache.get(&'b'), None);
        *cache.get_or_insert_with('a', || 0) += 10;
        assert_eq!(*cache.get_or_insert_with('d', || 4), 4);
        let found = ['a', 'c', 'd'].map(|key| cache.get(&key).copied());
        assert_eq!(found, [Some(11), None, Some(4)]);
    }

    #[tokio::test(start_paused = true)]
    async fn entries_expire_even_while_in_use() {
        let cache = TtlCache::new(8);
        cache.insert(1, "short", Duration::from_secs(10));
        cache.insert(2, "long", Duration::MAX);
        cache.insert(3, "never", Duration::ZERO);
        tokio::time::advance(Duration::from_secs(6)).await;
        assert_eq!((cache.get(&1), cache.get(&3)), (Some("short"), None));
        tokio::time::advance(Duration::from_secs(6)).await;
        assert_eq!((cache.get(&1), cache.get(&2)), (None, Some("long")));
    }
}
