//! The decoded objects of one kind, shared by their readers.
//!
//! A decoded Pod is several times as large as its JSON, so none stays decoded for long. But a change makes several
//! controllers read the same few objects in turn, so those in use are retained for a moment.

use std::any::Any;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use sampan_util::memory::Shrink as _;
use sampan_util::task;
use tokio::runtime::Handle;

use super::entry::Object;

/// A weak pointer retains the allocation of the whole struct (kilobytes for a Pod), so their number is limited.
const SLOTS: u64 = 4_096;
/// The longest that an object is retained without a reader.
const RETENTION: Duration = Duration::from_secs(1);
/// The total JSON size of the retained objects.
const MAX_RETAINED_BYTES: usize = 2 << 20;

#[derive(Default)]
pub(super) struct DecodedObjects(Mutex<State>);

#[derive(Default)]
struct State {
    /// By the entry's number modulo [`SLOTS`].
    slots: HashMap<u64, Slot>,
    retained_bytes: usize,
    is_release_scheduled: bool,
}

struct Slot {
    number: u64,
    object: Weak<dyn Any + Send + Sync>,
    /// The object and its JSON size, until the next release.
    retained: Option<(Object, usize)>,
}

impl DecodedObjects {
    pub(super) fn get(&self, number: u64) -> Option<Object> {
        let state = self.0.lock();
        let slot = state.slots.get(&(number % SLOTS))?;
        (slot.number == number).then(|| slot.object.upgrade())?
    }

    pub(super) fn put(self: &Arc<Self>, number: u64, json_size: usize, object: &Object) {
        let Ok(runtime) = Handle::try_current() else {
            return;
        };
        let mut state = self.0.lock();
        if state.retained_bytes + json_size > MAX_RETAINED_BYTES {
            state.release();
        }
        let slot = Slot {
            number,
            object: Arc::downgrade(object),
            retained: Some((Arc::clone(object), json_size)),
        };
        state.retained_bytes += json_size;
        let replaced = state.slots.insert(number % SLOTS, slot);
        state.retained_bytes -= retained_bytes(replaced.as_ref());
        let is_release_scheduled = std::mem::replace(&mut state.is_release_scheduled, true);
        drop(state);

        if !is_release_scheduled {
            let release = ReleaseOnDrop(Arc::clone(self));
            drop(runtime.spawn(task::boxed(async move {
                tokio::time::sleep(RETENTION).await;
                drop(release);
            })));
        }
    }

    pub(super) fn forget(&self, number: u64) {
        let (mut state, place) = (self.0.lock(), number % SLOTS);
        if state
            .slots
            .get(&place)
            .is_some_and(|slot| slot.number == number)
        {
            let removed = state.slots.remove(&place);
            state.retained_bytes -= retained_bytes(removed.as_ref());
            // Others need not wait while the object is freed.
            drop(state);
        }
    }
}

fn retained_bytes(slot: Option<&Slot>) -> usize {
    let retained = slot.and_then(|slot| slot.retained.as_ref());
    retained.map_or(0, |(_, json_size)| *json_size)
}

impl State {
    /// Frees the objects that no reader holds.
    fn release(&mut self) {
        self.slots.retain(|_, slot| {
            slot.retained = None;
            slot.object.strong_count() > 0
        });
        self.slots.shrink_if_sparse();
        self.retained_bytes = 0;
    }
}

/// Releases also if its task is cancelled, because the objects of a kind outlive any one runtime.
struct ReleaseOnDrop(Arc<DecodedObjects>);

impl Drop for ReleaseOnDrop {
    fn drop(&mut self) {
        let mut state = self.0.0.lock();
        state.release();
        state.is_release_scheduled = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(decoded: &Arc<DecodedObjects>, number: u64, json_size: usize) -> Object {
        let object: Object = Arc::new(number);
        decoded.put(number, json_size, &object);
        object
    }

    #[tokio::test(start_paused = true)]
    async fn an_object_stays_for_a_moment_or_while_it_has_a_reader() {
        let decoded = Arc::default();
        let _reader = put(&decoded, 1, 100);
        put(&decoded, 2, 100);
        assert!(decoded.get(2).is_some());
        assert!(decoded.get(2 + SLOTS).is_none());

        tokio::time::sleep(RETENTION * 2).await;
        assert!(decoded.get(1).is_some());
        assert!(decoded.get(2).is_none());
        assert_eq!(decoded.0.lock().slots.len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn the_size_of_the_retained_objects_is_limited() {
        let decoded = Arc::default();
        for number in 0..10 {
            put(&decoded, number, MAX_RETAINED_BYTES / 4);
        }
        let retained = (0..10).filter(|number| decoded.get(*number).is_some());
        assert_eq!(Vec::from_iter(retained), [8, 9]);

        decoded.forget(8);
        assert_eq!(decoded.0.lock().retained_bytes, MAX_RETAINED_BYTES / 4);
    }
}
