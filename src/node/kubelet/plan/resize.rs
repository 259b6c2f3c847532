//! In-place resize of running containers. Upstream counterpart: `computePodResizeAction`.

use super::Observed;
use crate::pod;
use crate::qos::amount;
use crate::state::{ContainerRun, RunState};
use k8s_openapi::api::core::v1::{Container, ResourceRequirements};

const RESIZABLE: [&str; 2] = ["cpu", "memory"];

/// The resize does not fit on the node now (`Deferred`) or ever (`Infeasible`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResizePending {
    pub reason: &'static str,
    pub message: String,
}

/// How to apply a resize to a running container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resize {
    InPlace,
    ByRestart,
}

/// The resize that this run needs to match the pod spec, if any.
pub fn resize_of(
    observed: &Observed<'_>,
    container: &Container,
    run: &ContainerRun,
) -> Option<Resize> {
    if run.state != RunState::Running {
        return None;
    }
    let has = observed.actuated.get(&run.id)?.clone();
    let has = effective(has, observed.inherited.get(&run.id));
    let wanted = container.resources.clone().unwrap_or_default();
    let wanted = effective(wanted, pod::spec(observed.pod).resources.as_ref());
    let changed: Vec<&str> = RESIZABLE
        .into_iter()
        .filter(|name| differs(&has, &wanted, name))
        .collect();
    if changed.is_empty() {
        // The pod's own cgroup is resized along with its containers.
        return observed.is_pod_resize_due.then_some(Resize::InPlace);
    }
    let policies = container.resize_policy.iter().flatten();
    let by_restart = policies.into_iter().any(|policy| {
        policy.restart_policy == "RestartContainer"
            && changed.contains(&policy.resource_name.as_str())
    });
    Some(if by_restart {
        Resize::ByRestart
    } else {
        Resize::InPlace
    })
}

/// A container without limits of its own has those of its pod.
fn effective(
    mut own: ResourceRequirements,
    of_pod: Option<&ResourceRequirements>,
) -> ResourceRequirements {
    for (name, limit) in of_pod.iter().flat_map(|r| r.limits.iter().flatten()) {
        if amount(own.limits.as_ref(), name).is_zero() {
            let limits = own.limits.get_or_insert_default();
            limits.insert(name.clone(), limit.clone());
        }
    }
    own
}

fn differs(has: &ResourceRequirements, wanted: &ResourceRequirements, name: &str) -> bool {
    let limit = |r: &ResourceRequirements| amount(r.limits.as_ref(), name);
    let request = |r: &ResourceRequirements| amount(r.requests.as_ref(), name);
    limit(has) != limit(wanted) || request(has) != request(wanted)
}

/// Whether a resize is in progress or still needed.
pub fn is_resizing(observed: &Observed<'_>) -> bool {
    let mut all = pod::spec(observed.pod)
        .containers
        .iter()
        .chain(pod::init_containers(observed.pod));
    observed.busy.resizing
        || all.any(|container| {
            let run = observed.runtime.latest(&container.name);
            run.is_some_and(|run| resize_of(observed, container, run).is_some())
        })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use crate::fixture::World;
    use crate::state::RunState::Running;
    use serde_json::{from_value, json};

    #[test]
    fn a_pod_level_limit_follows_the_resize_policy_of_containers_that_inherit_it() {
        let policy = json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
        for (own, had, wanted) in [
            (json!({}), ["1", "1Gi"], "kill a in 30s"),
            (json!({}), ["2", "2Gi"], "resize a"),
            (json!({}), ["1", "2Gi"], ""),
            (json!({"limits": {"memory": "1Mi"}}), ["1", "1Gi"], ""),
        ] {
            let mut world = World::new(
                json!({"resources": {"limits": {"cpu": "1", "memory": "2Gi"}},
                "terminationGracePeriodSeconds": 30,
                "containers": [{"name": "a", "resizePolicy": policy, "resources": own}]}),
            )
            .with_sandbox()
            .run("a", Running, 0);
            let id = world.runtime.instances[0].id.clone();
            let of_pod = json!({"limits": {"cpu": had[0], "memory": had[1]}});
            world.actuated.insert(id.clone(), from_value(own).unwrap());
            world.inherited.insert(id, from_value(of_pod).unwrap());
            assert_eq!(world.actions(), wanted, "{had:?}");
        }
    }
}
