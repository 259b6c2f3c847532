//! Sampan's own API: its [`keys`], and the resources, orders and replies that one component writes and another reads.
//!
//! Released versions read and write all of this, so a name or a format may be added, but not changed.

pub mod keys;
