//! Volumes with two synchronous copies. The kernel's DRBD moves the data, and the datastore decides who may write.
//! See `docs/decisions/0340-replicated-volumes.md`.
//!
//! The [`protocol`] is pure. Its state is stored in a `ReplicatedVolume`, and [`health`] explains it. Each node's
//! [`agent`] carries it out on the [`host`]. The controller, which also knows claims and Pods, is in `sampan-volumes-replicated`.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod agent;
pub mod health;
pub mod host;
pub mod order;
pub mod protocol;
