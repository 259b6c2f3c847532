//! The generic registry: every resource goes through this one implementation.
//!
//! Reads come out of the watch cache ([`cache`]) as bytes; writes take one path ([`mod@write`]): authorize → decode and
//! default → mutating admission → prepare and validate → validating admission → compare-and-set in the store.
//! Invariant: nothing here names a kind. Differences between kinds are fields of a resource definition
//! (`sampan_api::registry`), its strategy, or a hook ([`hooks`]).

mod admit;
mod ages;
mod audit;
pub mod cache;
pub mod call;
pub mod codec;
mod endpoint_batch;
pub mod expiry;
pub mod filter;
mod generate;
mod history;
pub mod hooks;
pub mod map;
pub(crate) mod node_view;
pub mod object;
mod owners;
pub mod patching;
pub mod server;
pub mod storage;
#[cfg(test)]
pub(crate) mod tests;
pub mod token;
mod topic;
pub mod verbs;
mod versioning;
pub mod write;
