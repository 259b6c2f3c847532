//! Tells a container that has finished its work from one that was stopped. Pure.
//!
//! A server exits with 0 when it is told to stop, as at a shutdown. In a Job, that would end it for good.

use std::collections::HashSet;

use k8s_openapi::api::core::v1::Pod;

use crate::pod;
use crate::state::{ContainerRun, PodRuntime, RunState};

/// On a Pod: with `true`, a container that did not end by itself reports [`INTERRUPTED`].
pub const REPORT_INTERRUPTIONS: &str = "docker.sampan.io/report-interruptions";
/// The exit code after SIGTERM.
pub const INTERRUPTED: i32 = 128 + 15;

/// Gives the runs that were interrupted since the observation `before` the exit code [`INTERRUPTED`].
///
/// `before` is `None` at a worker's first observation, and `killed` are the runs that it has stopped.
pub(crate) fn mark(
    pod: &Pod,
    before: Option<&PodRuntime>,
    now: &mut PodRuntime,
    killed: &HashSet<String>,
) {
    let ready = HashSet::<&String>::from_iter(
        now.sandboxes
            .iter()
            .filter(|sandbox| sandbox.ready)
            .map(|sandbox| &sandbox.id),
    );
    for run in &mut now.instances {
        if run.state != RunState::Exited {
            continue;
        }
        let is_interrupted = match before {
            Some(before) => {
                let mut known = before.instances.iter();
                let is_new = !known.any(|old| old.id == run.id && old.state == RunState::Exited);
                is_new && (killed.contains(&run.id) || !ready.contains(&run.sandbox_id))
            }
            // No kubelet saw it end, which is how a shutdown looks after the boot.
            None => !is_reported(pod, run),
        };
        if is_interrupted {
            run.exit_code = INTERRUPTED;
            "Error".clone_into(&mut run.reason);
        }
    }
}

/// Whether the Pod asks for [`mark`].
pub(crate) fn is_requested(pod: &Pod) -> bool {
    pod::annotation(pod, REPORT_INTERRUPTIONS) == Some("true")
}

/// Whether the Pod's status has the end of this run, with its own exit code.
fn is_reported(pod: &Pod, run: &ContainerRun) -> bool {
    let statuses = pod.status.iter();
    let containers = statuses.flat_map(|status| status.container_statuses.iter().flatten());
    let states = containers.flat_map(|container| [&container.state, &container.last_state]);
    let mut ends = states.filter_map(|state| state.as_ref()?.terminated.as_ref());
    ends.any(|end| {
        let id = end.container_id.as_deref().unwrap_or_default();
        id.ends_with(&run.id) && end.exit_code == run.exit_code
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{from_value, json};

    use super::*;
    use crate::fixture::at;
    use crate::state::Sandbox;

    fn runtime(state: RunState, exit_code: i32, is_ready: bool) -> PodRuntime {
        let sandbox = Sandbox {
            id: "s".into(),
            attempt: 0,
            ready: is_ready,
            created_at: at(0),
            ips: Vec::new(),
            host_network: false,
            shim_group: None,
            is_on_crun: false,
        };
        let run = ContainerRun {
            id: "c".into(),
            sandbox_id: "s".into(),
            name: "seed".into(),
            hash: 0,
            restart_count: 0,
            state,
            created_at: at(0),
            started_at: None,
            finished_at: None,
            exit_code,
            reason: String::new(),
            message: String::new(),
            image: String::new(),
            image_ref: String::new(),
            user: None,
            has_recursive_mounts: false,
            devices: Default::default(),
        };
        PodRuntime {
            sandboxes: vec![sandbox],
            instances: vec![run],
        }
    }

    #[test]
    fn only_an_exit_of_its_own_counts() {
        let running = runtime(RunState::Running, 0, true);
        let ended = runtime(RunState::Exited, 0, true);
        for (story, before, exit_code, expected) in [
            ("finished", Some(&running), 0, 0),
            ("failed", Some(&running), 1, 1),
            ("killed", Some(&running), 0, INTERRUPTED),
            ("killed", Some(&running), 1, INTERRUPTED),
            ("killed", Some(&running), 137, INTERRUPTED),
            ("out of memory", Some(&running), 137, 137),
            ("died", Some(&running), 255, 255),
            ("no sandbox after a power cut", None, 255, INTERRUPTED),
            ("no sandbox", Some(&running), 0, INTERRUPTED),
            ("finished, then no sandbox", Some(&ended), 0, 0),
            ("no sandbox after a boot", None, 0, INTERRUPTED),
            ("reported, no sandbox after a boot", None, 0, 0),
        ] {
            let end = json!({"containerID": "containerd://c", "exitCode": 0});
            let status =
                json!({"containerStatuses": [{"name": "seed", "state": {"terminated": end}}]});
            let pod = from_value(json!({"status": story.contains("reported").then_some(status)}));
            let killed = HashSet::from_iter(story.contains("killed").then(|| "c".to_owned()));
            let mut now = runtime(RunState::Exited, exit_code, !story.contains("no sandbox"));
            mark(&pod.unwrap(), before, &mut now, &killed);
            assert_eq!(now.instances[0].exit_code, expected, "{story}");
        }
    }
}
