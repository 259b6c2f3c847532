//! A loaded project, in the long syntax and with the names of the Compose specification.
//!
//! Strings are final: interpolated, and with `$` for `$$`. Host paths are absolute, and sizes are in bytes. A key that
//! has no field here is listed in [`Project::unmodelled`].

mod service;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use sampan_types::project_start::ProjectStart;
use serde::Deserialize;

pub use self::service::*;
use crate::diagnostic::{Diagnostic, Location};

/// Labels, driver options and other mappings of strings.
pub type StringMap = BTreeMap<String, String>;

/// The services of the active profiles, and the resources that they use.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Project {
    /// Matches `[a-z0-9][a-z0-9_-]*`.
    pub name: String,
    /// Every enabled service, also those that are not `selected`.
    pub services: BTreeMap<String, Service>,
    /// Includes `default` if a service uses it.
    pub networks: BTreeMap<String, Network>,
    pub volumes: BTreeMap<String, Volume>,
    pub secrets: BTreeMap<String, FileSource>,
    pub configs: BTreeMap<String, FileSource>,
    /// The absolute project directory.
    #[serde(skip)]
    pub directory: PathBuf,
    /// The Compose files and files of variables that were read, each once.
    #[serde(skip)]
    pub files: Vec<PathBuf>,
    /// How this load can be repeated.
    #[serde(skip)]
    pub start: ProjectStart,
    /// The names of the variables that the files use, whether they are set or not.
    #[serde(skip)]
    pub variables: BTreeSet<String>,
    /// The services named on the command line and their dependencies; without names, all of `services`.
    #[serde(skip)]
    pub selected: BTreeSet<String>,
    /// The services of inactive profiles. They are not orphans.
    #[serde(skip)]
    pub disabled: BTreeSet<String>,
    /// The keys that have no field, without their children, `x-` extensions, and most that are false, zero or empty.
    #[serde(skip)]
    pub unmodelled: Vec<UnmodelledKey>,
    /// Where each value came from.
    #[serde(skip)]
    pub origin: Origin,
}

/// A key of the specification that the model has no field for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnmodelledKey {
    /// For example `services.web.volumes.0.bind.selinux`, as segments.
    pub path: Vec<String>,
    /// The path with `*` for each name and index: `services.*.volumes.*.bind.selinux`.
    pub pattern: String,
    pub location: Location,
}

/// The source of a value, and of the values within it by key or index.
#[derive(Clone, Debug, Default)]
pub struct Origin {
    pub(crate) location: Option<Location>,
    pub(crate) has_variable: bool,
    pub(crate) children: BTreeMap<String, Origin>,
}

/// A top-level network.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Network {
    /// Docker's name for it, by default `PROJECT_KEY`.
    pub name: String,
    pub driver: Option<String>,
    pub driver_opts: StringMap,
    pub external: bool,
    pub internal: bool,
}

/// A top-level volume.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Volume {
    /// Docker's name for it, by default `PROJECT_KEY`.
    pub name: String,
    pub driver: Option<String>,
    pub driver_opts: StringMap,
    pub external: bool,
}

/// A top-level secret or config.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct FileSource {
    /// Docker's name for it, by default `PROJECT_KEY`.
    pub name: String,
    /// The loader does not open this file.
    pub file: Option<PathBuf>,
    /// The name of the variable that holds the content.
    pub environment: Option<String>,
    /// The inline content, or the value of the variable if it is set.
    pub content: Option<String>,
    pub external: bool,
}

impl Project {
    /// The line of a path such as `["services", "web", "ports", "0"]`, or else of its nearest parent.
    pub fn location(&self, path: &[&str]) -> Option<&Location> {
        let mut parents = (0..=path.len()).rev();
        parents.find_map(|length| self.origin_of(&path[..length])?.location.as_ref())
    }

    /// A diagnostic at the line of `path`.
    pub fn diagnostic(&self, path: &[&str], message: impl std::fmt::Display) -> Diagnostic {
        Diagnostic {
            location: self.location(path).cloned(),
            message: message.to_string(),
        }
    }

    /// Whether a variable went into the value at `path`, or into one within it. Such a value may hold a password.
    pub fn has_variable(&self, path: &[&str]) -> bool {
        self.origin_of(path)
            .is_some_and(|origin| origin.has_variable)
    }

    pub(crate) fn origin_of(&self, path: &[&str]) -> Option<&Origin> {
        path.iter()
            .try_fold(&self.origin, |origin, key| origin.children.get(*key))
    }
}
