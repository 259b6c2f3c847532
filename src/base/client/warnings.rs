//! Warning events for persistent problems.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use tokio::time::Instant;

use crate::recorder::reference_to;
use crate::{Reconciler, Recorder, Resource};

/// Events expire after an hour.
const REPEAT: Duration = Duration::from_secs(30 * 60);

/// Records a problem when a reconcile first finds it, and again before its event expires.
pub struct Warnings {
    pub recorder: Recorder,
    earlier: BTreeMap<(Option<String>, String), Instant>,
    current: BTreeMap<(Option<String>, String), Instant>,
}

impl Warnings {
    pub fn new(recorder: Recorder) -> Self {
        let (earlier, current) = Default::default();
        Self {
            recorder,
            earlier,
            current,
        }
    }

    pub fn raise<K: Resource>(&mut self, object: &K, reason: &str, message: String) {
        self.raise_about(reference_to(object), reason, message);
    }

    pub fn raise_about(&mut self, about: ObjectReference, reason: &str, message: String) {
        let key = (about.uid.clone(), message.clone());
        let recent = self.earlier.get(&key).filter(|at| at.elapsed() < REPEAT);
        self.current.entry(key).or_insert_with(|| {
            recent.copied().unwrap_or_else(|| {
                self.recorder.record(about, true, reason, message);
                Instant::now()
            })
        });
    }

    /// Ends a reconcile: what it has not raised is over.
    pub fn finish(&mut self, api: &Reconciler) {
        self.earlier = std::mem::take(&mut self.current);
        if let Some(oldest) = self.earlier.values().min() {
            api.again_after(REPEAT.saturating_sub(oldest.elapsed()));
        }
    }
}
