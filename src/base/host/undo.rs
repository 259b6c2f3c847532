//! Undoes recorded changes.

use std::fs;
use std::io;
use std::path::Path;

use sampan_util::{disk, mountinfo};

use crate::change::current_namespace;
use crate::{Change, Entry, Error, Journal, sysctl};

/// Undoes the changes that need netlink. An object that no longer exists counts as undone.
pub trait NetworkUndo {
    /// `change` is a link, address, route or table of the calling thread's network namespace.
    fn undo(&self, change: &Change) -> Result<(), String>;

    /// Describes other software, if any, that relies on this machine forwarding packets.
    fn forwards_for(&self) -> Option<String> {
        None
    }
}

/// The result of undoing one entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UndoOutcome {
    /// Undone, or there was nothing left to undo.
    Undone,
    /// A dry run: the change would be undone.
    WouldUndo,
    /// Skipped, with the reason.
    Skipped(String),
    Failed(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UndoResult {
    pub change: Change,
    pub outcome: UndoOutcome,
}

impl Journal {
    /// Undoes all changes, newest first. A failure does not stop the rest; entries that failed, or were skipped because
    /// other software may need them, stay in the journal.
    pub fn undo_all(
        &self,
        network: &dyn NetworkUndo,
        dry_run: bool,
    ) -> Result<Vec<UndoResult>, Error> {
        let mut report = Vec::new();
        for entry in self.entries().into_iter().rev() {
            let outcome = if dry_run {
                preview(&entry.change, network)
            } else {
                undo(&entry.change, network)
            };
            if outcome == UndoOutcome::Undone {
                self.forget_entry(entry.id)?;
            }
            let Entry { change, .. } = entry;
            report.push(UndoResult { change, outcome });
        }
        Ok(report)
    }

    /// Undoes one change and removes its entry.
    pub fn undo_one(
        &self,
        change: &Change,
        network: &dyn NetworkUndo,
    ) -> Result<UndoOutcome, Error> {
        let outcome = undo(change, network);
        if outcome == UndoOutcome::Undone {
            self.forget(change)?;
        }
        Ok(outcome)
    }

    /// Undoes a change that has no journal entry.
    pub fn undo_unrecorded(
        change: &Change,
        network: &dyn NetworkUndo,
    ) -> Result<UndoOutcome, Error> {
        Ok(undo(change, network))
    }
}

/// The outcome for a change in another network namespace: skipped if that still exists, otherwise already undone.
fn elsewhere(change: &Change) -> Option<UndoOutcome> {
    let made_in = change.namespace()?;
    if made_in == current_namespace() {
        return None;
    }
    Some(if namespace_exists(made_in) {
        UndoOutcome::Skipped("created in another network namespace: run this command there".into())
    } else {
        UndoOutcome::Undone
    })
}

/// Whether a process or a bind mount keeps the network namespace alive. True if that cannot be told.
fn namespace_exists(number: u64) -> bool {
    use std::os::unix::fs::MetadataExt;
    let name = format!("net:[{number}]");
    let (Ok(mounts), Ok(Some(processes))) = (mountinfo::read(), disk::list(Path::new("/proc")))
    else {
        return true;
    };
    if mounts.iter().any(|mount| mount.root == Path::new(&name)) {
        return true;
    }
    processes
        .iter()
        .filter_map(|process| fs::metadata(process.join("ns/net")).ok())
        .any(|namespace| namespace.ino() == number)
}

/// The outcome that undoing a change would have.
pub fn preview(change: &Change, network: &dyn NetworkUndo) -> UndoOutcome {
    match elsewhere(change).or_else(|| needed(change, network)) {
        Some(UndoOutcome::Undone) | None => UndoOutcome::WouldUndo,
        Some(other) => other,
    }
}

/// Software that finds these enabled does not set them, and leaves no record that it needs them.
const FORWARDING: &[&str] = &["net.ipv4.ip_forward", "net.ipv6.conf.all.forwarding"];

/// Leaves forwarding enabled if other software now relies on it; the message gives the command to disable it.
fn needed(change: &Change, network: &dyn NetworkUndo) -> Option<UndoOutcome> {
    let Change::Sysctl { key, old, new, .. } = change else {
        return None;
    };
    let is_on = |key: &str| sysctl::read(key).is_ok_and(|now| now == "1");
    if key.ends_with(".accept_ra") && is_on("net.ipv6.conf.all.forwarding") {
        let why =
            "this machine still forwards packets and would ignore router advertisements without it";
        return Some(UndoOutcome::Skipped(why.to_owned()));
    }
    let is_in_place = || sysctl::read(key).is_ok_and(|now| now == *new);
    if !FORWARDING.contains(&key.as_str()) || !is_in_place() {
        return None;
    }
    let who = network.forwards_for()?;
    Some(UndoOutcome::Skipped(format!(
        "{who} may rely on it; if nothing does, run: sysctl -w {key}={old}"
    )))
}

fn undo(change: &Change, network: &dyn NetworkUndo) -> UndoOutcome {
    if let Some(outcome) = elsewhere(change).or_else(|| needed(change, network)) {
        return outcome;
    }
    let result = match change {
        Change::Sysctl { key, old, new, .. } => return undo_sysctl(key, old, new),
        Change::Link { .. }
        | Change::Address { .. }
        | Change::Route { .. }
        | Change::NftRules { .. }
        | Change::NftTable { .. } => network.undo(change),
        Change::Mount { target } => unmount(target),
        Change::Cgroup { path } => remove_cgroup(path).map_err(|e| e.to_string()),
        Change::Controllers { path, passed_on } => return undo_controllers(path, passed_on),
        Change::File { path } => missing_is_fine(fs::remove_file(path)),
        Change::Line { path, line } => crate::line::remove(path, line).map_err(|e| e.to_string()),
        Change::Directory { path, recursive } => match remove_directory(path, *recursive) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {
                return UndoOutcome::Skipped("it contains files of other software".into());
            }
            result => missing_is_fine(result),
        },
    };
    result.map_or_else(UndoOutcome::Failed, |()| UndoOutcome::Undone)
}

