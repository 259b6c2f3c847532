//! `sampan why`: follows the chain from the API to DNS and names the first broken layer.
//!
//! A diagnosis is a pure function of [`Facts`](facts::Facts). The `rules` read facts through a `Reader`, which records
//! those that are missing. [`Source`] fetches them concurrently and evaluates the rules again until none is missing, so
//! a rule is the only place that says what it needs, and whatever it could not read ends up in the report.

pub mod apps;
pub mod backup;
mod discovery;
pub mod disk;
pub mod facts;
mod foreign;
mod gather;
mod in_process;
mod index;
mod json;
pub mod kind;
mod memo;
mod parse;
pub mod periodic;
mod probe;
pub mod problems;
mod reader;
mod relay;
pub mod report;
mod rules;
#[cfg(test)]
mod tests;
mod text;
mod url;
pub mod web;

pub use facts::{Failure, LocalNode, Query};
pub use gather::Source;
pub use in_process::ServerRoutes;
pub use kind::{Kind, Subject};
pub use parse::without_managed_fields;
pub use report::{Diagnosis, Layer, Overview};
pub use rules::requests::is_remote;
pub use text::without_cut_command;
pub use url::Url;
