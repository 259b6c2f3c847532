//! The environment of a k3s service: the files that its unit loads, and the variables that it passes to containerd.
//!
//! Releases up to 0.4.0 took only `K3S_*` variables, and from one file. A node that they installed may have other settings lying
//! around, which must not take effect with an upgrade. So a node carries them out only if it has [`MARKER`], and names them otherwise.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use sampan_config::{Settings, k3s_variables};
use sampan_util::disk;

use crate::environment::{self, Variables};
use crate::environment_file::warnings;
use crate::manifest::MANIFEST;
use crate::{install, proxy};

/// An empty file, which the installer creates on a new node.
pub const MARKER: &str = "/etc/sampan/k3s-environment";
/// Stands for [`MARKER`] in the installer and its children, which check the options before anything is written.
pub const NEW_NODE_VARIABLE: &str = "INSTALLING_SAMPAN_ON_NEW_NODE";
/// Each may have a file with the service's name. The later one wins.
pub(super) const DIRECTORIES: [&str; 2] = ["/etc/default", "/etc/sysconfig"];
const CONTAINERD: &str = "CONTAINERD_";

/// What k3s's environment files and this process's variables amount to.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ServiceEnvironment {
    /// The `K3S_*` variables and others that set options.
    pub options: Variables,
    /// The other variables of the files, where this process has none of that name.
    pub exported: Variables,
    /// The `CONTAINERD_*` variables, without that prefix.
    pub containerd: Variables,
    /// The files that are in effect.
    pub files: Vec<PathBuf>,
    /// One message for each line that is not understood.
    pub broken_lines: Vec<String>,
    /// One message for each setting that is not carried out.
    pub ignored: Vec<String>,
    /// A `K3S_URL` is among those.
    pub has_ignored_url: bool,
    /// The installer has not made this machine a node yet.
    pub is_uninstalled: bool,
}

impl ServiceEnvironment {
    /// A user other than root may not see the files, and runs only commands that need no token.
    pub fn read(service: &str) -> Result<Self, (PathBuf, disk::Error)> {
        let own_file = super::environment_file(service);
        let exists = |path: &str| disk::exists(Path::new(path));
        let has_marker = match exists(MARKER) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => false,
            found => found.map_err(|error| (PathBuf::from(MARKER), error))?,
        };
        let process = environment::current();
        let reads_all = has_marker || process.contains_key(NEW_NODE_VARIABLE);

        let mut files = Vec::new();
        let mut unreadable = Vec::new();
        let defaults = DIRECTORIES.map(|directory| Path::new(directory).join(service));
        for path in defaults.into_iter().chain([own_file.clone()]) {
            match environment::read(&path) {
                Ok(text) => files.extend(text.map(|text| (path, text))),
                Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
                Err(error) if reads_all || path == own_file => return Err((path, error)),
                Err(error) => unreadable.push(format!("ignoring a file of k3s: {error}")),
            }
        }

