//! Locks between Sampan's processes that another account on the machine cannot hold against them.
//!
//! Any account can `flock` what it can open for reading, bind any abstract socket name, and choose its own command line.
//! So every lock is a file that only its owner can open. Release 0.8 may hold only a public lock, which is therefore taken
//! too; when one is in use, `/proc` tells whose it is. A holder that cannot be identified, as in another container, counts
//! as ours.

mod directory;
mod file;
mod holder;
pub mod process;
pub mod socket;
#[cfg(test)]
mod tests;

pub use directory::{DirectoryLock, PRIVATE_FILE, is_directory_locked, lock_directory};
pub use file::{TransientLock, lock_file, node_lock_path};
pub use holder::is_locked;
