//! The global allocator: mimalloc, with a count of the live bytes.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::sync::atomic::{AtomicIsize, Ordering};

use libmimalloc_sys as mi;

/// A thread reports its balance once it reaches this size, because an atomic operation costs as much as an allocation.
const REPORT_BYTES: isize = 16 << 10;
/// Every block has this alignment, and mimalloc's calls for a larger one are slower.
const NATURAL_ALIGNMENT: usize = size_of::<usize>();

static LIVE_BYTES: AtomicIsize = AtomicIsize::new(0);

struct UnreportedBytes(Cell<isize>);

impl Drop for UnreportedBytes {
    fn drop(&mut self) {
        LIVE_BYTES.fetch_add(self.0.get(), Ordering::Relaxed);
    }
}

thread_local! {
    static UNREPORTED: UnreportedBytes = const { UnreportedBytes(Cell::new(0)) };
}

/// The bytes that are allocated and not freed, to within 16 KiB for each thread.
pub fn live_bytes() -> usize {
    LIVE_BYTES.load(Ordering::Relaxed).max(0).cast_unsigned()
}

/// Counts a change of size, unless the allocation has failed.
#[inline]
fn counted<T>(block: *mut c_void, before: usize, after: usize) -> *mut T {
    if !block.is_null() {
        let change = after.cast_signed() - before.cast_signed();
        let due = UNREPORTED.try_with(|UnreportedBytes(balance)| {
            balance.set(balance.get() + change);
            (balance.get().abs() >= REPORT_BYTES).then(|| balance.take())
        });
        // A thread that is ending has no balance any more.
        if let Some(bytes) = due.unwrap_or(Some(change)) {
            LIVE_BYTES.fetch_add(bytes, Ordering::Relaxed);
        }
    }
    block.cast()
}

pub struct Allocator;

// SAFETY: mimalloc returns blocks of the requested size and alignment, and frees any of them with `mi_free`.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let block = match layout.align() {
            ..=NATURAL_ALIGNMENT => unsafe { mi::mi_malloc(layout.size()) },
            alignment => unsafe { mi::mi_malloc_aligned(layout.size(), alignment) },
        };
        counted(block, 0, layout.size())
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let block = unsafe { mi::mi_zalloc_aligned(layout.size(), layout.align()) };
        counted(block, 0, layout.size())
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let block = unsafe { mi::mi_realloc_aligned(block.cast(), size, layout.align()) };
        counted(block, layout.size(), size)
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        unsafe { mi::mi_free(counted(block.cast(), layout.size(), 0)) }
    }
}

/// The same allocator with the signatures that SQLite wants. A `block` must be null or come from these functions.
#[expect(clippy::missing_safety_doc, reason = "one rule holds for all")]
pub mod c {
    use super::{c_int, c_void, counted, mi};

    pub unsafe extern "C" fn allocate(size: c_int) -> *mut c_void {
        unsafe { reallocate(std::ptr::null_mut(), size) }
    }

    pub unsafe extern "C" fn reallocate(block: *mut c_void, size: c_int) -> *mut c_void {
        unsafe {
            let before = mi::mi_usable_size(block);
            let block = mi::mi_realloc(block, size.unsigned_abs() as usize);
            counted(block, before, mi::mi_usable_size(block))
        }
    }

    pub unsafe extern "C" fn free(block: *mut c_void) {
        unsafe { mi::mi_free(counted(block, mi::mi_usable_size(block), 0)) }
    }

    pub unsafe extern "C" fn size(block: *mut c_void) -> c_int {
        c_int::try_from(unsafe { mi::mi_usable_size(block) }).unwrap_or(c_int::MAX)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_count_does_not_drift_with_threads_that_come_and_go() {
        let [small, large] = [100, 300].map(|size| Layout::from_size_align(size, 64).unwrap());
        let allocate =
            move || unsafe { Allocator.realloc(Allocator.alloc(small), small, 300) as usize };
        let block = std::thread::spawn(allocate).join().unwrap();
        assert_eq!((live_bytes(), block % 64), (300, 0));

        let free = move || unsafe {
            c::free(c::reallocate(c::allocate(10), 50_000));
            Allocator.dealloc(block as *mut u8, large);
        };
        std::thread::spawn(free).join().unwrap();
        assert_eq!(live_bytes(), 0);
    }
}
