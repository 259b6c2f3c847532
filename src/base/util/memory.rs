//! Returns free memory to the kernel.
//!
//! The allocator does that only while it is active, so a server that goes idle after a burst would retain its peak
//! forever.

use std::cell::Cell;
use std::collections::{BinaryHeap, HashMap, HashSet, VecDeque};
use std::hash::Hash;
use std::time::{Duration, Instant};

/// Min interval between collections: memory returned more often is mostly requested again at once.
const PAUSE: Duration = Duration::from_secs(2);

thread_local! {
    static LAST: Cell<Instant> = Cell::new(Instant::now());
}

/// Call on each long-lived thread when it goes idle: only a thread itself can collect its heap. There is no timer, so
/// what the end of a burst leaves is freed when that thread next wakes, at no guaranteed time.
#[expect(unsafe_code, reason = "the allocator has no safe call for this")]
pub fn release_to_kernel() {
    let now = Instant::now();
    if now.duration_since(LAST.get()) >= PAUSE {
        LAST.set(now);
        // SAFETY: it takes no pointer, and any thread may call it at any time.
        unsafe { libmimalloc_sys::mi_collect(true) };
    }
}

/// mimalloc's `mi_option_purge_delay`, which its Rust bindings do not name.
const PURGE_DELAY_OPTION: libmimalloc_sys::mi_option_t = 15;
const PURGE_DELAY_MILLIS: std::ffi::c_long = 10;

/// Makes the allocator return a freed page after 10 ms instead of a second. A page that is reused before that stays
/// resident as a whole, even if it then holds one small object.
#[expect(unsafe_code, reason = "the allocator has no safe call for this")]
pub fn release_promptly() {
    // SAFETY: it takes no pointer, and sets one integer.
    unsafe { libmimalloc_sys::mi_option_set(PURGE_DELAY_OPTION, PURGE_DELAY_MILLIS) };
}

/// For long-lived collections, which would otherwise keep the capacity of their largest burst.
pub trait Shrink {
    /// Frees the spare capacity if three quarters are unused. Cheap enough to call after every removal.
    fn shrink_if_sparse(&mut self);
}

macro_rules! shrink {
    ($([$($parameter:tt)*] $collection:ty),*) => {$(
        impl<$($parameter)*> Shrink for $collection {
            fn shrink_if_sparse(&mut self) {
                if self.capacity() > 4 * self.len().max(8) {
                    self.shrink_to(2 * self.len());
                }
            }
        }
    )*};
}

shrink!([K: Eq + Hash, V] HashMap<K, V>, [T: Eq + Hash] HashSet<T>, [T] Vec<T>, [T] VecDeque<T>, [T] BinaryHeap<T>);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_map_gives_back_the_capacity_of_a_burst() {
        let mut map: HashMap<u32, ()> = (0..10_000).map(|key| (key, ())).collect();
        for key in 10..10_000 {
            map.remove(&key);
            map.shrink_if_sparse();
        }
        assert!(
            map.len() == 10 && map.capacity() <= 40,
            "{}",
            map.capacity()
        );
    }

    #[test]
    #[expect(unsafe_code, reason = "the allocator has no safe call for this")]
    fn the_option_is_still_the_one_whose_default_is_a_second() {
        // SAFETY: it takes no pointer.
        assert_eq!(
            unsafe { libmimalloc_sys::mi_option_get(PURGE_DELAY_OPTION) },
            1000
        );
    }
}
