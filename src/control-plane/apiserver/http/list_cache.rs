//! A short-lived cache of the protobuf messages of recently listed objects.
//!
//! A protobuf list starts with its length, so all of its messages are in memory while it is sent. They are retained
//! briefly, so that when many clients list the same objects (nodes and operators after a restart), each is encoded and
//! held in memory only once.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use sampan_util::task;

/// The sweep interval. An entry is evicted after one to two intervals without use.
const HOT: Duration = Duration::from_secs(5);
/// The size limit, counting both objects and messages.
const MAX_BYTES: usize = 128 << 20;

#[derive(Default)]
pub struct ListMessageCache(Mutex<State>);

#[derive(Default)]
struct State {
    /// Keyed by the address and length of the object's bytes.
    messages: HashMap<(usize, usize), CachedMessage>,
    bytes: usize,
}

struct CachedMessage {
    /// Retained so that the address cannot be reused by another object.
    object: Bytes,
    message: Bytes,
    /// Whether it was used since the last sweep.
    used: bool,
}

impl CachedMessage {
    fn size(&self) -> usize {
        self.object.len() + self.message.len()
    }
}

fn place(object: &Bytes) -> (usize, usize) {
    (object.as_ptr().addr(), object.len())
}

impl ListMessageCache {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// The object's cached message, or else the result of `encode`.
    pub(super) fn message(
        self: &Arc<Self>,
        object: &Bytes,
        encode: impl FnOnce() -> Option<Bytes>,
    ) -> Option<Bytes> {
        if let Some(kept) = self.state().messages.get_mut(&place(object)) {
            kept.used = true;
            return Some(kept.message.clone());
        }
        let message = encode()?;
        // An object converted for this list alone will never be seen again.
        if !object.is_unique() {
            self.keep(CachedMessage {
                object: object.clone(),
                message: message.clone(),
                used: true,
            });
        }
        Some(message)
    }

    fn keep(self: &Arc<Self>, kept: CachedMessage) {
        let mut state = self.state();
        let size = kept.size();
        if state.bytes + size > MAX_BYTES {
            return;
        }
        if state.messages.is_empty() {
            task::spawn_plain(Arc::clone(self).cool());
        }
        if state.messages.insert(place(&kept.object), kept).is_none() {
            state.bytes += size;
        }
    }

    /// Sweeps the cache until it is empty.
    async fn cool(self: Arc<Self>) {
        loop {
            tokio::time::sleep(HOT).await;
            let mut state = self.state();
            state
                .messages
                .retain(|_, kept| std::mem::take(&mut kept.used));
            state.messages.shrink_to_fit();
            state.bytes = state.messages.values().map(CachedMessage::size).sum();
            if state.messages.is_empty() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the message was cached.
    fn is_known(listed: &Arc<ListMessageCache>, object: &Bytes) -> bool {
        let mut known = true;
        let message = listed.message(object, || {
            known = false;
            Some(Bytes::from(vec![object[0]]))
        });
        assert_eq!(message.as_deref(), Some(&object[..1]));
        known
    }

    #[tokio::test(start_paused = true)]
    async fn messages_are_kept_while_they_are_asked_for() {
        let listed = Arc::default();
        let cached = [vec![1; 8], vec![2; 8]].map(Bytes::from);
        let [often, once] = cached.clone();
        assert!(!is_known(&listed, &often) && !is_known(&listed, &once));
        for _ in 0..6 {
            tokio::time::sleep(HOT / 2).await;
            assert!(is_known(&listed, &often));
        }
        assert!(!is_known(&listed, &once));
        tokio::time::sleep(3 * HOT).await;
        assert_eq!(listed.state().bytes, 0);
        assert_eq!(Arc::strong_count(&listed), 1, "no timer is left");
    }

    #[tokio::test]
    async fn what_nobody_else_holds_or_is_too_much_is_not_kept() {
        let listed = Arc::default();
        let large = Bytes::from(vec![0; MAX_BYTES]);
        for object in [Bytes::from(vec![1; 8]), large.clone()] {
            assert!(!is_known(&listed, &object) && !is_known(&listed, &object));
        }
    }
}
