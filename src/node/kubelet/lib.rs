//! The kubelet: planner, pod workers, volumes, probes, status, node registration, streaming server.
//!
//! # How a pod is run
//!
//! [`manager`] receives pod changes from the API and container changes from the runtime
//! ([`relist`]), and runs one [`worker`] per pod uid. A worker loops over three steps: it
//! *observes* (the Pod, the runtime state: [`observe`], probe results: [`probes`]), calls the
//! *planner* ([`plan::plan_pod`], a pure function that also renders the [`status`]), and *executes*
//! the returned actions. Workers do not poll: each sleeps until a change arrives, one of its jobs
//! ends or the planner's wake time is reached.
//!
//! Pure, and tested without a runtime: [`plan`], [`status`], [`config`] (CRI configuration),
//! [`env`](mod@env), [`resolv`], [`hosts`], [`fields`], [`admission`], [`backoff`], [`qos`],
//! [`node::status`], [`volumes::payload`]. Effects: [`worker`], [`start`], [`mounts`], [`volumes`],
//! [`images`], [`handlers`], [`objects`], [`node`], [`log_rotation`].
//!
//! # Where to change what
//!
//! - when a container starts, stops or restarts: `plan/containers.rs`; termination: `plan/stop.rs`
//! - pod status: `status/`; node status: `node/status.rs`
//! - when Pods are evicted and in which order: `eviction/`
//! - a volume type: a variant of [`volumes::VolumeSetup`] and a branch in `volumes/resolve.rs`
//! - CSI drivers, DRA drivers and device plugins: `plugins/`
//! - container configuration: `config/` and `start.rs`
//! - what `sampan compose` requests by annotation: `docker/`; the files and logs that its services keep: `retained/`
//!
//! [`runtime`] supervises containerd, [`cgroup`] and [`machine`] deal with the kernel, and
//! [`server`] listens on port 10250 and accesses pods only through [`lookup`].

pub mod admission;
mod allocation;
pub mod arguments;
mod arguments_file;
pub mod backoff;
pub mod cgroup;
pub mod config;
pub mod context;
pub mod dirs;
pub mod disk_usage;
pub mod docker;
pub mod env;
pub mod env_file;
pub mod events;
pub mod eviction;
pub mod expand;
pub mod fields;
pub mod handlers;
pub mod hooks;
pub mod host_devices;
mod host_shutdown;
pub mod hosts;
pub mod images;
mod kubelet;
pub mod log_links;
pub mod log_rotation;
pub mod lookup;
pub mod machine;
pub mod manager;
mod metrics;
pub mod mounts;
pub mod node;
pub mod objects;
pub mod observe;
pub mod plan;
pub mod plugins;
pub mod pod;
pub mod probes;
pub mod qos;
pub mod relist;
pub mod resolv;
pub mod retained;
pub mod runtime;
pub mod server;
pub mod settings;
pub mod shim_groups;
pub mod start;
pub mod start_limit;
pub mod state;
pub mod static_pods;
pub mod status;
pub mod storage_limits;
mod strays;
pub mod text;
pub mod updates;
pub mod user_namespaces;
pub mod volumes;
pub mod worker;

#[cfg(test)]
mod fixture;

pub use kubelet::{Error, Kubelet, KubeletDeps};
pub use lookup::{ContainerRef, Lookup, LookupError, SandboxRef};
pub use settings::Settings;
