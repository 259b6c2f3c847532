//! A queue that coalesces messages by key, so its size is bounded by the number of keys, not by the update rate.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// For any number of senders and one receiver.
pub struct Inbox<K, V> {
    waiting: Mutex<PendingMessages<K, V>>,
    notify: Notify,
}

struct PendingMessages<K, V> {
    /// In order of first insertion.
    keys: VecDeque<K>,
    values: HashMap<K, V>,
}

impl<K, V> Default for Inbox<K, V> {
    fn default() -> Self {
        Self {
            waiting: Mutex::new(PendingMessages {
                keys: VecDeque::new(),
                values: HashMap::new(),
            }),
            notify: Notify::new(),
        }
    }
}

impl<K: Clone + Eq + Hash, V> Inbox<K, V> {
    fn waiting(&self) -> MutexGuard<'_, PendingMessages<K, V>> {
        self.waiting.lock()
    }

    /// Replaces the pending message with this key, if any.
    pub fn put(&self, key: K, value: V) {
        self.merge(key, |_| value);
    }

    /// Combines a new message with the pending one for its key.
    pub fn merge(&self, key: K, make: impl FnOnce(Option<V>) -> V) {
        {
            let mut waiting = self.waiting();
            let value = make(waiting.values.remove(&key));
            if waiting.values.len() == waiting.keys.len() {
                waiting.keys.push_back(key.clone());
            }
            waiting.values.insert(key, value);
        }
        self.notify.notify_one();
    }

    pub fn try_take(&self) -> Option<V> {
        let mut waiting = self.waiting();
        let key = waiting.keys.pop_front()?;
        waiting.values.remove(&key)
    }

    /// Waits for the next message. Cancel-safe.
    pub async fn take(&self) -> V {
        loop {
            if let Some(value) = self.try_take() {
                return value;
            }
            self.notify.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_last_message_of_each_key_is_taken_in_order_of_arrival() {
        let inbox = Inbox::default();
        for round in 0..1_000 {
            inbox.put("a", round);
            inbox.put("b", -round);
        }
        inbox.merge("a", |old| old.unwrap_or_default() + 1);
        assert_eq!(inbox.waiting().keys.len(), 2, "two things, two messages");
        assert_eq!((inbox.take().await, inbox.take().await), (1_000, -999));
        assert_eq!(inbox.try_take(), None);
        let (taken, ()) = tokio::join!(inbox.take(), async {
            tokio::task::yield_now().await;
            inbox.put("a", 7);
        });
        assert_eq!(taken, 7);
    }
}
