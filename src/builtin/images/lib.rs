//! The servers' side of images: imports, sharing between nodes, and which versions workloads ran and nodes keep.
//!
//! See `docs/decisions/0205-image-sharing.md`.

pub mod broker;
pub mod import;
pub mod kubelets;
pub mod last_run;
pub mod resources;
mod restart;
pub mod retention;
pub mod update_check;
pub mod upload;
pub mod workload;
