//! The Ingress controller and its reverse proxy.
//!
//! `compile` turns the objects of every source (`sources`, `traefik`) into one table of `routes`, each with a chain of
//! `filters` and its backends, and into [`Finding`]s. It is pure, and three callers share it:
//!
//! - [`node`] runs on every node: it hands the table to the `proxy` and records the findings as events;
//! - [`controller`] runs once in the cluster: it writes status, and grants the nodes the Secrets that the compiler asks for;
//! - `sampan why` calls [`check`].
//!
//! | to add | one file | one entry |
//! |---|---|---|
//! | a filter | `filters/NAME.rs` | `FILTERS` in `filters.rs` |
//! | a filter of the Gateway API | `filters/gateway/NAME.rs` | `TYPES` in `filters/gateway.rs` |
//! | a source of routes | `sources/NAME.rs` | `SOURCES` in `compile.rs`; its resources in [`Kind`] |

mod backends;
mod certificates;
pub mod class;
mod compile;
pub mod controller;
mod entry_points;
mod events;
mod fields;
mod filters;
pub mod header_tokens;
mod hosts;
mod htpasswd;
pub mod issuing;
mod matcher;
mod mdns;
pub mod metrics;
pub mod node;
pub mod node_view;
mod objects;
mod path;
mod pattern;
mod ports;
mod problem;
mod proxy;
mod ranges;
pub mod reservation;
mod routes;
mod secrets;
mod serve_on;
mod settings;
mod sources;
#[cfg(test)]
mod tests;
mod tls;
mod traefik;
pub mod traffic;
mod virtual_hosts;
mod watches;
mod wire;

pub use compile::{check, http_ports};
pub use entry_points::HttpPort;
pub use objects::{CustomObject, Kind, Objects};
pub use problem::{Finding, Problem, Source};
pub use settings::{NAME as SETTINGS_NAME, NAMESPACE as SETTINGS_NAMESPACE};
pub use tls::FALLBACK_NAME as FALLBACK_CERTIFICATE;
pub use traefik::definitions::ensure as ensure_definitions;
pub use wire::replay as http1_replay;

/// The user of the nodes' proxies, and the name of the Roles and RoleBindings that let it read Secrets.
pub const NODE_USER: &str = sampan_client::site::secrets::INGRESS_USER;
