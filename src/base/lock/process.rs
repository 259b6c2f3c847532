//! Tells whose a process is. A process is given as its directory in `/proc`.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

const ROOT: u32 = 0;
const SET_UID: u32 = 0o4000;

/// Whether the process was started by root, or by the account that this one runs as.
pub fn is_trusted(process: &Path) -> bool {
    runs_as(process, &[ROOT, rustix::process::geteuid().as_raw()])
}

/// Whether the process belongs to one of these accounts. False once it has ended.
///
/// A set-user-ID program such as `sudo` does not count, because any account can start it with any arguments and files.
pub fn runs_as(process: &Path, accounts: &[u32]) -> bool {
    real_uid(process).is_some_and(|uid| accounts.contains(&uid))
        && !fs::metadata(process.join("exe")).is_ok_and(|program| program.mode() & SET_UID != 0)
}

fn real_uid(process: &Path) -> Option<u32> {
    // The process's name in this file may be any bytes, but a newline in it is escaped.
    let status = fs::read(process.join("status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    let uids = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
    uids.split_whitespace().next()?.parse().ok()
}

/// All visible processes. This one is also listed first, as it often holds the lock that it asks about.
pub(crate) fn all() -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let numbered =
        entries.filter(|entry| entry.file_name().to_string_lossy().parse::<u32>().is_ok());
    std::iter::once("/proc/self".into()).chain(numbered.map(|entry| entry.path()))
}

/// The entries of a process's `fd` or `fdinfo`. Empty if the process has ended, or may not be inspected.
pub(crate) fn descriptors(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}
