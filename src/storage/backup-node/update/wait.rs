//! Lets a container wait beyond its usual minute while the snapshot from before its update goes to the repository.

use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{Node, Pod};
use sampan_client::{ObjectKey, Recorder};
use sampan_volumes_backup_repository::control::Control;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{timeout, timeout_at};

use super::{COPY_TIMEOUT, Fallback, is_uploading, lock_namespace};
use crate::update_client::QUESTION_TIMEOUT;
use crate::{TaskRun, Worker, await_own_identity};

/// How long a new image waits at most for a local copy, and for an upload.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const UPLOAD_START_TIMEOUT: Duration = Duration::from_mins(3);
/// The end of that time, which is left for recording the update.
const MARGIN: Duration = START_TIMEOUT.saturating_sub(COPY_TIMEOUT);
const UPLOADING: &str = "UpdateSnapshotUploading";

/// The kubelet's identity may not read the repository's credentials.
static WORKER: parking_lot::Mutex<Weak<Worker>> = parking_lot::Mutex::new(Weak::new());

/// Has starts upload through this worker, for as long as it exists.
pub(crate) fn upload_through(worker: &Arc<Worker>) {
    *WORKER.lock() = Arc::downgrade(worker);
}

/// The wait of one container's start.
pub(crate) struct StartWait {
    began: Instant,
    pod: Arc<Pod>,
    recorder: Recorder,
    /// Decided once, so that no upload begins after the container has started.
    is_extended: OnceLock<bool>,
}

impl StartWait {
    pub(crate) fn new(pod: Arc<Pod>, recorder: Recorder) -> Self {
        Self {
            began: Instant::now(),
            pod,
            recorder,
            is_extended: OnceLock::new(),
        }
    }

    /// `None` if the container has to start before `work` has ended.
    pub(crate) async fn limit<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = std::pin::pin!(work);
        let until = |limit: Duration| (self.began + limit).into();
        match timeout_at(until(START_TIMEOUT), &mut work).await {
            Ok(output) => Some(output),
            Err(_) if *self.is_extended.get_or_init(|| false) => {
                timeout_at(until(UPLOAD_START_TIMEOUT), work).await.ok()
            }
            Err(_) => None,
        }
    }

    /// When a local copy that begins now has to be done.
    pub(crate) fn copy_deadline(&self) -> Instant {
        if self.is_extended.get() == Some(&true) {
            return self.upload_deadline().min(Instant::now() + COPY_TIMEOUT);
        }
        self.began + COPY_TIMEOUT
    }

    fn upload_deadline(&self) -> Instant {
        self.began + UPLOAD_START_TIMEOUT.saturating_sub(MARGIN)
    }

    /// Returns false if it is too late for that.
    fn extend(&self) -> bool {
        *self.is_extended.get_or_init(|| {
            let message = "there is no time or space for a local copy from before the update, so the container waits up to three minutes for a snapshot in the repository";
            self.recorder.normal(&*self.pod, UPLOADING, message);
            true
        })
    }

    /// Waits for the snapshot that another Pod may be taking of this very update. Without the lock, no time is left for a copy.
    pub(crate) async fn lock(
        &self,
        namespace: &str,
        claims: &[ObjectKey],
    ) -> Option<OwnedMutexGuard<()>> {
        let mut lock = std::pin::pin!(lock_namespace(namespace));
        match timeout_at(self.copy_deadline().into(), &mut lock).await {
            Ok(guard) => Some(guard),
            Err(_) if claims.iter().any(is_uploading) && self.extend() => {
                timeout_at(self.upload_deadline().into(), lock).await.ok()
            }
            Err(_) => None,
        }
    }

    pub(crate) fn fallback(&self) -> Fallback<'_> {
        let repository = async {
            let worker = WORKER
                .lock()
                .upgrade()
                .context("the node is still starting")?;
            let own = worker.node_client.get::<Node>(None, &worker.name);
            let is_connected = matches!(timeout(QUESTION_TIMEOUT, own).await, Ok(Ok(_)));
            anyhow::ensure!(is_connected, "no server responds");
            anyhow::ensure!(self.extend(), "the new version has started");

            let run = TaskRun {
                worker: &worker,
                client: (worker.client)().await?,
                control: Control::default(),
                is_background: false,
                revision: 0,
                received: None,
            };
            await_own_identity(&run.client).await;
            run.restic().await
        };
        Fallback {
            repository: Box::pin(repository),
            deadline: self.upload_deadline(),
        }
    }
}
