//! Which locks of a repository are dead. Pure.
//!
//! restic's own rule compares host names, process IDs and two machines' clocks, and none of these identifies a process. Here a
//! lock is dead if the machine that took it confirms that, or if we have watched it go unrefreshed.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// restic replaces its lock every five minutes, with a file of another ID.
const MAX_UNREFRESHED: Duration = Duration::from_mins(30);
const FORMAT: u32 = 1;

/// The locks that this machine has seen in one repository since it booted.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct WatchedLocks {
    format: u32,
    boot_id: String,
    /// By ID.
    locks: BTreeMap<String, WatchedLock>,
}

#[derive(Debug, Serialize, Deserialize)]
struct WatchedLock {
    /// The host name in the lock. Empty if that could not be read.
    holder: String,
    /// When it was first seen, in seconds of the monotonic clock.
    since: u64,
}

impl WatchedLocks {
    /// Continues a stored watch, unless that is of another boot, whose monotonic clock had another origin.
    pub fn resume(stored: &[u8], boot_id: &str) -> Self {
        let is_current = |watch: &Self| {
            watch.format == FORMAT && watch.boot_id == boot_id && !boot_id.is_empty()
        };
        let stored = serde_json::from_slice(stored).ok().filter(is_current);
        stored.unwrap_or_else(|| Self {
            format: FORMAT,
            boot_id: boot_id.to_owned(),
            locks: BTreeMap::new(),
        })
    }

    /// Records the locks that exist now.
    pub fn observe(&mut self, ids: &[String], now: Duration, holder_of: impl Fn(&str) -> String) {
        self.locks.retain(|id, _| ids.contains(id));
        for id in ids {
            let lock = self.locks.entry(id.clone()).or_insert(WatchedLock {
                holder: String::new(),
                since: now.as_secs(),
            });
            if lock.holder.is_empty() {
                lock.holder = holder_of(id);
            }
        }
    }

    /// The holders of the locks that may be alive.
    pub fn possibly_alive(&self, now: Duration, has_ended: impl Fn(&str) -> bool) -> Vec<String> {
        let is_recent = |lock: &&WatchedLock| {
            now.saturating_sub(Duration::from_secs(lock.since)) < MAX_UNREFRESHED
        };
        let recent = self.locks.values().filter(is_recent);
        let alive = recent.filter(|lock| !has_ended(&lock.holder));
        alive.map(|lock| lock.holder.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORMAT_1: &[u8] =
        br#"{"format":1,"boot_id":"b","locks":{"aa":{"holder":"raspberrypi","since":60}}}"#;

    #[test]
    fn a_lock_dies_only_by_confirmation_or_thirty_watched_minutes() {
        for (boot_id, id, minutes, ended, is_dead) in [
            ("b", "aa", 30, "", false),
            ("b", "aa", 31, "", true),
            ("b", "aa", 2, "raspberrypi", true),
            ("b", "aa", 2, "another", false),
            ("b", "refreshed", 600, "", false),
            ("rebooted", "aa", 600, "", false),
        ] {
            let now = Duration::from_mins(minutes);
            let mut watch = WatchedLocks::resume(FORMAT_1, boot_id);
            watch.observe(&[id.to_owned()], now, |_| "raspberrypi".to_owned());
            let alive = watch.possibly_alive(now, |holder| holder == ended);
            assert_eq!(
                alive.is_empty(),
                is_dead,
                "{boot_id} {id} {minutes} {ended}"
            );
        }
    }
}
