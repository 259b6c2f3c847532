//! Where a bind mount's path led at the last `up`.
//!
//! Root reads and writes that path, and others may be able to plant a link among its parents. So a backup or a restore follows
//! only the links that `up` has seen.

use std::io;
use std::path::{Path, PathBuf};

use sampan_client::nodes::annotation;
use sampan_util::disk;

use crate::Volume;

/// On a bind mount's PersistentVolume: the lines of a [`RealPath`].
pub const COMPOSE_REAL_PATH: &str = "compose.sampan.io/real-path";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RealPath {
    /// Another node has other links.
    pub node: String,
    /// The directory without links; for a single file, the one that holds it.
    pub directory: PathBuf,
    /// The first link inside the project's directory and its target, both without other links. It is lost with that directory.
    pub link: Option<(PathBuf, PathBuf)>,
}

/// Follows links as far as the path exists.
pub fn resolve(path: &Path) -> io::Result<PathBuf> {
    match path.parent().zip(path.file_name()) {
        Some((parent, name)) if !disk::exists(path)? => Ok(resolve(parent)?.join(name)),
        _ => path.canonicalize(),
    }
}

/// A single file has a rule of its own for a link in its place.
pub fn directory_of(volume: &Volume) -> &Path {
    let parent = volume.path.parent().filter(|_| volume.is_file());
    parent.unwrap_or(&volume.path)
}

impl RealPath {
    /// Reads the links of this machine, which is the volume's node. Blocking.
    pub fn observe(volume: &Volume, project_directory: &Path) -> io::Result<Self> {
        let directory = directory_of(volume);
        let mut link = None;
        let is_inside =
            |path: &&Path| path.starts_with(project_directory) && *path != project_directory;
        for path in directory.ancestors().filter(is_inside) {
            if let Some((parent, name)) = path.parent().zip(path.file_name())
                && disk::entry(path)?.is_some_and(|entry| entry.is_symlink())
            {
                link = Some((resolve(parent)?.join(name), path.canonicalize()?));
            }
        }
        Ok(Self {
            node: volume.node.clone(),
            directory: resolve(directory)?,
            link,
        })
    }

    /// `None` unless an `up` on the volume's present node has recorded it.
    pub fn of(volume: &Volume) -> Option<Self> {
        let mut lines = annotation(&volume.object.metadata, COMPOSE_REAL_PATH)?.lines();
        let node = lines.next().filter(|node| *node == volume.node)?.to_owned();
        let mut paths = lines.map(PathBuf::from);
        Some(Self {
            node,
            directory: paths.next()?,
            link: paths.next().zip(paths.next()),
        })
    }

    pub fn annotation(&self) -> String {
        let link = self.link.iter().flat_map(|(link, target)| [link, target]);
        let paths = [&self.directory].into_iter().chain(link);
        paths.fold(self.node.clone(), |text, path| {
            format!("{text}\n{}", path.display())
        })
    }
}
