//! Resolved, immutable settings and the one option table behind flags, environment, file and help.
//!
//! An option is one entry of [`options::OPTIONS`]. The flag parser, the environment, the configuration file, the help
//! text and `docs/reference` iterate that table; none of them names an option. Options of k3s that are not implemented
//! are in [`k3s`].

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod apiserver;
pub mod arguments;
pub mod conflicts;
pub mod environment;
pub mod file;
mod inapplicable;
pub mod k3s;
pub mod k3s_variables;
pub mod options;
pub mod resolve;
pub mod settings;
pub mod units;
pub mod values;

pub use options::{Arity, Group, OPTIONS, OptionDef, Role};
pub use resolve::{ConfigError, Sources, resolve, resolve_leniently};
pub use settings::Settings;

/// The reclaimed volumes, beside the directories of the others.
pub const VOLUME_TRASH_DIRECTORY: &str = ".sampan-trash";
/// Beside the directories of volumes, so that renames and reflinks work.
pub const VOLUME_WORK_DIRECTORY: &str = ".sampan-backup";
/// Beside the volumes: the data that restores and moves have set aside.
pub const VOLUME_REPLACED_DIRECTORY: &str = "replaced";
/// In the agent directory: the directories that have held volumes, one on each line.
pub const VOLUME_ROOTS_FILE: &str = "volume-roots";

/// Whether the component of this name is disabled on this machine. The daemon's component table knows.
pub type IsDisabled<'a> = &'a (dyn Fn(&str) -> bool + Sync);
