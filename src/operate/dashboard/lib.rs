//! The dashboard: one read-only page, with two ways to reach it.
//!
//! - [`local`]: `sampan dashboard` serves it with the user's kubeconfig, behind a one-time link.
//! - [`published`]: every server serves it through the ingress, to paired devices on the LAN.
//!
//! The browser never gets credentials for the API and cannot choose what is requested: the routes are the fixed `pages`.
//! Both show the [`history`] that the leader records.

mod apps;
mod certificates;
mod cronjobs;
pub mod history;
pub mod links;
pub mod local;
mod nodes;
mod pages;
pub mod published;
mod redaction;
mod session;
mod views;
mod volumes;
