//! Locks between Sampan's processes that another account on the machine cannot hold against them.
//!
//! Any account can `flock` what it can open for reading, bind any abstract socket name, and choose its own command line.
//! Releases up to 0.6 trusted all three, and must still be excluded. So the same locks are taken as before, and when one
//! is in use, `/proc` tells whose it is. A holder that cannot be identified, as in another container, counts as ours.

mod directory;
mod file;
mod holder;
pub mod process;
pub mod socket;
#[cfg(test)]
mod tests;

pub use directory::{DirectoryLock, FALLBACK_FILE, is_directory_locked, lock_directory};
pub use file::{TransientLock, lock_file};
pub use holder::is_locked;
