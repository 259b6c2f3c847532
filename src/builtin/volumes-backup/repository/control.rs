//! What a long operation shares with its caller: progress, cancellation, and the free space that it must leave.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use sampan_config::Settings;
use sampan_kubelet::eviction::{EvictionPolicy, Signal};
use sampan_replication::agent::DiskSpace;
use serde::{Deserialize, Serialize};

const MAX_HEADROOM_BYTES: u64 = 5 << 30;
const MAX_MARGIN_BYTES: u64 = 512 << 20;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Progress {
    pub phase: String,
    /// In bytes.
    pub done: u64,
    /// 0 if unknown.
    pub total: u64,
}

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
            done: 0,
            total,
        };
    }

    pub fn advance(&self, done: u64) {
        self.0.1.lock().done = done;
    }
}

/// A running operation, which is cancelled when this is dropped.
pub(crate) struct Job<T> {
    pub(crate) control: Control,
    result: tokio::sync::oneshot::Receiver<anyhow::Result<T>>,
}

impl<T: Send + 'static> Job<T> {
    /// Calls `wake` once the result is there.
    pub(crate) fn spawn<F>(
        wake: impl FnOnce() + Send + 'static,
        work: impl FnOnce(Control) -> F,
    ) -> Self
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

    pub(crate) fn take_result(&mut self) -> Option<anyhow::Result<T>> {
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
pub struct Reserve(EvictionPolicy);

impl Reserve {
    pub fn of(settings: &Settings) -> Self {
        let mut kubelet = sampan_kubelet::Settings::new("", settings.agent_dir());
        // Invalid arguments are reported when the node starts.
        drop(sampan_kubelet::arguments::apply(
            &mut kubelet,
            &settings.kubelet_args,
        ));
        Self(kubelet.eviction)
    }

    /// Only the margin.
    pub(crate) fn none() -> Self {
        let mut policy = EvictionPolicy::default();
        policy.hard.clear();
        Self(policy)
    }

    /// Whether no more than a twentieth of the disk is free beyond the reserve, or a tenth of its inodes.
    pub fn is_near(&self, path: &Path) -> bool {
        rustix::fs::statvfs(path).is_ok_and(|disk| {
            let headroom =
                (disk.f_blocks.saturating_mul(disk.f_frsize) / 20).min(MAX_HEADROOM_BYTES);
            self.check(path, headroom).is_err() || disk.f_favail < disk.f_files / 10
        })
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
        let thresholds = [&self.0.hard, &self.0.soft]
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