        let mut merged = Self::merge(&files, &own_file, &process, reads_all);
        merged.ignored.extend(unreadable);
        merged.files.extend(has_marker.then(|| MARKER.into()));
        merged.is_uninstalled = !exists(MANIFEST).unwrap_or(true);
        Ok(merged)
    }

    /// Later `files` win, and `process` wins over all.
    fn merge(
        files: &[(PathBuf, String)],
        own_file: &Path,
        process: &Variables,
        reads_all: bool,
    ) -> Self {
        let mut merged = Self::default();
        let mut variables = Variables::new();
        for (path, text) in files {
            merged.broken_lines.extend(warnings(path, text));
            let mut found = environment::parse(text);
            if reads_all {
                merged.files.push(path.clone());
            } else {
                let is_unread =
                    |name: &String, _: &mut String| path != own_file || !is_option(name);
                let mut unread = Variables::from_iter(found.extract_if(.., is_unread));
                // The service manager has loaded these.
                unread.retain(|name, value| process.get(name) != Some(&*value));
                merged.has_ignored_url |=
                    environment::non_empty(&unread, k3s_variables::URL).is_some();
                merged.ignore(&unread, &path.display().to_string());
            }
            variables.extend(found);
        }

        let is_given = |name: &str| name.starts_with("K3S_") || name.starts_with(CONTAINERD);
        let mut given = process.clone();
        given.retain(|name, _| is_given(name));
        if !reads_all {
            let unread = given.extract_if(.., |name, _| name.starts_with(CONTAINERD));
            merged.ignore(&unread.collect(), "the environment");
        }
        variables.extend(given);

        for (name, value) in variables {
            // Proxy variables have two spellings.
            let inherited = process.get(&name).or(process.get(&name.to_uppercase()));
            if is_option(&name) {
                merged.options.insert(name, value);
            } else if let Some(name) = name.strip_prefix(CONTAINERD) {
                merged.containerd.insert(name.to_owned(), value);
            } else if name.starts_with("SAMPAN_") && inherited.is_none() {
                merged.ignored.push(format!(
                    "ignoring {name} in k3s's environment files: set it in {}",
                    environment::ENVIRONMENT_FILE
                ));
            } else if inherited.is_none() {
                merged.exported.insert(name, value);
            } else if inherited != Some(&value) {
                merged.ignored.push(format!(
                    "ignoring {name} in k3s's environment files: the service has another value already"
                ));
            }
        }
        merged
    }

    fn ignore(&mut self, variables: &Variables, origin: &str) {
        if variables.is_empty() {
            return;
        }
        let names = Vec::from_iter(variables.keys().map(String::as_str)).join(", ");
        self.ignored.push(format!(
            "ignoring {names} in {origin}: this node reads such variables only once you create the empty file {MARKER}"
        ));
    }

    /// Keeps the cluster's own addresses from going through a proxy that these variables set.
    pub fn exempt_cluster(&mut self, settings: &Settings) {
        let cluster = install::joined_cluster(&settings.data_dir);
        let mut inherited = Variables::new();
        proxy::merge(&mut inherited, &environment::current());
        for variables in [&mut self.exported, &mut self.containerd] {
            let mut proxies = inherited.clone();
            proxy::merge(&mut proxies, variables);
            if proxies != inherited {
                proxy::exempt_cluster(&mut proxies, settings, &cluster);
                variables.extend(proxies.clone());
                inherited = proxies;
            }
        }
    }
}

fn is_option(name: &str) -> bool {
    name.starts_with("K3S_") || k3s_variables::option_of(name).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::environment::variables;

    fn merge(process: &str, reads_all: bool) -> ServiceEnvironment {
        let files = [
            (
                "/default",
                "K3S_URL=u\nK3S_TOKEN=low\nGOGC=1\nK3S_NODE_NAME=\"open\n",
            ),
            ("/own", "K3S_TOKEN=high\nCONTAINERD_HTTPS_PROXY=secret\n"),
        ];
        let files = files.map(|(path, text)| (PathBuf::from(path), text.to_owned()));
        ServiceEnvironment::merge(&files, Path::new("/own"), &variables(process), reads_all)
    }

    #[test]
    fn a_new_node_carries_out_every_file_in_the_order_of_k3s() {
        let merged = merge("K3S_URL=given CONTAINERD_LOG_LEVEL=debug HOME=/", true);
        assert_eq!(merged.options, variables("K3S_URL=given K3S_TOKEN=high"));
        assert_eq!(merged.exported, variables("GOGC=1"));
        assert_eq!(
            merged.containerd,
            variables("HTTPS_PROXY=secret LOG_LEVEL=debug")
        );
        assert_eq!(merged.ignored, [""; 0]);
        assert_eq!(merged.broken_lines.len(), 1);
        assert!(merged.broken_lines[0].starts_with("line 4 of /default "));
    }

    #[test]
    fn an_older_node_keeps_its_settings_and_names_the_others() {
        let merged = merge("GOGC=1 CONTAINERD_LOG_LEVEL=debug", false);
        assert_eq!(merged.options, variables("K3S_TOKEN=high"));
        assert!(merged.exported.is_empty() && merged.containerd.is_empty());
        assert!(merged.has_ignored_url);
        let named = merged
            .ignored
            .iter()
            .filter_map(|line| line.split(':').next());
        let expected = [
            "ignoring K3S_TOKEN, K3S_URL in /default",
            "ignoring CONTAINERD_HTTPS_PROXY in /own",
            "ignoring CONTAINERD_LOG_LEVEL in the environment",
        ];
        assert_eq!(Vec::from_iter(named), expected);
    }
}
