//! Assigns pods to nodes.
//!
//! [`decide`](decide::decide) is pure: it takes a pod and a [`Snapshot`](snapshot::Snapshot), and returns a node or the
//! reasons why none fits. [`plugins`] filter and score nodes; each is an entry of one table. [`scheduler`] updates the
//! snapshot from the informers, pops pods from the [`queue`] and carries out the decisions; an unschedulable pod stays
//! queued until an event could make it fit. Upstream counterpart: `pkg/scheduler`.

pub mod decide;
mod devicebind;
pub mod devices;
pub mod diagnosis;
mod effects;
pub mod extender;
mod hints;
pub mod home;
mod inputs;
mod metrics;
pub mod node_info;
pub mod plugins;
mod pod_groups;
pub mod pod_info;
mod prebind;
pub mod preemption;
pub mod profile;
pub mod queue;
pub mod replacement;
pub mod resources;
pub mod scheduler;
pub mod selector;
mod service_selectors;
pub mod snapshot;
pub mod topology;
pub mod volumes;

pub use hints::PlacementHints;
pub use metrics::Metrics;
pub use profile::Configuration;
pub use scheduler::run;
