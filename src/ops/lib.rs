//! Operations on an installation: what the subcommands of these names do, and the daemon does on a schedule or at its start.

pub mod backup;
pub mod check;
pub mod cni_results;
pub mod data_dir;
pub mod encryption;
pub mod host_facts;
pub mod inspect;
pub mod repository;
pub mod uninstall;
pub mod upgrade;
pub mod volumes;

/// Whether the component of this name is disabled on this machine. The daemon's component table knows.
pub type IsDisabled<'a> = &'a (dyn Fn(&str) -> bool + Sync);
