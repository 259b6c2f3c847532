//! Pod network: CNI plugin, addresses, routes, overlay, masquerade, NetworkPolicy.
//!
//! The agent's process does all the work. The runtime calls our executable as a CNI plugin, which
//! forwards the request over a private socket ([`shim`] → [`cni`]): [`ipam`] allocates the pod's
//! address and [`attach`] creates its link. [`plan`] computes the node's addresses and routes,
//! [`rules`] renders its nftables table, [`apply`] configures the kernel, and [`run`](run())
//! repeats that whenever the API reports a change. [`overlay`] connects nodes that share no
//! segment; [`policy`] filters.
//!
//! A pod has a point-to-point link to its node and a route through it. There is no bridge, so all
//! traffic between pods is routed and passes the Service rules. Every change outside the data
//! directory is recorded in the host journal; [`undo`] reverts it.

pub mod apply;
pub mod attach;
mod bandwidth;
mod claim;
pub mod cni;
pub mod condition;
pub mod docker;
pub mod forwarding;
pub mod host_facts;
pub mod install;
pub mod ipam;
pub mod key;
pub mod managers;
pub mod names;
pub mod nat_support;
pub mod overlay;
mod own;
pub mod plan;
pub mod policy;
pub mod rules;
mod run;
pub mod settings;
pub mod shim;
mod tables;
pub mod undo;
mod watch;

pub use claim::{ClaimError, NodeClaim, claim};
pub use install::install;
pub use run::{Error, Health, Network, known_nodes, run};
pub use settings::{Paths, Settings};
pub use undo::HostNetwork;

#[cfg(test)]
mod tests;
