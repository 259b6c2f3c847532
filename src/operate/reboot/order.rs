//! What a run writes on a Node. Pure.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use sampan_client::ObjectKey;
use sampan_client::nodes::{self, annotation};
use sampan_client::runtime::{Action, Plan, WriteMode};
use sampan_types::keys;
use sampan_types::reboot::window::{self, Window};
use sampan_types::reboot::{Order, RebootPlan, Step};
use serde_json::{Value, json};

/// The longest timeout. The order, and so the delay, ends with the step.
const EVICTION_DELAY: Duration = Duration::from_hours(2);

/// For how long the Pods that were not drained wait for a node that reboots.
pub fn eviction_delay(node: &Node) -> Option<Duration> {
    (Order::on_node(node)?.step == Step::Rebooting).then_some(EVICTION_DELAY)
}

fn warning(plan: &RebootPlan, node: &str) -> Option<String> {
    let failures = [
        (
            plan.window
                .as_ref()
                .and_then(|window| window.failure.as_ref()),
            "The weekly window is off until you set it again with `sudo sampan node reboot-window`",
        ),
        (
            plan.run.as_ref().and_then(|run| run.failure.as_ref()),
            "Repeat `sudo sampan node reboot`, or dismiss this with its --cancel",
        ),
    ];
    failures
        .into_iter()
        .find_map(|(failure, advice)| {
            let failure = failure.filter(|failure| failure.node == node)?;
            // A restore turns the window off although no reboot has failed.
            if failure.cause == super::controller::RESTORED {
                return Some(format!("{}. {advice}", failure.cause));
            }
            Some(format!("{failure}. {advice}"))
        })
        .or_else(|| timeout_warning(plan, node))
        .or_else(|| missed_warning(plan.window.as_ref()?, node))
}

/// The merge patch that brings a Node in line with the plan, unless it is already.
pub(super) fn node_patch(plan: &RebootPlan, node: &Node) -> Option<Value> {
    let name = nodes::name(node);
    let current = |key: &str| annotation(&node.metadata, key).map(str::to_owned);
    let run = plan.active_run().filter(|run| run.node() == Some(name));

    let needs_cordon = run.is_some_and(|run| matches!(run.step, Step::Draining | Step::Rebooting));
    let is_cordoned = node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true);
    let has_foreign_cordon = is_cordoned && current(keys::REBOOT_CORDON).is_none();
    let unschedulable = needs_cordon || has_foreign_cordon;
    let mark = (needs_cordon && !has_foreign_cordon).then(|| "true".to_owned());

    let wanted = [
        (keys::REBOOT, run.map(|run| Order::of_run(run).to_string())),
        (keys::REBOOT_REPLY, run.and(current(keys::REBOOT_REPLY))),
        (keys::REBOOT_CORDON, mark),
        (keys::REBOOT_FAILURE, warning(plan, name)),
    ];
    if unschedulable == is_cordoned && wanted.iter().all(|(key, value)| current(key) == *value) {
        return None;
    }
    Some(json!({
        "metadata": {"resourceVersion": node.metadata.resource_version, "annotations": Value::from_iter(wanted)},
        "spec": {"unschedulable": unschedulable.then_some(true)},
    }))
}

/// Stores the plan unless a command has changed it since, and only then gives its orders.
pub(super) fn writes(stored: &RebootPlan, plan: &RebootPlan, nodes: &[Arc<Node>]) -> Plan {
    let mut writes = Plan::default();
    if let Some(mut change) = sampan_client::json::difference(&json!(stored), &json!(plan)) {
        change["metadata"] = json!({"resourceVersion": stored.metadata.resource_version});
        writes.push(Action::write::<RebootPlan>(
            &ObjectKey::of(&stored.metadata),
            WriteMode::Put,
            change,
        ));
    }
    for node in nodes {
        if let Some(patch) = node_patch(plan, node) {
            writes.push(Action::write::<Node>(
                &ObjectKey::of(&node.metadata),
                WriteMode::Merge,
                patch,
            ));
        }
    }
    writes
}

