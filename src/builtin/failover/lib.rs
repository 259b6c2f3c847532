//! Replaces a failed node's Pods early if another node can run them, and keeps their images on standby there.
//!
//! See `docs/decisions/0200-node-failover.md`.

pub mod controller;
mod eviction;
mod plan;
mod standby;

/// The taints of a failed node.
pub const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
pub const NOT_READY: &str = "node.kubernetes.io/not-ready";
