//! The restart rule `RestartAllContainers`: the pod runs again from its first init container, in
//! the same sandbox.
//!
//! All containers are killed and removed. The run that matched the rule is removed last, so it
//! marks the restart as in progress, even across an agent restart.

use super::{Action, MINIMUM_GRACE, Observed, Plan, in_crash_backoff};
use crate::pod::{self, ContainerKind};
use crate::state::{ContainerRun, RunState};

/// The reason in the containers' state and last state during the restart.
pub const RESTARTING_ALL: &str = "RestartingAllContainers";

/// The run whose exit code matches a `RestartAllContainers` rule.
pub fn trigger<'a>(observed: &Observed<'a>) -> Option<&'a ContainerRun> {
    if observed.is_stopping() || observed.verdict.is_some() {
        return None;
    }
    pod::containers(observed.pod).find_map(|(_, container)| {
        let run = observed.runtime.latest(&container.name)?;
        let action = pod::restart_rule(&container, run.exit_code);
        (run.state == RunState::Exited && action == Some("RestartAllContainers")).then_some(run)
    })
}

pub(super) fn plan(observed: &Observed<'_>, trigger: &ContainerRun, plan: &mut Plan) {
    let busy = observed.busy;
    if !busy.starting.is_empty() {
        plan.actions.push(Action::CancelStart);
        return;
    }
    let is_ephemeral = |run: &ContainerRun| {
        matches!(
            pod::find_container(observed.pod, &run.name),
            Some((ContainerKind::Ephemeral, _))
        )
    };
    let all = observed.runtime.instances.iter();
    let others: Vec<&ContainerRun> = all
        .filter(|run| run.id != trigger.id && !is_ephemeral(run))
        .collect();
    for run in &others {
        if busy.killing.contains_key(&run.id) || busy.removing.contains(&run.id) {
            continue;
        }
        plan.actions.push(match run.is_live() {
            true => Action::Kill {
                id: run.id.clone(),
                name: run.name.clone(),
                message: format!("Stopping container {} to restart all containers", run.name),
                grace: MINIMUM_GRACE,
                restarts: false,
            },
            false => Action::RemoveContainer(run.id.clone()),
        });
    }
    if !others.is_empty() || !busy.removing.is_empty() {
        return;
    }
    match in_crash_backoff(observed, &trigger.name) {
        Some(until) => {
            plan.backing_off.push((trigger.name.clone(), until));
            plan.wake(until);
        }
        None => plan.actions.push(Action::RestartAll(trigger.id.clone())),
    }
}

#[cfg(test)]
mod tests {
    use crate::fixture::World;
    use crate::state::RunState::{Exited, Running};
    use serde_json::json;

    #[test]
    fn the_pod_runs_again_from_its_first_init_container_and_never_looks_finished() {
        let rule = json!([{"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [42]}}]);
        let mut world = World::new(json!({"restartPolicy": "Never", "initContainers": [{"name": "i"}],
            "containers": [{"name": "a", "restartPolicy": "Never", "restartPolicyRules": rule}, {"name": "b"}]}))
            .with_sandbox()
            .run("i", Exited, 0)
            .run("a", Exited, 42)
            .run("b", Running, 0);
        for (wanted, removed) in [
            ("kill b in 2s; remove container i-0", ["b", "i"]),
            ("restart all", ["a", "a"]),
            ("start i", ["", ""]),
        ] {
            assert_eq!(world.actions(), wanted);
            world.previous = world.plan().status;
            assert_eq!(world.previous.phase.as_deref(), Some("Running"));
            let rows = world.previous.container_statuses.iter().flatten();
            assert!(rows.clone().all(|row| row.restart_count == 1
                && row.last_state.iter().any(|last| last.terminated.is_some())));
            assert_eq!(crate::status::min_restart_count(&world.previous, "i"), 1);
            world
                .runtime
                .instances
                .retain(|run| !removed.contains(&&*run.name));
        }
    }
}
