//! Follows the [host devices](crate::host_devices) of a Pod. It costs nothing for a Pod without any.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use k8s_openapi::api::core::v1::Pod;
use sampan_types::keys;
use sampan_util::inotify::{FileWatch, FileWatcher};
use sampan_util::task;
use tokio::time::Instant;

use crate::host_devices::{self, DeviceKeys};
use crate::pod;

/// Time for udev to set a new device's group and links. It also limits the scans, since `/dev` reports writes to its devices.
const SETTLE_TIME: Duration = Duration::from_secs(1);
const SCAN_TIMEOUT: Duration = Duration::from_secs(5);

/// By container name. A container is left out while any of its devices is absent, since it could not start again.
pub(super) type PresentDevices = HashMap<String, DeviceKeys>;

#[derive(Default)]
pub(super) struct DeviceWatch {
    /// The annotation at the last scan.
    annotation: Option<String>,
    watches: Vec<FileWatch>,
    scan_at: Option<Instant>,
}

impl DeviceWatch {
    /// Returns when a scan is due. Cancel-safe.
    pub(super) async fn changed(&mut self) {
        if self.scan_at.is_none() {
            if self.watches.is_empty() {
                return std::future::pending().await;
            }
            let changes =
                Vec::from_iter(self.watches.iter().map(|watch| Box::pin(watch.changed())));
            select_all(changes).await;
        }
        let at = *self.scan_at.get_or_insert(Instant::now() + SETTLE_TIME);
        tokio::time::sleep_until(at).await;
    }

    /// To be called when a container has started, which must not be compared with an older scan.
    pub(super) fn invalidate(&mut self) {
        if self.annotation.is_some() {
            self.scan_at = Some(Instant::now());
        }
    }

    /// `None` if no scan is due.
    pub(super) async fn scan(
        &mut self,
        pod: &Arc<Pod>,
        watcher: &FileWatcher,
    ) -> Option<PresentDevices> {
        let annotation = pod::annotation(pod, keys::DEVICES);
        let is_due = self.scan_at.take_if(|at| *at <= Instant::now()).is_some();
        if !is_due && annotation == self.annotation.as_deref() {
            return None;
        }
        self.annotation = annotation.map(str::to_owned);

        let pod = Arc::clone(pod);
        let watcher = watcher.clone();
        let job = task::spawn_blocking(move || find_and_watch(&pod, &watcher));
        let Ok(Ok((present, watches))) = tokio::time::timeout(SCAN_TIMEOUT, job).await else {
            tracing::warn!("failed to list the devices of a Pod in time");
            return Some(PresentDevices::new());
        };
        self.watches = watches;
        Some(present)
    }
}

fn find_and_watch(pod: &Pod, watcher: &FileWatcher) -> (PresentDevices, Vec<FileWatch>) {
    let mut watches = Vec::new();
    let mut watch = |directory: &Path| match watcher.watch(directory) {
        Ok(watch) => watches.push(watch),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => {
            tracing::warn!(directory = %directory.display(), %error, "cannot watch for devices")
        }
    };

    let mut present = PresentDevices::new();
    for (_, container) in pod::containers(pod) {
        // The start of the container reports the error.
        if let Ok(devices) = host_devices::find(pod, &container, &mut watch) {
            present.insert(container.name.clone(), host_devices::keys(&devices));
        }
    }
    (present, watches)
}
