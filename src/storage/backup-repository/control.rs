//! What a long operation shares with its caller: progress, cancellation, and the free space that it must leave.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use sampan_config::Settings;
use sampan_kubelet::eviction::{EvictionPolicy, Signal};
use sampan_replication::agent::DiskSpace;
use sampan_volumes::deadline;
use sampan_volumes_backup_core::task::Progress;
use sampan_volumes_backup_core::task::reply::TrashSpace;

const MAX_HEADROOM_BYTES: u64 = 5 << 30;
const MAX_MARGIN_BYTES: u64 = 512 << 20;

#[derive(Clone, Default)]
pub struct Control(Arc<(AtomicBool, Mutex<Progress>)>);

impl Control {
    pub fn cancel(&self) {
        self.0.0.store(true, Ordering::Relaxed);
    }

    pub fn is_cancelled(&self) -> bool {
        self.0.0.load(Ordering::Relaxed)
    }

    pub fn progress(&self) -> Progress {
        self.0.1.lock().clone()
    }

    pub fn begin(&self, phase: impl Into<String>, total: u64) {
        let phase = phase.into();
        *self.0.1.lock() = Progress {
            phase,
            total,
            ..Progress::default()
        };
    }

    /// Begins a phase such as `uploading`, for the claim with this `NAMESPACE/NAME`.
    pub fn begin_transfer(&self, phase: &str, claim: &str, total: u64) {
        *self.0.1.lock() = Progress {
            phase: phase.to_owned(),
            claim: Some(claim.to_owned()),
            done: 0,
            total,
        };
    }

    pub fn advance(&self, done: u64) {
        self.0.1.lock().done = done;
    }
}

/// A running operation, which is cancelled when this is dropped.
pub struct Job<T> {
    pub control: Control,
    result: tokio::sync::oneshot::Receiver<anyhow::Result<T>>,
}

impl<T: Send + 'static> Job<T> {
    /// Calls `wake` once the result is there.
    pub fn spawn<F>(wake: impl FnOnce() + Send + 'static, work: impl FnOnce(Control) -> F) -> Self
    where
        F: Future<Output = anyhow::Result<T>> + Send + 'static,
    {
        let (control, (sender, result)) = (Control::default(), tokio::sync::oneshot::channel());
        let work = work(control.clone());
        drop(sampan_util::task::spawn("backup-job", async move {
            drop(sender.send(work.await));
            wake();
        }));
        Self { control, result }
    }

    pub fn take_result(&mut self) -> Option<anyhow::Result<T>> {
        match self.result.try_recv() {
            Ok(result) => Some(result),
            Err(tokio::sync::oneshot::error::TryRecvError::Empty) => None,
            Err(error) => Some(Err(error.into())),
        }
    }
}

impl<T> Drop for Job<T> {
    fn drop(&mut self) {
        self.control.cancel();
    }
}

#[derive(Debug, thiserror::Error)]
#[error("not enough free space in {}: {} MiB are needed beyond the reserve, {} MiB are free", .path.display(), .needed.div_ceil(1 << 20), .spare >> 20)]
pub struct NoSpace {
    path: PathBuf,
    needed: u64,
    spare: u64,
}

/// The free space that backups leave: the kubelet's eviction threshold, and a margin for what Pods write meanwhile.
#[derive(Clone, Default)]
pub struct Reserve {
    policy: EvictionPolicy,
    /// The IDs of the file systems that have volumes in the trash.
    trash_disks: Vec<u64>,
}

impl Reserve {
    pub fn of(settings: &Settings) -> Self {
        let mut kubelet = sampan_kubelet::Settings::new("", settings.agent_dir());
        // Invalid arguments are reported when the node starts.
        drop(sampan_kubelet::arguments::apply(
            &mut kubelet,
            &settings.kubelet_args,
        ));
        Self {
            policy: kubelet.eviction,
            trash_disks: Vec::new(),
        }
    }

    /// Only the margin.
    pub fn none() -> Self {
        let mut policy = EvictionPolicy::default();
        policy.hard.clear();
        Self {
            policy,
            trash_disks: Vec::new(),
        }
    }

