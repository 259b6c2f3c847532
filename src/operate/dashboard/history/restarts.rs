//! The restarts of Pods that are gone. The repair of a crash loop replaces its Pod, whose count would vanish with it.

use sampan_diagnose::apps::App;
use serde::{Deserialize, Serialize};

use super::{AppHistory, History, ObjectRef};

const MAX_ENTRIES: usize = 8;

/// The restarts of the Pods that were replaced at one time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Restarts {
    time: i64,
    count: i64,
}

impl History {
    /// Records the restarts that an app had in the check `before`, and no longer has. A count that rises is no change,
    /// so that a crash loop costs no writes.
    pub(super) fn keep_restarts(&mut self, before: &[App], after: &[App], now: i64) {
        for old in before.iter().filter(|app| app.restarts > 0) {
            let new = after.iter().find(|app| app.subject == old.subject);
            let lost = new.map_or(0, |new| old.restarts - new.restarts);
            let object = ObjectRef::of(&old.subject);
            let recorded = self.apps.iter_mut().find(|app| app.object == object);
            let Some(entries) = recorded.filter(|_| lost > 0).map(|app| &mut app.restarts) else {
                continue;
            };

            entries.push(Restarts {
                time: now,
                count: lost,
            });
            if entries.len() > MAX_ENTRIES {
                let oldest = entries.remove(0);
                if oldest.time > now - super::RETENTION {
                    entries[0].count += oldest.count;
                }
            }
        }
    }
}

impl AppHistory {
    /// The restarts of the Pods that were replaced since a time.
    pub(super) fn restarts_since(&self, start: i64) -> i64 {
        let recent = self.restarts.iter().filter(|entry| entry.time >= start);
        recent.map(|entry| entry.count).sum()
    }
}
