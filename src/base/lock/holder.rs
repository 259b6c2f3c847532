//! Finds out whose an exclusive `flock` is.

use std::fs::{self, File, Metadata, TryLockError};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use crate::process;

/// Whether root or the owner holds an exclusive lock on this file or directory.
///
/// If no process at all holds one, `file` has a shared lock until it is closed.
pub fn is_locked(file: &File) -> bool {
    matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock))
        && !file.metadata().is_ok_and(|file| has_foreign_holder(&file))
}

/// Whether the exclusive lock on a file is known to be another account's.
fn has_foreign_holder(file: &Metadata) -> bool {
    let is_ours = |process: &Path| process::runs_as(process, &[0, file.uid()]);
    let holds = |process: &Path| holds_lock(process, file.ino());
    if process::all().any(|process| is_ours(&process) && holds(&process)) {
        return false;
    }
    if process::all().any(|process| !is_ours(&process) && holds(&process)) {
        return true;
    }

    // A lock can outlast its descriptors, in a memory mapping or in a process that is exiting. This table comes last,
    // because it names the process that took the lock, whose PID may have been reused.
    let table = fs::read_to_string("/proc/locks").unwrap_or_default();
    let lockers = Vec::from_iter(table.lines().filter_map(|line| locker(line, file.ino())));
    let proc = Path::new("/proc");
    !lockers.is_empty() && !lockers.iter().any(|pid| is_ours(&proc.join(pid)))
}

fn holds_lock(process: &Path, inode: u64) -> bool {
    process::descriptors(&process.join("fdinfo")).any(|descriptor| {
        let info = fs::read_to_string(descriptor).unwrap_or_default();
        let mut locks = info.lines().filter_map(|line| line.strip_prefix("lock:"));
        locks.any(|line| locker(line, inode).is_some())
    })
}

/// The PID in a line of `/proc/locks`, if that is an exclusive `flock` on this inode.
///
/// Devices are not compared, because btrfs and overlayfs report another one there than to `stat`.
fn locker(line: &str, inode: u64) -> Option<&str> {
    let [_, "FLOCK", _, "WRITE", pid, file, ..] = Vec::from_iter(line.split_whitespace())[..]
    else {
        return None;
    };
    (file.rsplit(':').next()?.parse() == Ok(inode)).then_some(pid)
}
