//! Converts what earlier releases have stored: one ordered list for [servers](server), and one for [nodes](node).
//!
//! No record says which migrations have run, since a restore or a downgrade can bring old data back. Every start runs its
//! whole list, so each entry
//!
//! - writes nothing if there is nothing to convert,
//! - can be interrupted at any point, and repeated,
//! - leaves data that the previous release opens, and
//! - has a test on the data of a release that needs it.
//!
//! Add new entries at the end, and remove none: data of any release must open. Data that can turn up after the start, such as
//! a snapshot or a volume's disk, is converted by its reader instead. So is the store's own format.

mod dns_grants;
mod load_balancer_taints;
pub(crate) mod node;
pub(crate) mod server;
