//! Rebuilds a snapshot beside a volume whose disk has no space for a second copy. Blocking.
//!
//! A file that is still as the snapshot has it gets a hard link, and only the others are downloaded. restic compares the contents,
//! by a snapshot of the present data. No Pod may use the volume from then on.

use std::collections::{BTreeSet, HashSet};
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Component, Path, PathBuf};
use std::time::SystemTime;

use anyhow::Context as _;
use jiff::Timestamp;
use rustix::fs::{AtFlags, CWD};
use sampan_volumes_backup_core::DATA;
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_repository::restic::{Call, Restic};
use serde::Deserialize;

use crate::fetch::include_argument;
use crate::stage::entry::Entry;
use crate::stage::file::Copier;

/// Keeps a command line short.
const MAX_PATTERNS: usize = 400;

/// A line of `restic ls --json` or `restic diff --json`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Node {
    /// From the snapshot's root.
    path: PathBuf,
    #[serde(rename = "type")]
    kind: String,
    uid: u32,
    gid: u32,
    size: u64,
    /// As Go encodes it.
    mode: u32,
    mtime: Timestamp,
}

impl Node {
    fn permissions(&self) -> u32 {
        let special = [(23, 0o4000), (22, 0o2000), (20, 0o1000)].into_iter();
        let set = special.filter(|(bit, _)| self.mode & (1 << bit) != 0);
        set.fold(self.mode & 0o777, |mode, (_, flag)| mode | flag)
    }

    fn has_attributes_of(&self, file: &Metadata) -> bool {
        file.is_file()
            && (self.uid, self.gid, self.size) == (file.uid(), file.gid(), file.len())
            && self.permissions() == file.mode() & 0o7777
            && file
                .modified()
                .is_ok_and(|time| time == SystemTime::from(self.mtime))
    }
}

/// Where each part of a snapshot comes from.
#[derive(Debug, Default)]
struct Sources<'a> {
    linked: Vec<&'a Node>,
    /// The directories that have a linked file below them, each before its children.
    directories: Vec<&'a Node>,
    /// Each with all that is below it.
    downloaded: Vec<&'a Node>,
}

impl<'a> Sources<'a> {
    fn plan(nodes: &'a [Node], is_unchanged: impl Fn(&Node) -> bool) -> Self {
        let linked = Vec::from_iter(
            nodes
                .iter()
                .filter(|node| node.kind == "file" && is_unchanged(node)),
        );
        let mut local = HashSet::from([Path::new("")]);
        local.extend(linked.iter().flat_map(|node| node.path.ancestors()));

        let mut sources = Self {
            linked,
            ..Self::default()
        };
        for node in nodes {
            if !local.contains(&*node.path) {
                let is_topmost = node
                    .path
                    .parent()
                    .is_some_and(|parent| local.contains(parent));
                sources.downloaded.extend(is_topmost.then_some(node));
            } else if node.kind == "dir" {
                sources.directories.push(node);
            }
        }
        sources
    }
}

/// Fills the empty directory `target`. `present` is the ID of a snapshot of `volume` as it is now.
pub(super) fn fetch(
    restic: &Restic,
    snapshot: &Snapshot,
    present: &str,
    volume: &Path,
    target: &Path,
) -> anyhow::Result<()> {
    restic.control.begin("comparing the files", 0);
    let changed = list(
        restic,
        &["diff", "--json", "--no-lock", &snapshot.id, present],
    )?;
    let changed = BTreeSet::from_iter(changed.into_iter().map(|node| node.path));
    let nodes = list(restic, &["ls", "--json", "--no-lock", &snapshot.id])?;
    anyhow::ensure!(!nodes.is_empty(), "the snapshot holds no volume");

    let device = target.metadata()?.dev();
    let sources = Sources::plan(&nodes, |node| {
        // A name that is not UTF-8 has lost bytes in the JSON.
        !node
            .path
            .to_string_lossy()
            .contains(char::REPLACEMENT_CHARACTER)
            && !node.path.ancestors().any(|path| changed.contains(path))
            && open(volume, &node.path).is_ok_and(|file| {
                file.metadata.dev() == device && node.has_attributes_of(&file.metadata)
            })
    });
    let size = |node: &Node| node.size;
    let needed =
        nodes.iter().map(size).sum::<u64>() - sources.linked.iter().copied().map(size).sum::<u64>();
    restic.reserve.check(target, needed)?;

    // First, so that restic never writes through a link into the present data.
    restic
        .control
        .begin_transfer("downloading", &snapshot.host, needed);
    download(restic, snapshot, &sources.downloaded, target)?;
    link(&sources, volume, target)?;
    Ok(rustix::fs::syncfs(File::open(target)?)?)
}

