//! Makes unpacked images survive a power cut.
//!
//! containerd records a layer as unpacked without flushing its files, which a power cut then leaves empty for good. So
//! the node flushes new layers in the background and lists them in a file, and after a boot unpacks the others again.
//! That covers pulls, archives and `ctr` alike, and no Pod waits for the disk.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, io};

use sampan_cri::import::Importer;
use sampan_pki::files::{PRIVATE, write_atomic};
use sampan_util::chain;
use sampan_util::task;

use super::Error;

const FLUSH_INTERVAL: Duration = Duration::from_secs(30);
/// Below containerd's root directory. No layer is added without a write to it.
const METADATA: &str = "io.containerd.metadata.v1.bolt/meta.db";

pub(super) struct DurableLayers {
    importer: Importer,
    root: PathBuf,
    /// One layer ID per line. A damaged line only causes its layer to be unpacked again.
    record: PathBuf,
    /// Damaged layers may be left, so the record must stay as it is until the next boot repairs them.
    has_repair_failed: AtomicBool,
}

impl DurableLayers {
    pub(super) fn new(importer: Importer, containerd_dir: &Path, snapshotter: &str) -> Self {
        Self {
            importer,
            root: containerd_dir.join("root"),
            record: containerd_dir.join(format!("durable-layers.v1.{snapshotter}")),
            has_repair_failed: AtomicBool::new(false),
        }
    }

    /// To be called before any image is used. A failure does not keep the node from running its other images.
    pub(super) async fn recover(&self, has_containers: bool) {
        let recovered = match self.read() {
            // A new node, or one whose layers are from a release that kept no record.
            None => self.flush().await,
            // There has been no boot since the last start.
            Some(_) if has_containers => Ok(()),
            Some(durable) => self
                .importer
                .repair(&self.root, &durable)
                .await
                .inspect_err(|_| self.has_repair_failed.store(true, Ordering::Relaxed))
                .map_err(Error::from),
        };
        if let Err(error) = recovered {
            tracing::warn!(error = %chain(&error), "failed to check the unpacked images");
        }
    }

    pub(super) async fn keep_flushing(&self) -> Infallible {
        if self.has_repair_failed.load(Ordering::Relaxed) {
            std::future::pending::<!>().await;
        }

        let mut flushed = None;
        loop {
            tokio::time::sleep(FLUSH_INTERVAL).await;
            let modified = self
                .root
                .join(METADATA)
                .metadata()
                .and_then(|file| file.modified())
                .ok();
            if modified.is_some() && modified == flushed {
                continue;
            }
            match self.flush().await {
                Ok(()) => flushed = modified,
                Err(error) => {
                    tracing::warn!(error = %chain(&error), "failed to flush new images to disk")
                }
            }
        }
    }

    async fn flush(&self) -> Result<(), Error> {
        let layers = self.importer.layer_ids().await?;
        if self
            .read()
            .is_some_and(|durable| layers.is_subset(&durable))
        {
            return Ok(());
        }
        let (root, record) = (self.root.clone(), self.record.clone());
        let written = task::spawn_blocking(move || -> io::Result<()> {
            if !layers.is_empty() {
                rustix::fs::syncfs(fs::File::open(root)?)?;
            }
            let text = Vec::from_iter(layers).join("\n");
            write_atomic(&record, text.as_bytes(), PRIVATE).map_err(io::Error::other)
        });
        let written = written.await.unwrap_or_else(|error| Err(error.into()));
        written.map_err(Error::file("write", &self.record))
    }

    fn read(&self) -> Option<BTreeSet<String>> {
        let bytes = fs::read(&self.record).ok()?;
        Some(
            String::from_utf8_lossy(&bytes)
                .lines()
                .map(str::to_owned)
                .collect(),
        )
    }
}
