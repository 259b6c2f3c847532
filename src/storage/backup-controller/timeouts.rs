//! When a task counts as ended. Pure.

use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Node;
use sampan_client::nodes::is_ready;
use sampan_volumes_backup_core::outage;
use sampan_volumes_backup_core::task::{self, Action, Outcome, Task};

const RESPONSE_TIMEOUT: SignedDuration = SignedDuration::from_mins(5);
/// After this, the command that posted a finished task is taken to be gone.
const ABANDONED: SignedDuration = SignedDuration::from_mins(10);

/// How much of a task's age counts. A jump of the clock must not time it out, nor an earlier leader's clock, nor a power cut.
/// A command's task ages through a power cut, because the command is gone.
pub(super) fn max_age(
    task: &Task,
    leading_for: Duration,
    since_jump: Option<Duration>,
) -> Option<Duration> {
    let observed = task.is_background.then_some(leading_for);
    observed.into_iter().chain(since_jump).min()
}

pub(super) fn age_of(then: Timestamp, now: Timestamp, max_age: Option<Duration>) -> SignedDuration {
    end_of(then, now, max_age).duration_since(then)
}

/// When a task ended, by the clock that it began with. A snapshot with a date from before a jump looks overdue, so the next
/// one must be due.
pub(super) fn end_of(created: Timestamp, now: Timestamp, max_age: Option<Duration>) -> Timestamp {
    let limit = max_age.and_then(|time| created.checked_add(time).ok());
    limit.map_or(now, |limit| limit.min(now))
}

pub(super) fn not_ready(node: &str) -> String {
    format!(
        "node {node} is not ready; if it is dead, `sampan volume move` brings the last snapshot to another one"
    )
}

/// How a task has ended, once it is the controller's turn to act on that.
pub(super) fn ending(
    node: &Node,
    all: &[Arc<Node>],
    id: &str,
    task: &Task,
    now: Timestamp,
    max_age: Option<Duration>,
) -> Option<Outcome> {
    let report = task::report(node, id);
    let age = age_of(task.created, now, max_age);
    let name = node.metadata.name.as_deref().unwrap_or_default();
    if let Some(outcome) = report.as_ref().and_then(|report| report.outcome.clone()) {
        return (task.is_background || age_of(outcome.finished, now, max_age) > ABANDONED)
            .then_some(outcome);
    }
    let error = match &task.action {
        Action::Recover { .. } | Action::Retire { .. } => return None,
        Action::RestoreFiles { .. } if task.is_background && !is_ready(node) => return None,
        _ if !task.is_background && (is_ready(node) && report.is_some() || age < ABANDONED) => {
            return None;
        }
        _ if report.is_some() && outage::is_cut_off(node, all, now) => return None,
        _ if !is_ready(node) => not_ready(name),
        _ if report.is_none() && age > RESPONSE_TIMEOUT => {
            format!("node {name} does not respond")
        }
        _ => return None,
    };
    Some(Outcome::failed(error))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_types::keys;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_backup_that_spans_a_jump_of_the_clock_ends_before_it() {
        let at = |second| Timestamp::from_second(second).unwrap();
        for (now, since_jump, expected) in [
            (1060, None, 1060),
            (1060, Some(500), 1060),
            (900_000, Some(20), 1020),
            (30, Some(20), 30),
        ] {
            assert_eq!(
                end_of(at(1000), at(now), since_jump.map(Duration::from_secs)),
                at(expected)
            );
        }
    }

    #[test]
    fn a_node_gets_time_to_respond_after_a_jump_or_a_change_of_leader() {
        let node = json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        let node = serde_json::from_value(node).unwrap();
        let now = Timestamp::constant(1_800_000_000, 0);
        for (is_background, leading_for, since_jump, times_out) in [
            (true, 1, None, false),
            (true, 1, Some(60), false),
            (true, 60, Some(1), false),
            (true, 6, None, true),
            (true, 60, Some(6), true),
            (false, 60, Some(1), false),
            (false, 1, None, true),
        ] {
            let task = Task {
                created: Timestamp::UNIX_EPOCH,
                is_background,
                action: Action::Probe,
            };
            let max_age = max_age(
                &task,
                Duration::from_mins(leading_for),
                since_jump.map(Duration::from_mins),
            );
            let ended = ending(&node, &[], "id", &task, now, max_age);
            assert_eq!(
                ended.is_some(),
                times_out,
                "{is_background} {leading_for} {since_jump:?}"
            );
        }
    }

    #[test]
    fn a_backup_fails_with_its_node_and_not_by_its_duration() {
        for (ready, has_report, minutes, is_background, expected) in [
            ("True", false, 1, true, ""),
            ("True", false, 6, true, "does not respond"),
            ("False", true, 1, true, "is not ready"),
            ("True", true, 600, true, ""),
            ("True", true, 1500, true, ""),
            // Its command watches it.
            ("True", true, 1500, false, ""),
            ("False", true, 11, false, "is not ready"),
            // Its uplink is down.
            ("Unknown", true, 30, true, ""),
            ("Unknown", true, 30, false, ""),
            ("Unknown", true, 90, true, "is not ready"),
        ] {
            let annotations = if has_report {
                json!({format!("{}id", keys::VOLUME_REPORT_PREFIX): "{}"})
            } else {
                json!({})
            };
            let metadata = json!({"annotations": annotations, "labels": {"sampan.io/link": "wan"}});
            let condition = json!({"type": "Ready", "status": ready, "lastTransitionTime": "1970-01-01T00:00:00Z"});
            let node = json!({"metadata": metadata, "status": {"conditions": [condition]}});
            let action = Action::Backup {
                volumes: Vec::new(),
                max_pause_millis: 0,
                chosen: Vec::new(),
            };
            let task = Task {
                created: Timestamp::UNIX_EPOCH,
                is_background,
                action,
            };
            let ended = ending(
                &serde_json::from_value(node).unwrap(),
                &[],
                "id",
                &task,
                Timestamp::constant(minutes * 60, 0),
                None,
            );
            let error = ended.and_then(|outcome| outcome.error).unwrap_or_default();
            assert!(
                error.contains(expected) && error.is_empty() == expected.is_empty(),
                "{minutes}: {error}"
            );
        }
    }
}
