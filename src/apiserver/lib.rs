//! The API server: filters, generic registry, admission, watch cache, discovery, subresources.

pub mod admission;
mod again;
pub mod aggregation;
pub mod allocate;
pub mod audit;
pub mod auth;
pub mod bootstrap;
pub(crate) mod conditions;
pub(crate) mod configuration;
pub mod conversion;
pub(crate) mod custom;
pub mod discovery;
pub mod encryption;
pub mod fairness;
pub mod http;
pub mod inprocess;
pub mod metrics;
pub mod openapi;
pub mod plain;
pub mod registry;
pub mod request;
pub mod services;
pub mod streams;
pub mod version;
pub mod webhook;
