//! Gives SQLite our allocator: that of musl is slow, and its memory would be missing from the heap's metrics.
#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};

use rusqlite::ffi;
use sampan_util::allocator::c;

/// Call at the start of the process, while no other thread can use SQLite.
pub fn use_our_allocator() {
    extern "C" fn round_up(size: c_int) -> c_int {
        (size + 7) & !7
    }
    extern "C" fn initialise(_: *mut c_void) -> c_int {
        ffi::SQLITE_OK
    }
    let methods = ffi::sqlite3_mem_methods {
        xMalloc: Some(c::allocate),
        xFree: Some(c::free),
        xRealloc: Some(c::reallocate),
        xSize: Some(c::size),
        xRoundup: Some(round_up),
        xInit: Some(initialise),
        xShutdown: None,
        pAppData: std::ptr::null_mut(),
    };
    // SAFETY: SQLite copies the methods, and refuses them once it is initialised.
    unsafe { ffi::sqlite3_config(ffi::SQLITE_CONFIG_MALLOC, &raw const methods) };
}
