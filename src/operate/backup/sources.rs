//! The files that go into a backup.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::{Component, Path, PathBuf};

use sampan_cluster::backup::{CONFIG, DATA};
use sampan_config::Settings;
use sampan_installer::arguments::ARGUMENTS_FILE;
use sampan_installer::environment::ENVIRONMENT_FILE;
use sampan_installer::manifest::DataLocation;
use sampan_installer::signature::KEY_FILE;
use sampan_util::disk;
use serde::{Deserialize, Serialize};

/// Below the data directory, with everything in them. The certificate records the node's name.
const TREES: &[&str] = &[
    "server/tls",
    "server/cred",
    "server/manifests",
    "server/static",
    "agent/pod-manifests",
    "agent/tls/serving-kubelet.crt",
    "agent/tls/serving-kubelet.key",
];
/// All other files directly in the server directory are included.
const TRANSIENT: &[&str] = &[
    "member.json",
    "waiting",
    "manifest-errors",
    // The lock of a CA rotation.
    "tls/sampan.lock",
    sampan_data_dir::RECOVERY_FILE,
    sampan_data_dir::NEW_BRANCH_FILE,
    sampan_data_dir::RESTORED_REBOOTS,
];
/// Symbolic links are followed, and may form a cycle.
const MAX_DEPTH: usize = 16;

/// What a backup needs to know of a server's settings.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Sources {
    pub server: String,
    pub data_dir: PathBuf,
    input_files: Vec<PathBuf>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    k3s_manifests_dir: Option<PathBuf>,
    pub encryption_config: Option<PathBuf>,
}

impl Sources {
    pub fn of(settings: &Settings) -> Self {
        let name = sampan_data_dir::stored_node_name(settings);
        let name = name.or_else(|| settings.node_name.clone());
        let name = name.or_else(|| sampan_network::host_facts::node_name().ok());
        let encryption = &settings.apiserver.encryption;
        Self {
            server: name.unwrap_or_else(|| "server".to_owned()),
            data_dir: absolute(&settings.data_dir),
            input_files: settings.input_files().map(|path| absolute(path)).collect(),
            k3s_manifests_dir: settings.k3s_manifests_dir.clone(),
            encryption_config: encryption.configuration_file.as_deref().map(absolute),
        }
    }

    /// The regular files that exist, by their names in the backup. Those that `is_known` selects are not touched.
    pub(super) fn files_except(
        &self,
        is_known: &dyn Fn(&Path) -> bool,
    ) -> anyhow::Result<BTreeMap<PathBuf, PathBuf>> {
        let mut roots: Vec<(PathBuf, usize)> = Vec::new();
        roots.extend(
            TREES
                .iter()
                .map(|tree| (self.data_dir.join(tree), MAX_DEPTH)),
        );
        roots.push((self.data_dir.join("server"), 1));
        roots.extend(self.input_files.iter().map(|path| (path.clone(), 0)));
        if let Some(directory) = &self.k3s_manifests_dir {
            roots.push((directory.clone(), MAX_DEPTH));
        }
        if self.is_installed() {
            let installed = [ARGUMENTS_FILE, ENVIRONMENT_FILE, KEY_FILE];
            roots.extend(installed.map(|path| (path.into(), 0)));
        }

        let transient = Vec::from_iter(
            TRANSIENT
                .iter()
                .map(|name| self.data_dir.join("server").join(name)),
        );
        let is_wanted = |path: &Path| {
            !transient.iter().any(|other| other == path) && !is_known(&self.name_of(path))
        };
        let mut paths = Vec::new();
        for (root, depth) in roots {
            walk(&root, depth, &is_wanted, &mut paths)?;
        }
        let named = paths.into_iter().map(|path| (self.name_of(&path), path));
        Ok(named.collect())
    }

    /// Whether the service's files belong to this server. If the installer's record is damaged, too many are better than none.
    pub(super) fn is_installed(&self) -> bool {
        match DataLocation::read() {
            Ok(location) => location.is_some_and(|location| location.directory == self.data_dir),
            Err(_) => rustix::process::geteuid().is_root(),
        }
    }

    pub(super) fn name_of(&self, path: &Path) -> PathBuf {
        match path.strip_prefix(&self.data_dir) {
            Ok(below) => Path::new(DATA).join(below),
            Err(_) => Path::new(CONFIG).join(path.strip_prefix("/").unwrap_or(path)),
        }
    }
}

/// Without `..`, but otherwise as the user named it: a symbolic link is restored as a file of that name.
pub(super) fn absolute(path: &Path) -> PathBuf {
    let resolved = match path.components().any(|part| part == Component::ParentDir) {
        true => fs::canonicalize(path),
        false => std::path::absolute(path),
    };
    resolved.unwrap_or_else(|_| path.to_owned())
}

fn walk(
    path: &Path,
    depth: usize,
    is_wanted: &dyn Fn(&Path) -> bool,
    found: &mut Vec<PathBuf>,
) -> Result<(), disk::Error> {
    if !is_wanted(path) {
        return Ok(());
    }
    let metadata = match fs::metadata(path) {
        // Also a link that leads nowhere, such as one to a manifest that was deleted.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        metadata => metadata.map_err(|cause| disk::Error::unreadable(path, cause))?,
    };
    if metadata.is_file() {
        found.push(path.to_owned());
    } else if metadata.is_dir() && depth > 0 {
        for child in disk::list(path)?.unwrap_or_default() {
            // Editors' and our own temporary files, and `.git`.
            let name = child.file_name().unwrap_or_default();
            if !name.as_encoded_bytes().starts_with(b".") {
                walk(&child, depth - 1, is_wanted, found)?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_manifests_in_the_directory_of_k3s_are_included() {
        let name = format!("sampan-k3s-manifests-{}", std::process::id());
        let directory = std::env::temp_dir().join(name);
        let manifest = directory.join("apps/web.yaml");
        fs::create_dir_all(directory.join("apps")).unwrap();
        fs::write(&manifest, "").unwrap();
        let settings = Settings {
            data_dir: "/nonexistent".into(),
            k3s_manifests_dir: Some(directory.clone()),
            ..Settings::default()
        };

        let files = Sources::of(&settings).files_except(&|_| false).unwrap();
        assert!(files.values().any(|path| *path == manifest), "{files:?}");
        fs::remove_dir_all(directory).unwrap();
    }
}
