//! The container runtime's protocols: CRI v1 and the parts of containerd's own API that image import needs.
//!
//! The code under `generated/` is generated from the `.proto` files under `proto/` and is committed, so that building
//! needs no protocol compiler. After changing one, run `cargo run --manifest-path src/node/cri/generate/Cargo.toml`.
//!
//! This crate covers the protocols only, not Kubernetes: [`connect()`] opens a channel, [`Runtime`] and [`Images`] are
//! the two CRI services with deadlines and one error type, and [`Containerd`] bundles the native services.

#[allow(clippy::all, clippy::pedantic, dead_code, unreachable_pub)]
#[path = "generated/generated.rs"]
#[rustfmt::skip]
mod generated;

mod clients;
mod connect;
mod content;
mod error;
pub mod exec;
pub mod image;
pub mod import;
pub mod metrics;
pub mod spdy_headers;
mod views;

pub use clients::{Containerd, Images, Runtime};
pub use connect::{connect, connect_lazy};
pub use error::Error;
pub use generated::{containerd, runtime};
pub use prost_types;
pub use tonic::transport::Channel;
