//! Holds back the status of a Pod that only goes on crashing, which a metered node would else write three times for each
//! restart. The server keeps showing `CrashLoopBackOff` meanwhile, with a lower restart count.

use std::time::{Duration, Instant};

use sampan_api::meta::{at, items, items_mut, text};
use serde_json::{Value, json};

use super::status_patch;

/// The first restarts are reported at once, since the diagnosis of a crash loop rests on them.
const MIN_RESTARTS: i64 = 3;
/// A container that runs for this long may have recovered.
const RUN_DELAY: Duration = Duration::from_secs(45);
const REPEAT_DELAY: Duration = Duration::from_secs(600);

const STATUS_LISTS: [&str; 2] = ["containerStatuses", "initContainerStatuses"];

/// How a status differs from the one that the server has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    /// The containers in a crash loop have failed again in the same way.
    SameCrash,
    /// One of them is on its next attempt.
    Attempt,
    Other,
}

fn statuses(status: &Value) -> impl Iterator<Item = &Value> {
    let lists = STATUS_LISTS.into_iter();
    lists.flat_map(|list| items(status, &[list]))
}

fn waiting_reason(container: &Value) -> &str {
    text(container, &["state", "waiting", "reason"])
}

fn last_exit(container: &Value) -> [&Value; 2] {
    ["exitCode", "reason"].map(|field| at(container, &["lastState", "terminated", field]))
}

/// The status without what a restart of the `looping` containers changes.
fn without_restarts(status: &Value, looping: &[&Value]) -> Value {
    let mut rest = status.clone();
    for list in STATUS_LISTS {
        for container in items_mut(&mut rest, &[list]) {
            if looping.iter().any(|own| own["name"] == container["name"]) {
                *container = json!({"name": container["name"]});
            }
        }
    }
    for condition in items_mut(&mut rest, &["conditions"]) {
        if matches!(text(condition, &["type"]), "Ready" | "ContainersReady") {
            *condition = json!({"type": condition["type"]});
        }
    }
    rest
}

fn change(reported: &Value, wanted: &Value) -> Change {
    let looping = Vec::from_iter(statuses(reported).filter(|container| {
        waiting_reason(container) == "CrashLoopBackOff"
            && container["restartCount"].as_i64() >= Some(MIN_RESTARTS)
    }));
    if looping.is_empty() {
        return Change::Other;
    }
    let [old, new] = [reported, wanted].map(|status| without_restarts(status, &looping));
    if status_patch("", &old, &new).is_some() {
        return Change::Other;
    }

    let mut found = Change::SameCrash;
    for before in looping {
        let Some(now) = statuses(wanted).find(|now| now["name"] == before["name"]) else {
            return Change::Other;
        };
        match waiting_reason(now) {
            "CrashLoopBackOff" if last_exit(now) == last_exit(before) => {}
            "" | "ContainerCreating" | "PodInitializing" => found = Change::Attempt,
            _ => return Change::Other,
        }
    }
    found
}

/// Since when one Pod's status has been held back.
#[derive(Debug, Default)]
pub struct CrashLoopDelay {
    held_since: Option<Instant>,
    attempt_since: Option<Instant>,
}

impl CrashLoopDelay {
    /// How much longer the write from `reported` to `wanted` may wait; `None` if it is due.
    pub fn remaining(
        &mut self,
        reported: &Value,
        wanted: &Value,
        now: Instant,
    ) -> Option<Duration> {
        let due = match change(reported, wanted) {
            Change::Other => now,
            Change::SameCrash => {
                self.attempt_since = None;
                *self.held_since.get_or_insert(now) + REPEAT_DELAY
            }
            Change::Attempt => *self.attempt_since.get_or_insert(now) + RUN_DELAY,
        };
        if due <= now {
            *self = Self::default();
            return None;
        }
        Some(due - now)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn crashed(restarts: i64) -> Value {
        let app = json!({
            "name": "app", "restartCount": restarts, "state": {"waiting": {"reason": "CrashLoopBackOff"}},
            "lastState": {"terminated": {"exitCode": 1, "reason": "Error", "finishedAt": restarts}},
        });
        json!({
            "phase": "Running", "podIP": "a", "conditions": [{"type": "Ready", "status": "False"}],
            "containerStatuses": [app, {"name": "sidecar", "ready": true}],
        })
    }

    fn running(restarts: i64) -> Value {
        let mut status = crashed(restarts);
        status["containerStatuses"][0]["state"] = json!({"running": {}});
        status["conditions"][0]["status"] = "True".into();
        status
    }

    #[test]
    fn anything_but_the_same_crash_is_written_at_once() {
        assert_eq!(change(&crashed(3), &crashed(4)), Change::SameCrash);
        assert_eq!(change(&crashed(3), &running(4)), Change::Attempt);
        assert_eq!(change(&crashed(2), &crashed(3)), Change::Other);
        assert_eq!(change(&running(4), &crashed(4)), Change::Other);
        for pointer in [
            "/phase",
            "/podIP",
            "/containerStatuses/0/lastState/terminated/exitCode",
            "/containerStatuses/0/state/waiting/reason",
            "/containerStatuses/1/ready",
        ] {
            let mut wanted = crashed(4);
            *wanted.pointer_mut(pointer).unwrap() = "other".into();
            assert_eq!(change(&crashed(3), &wanted), Change::Other, "{pointer}");
        }
    }

    #[test]
    fn short_runs_are_left_out_and_a_recovery_is_reported() {
        let start = Instant::now();
        let mut delay = CrashLoopDelay::default();
        for (seconds, wanted, expected) in [
            (0, running(4), Some(45)),
            (2, crashed(4), Some(600)),
            (300, running(5), Some(45)),
            (302, crashed(5), Some(300)),
            (602, crashed(5), None),
            (700, running(6), Some(45)),
            (745, running(6), None),
        ] {
            let now = start + Duration::from_secs(seconds);
            let remaining = delay.remaining(&crashed(3), &wanted, now);
            assert_eq!(remaining, expected.map(Duration::from_secs), "at {seconds}");
        }
    }
}
