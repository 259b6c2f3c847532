//! The Service proxy: translates Services to nftables rules.
//!
//! Observe → plan → execute: [`model`] reads Services and EndpointSlices into plain data,
//! [`topology`] decides which endpoints a node uses, [`render()`] turns one Service into a ruleset
//! fragment, [`table`] merges the fragments and computes the diff, and [`run`](run()) commits it to
//! our own nftables table whenever an informer reports a change.
//!
//! Other programs' tables are never touched. While the API is unreachable the rules stay as they
//! are; a fresh start replaces the whole table atomically. Upstream counterpart:
//! `pkg/proxy/nftables`.

pub mod conntrack;
pub mod health;
mod loopback;
pub mod model;
pub mod render;
mod run;
pub mod settings;
mod source_ranges;
pub mod table;
pub mod topology;
mod tracking;

pub use health::Health;
pub use render::{render, render_base, render_service};
pub use run::{Error, run};
pub use settings::Settings;
