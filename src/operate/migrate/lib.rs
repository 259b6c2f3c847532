//! `sampan migrate`: takes over a k3s machine (decision record 300).
//!
//! [`Migration::inspect`] only reads: k3s's [`Service`], its options, files, images and API. Its [`Report`] says what carries
//! over. [`Migration::stage`] writes Sampan's files while k3s still runs, [`Service::stop`] ends k3s, and
//! [`Staged::commit`] makes the data directory a server's. Nothing below k3s's directories is written.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod api;
mod error;
mod files;
mod images;
mod migration;
mod objects;
mod options;
mod report;
mod service;
pub mod steps;
mod stop;
pub mod stop_signals;
mod store;

pub use error::Error;
pub use migration::{Checks, Migration, Request, Staged};
pub use report::Report;
pub use service::Service;