/// The paths of the nodes are relative to the volume.
fn list(restic: &Restic, arguments: &[&str]) -> anyhow::Result<Vec<Node>> {
    let output = restic.call(&Call {
        arguments,
        is_long: true,
        ..Call::default()
    })?;
    let root = Path::new("/").join(DATA);
    let mut nodes = Vec::new();
    for line in output.lines().filter(|line| line.starts_with('{')) {
        let mut node: Node =
            serde_json::from_str(line).context("cannot understand restic's list of files")?;
        // The other lines describe the snapshot itself.
        if let Ok(relative) = node.path.strip_prefix(&root) {
            let is_plain = relative
                .components()
                .all(|part| matches!(part, Component::Normal(_)));
            anyhow::ensure!(is_plain, "the snapshot has a path that leaves the volume");
            node.path = relative.to_owned();
            nodes.push(node);
        }
    }
    Ok(nodes)
}

fn download(
    restic: &Restic,
    snapshot: &Snapshot,
    nodes: &[&Node],
    target: &Path,
) -> anyhow::Result<()> {
    let is_sparse = snapshot.has_holes && restic.restores_sparse_files()?;
    for batch in nodes.chunks(MAX_PATTERNS) {
        let pattern = |node: &&Node| {
            include_argument(&node.path.to_string_lossy()).replace(char::REPLACEMENT_CHARACTER, "?")
        };
        let patterns = Vec::from_iter(batch.iter().map(pattern));
        let mut arguments = vec![
            "restore",
            "--no-lock",
            "--quiet",
            "--target=.",
            &snapshot.id,
        ];
        arguments.extend(is_sparse.then_some("--sparse"));
        arguments.extend(patterns.iter().map(String::as_str));
        restic.call(&Call {
            arguments: &arguments,
            directory: target.parent(),
            writes_to: Some(target),
            is_long: true,
            ..Call::default()
        })?;
    }

    let mut named = nodes.iter().filter(|node| {
        node.kind != "socket"
            && !node
                .path
                .to_string_lossy()
                .contains(char::REPLACEMENT_CHARACTER)
    });
    named
        .try_for_each(|node| open(target, &node.path).map(drop))
        .context("restic has left out a file")
}

fn link(sources: &Sources<'_>, volume: &Path, target: &Path) -> io::Result<()> {
    for node in &sources.directories {
        fs::create_dir_all(target.join(&node.path))?;
    }
    for node in &sources.linked {
        let (file, name) = (open(volume, &node.path)?, target.join(&node.path));
        match rustix::fs::linkat(CWD, file.path(), CWD, name, AtFlags::SYMLINK_FOLLOW) {
            // The pattern for another name has matched it.
            Ok(()) | Err(rustix::io::Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }
    }

    let mut copier = Copier::default();
    for node in sources.directories.iter().rev() {
        let (present, directory) = (open(volume, &node.path)?, target.join(&node.path));
        // For the extended attributes, which restic does not list.
        copier.copy_attributes(&present.path(), &present.metadata, &directory)?;
        std::os::unix::fs::lchown(&directory, Some(node.uid), Some(node.gid))?;
        fs::set_permissions(&directory, Permissions::from_mode(node.permissions()))?;
        File::open(&directory)?.set_modified(node.mtime.into())?;
    }
    Ok(())
}

/// Follows no link below `root`.
fn open(root: &Path, relative: &Path) -> io::Result<Entry> {
    let mut entry = Entry::open(root)?;
    for name in relative {
        if !entry.metadata.is_dir() {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        entry = entry.child(name)?.ok_or(io::ErrorKind::NotFound)?;
    }
    Ok(entry)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_that_is_not_linked_is_downloaded_once() {
        let all = [
            "",
            "2019",
            "2019/same",
            "2019/edited",
            "2019/link",
            "db",
            "db/rows",
            "empty",
        ];
        let nodes = all.map(|path| Node {
            path: path.into(),
            kind: match path {
                "" | "2019" | "db" | "empty" => "dir",
                "2019/link" => "symlink",
                _ => "file",
            }
            .into(),
            ..Node::default()
        });
        let sources = Sources::plan(&nodes, |node| node.path.ends_with("same"));
        let paths = |nodes: &[&Node]| {
            Vec::from_iter(nodes.iter().map(|node| node.path.display().to_string()))
        };
        assert_eq!(paths(&sources.linked), ["2019/same"]);
        assert_eq!(paths(&sources.directories), ["", "2019"]);
        assert_eq!(
            paths(&sources.downloaded),
            ["2019/edited", "2019/link", "db", "empty"]
        );
    }

    #[test]
    fn the_mode_of_go_is_decoded() {
        let directory = Node {
            mode: 2_151_678_440,
            ..Node::default()
        };
        assert_eq!(directory.permissions(), 0o2750);
    }
}
