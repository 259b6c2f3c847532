//! Gets images to the nodes that need them, and replaces a failed node's Pods early if another node can run them.
//!
//! See `docs/decisions/0200-node-failover.md` and `0205-image-sharing.md`.

pub mod broker;
pub mod import;
mod kubelets;
pub mod resources;
mod workload;

pub use kubelets::Kubelets;