    /// Has temporary copies spare the trash that these directories are in.
    pub fn spare_trash(&mut self, trashed: impl Iterator<Item = PathBuf>) {
        // A disk that does not respond takes no copies either.
        let stat = |path: PathBuf| deadline::stat(&path).ok();
        self.trash_disks = trashed.filter_map(stat).map(|disk| disk.f_fsid).collect();
    }

    /// Whether no more than a twentieth of the disk is free beyond the reserve, or a tenth of its inodes.
    pub fn is_near(&self, path: &Path) -> bool {
        let lacks_inodes =
            rustix::fs::statvfs(path).is_ok_and(|disk| disk.f_favail < disk.f_files / 10);
        lacks_inodes || self.check(path, headroom(path)).is_err()
    }

    /// Like [`Self::check`], for copies that are removed again. They stay clear of the point at which the trash gives way.
    pub fn check_temporary(&self, path: &Path, needed: u64) -> Result<(), NoSpace> {
        let has_trash =
            rustix::fs::statvfs(path).is_ok_and(|disk| self.trash_disks.contains(&disk.f_fsid));
        let headroom = if has_trash { headroom(path) } else { 0 };
        self.check(path, needed.saturating_add(headroom))
    }

    /// Whether `needed` more bytes fit. A file system that reports no sizes is believed to have room.
    pub fn check(&self, path: &Path, needed: u64) -> Result<(), NoSpace> {
        let Some(disk) = rustix::fs::statvfs(path)
            .ok()
            .filter(|disk| disk.f_blocks > 0)
        else {
            return Ok(());
        };
        let capacity = disk.f_blocks.saturating_mul(disk.f_frsize);
        let thresholds = [&self.policy.hard, &self.policy.soft]
            .map(|all| all.get(&Signal::NodeFs).map_or(0, |one| one.of(capacity)));
        let reserve = thresholds[0].max(thresholds[1]) + (capacity / 50).min(MAX_MARGIN_BYTES);
        let spare = disk
            .f_bavail
            .saturating_mul(disk.f_frsize)
            .saturating_sub(reserve);
        let (path, needed) = (path.to_owned(), needed.max(1));
        match spare >= needed {
            true => Ok(()),
            false => Err(NoSpace {
                path,
                needed,
                spare,
            }),
        }
    }
}

/// Says whether the trash would delete a volume at this path at once. A relative one is below the agent directory.
pub async fn check_trash_space(settings: &Settings, path: PathBuf) -> anyhow::Result<TrashSpace> {
    let reserve = Reserve::of(settings);
    let path = settings.agent_dir().join(path);
    deadline::check(&path).await?;
    Ok(TrashSpace {
        is_nearly_full: crate::blocking(move || Ok(reserve.is_near(&path))).await?,
    })
}

/// The free space beyond the reserve below which the trash is emptied.
fn headroom(path: &Path) -> u64 {
    rustix::fs::statvfs(path).map_or(0, |disk| {
        (disk.f_blocks.saturating_mul(disk.f_frsize) / 20).min(MAX_HEADROOM_BYTES)
    })
}

impl DiskSpace for Reserve {
    fn check(&self, path: &Path, needed: u64) -> io::Result<()> {
        Ok(Reserve::check(self, path, needed)?)
    }

    fn is_low(&self, path: &Path) -> bool {
        self.is_near(path)
    }
}

impl From<NoSpace> for io::Error {
    fn from(error: NoSpace) -> Self {
        Self::new(io::ErrorKind::StorageFull, error)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn temporary_copies_stay_clear_of_the_trash() {
        let path = std::env::temp_dir();
        let mut reserve = Reserve::none();
        let spare = reserve.check(&path, u64::MAX).unwrap_err().spare;
        let into_headroom = spare.saturating_sub(headroom(&path) / 2);
        reserve.check_temporary(&path, into_headroom).unwrap();

        reserve.spare_trash([path.clone()].into_iter());
        assert!(reserve.check_temporary(&path, into_headroom).is_err());
        reserve.check(&path, into_headroom).unwrap();
    }
}
