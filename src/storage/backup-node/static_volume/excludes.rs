//! What the snapshots of a static volume leave out: the owner's patterns, and always Sampan's keys and datastore, because every
//! node can read these snapshots.

use std::collections::BTreeSet;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use sampan_client::nodes::annotation;
use sampan_config::{Settings, VOLUME_ROOTS_FILE, VOLUME_WORK_DIRECTORY as WORK_DIRECTORY};
use sampan_message::Untrusted;
use sampan_replication::host::REPLICAS;
use sampan_types::keys::{self, BACKUP_EXCLUDE};
use sampan_util::disk;
use sampan_volumes::REPLACED;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::overlap::{self, Overlap};

use crate::stage::entry::{Entry, check_depth};

/// After a migration, k3s's directories hold the same keys.
const PRIVATE: [&str; 5] = [
    "/etc/sampan",
    "/etc/rancher",
    "/var/lib/rancher/k3s/server",
    "/var/lib/rancher/k3s/agent",
    "/root/.kube",
];
/// Each of these may be a link to another disk.
const PRIVATE_DATA: [&str; 6] = [
    "",
    "agent",
    "server",
    "server/db",
    "server/tls",
    "server/cred",
];
/// What Sampan keeps in a directory for `local-path` volumes.
const PROVISIONED: [&str; 4] = [
    "pvc-*",
    sampan_config::VOLUME_TRASH_DIRECTORY,
    REPLACED,
    REPLICAS,
];

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "annotation {BACKUP_EXCLUDE}: expected names or paths inside the volume, with * as the only wildcard, but found \"{}\"",
    Untrusted::new(.0)
)]
pub(crate) struct InvalidPattern(String);

