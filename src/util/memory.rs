//! Memory that is free again goes back to the kernel.
//!
//! The allocator does that only while it is busy: a server that comes to rest after a burst would keep its peak for good.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// Memory that is given back more often is mostly asked for again at once.
const PAUSE: Duration = Duration::from_secs(2);

thread_local! {
    static LAST: Cell<Instant> = Cell::new(Instant::now());
}

/// For each long-lived thread when it has nothing to do: only a thread itself can tidy what it has allocated. There is no
/// timer for this: what the end of a burst leaves goes when that thread is next woken, and nothing promises when.
#[expect(unsafe_code, reason = "the allocator has no safe call for this")]
pub fn give_back() {
    let now = Instant::now();
    if now.duration_since(LAST.get()) >= PAUSE {
        LAST.set(now);
        // SAFETY: it takes no pointer, and any thread may call it at any time.
        unsafe { libmimalloc_sys::mi_collect(true) };
    }
}
