//! The API server: filters, generic registry, admission, watch cache, discovery, subresources.
//!
//! Imports between the top-level modules run one way, in the order that `tests/project/layers.rs` lists: helpers, then
//! `auth` and `audit`, `request`, the `registry`, what plugs into it, and at the top `http` and the assembly in
//! `server`.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod admission;
pub mod aggregation;
pub mod allocate;
pub mod audit;
pub mod auth;
pub mod bootstrap;
pub(crate) mod conditions;
pub(crate) mod configuration;
pub mod content;
pub mod conversion;
pub(crate) mod custom;
pub mod discovery;
pub mod egress;
pub mod encryption;
pub mod fairness;
pub mod http;
pub mod inprocess;
mod limits;
mod metadata;
pub mod metrics;
pub mod openapi;
pub mod registry;
pub mod request;
mod retry_set;
pub mod rotation;
pub mod server;
pub mod services;
pub mod streams;
pub mod subresources;
mod uid;
mod url;
pub mod version;
pub mod webhook;
pub mod yaml;