/// Adds a path inside the volume to the patterns of this copy of its object, unless no pattern can name it.
pub(crate) fn add(volume: &mut Volume, path: &Path) {
    let relative = path.strip_prefix(&volume.path).ok().and_then(Path::to_str);
    if let Some(relative) = relative.filter(|text| !text.contains([',', '\n', '\r', '*', '?', '[']))
    {
        let annotations = volume.object.metadata.annotations.get_or_insert_default();
        let patterns = annotations.entry(BACKUP_EXCLUDE.to_owned()).or_default();
        patterns.push_str(",/");
        patterns.push_str(relative);
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Excludes {
    /// Patterns for a name at any depth.
    names: Vec<String>,
    /// Patterns from the volume's root.
    paths: Vec<String>,
}

impl Excludes {
    /// Searches the volume for private files by their inodes, since a bind mount gives them other paths.
    pub(crate) fn of(
        volume: &Volume,
        settings: &Settings,
        repository: Option<&Path>,
    ) -> anyhow::Result<Self> {
        let mut excludes = Self::of_owner(volume)?;
        let mut private = Vec::from(PRIVATE_DATA.map(|name| settings.data_dir.join(name)));
        private.extend(PRIVATE.map(PathBuf::from));
        private.extend([settings.backup_dir(), settings.write_kubeconfig.clone()]);
        private.extend(
            settings
                .input_files()
                .cloned()
                .chain(repository.map(Path::to_owned)),
        );
        let repositories = annotation(&volume.object.metadata, keys::BACKUP_REPOSITORIES);
        private.extend(repositories.unwrap_or_default().lines().map(PathBuf::from));
        let inode_of = |path: &Path| path.metadata().ok().as_ref().map(inode);
        let private = BTreeSet::from_iter(private.iter().filter_map(|path| inode_of(path)));

        let root = volume
            .path
            .canonicalize()
            .with_context(|| format!("cannot read {}", volume.path.display()))?;
        let storage = inode_of(&settings.storage_dir());
        let mut above = root
            .ancestors()
            .filter_map(inode_of)
            .take_while(|one| Some(*one) != storage);
        anyhow::ensure!(
            !above.any(|one| private.contains(&one)),
            "{} is among Sampan's own files, which nodes must not read",
            root.display()
        );
        if volume.is_file() {
            anyhow::ensure!(
                disk::is_file(&root)?,
                "{} is no longer a file",
                root.display()
            );
            return Ok(excludes);
        }
        anyhow::ensure!(
            disk::is_dir(&root)? && root.parent().is_some(),
            "{} is not a directory of data",
            root.display()
        );
        excludes.add_private(&Entry::open(&root)?, Path::new(""), &private)?;
        Ok(excludes)
    }

    /// Adds the `local-path` volumes inside `directory`, with their trash and replaced data. A snapshot may hold them, but only a
    /// restore of their own claims replaces them.
    pub(crate) fn spare_provisioned(
        &mut self,
        directory: &Path,
        settings: &Settings,
    ) -> io::Result<()> {
        let recorded = disk::read_text(&settings.agent_dir().join(VOLUME_ROOTS_FILE))?;
        let mut roots = Vec::from_iter(recorded.unwrap_or_default().lines().map(PathBuf::from));
        roots.push(settings.storage_dir());
        roots.extend(settings.local_storage_path.clone());

        for overlap in overlap::find(directory, &roots)?.into_values() {
            if let Overlap::Inside(root) = overlap {
                let patterns =
                    PROVISIONED.map(|name| root.join(name).to_string_lossy().into_owned());
                self.paths.extend(patterns);
            }
        }
        Ok(())
    }

    pub(crate) fn of_owner(volume: &Volume) -> Result<Self, InvalidPattern> {
        Self::parse(annotation(&volume.object.metadata, BACKUP_EXCLUDE).unwrap_or_default())
    }

    fn parse(text: &str) -> Result<Self, InvalidPattern> {
        let mut excludes = Self {
            names: vec![WORK_DIRECTORY.to_owned()],
            paths: Vec::new(),
        };
        for pattern in text
            .split([',', '\n', '\r'])
            .map(str::trim)
            .filter(|one| !one.is_empty())
        {
            let is_plain = !pattern.contains("**")
                && !pattern.contains(['?', '['])
                && !pattern.starts_with('!');
            let path = crate::relative_path(pattern)
                .ok()
                .filter(|path| is_plain && path != "*")
                .ok_or_else(|| InvalidPattern(pattern.to_owned()))?;
            match pattern.trim_end_matches('/').contains('/') {
                true => excludes.paths.push(path),
                false => excludes.names.push(path),
            }
        }
        Ok(excludes)
    }

    fn add_private(
        &mut self,
        directory: &Entry,
        relative: &Path,
        private: &BTreeSet<(u64, u64)>,
    ) -> io::Result<()> {
        check_depth(relative.components().count())?;
        for (name, metadata) in directory.children()? {
            let path = relative.join(&name);
            if private.contains(&inode(&metadata)) {
                self.paths.push(
                    path.to_str()
                        .ok_or(io::ErrorKind::InvalidFilename)?
                        .to_owned(),
                );
            } else if metadata.is_dir()
                && !self.covers(&path)
                && let Some(child) = directory.child(&name)?
            {
                self.add_private(&child, &path, private)?;
            }
        }
        Ok(())
    }

    /// Whether this path of the volume, or a directory above it, is left out.
    pub(crate) fn covers(&self, relative: &Path) -> bool {
        let names = || relative.iter().map(|name| name.to_string_lossy());
        let is_below = |path: &String| {
            let mut names = names();
            path.split('/')
                .all(|pattern| names.next().is_some_and(|name| is_match(pattern, &name)))
        };
        self.paths.iter().any(is_below)
            || self
                .names
                .iter()
                .any(|pattern| names().any(|name| is_match(pattern, &name)))
    }

    /// The same for restic, which finds the volume at the canonical path `root`.
    pub(crate) fn arguments(&self, root: &Path) -> Vec<String> {
        let patterns = self
            .names
            .iter()
            .map(|name| format!("**/{name}"))
            .chain(self.paths.iter().cloned());
        let argument = |pattern| {
            format!("--exclude={}/{pattern}", root.display())
                .replace('\\', r"\\")
                .replace('[', r"\[")
                .replace('?', r"\?")
        };
        patterns.map(argument).collect()
    }
}

fn inode(file: &Metadata) -> (u64, u64) {
    (file.dev(), file.ino())
}

fn is_match(pattern: &str, name: &str) -> bool {
    let Some((start, rest)) = pattern.split_once('*') else {
        return pattern == name;
    };
    let (middle, end) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = name
        .strip_prefix(start)
        .and_then(|name| name.strip_suffix(end));
    inner
        .and_then(|inner| {
            middle
                .split('*')
                .try_fold(inner, |left, piece| Some(left.split_once(piece)?.1))
        })
        .is_some()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_name_matches_anywhere_and_a_path_from_the_root() {
        let excludes = Excludes::parse("*.tmp, cache/\r\n/top\rusers/*/t*m*s,").unwrap();
        for path in [
            "a/b.tmp",
            "a/cache/b",
            "top/a",
            "users/me/thumbs/1",
            WORK_DIRECTORY,
        ] {
            assert!(excludes.covers(Path::new(path)), "{path}");
        }
        for path in ["", "a.tmpl", "a/top", "topic", "users/me", "users/me/trips"] {
            assert!(!excludes.covers(Path::new(path)), "{path}");
        }
        for text in ["../a", "/", "*", "**/a", "!a", "[\"a\"]"] {
            assert!(Excludes::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_refused_pattern_offers_no_command() {
        let error = Excludes::parse("!`sampan uninstall`").err().unwrap();
        assert!(error.to_string().ends_with("\"!'sampan uninstall'\""));
    }
}