/// A value that is neither ours nor the old one was set deliberately, and is left alone.
fn undo_sysctl(key: &str, old: &str, new: &str) -> UndoOutcome {
    match sysctl::read(key) {
        Ok(now) if now == new => match sysctl::write(key, old) {
            Ok(()) => UndoOutcome::Undone,
            Err(error) => UndoOutcome::Failed(error.to_string()),
        },
        Ok(now) if now == old => UndoOutcome::Undone,
        Ok(now) => UndoOutcome::Skipped(format!("it has since been changed to {now}")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => UndoOutcome::Undone,
        Err(error) => UndoOutcome::Failed(error.to_string()),
    }
}

/// A controller that other cgroups now use cannot, and should not, be disabled.
fn undo_controllers(path: &Path, passed_on: &str) -> UndoOutcome {
    let file = path.join("cgroup.subtree_control");
    let now = match disk::read_text(&file) {
        Ok(Some(now)) => now,
        Ok(None) => return UndoOutcome::Undone,
        Err(error) => return UndoOutcome::Failed(error.to_string()),
    };
    let added = |name: &&str| !passed_on.split_whitespace().any(|before| before == *name);
    let kept: Vec<&str> = now
        .split_whitespace()
        .filter(added)
        .filter(|name| fs::write(&file, format!("-{name}")).is_err())
        .collect();
    if kept.is_empty() {
        UndoOutcome::Undone
    } else {
        UndoOutcome::Skipped(format!("other cgroups use {}", kept.join(", ")))
    }
}

fn remove_directory(path: &Path, recursive: bool) -> io::Result<()> {
    if !recursive {
        return fs::remove_dir(path);
    }
    // Never delete the contents of a file system that is mounted below.
    if let Some(mount) = mount_below(path)? {
        let text = format!("something is mounted at {mount}");
        return Err(io::Error::other(text));
    }
    fs::remove_dir_all(path)
}

fn mount_below(path: &Path) -> io::Result<Option<String>> {
    let mounts = mountinfo::read()?;
    let below = mounts
        .iter()
        .find(|mount| mount.mount_point.starts_with(path));
    Ok(below.map(|mount| mount.mount_point.display().to_string()))
}

/// Unmounts all mounts stacked at `target`. A busy mount is detached lazily: it leaves the tree immediately, and is
/// released when its last user is gone.
pub fn unmount(target: &Path) -> Result<(), String> {
    use rustix::io::Errno;
    use rustix::mount::{UnmountFlags, unmount};
    let mut flags = UnmountFlags::NOFOLLOW;
    loop {
        match unmount(target, flags) {
            Ok(()) => {}
            Err(Errno::INVAL | Errno::NOENT) => return Ok(()),
            Err(Errno::BUSY) if !flags.contains(UnmountFlags::DETACH) => {
                flags |= UnmountFlags::DETACH;
            }
            Err(error) => return Err(error.to_string()),
        }
    }
}

/// A cgroup's files cannot be deleted; only its directories are removed, bottom-up.
#[expect(clippy::disallowed_methods, reason = "every error is returned")]
fn remove_cgroup(path: &Path) -> io::Result<()> {
    let listing = match fs::read_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        other => other?,
    };
    for child in listing {
        let child = child?;
        if child.file_type()?.is_dir() {
            remove_cgroup(&child.path())?;
        }
    }
    match fs::remove_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

fn missing_is_fine(result: io::Result<()>) -> Result<(), String> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other.map_err(|error| error.to_string()),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::path::PathBuf;
    use std::sync::Mutex;

    /// A directory of the test's own.
    pub(crate) fn scratch(name: &str) -> PathBuf {
        let path = std::env::temp_dir().join(format!("sampan-host-{name}-{}", std::process::id()));
        drop(fs::remove_dir_all(&path));
        fs::create_dir_all(&path).unwrap();
        path
    }

    #[derive(Default)]
    pub(crate) struct Recorded(Mutex<Vec<Change>>);

    impl NetworkUndo for Recorded {
        fn undo(&self, change: &Change) -> Result<(), String> {
            if matches!(change, Change::Link { name, .. } if name == "stuck") {
                return Err("busy".into());
            }
            self.0.lock().unwrap().push(change.clone());
            Ok(())
        }
    }

    #[test]
    fn changes_are_taken_back_newest_first_and_failures_stay() {
        let dir = scratch("undo");
        let namespace = current_namespace();
        let journal = Journal::open(dir.join("host-journal")).unwrap();
        let link = |name: &str, namespace| Change::Link {
            name: name.into(),
            namespace,
        };
        let file = dir.join("made");
        fs::write(&file, "x").unwrap();
        let made = dir.join("dir");
        fs::create_dir(&made).unwrap();
        let changes = [
            link("first", namespace),
            link("stuck", namespace),
            link("gone", u64::MAX),
            Change::File { path: file.clone() },
            Change::Directory {
                path: made.clone(),
                recursive: false,
            },
            Change::File {
                path: dir.join("never-made"),
            },
        ];
        for change in &changes {
            journal.record(change.clone()).unwrap();
        }
        let network = Recorded::default();
        let dry = journal.undo_all(&network, true).unwrap();
        assert_eq!(dry.len(), changes.len());
        assert!(file.exists() && network.0.lock().unwrap().is_empty());

        let report = journal.undo_all(&network, false).unwrap();
        let order: Vec<_> = report.iter().map(|u| u.change.clone()).collect();
        assert!(order.iter().eq(changes.iter().rev()));
        assert!(!file.exists() && !made.exists());
        assert_eq!(*network.0.lock().unwrap(), [changes[0].clone()]);
        let left: Vec<_> = journal.entries().into_iter().map(|e| e.change).collect();
        assert_eq!(
            left,
            changes[1..2],
            "a namespace that is gone took all with it"
        );
    }

    #[test]
    fn only_controllers_that_were_not_passed_on_before_are_turned_off() {
        let dir = scratch("controllers");
        let file = dir.join("cgroup.subtree_control");
        let undone = |passed_on: &str| {
            fs::write(&file, "cpu io pids\n").unwrap();
            let outcome = undo_controllers(&dir, passed_on);
            (outcome, fs::read_to_string(&file).unwrap())
        };
        assert_eq!(
            undone("pids cpu io\n"),
            (UndoOutcome::Undone, "cpu io pids\n".into())
        );
        assert_eq!(undone("pids cpu"), (UndoOutcome::Undone, "-io".into()));
        assert_eq!(undo_controllers(&dir.join("gone"), ""), UndoOutcome::Undone);
        fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn a_directory_that_others_filled_is_left_alone() {
        let dir = scratch("filled");
        let journal = Journal::open(dir.join("host-journal")).unwrap();
        let path = dir.join("shared");
        fs::create_dir(&path).unwrap();
        fs::write(path.join("theirs"), "x").unwrap();
        journal
            .record(Change::Directory {
                path: path.clone(),
                recursive: false,
            })
            .unwrap();
        let report = journal.undo_all(&Recorded::default(), false).unwrap();
        assert!(matches!(report[0].outcome, UndoOutcome::Skipped(_)));
        assert!(path.join("theirs").exists());
    }
}
