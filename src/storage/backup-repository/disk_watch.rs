//! Stops restic before it fills a disk.
//!
//! btrfs counts written data only when it commits a transaction, by default every 30 s. Until then it reports that space as
//! free, also after an `fsync`. So all that restic has written since the last commit counts as used, and once that no longer
//! fits, restic is paused for a commit which gives the true figure.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::process::{Pid, Signal, kill_process};

use crate::control::{NoSpace, Reserve};

const BTRFS_MAGIC: u32 = 0x9123_683e;

/// The watch over the disk that one restic process writes to.
pub(super) struct DiskWatch<'a> {
    path: &'a Path,
    reserve: &'a Reserve,
    writer: Pid,
    reports_late: bool,
    /// The bytes that restic had written by the last commit. Before the first, what others have written is unknown too.
    committed: Option<u64>,
}

impl<'a> DiskWatch<'a> {
    pub fn new(path: &'a Path, reserve: &'a Reserve, writer: Pid) -> Self {
        let is_btrfs = |disk: rustix::fs::StatFs| u32::try_from(disk.f_type) == Ok(BTRFS_MAGIC);
        Self {
            path,
            reserve,
            writer,
            reports_late: rustix::fs::statfs(path).is_ok_and(is_btrfs),
            committed: None,
        }
    }

    /// Fails once the reserve is reached. `written` is the number of bytes that restic has written so far, to any file.
    pub fn check(&mut self, written: u64) -> Result<(), NoSpace> {
        if self.reports_late && !self.surely_fits(written) {
            // A commit on a busy disk takes seconds. If restic has ended, there is nothing to pause.
            _ = kill_process(self.writer, Signal::STOP);
            if let Err(error) = commit(self.path) {
                tracing::warn!(%error, path = %self.path.display(), "cannot sync the disk to measure its free space");
            }
            _ = kill_process(self.writer, Signal::CONT);
            self.committed = Some(written);
        }
        self.reserve.check(self.path, 0)
    }

    fn surely_fits(&self, written: u64) -> bool {
        self.committed.is_some_and(|committed| {
            let uncounted = written.saturating_sub(committed);
            self.reserve.check(self.path, uncounted).is_ok()
        })
    }
}

fn commit(path: &Path) -> io::Result<()> {
    Ok(rustix::fs::syncfs(File::open(path)?)?)
}
