//! A worker's mailbox. Updates are merged into state, so that many messages cause one wake-up.

use crate::allocation::Allocation;
use crate::plan::{ResizePending, Verdict};
use crate::probes;
use crate::start::StartProgress;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use tokio::sync::Notify;

#[derive(Debug, Default)]
pub struct Mail {
    /// The latest version of the Pod.
    pub pod: Option<Arc<Pod>>,
    /// The mirror pod of a static pod; `Some(None)` if it was deleted.
    pub mirror: Option<Option<Arc<Pod>>>,
    pub is_gone: bool,
    pub verdict: Option<Verdict>,
    /// The result of resize admission: what the Pod is granted, and why that is not what it requests.
    pub resize: Option<(Allocation, Option<ResizePending>)>,
    /// The runtime state differs from what the worker last observed.
    pub runtime_changed: bool,
    /// A referenced ConfigMap or Secret has changed.
    pub objects_changed: bool,
    pub progress: Vec<StartProgress>,
    pub probes: Vec<(String, probes::ProbeKind, bool)>,
}

#[derive(Debug, Default)]
pub struct Mailbox {
    mail: Mutex<Mail>,
    notify: Notify,
}

impl Mailbox {
    /// Updates the pending mail and wakes the worker.
    pub fn put(&self, change: impl FnOnce(&mut Mail)) {
        change(&mut self.locked());
        self.notify.notify_one();
    }

    pub fn take(&self) -> Mail {
        std::mem::take(&mut *self.locked())
    }

    pub async fn notified(&self) {
        self.notify.notified().await;
    }

    fn locked(&self) -> MutexGuard<'_, Mail> {
        self.mail.lock()
    }
}
