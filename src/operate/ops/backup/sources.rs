//! The files that go into a backup.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Component, Path, PathBuf};

use anyhow::Context as _;
use sampan_cluster::backup::{CONFIG, DATA};
use sampan_config::Settings;
use sampan_installer::arguments::ARGUMENTS_FILE;
use sampan_installer::environment::ENVIRONMENT_FILE;
use sampan_installer::signature::KEY_FILE;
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
    crate::data_dir::RECOVERY_FILE,
    crate::data_dir::NEW_BRANCH_FILE,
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
    pub(crate) encryption_config: Option<PathBuf>,
}

impl Sources {
    pub fn of(settings: &Settings) -> Self {
        let name = crate::data_dir::stored_node_name(settings);
        let name = name.or_else(|| settings.node_name.clone());
        let name = name.or_else(|| crate::host_facts::node_name().ok());
        let encryption = &settings.apiserver.encryption;
        Self {
            server: name.unwrap_or_else(|| "server".to_owned()),
            data_dir: absolute(&settings.data_dir),
            input_files: settings.input_files().map(|path| absolute(path)).collect(),
            k3s_manifests_dir: settings.k3s_manifests_dir.clone(),
            encryption_config: encryption.configuration_file.as_deref().map(absolute),
        }
    }

    /// The regular files that exist, by their names in the backup.
    pub(super) fn files(&self) -> anyhow::Result<BTreeMap<PathBuf, PathBuf>> {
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
        if crate::uninstall::installed_data_dir().as_ref() == Some(&self.data_dir) {
            let installed = [ARGUMENTS_FILE, ENVIRONMENT_FILE, KEY_FILE];
            roots.extend(installed.map(|path| (path.into(), 0)));
        }
        let mut paths = Vec::new();
        for (root, depth) in roots {
            walk(&root, depth, &mut paths)
                .with_context(|| format!("cannot read {}", root.display()))?;
        }
        let transient = |name| self.data_dir.join("server").join(name);
        paths.retain(|path| !TRANSIENT.iter().any(|name| *path == transient(name)));
        let named = paths.into_iter().map(|path| (self.name_of(&path), path));
        Ok(named.collect())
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

fn walk(path: &Path, depth: usize, found: &mut Vec<PathBuf>) -> io::Result<()> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.is_file() => found.push(path.to_owned()),
        Ok(metadata) if metadata.is_dir() && depth > 0 => {
            for entry in fs::read_dir(path)? {
                let entry = entry?;
                // Editors' and our own temporary files, and `.git`.
                if !entry.file_name().as_encoded_bytes().starts_with(b".") {
                    walk(&entry.path(), depth - 1, found)?;
                }
            }
        }
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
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

        let files = Sources::of(&settings).files().unwrap();
        assert!(files.values().any(|path| *path == manifest), "{files:?}");
        fs::remove_dir_all(directory).unwrap();
    }
}