/// Ends a run whose time is up. No terminal follows a weekly one, so the `leader` shows a warning. The window stays on.
pub(super) fn time_out(plan: &mut RebootPlan, leader: &str) {
    let Some(run) = &mut plan.run else {
        return;
    };
    let node = run.node().unwrap_or_default();
    let cause = match &run.obstacle {
        Some(obstacle) => format!("the time ran out while {node} waited: {obstacle}"),
        None => format!("the time ran out before {node} was rebooted"),
    };
    run.abandon(&cause);
    if let Some(window) = plan.window.as_mut().filter(|_| run.unattended) {
        // It counts as a missed opening, whose warning does not hold up the next one.
        window.hold_up(run.not_after - window::LENGTH, leader, cause.clone());
        run.obstacle = Some(cause);
    }
}

/// Lasts until the next run, or until the window is set again. Only [`time_out`] leaves an obstacle on a run that has ended.
fn timeout_warning(plan: &RebootPlan, node: &str) -> Option<String> {
    let missed = plan.window.as_ref()?.missed.as_ref()?;
    let ended = plan.run.as_ref().filter(|run| run.node().is_none())?;
    let cause = ended.obstacle.as_ref()?;
    (missed.node == node && missed.count < 2).then(|| {
        format!(
            "the weekly reboot was cancelled, because {cause}. It is tried again next week; to reboot now, run \
             `sudo sampan node reboot --all --if-needed`"
        )
    })
}

fn missed_warning(window: &Window, node: &str) -> Option<String> {
    let missed = window
        .missed
        .as_ref()
        .filter(|missed| missed.count >= 2 && missed.node == node)?;
    Some(format!(
        "the weekly reboot was missed {} times in a row, because {}. Fix that, or set the window again with `sudo sampan node reboot-window`",
        missed.count,
        window.obstacle.as_ref()?
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_weekly_run_whose_time_is_up_is_a_warning_and_leaves_the_window_on() {
        for is_weekly in [true, false] {
            let run = json!({"queue": ["a", "b"], "step": "Waiting", "unattended": is_weekly,
                "notAfter": "2027-01-03T06:00:00Z", "obstacle": "a backup is running"});
            let plan = json!({"metadata": {}, "window": {"day": "sun"}, "run": run});
            let mut plan: RebootPlan = serde_json::from_value(plan).unwrap();
            time_out(&mut plan, "pi");

            let cause = "the time ran out while a waited: a backup is running";
            let run = plan.run.as_ref().unwrap();
            assert_eq!(run.log, [format!("{cause}; not done: a, b")]);
            assert_eq!(
                warning(&plan, "pi").is_some_and(|text| text.contains(cause)),
                is_weekly
            );
            assert_eq!(warning(&plan, "a"), None);
            assert_eq!(
                (&run.failure, &plan.window.as_ref().unwrap().failure),
                (&None, &None)
            );

            plan.run = Some(Default::default());
            assert_eq!(warning(&plan, "pi"), None);
        }
    }

    #[test]
    fn a_restore_turns_the_window_off_and_blames_no_reboot() {
        let failure = json!({"node": "pi", "cause": "the cluster was restored"});
        let plan = json!({"metadata": {}, "window": {"day": "sun", "failure": failure}});
        let text = warning(&serde_json::from_value(plan).unwrap(), "pi").unwrap();
        assert!(
            text.starts_with("the cluster was restored. The weekly window is off"),
            "{text}"
        );
    }

    #[test]
    fn the_second_missed_opening_is_a_warning_once_it_is_over() {
        let week =
            |number: i64| k8s_openapi::jiff::Timestamp::from_second(number * 7 * 86_400).unwrap();
        let mut plan = RebootPlan::default();
        for number in [1, 1, 2, 2] {
            let window = plan.window.get_or_insert_default();
            window.count_missed(week(number));
            window.hold_up(week(number), "pi", "a disk is full".into());
            assert_eq!(warning(&plan, "pi"), None);
        }
        plan.window.as_mut().unwrap().count_missed(week(3));
        assert!(
            warning(&plan, "pi")
                .unwrap()
                .contains("missed 2 times in a row, because a disk is full")
        );
        assert_eq!(warning(&plan, "other"), None);
        assert_eq!(
            json!(plan)["window"]["missed"],
            json!({"count": 2, "pending": null, "node": "pi"})
        );
    }
}
