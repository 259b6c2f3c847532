//! Unstages the volumes that no Pod uses any longer.
//!
//! No Pod waits for that: its successor can use a volume that is still staged. The last Pod's record moves to a directory of
//! the node, where it outlasts a restart and keeps the volume attached.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use sampan_util::{Backoff, Shutdown, disk};

use super::CsiManager;
use super::record::VolumeRecord;
use super::teardown::TeardownError;
use crate::node::node_reference;

const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_mins(2));

impl CsiManager {
    /// Takes over the record of a volume that its last Pod has unpublished. The caller holds the volume's lock.
    pub(super) fn release(&self, record: &VolumeRecord) -> Result<(), TeardownError> {
        let file = record.released_path(&self.dirs);
        record.save(&file).map_err(TeardownError::Record)?;
        self.records().insert(file, record.clone());
        self.released.notify_one();
        Ok(())
    }

    pub async fn unstage_released(self: Arc<Self>, shutdown: Shutdown) {
        let directory = VolumeRecord::released_directory(&self.dirs);
        let mut begun = BTreeSet::new();
        let mut attempts = FuturesUnordered::new();
        loop {
            let files = Vec::from_iter(self.records().keys().cloned());
            for file in files {
                if file.starts_with(&directory) && begun.insert(file.clone()) {
                    attempts.push(self.unstage_until_done(file));
                }
            }
            tokio::select! {
                Some(file) = attempts.next() => {
                    begun.remove(&file);
                }
                () = self.released.notified() => {}
                () = shutdown.wait() => return,
            }
        }
    }

    /// Returns `file`, once that record is gone.
    async fn unstage_until_done(&self, file: PathBuf) -> PathBuf {
        let mut failures = 0;
        while let Err(error) = self.unstage(&file).await {
            let message = format!("UnmountDevice failed: {error}");
            let node = node_reference(&self.node_name);
            self.recorder.record(node, true, "FailedUnMount", message);
            tokio::time::sleep(RETRY.delay(failures)).await;
            failures = failures.saturating_add(1);
        }
        file
    }

    async fn unstage(&self, file: &Path) -> Result<(), TeardownError> {
        let Some(record) = self.records().get(file).cloned() else {
            return Ok(());
        };
        let _lock = self.lock(&record).await;
        if let Some(staging) = self.unshared_staging(file, &record) {
            self.undo("NodeUnstageVolume", &record, staging, true)
                .await?;
        }

        disk::remove(file).map_err(TeardownError::Record)?;
        self.records().remove(file);
        self.nudge.notify_one();
        Ok(())
    }
}
