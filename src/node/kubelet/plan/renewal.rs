//! Gives a Compose service a new sandbox when its container starts again, since Docker gives it new namespaces.
//!
//! In the old ones, it would find its last run's interfaces, routes and `/dev/shm`, and many apps then refuse to start.

use k8s_openapi::api::core::v1::Container;
use sampan_types::keys;

use super::{Observed, in_crash_backoff, needs_start};
use crate::state::RunState;
use crate::{docker, pod};

/// Returns the container for whose restart the Pod's sandbox is to be replaced.
pub(super) fn trigger<'a>(observed: &Observed<'a>) -> Option<&'a str> {
    let (pod, runtime) = (observed.pod, observed.runtime);
    let labels = pod.metadata.labels.as_ref()?;
    // The service that the Pod is named after owns its network.
    let name = labels.get(keys::COMPOSE_SERVICE)?.as_str();
    let (spec, init) = (pod::spec(pod), pod::init_containers(pod));
    let mut containers = init.iter().chain(&spec.containers);
    let owner = containers.find(|container| container.name == name)?;

    let run = runtime.latest(name)?;
    let has_used_sandbox = run.state == RunState::Exited
        && run.started_at.is_some()
        && run.sandbox_id == runtime.sandboxes.first()?.id;
    let restarts = pod::is_sidecar(owner) || needs_start(observed, owner);
    if !(docker::is_compose(pod) && has_used_sandbox && restarts) || observed.is_stopping() {
        return None;
    }

    let is_due = if init.is_empty() && spec.containers.len() == 1 {
        // A debug container may still run there.
        runtime.live().next().is_none()
            && observed.busy.starting.is_empty()
            && in_crash_backoff(observed, name).is_none()
    } else {
        // The others stop at once: without their VPN, they would reach the outside directly. No completed task runs again for that.
        manages_network(owner)
            && !pod::is_host_network(pod)
            && init.iter().all(pod::is_sidecar)
            && matches!(spec.restart_policy.as_deref(), None | Some("Always"))
    };
    is_due.then_some(name)
}

fn manages_network(container: &Container) -> bool {
    container.security_context.as_ref().is_some_and(|context| {
        let capabilities = context.capabilities.iter();
        let mut added = capabilities.flat_map(|all| all.add.iter().flatten());
        context.privileged == Some(true) || added.any(|name| name == "NET_ADMIN" || name == "ALL")
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;
    use crate::fixture::{World, at};
    use crate::plan::crash_key;
    use crate::state::RunState::{Exited, Running};

    /// A Pod of the service `a`, which has crashed.
    fn crashed(mut spec: Value) -> World {
        spec["terminationGracePeriodSeconds"] = json!(10);
        let mut world = World::new(spec).with_sandbox().run("a", Exited, 1);
        let labels = [(keys::COMPOSE_PROJECT, "app"), (keys::COMPOSE_SERVICE, "a")];
        let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned()));
        world.pod.metadata.labels = Some(labels.into());
        world
    }

    /// Makes `a` wait until second 100, and goes back to second 95.
    fn back_off(world: &mut World) {
        let key = crash_key(&pod::find_container(&world.pod, "a").unwrap().1);
        world.crashes.advance(&key, at(90), at(90));
        world.now = at(95);
    }

    fn replace_sandbox(world: &mut World) {
        world.runtime.sandboxes[0].id = "s1".to_owned();
        world.runtime.sandboxes[0].ready = true;
    }

    #[test]
    fn a_service_starts_again_in_one_new_sandbox() {
        let mut world = crashed(json!({"containers": [{"name": "a"}]}));
        back_off(&mut world);
        assert_eq!(world.actions(), "");

        world.now = at(100);
        assert_eq!(world.actions(), "stop sandbox s0");
        world.runtime.sandboxes[0].ready = false;
        assert_eq!(world.actions(), "create sandbox 1");
        replace_sandbox(&mut world);
        assert_eq!(world.actions(), "start a");
    }

    #[test]
    fn other_pods_and_services_that_only_share_a_network_keep_their_sandbox() {
        let mut plain = crashed(json!({"containers": [{"name": "a"}]}));
        plain.pod.metadata.labels = None;
        assert_eq!(plain.actions(), "start a");

        let shared = crashed(json!({"containers": [{"name": "a"}, {"name": "b"}]}));
        assert_eq!(shared.run("b", Running, 0).actions(), "start a");
    }

    #[test]
    fn nothing_runs_in_the_network_of_a_vpn_that_is_down() {
        let vpn = json!({"name": "a", "securityContext": {"capabilities": {"add": ["NET_ADMIN"]}}});
        let mut awaited = vpn.clone();
        awaited["restartPolicy"] = json!("Always");
        for (spec, start) in [
            (json!({"containers": [vpn, {"name": "b"}]}), "start a,b"),
            (
                json!({"initContainers": [awaited], "containers": [{"name": "b"}]}),
                "start a",
            ),
        ] {
            let mut world = crashed(spec).run("b", Running, 0);
            back_off(&mut world);
            assert_eq!(world.actions(), "kill b in 10s");
            world.runtime.instances[0].state = Exited;
            assert_eq!(world.actions(), "stop sandbox s0");
            world.runtime.sandboxes[0].ready = false;
            assert_eq!(world.actions(), "");
            assert_eq!(world.plan().wake_at, Some(at(100)));

            // Its run stays, or its next crash would not count towards the back-off.
            world.now = at(100);
            assert_eq!(world.actions(), "create sandbox 1");
            replace_sandbox(&mut world);
            assert_eq!(world.actions(), start);
        }
    }
}
