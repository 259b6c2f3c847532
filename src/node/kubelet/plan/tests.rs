#![allow(clippy::unwrap_used)]

use super::*;
use crate::fixture::{World, at};
use crate::state::RunState::{Created, Exited, Running};
use serde_json::json;

fn two() -> World {
    World::new(
        json!({"containers": [{"name": "a", "image": "x"}, {"name": "b", "image": "y"}],
        "terminationGracePeriodSeconds": 30}),
    )
}

fn with_init() -> World {
    World::new(json!({
        "initContainers": [{"name": "i", "image": "x"}, {"name": "side", "image": "s", "restartPolicy": "Always"}],
        "containers": [{"name": "a", "image": "x"}],
        "restartPolicy": "Always", "terminationGracePeriodSeconds": 30}))
}

#[test]
fn a_container_restarts_for_a_device_that_it_lacks() {
    let keys = |keys: &[&str]| DeviceKeys::from_iter(keys.iter().map(|key| (*key).to_owned()));
    for (policy, present, expected) in [
        ("Always", &["x=1", "y=1"][..], ""),
        ("Always", &["x=1"], ""),
        ("Always", &["x=1", "y=2"], "kill a in 30s"),
        ("Never", &["x=1", "y=2"], ""),
    ] {
        let spec = json!({"containers": [{"name": "a", "image": "x"}], "restartPolicy": policy, "terminationGracePeriodSeconds": 30});
        let mut world = World::new(spec).with_sandbox().run("a", Running, 0);
        world.runtime.instances[0].devices = keys(&["x=1", "y=1"]);
        world.devices.insert("a".to_owned(), keys(present));
        assert_eq!(world.actions(), expected, "{policy} with {present:?}");
    }
}

#[test]
fn a_pod_leaves_crun_only_when_a_container_cannot_start_there() {
    // Whether the node avoids crun, the Pod's class, how `a` has ended, and whether `b` is stopped for a new sandbox.
    for (avoids_crun, class, reason, is_replaced) in [
        (true, None, "StartError", true),
        (true, None, "Error", false),
        (true, Some("crun"), "StartError", false),
        (false, None, "StartError", false),
    ] {
        let mut world = two()
            .with_sandbox()
            .run("b", Running, 0)
            .run("a", Exited, 128);
        world.pod.spec.as_mut().unwrap().runtime_class_name = class.map(str::to_owned);
        world.runtime.sandboxes[0].is_on_crun = true;
        world.runtime.instances[0].reason = reason.to_owned();
        let observed = Observed {
            avoids_crun,
            ..world.observed()
        };
        let changes = changes(&observed);
        assert_eq!(
            changes.kill_pod, is_replaced,
            "{avoids_crun} {class:?} {reason}"
        );
        assert_eq!(changes.create_sandbox.is_some(), is_replaced);
    }
}

#[test]
fn a_new_pod_is_mounted_then_gets_a_sandbox_then_containers() {
    let mut world = World::new(
        json!({"containers": [{"name": "a", "image": "x"}, {"name": "b", "image": "y",
        "volumeMounts": [{"name": "v", "mountPath": "/v"}]}],
        "volumes": [{"name": "v", "secret": {"secretName": "s"}}]}),
    );
    world.volumes = VolumePhase::Unmounted;
    assert_eq!(world.actions(), "mount");
    world.volumes = VolumePhase::Mounted;
    assert_eq!(world.actions(), "create sandbox 0");
    world.busy.creating_sandbox = true;
    assert_eq!(world.actions(), "");
    world.busy.creating_sandbox = false;
    let world = world.with_sandbox();
    assert_eq!(world.actions(), "start a,b");
}

#[test]
fn a_first_sandbox_does_not_wait_for_simple_volumes() {
    let with = |volume: serde_json::Value| {
        let container = json!({"name": "a", "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
        let mut world = World::new(json!({"containers": [container], "volumes": [volume]}));
        world.volumes = VolumePhase::Unmounted;
        world
    };
    let token = json!({"serviceAccountToken": {"path": "token"}});
    let map = |name: &str| json!({"configMap": {"name": name}});
    let mut world =
        with(json!({"name": "v", "projected": {"sources": [token, map("kube-root-ca.crt")]}}));
    assert_eq!(world.actions(), "mount; create sandbox 0");
    world.busy.mounting = true;
    let mut world = world.with_sandbox();
    assert_eq!(world.actions(), "", "containers wait for volumes");
    world.volumes = VolumePhase::Mounted;
    assert_eq!(world.actions(), "start a");
    for other in [
        json!({"name": "v", "projected": {"sources": [token, map("mine")]}}),
        json!({"name": "v", "secret": {"secretName": "s"}}),
    ] {
        assert_eq!(with(other).actions(), "mount");
    }
}

#[test]
fn what_is_under_way_is_not_asked_for_again() {
    let mut world = two().with_sandbox();
    world.busy.starting = ["b".to_owned()].into();
    let world = world.run("a", Running, 0);
    assert_eq!(world.actions(), "");
}

#[test]
fn init_containers_run_in_order_and_sidecars_stay() {
    let world = with_init().with_sandbox();
    assert_eq!(world.actions(), "start i");
    let world = world.run("i", Running, 0);
    assert_eq!(world.actions(), "");
    let mut world = world;
    world.runtime.instances.clear();
    let world = world.run("i", Exited, 0);
    assert_eq!(world.actions(), "start side");
    let world = world.run("side", Running, 0);
    assert_eq!(world.actions(), "start a");
    let mut world = world.run("a", Running, 0);
    assert_eq!(world.actions(), "");
    world.runtime.instances[1].state = Exited;
    assert_eq!(world.actions(), "start side");
}

#[test]
fn a_failed_init_container_is_fatal_only_under_never() {
    let failed = with_init().with_sandbox().run("i", Exited, 1);
    assert_eq!(failed.actions(), "start i");
    let mut never = failed;
    never.pod.spec.as_mut().unwrap().restart_policy = Some("Never".into());
    let plan = never.plan();
    assert!(plan.stop.is_some());
    assert_eq!(never.actions(), "stop sandbox s0");
}

#[test]
fn a_crashing_container_waits_its_turn() {
    let mut world = two()
        .with_sandbox()
        .run("b", Running, 0)
        .run("a", Exited, 1);
    assert_eq!(world.actions(), "start a");
    let key = crash_key(&pod::spec(&world.pod).containers[0]);
    world.crashes.advance(&key, at(90), at(90));
    world.now = at(95);
    let plan = world.plan();
    assert_eq!(plan.actions, []);
    assert_eq!(plan.backing_off, [("a".to_owned(), at(100))]);
    assert_eq!(plan.wake_at, Some(at(100)));
    world.now = at(100);
    assert_eq!(world.actions(), "start a");
}

#[test]
fn failed_probes_kill_with_their_own_grace() {
    let mut world = World::new(json!({"restartPolicy": "Always", "terminationGracePeriodSeconds": 30,
        "containers": [{"name": "a", "image": "x", "livenessProbe": {"terminationGracePeriodSeconds": 5}}]}))
    .with_sandbox()
    .run("a", Running, 0);
    assert_eq!(world.actions(), "");
    let failed = ProbeState {
        liveness: Some(false),
        ..ProbeState::default()
    };
    world.probes.insert("a-0".into(), failed);
    let plan = world.plan();
    assert_eq!(world.actions(), "kill a in 5s");
    let Action::Kill { message, .. } = &plan.actions[0] else {
        panic!("not a kill");
    };
    assert_eq!(
        message,
        "Container a failed liveness probe, will be restarted"
    );
    world.busy.killing.insert("a-0".into(), 5);
    assert_eq!(world.actions(), "");
}

#[test]
fn a_changed_image_restarts_the_container() {
    let mut world = two()
        .with_sandbox()
        .run("b", Running, 0)
        .run("a", Running, 0);
    world.pod.spec.as_mut().unwrap().containers[0].image = Some("x:2".into());
    assert_eq!(world.actions(), "kill a in 30s");
    world.runtime.instances[0].state = Exited;
    world.killed_for_restart.insert("a-0".into());
    assert_eq!(world.actions(), "start a");
}

#[test]
fn a_dead_sandbox_takes_the_containers_with_it() {
    let mut world = two().with_sandbox().run("a", Running, 0);
    world.runtime.sandboxes[0].ready = false;
    assert_eq!(world.actions(), "kill a in 30s");
    world.runtime.instances[0].state = Exited;
    assert_eq!(world.actions(), "create sandbox 1");
}

#[test]
fn a_container_that_is_stopped_with_its_dead_sandbox_runs_again_whatever_its_exit_code() {
    for (policy, expected) in [("Always", true), ("OnFailure", true), ("Never", false)] {
        let spec = json!({"restartPolicy": policy, "containers": [{"name": "a"}]});
        let mut world = World::new(spec).with_sandbox().run("a", Running, 0);
        world.runtime.sandboxes[0].ready = false;
        let actions = world.plan().actions;
        assert!(
            matches!(actions[..], [Action::Kill { restarts, .. }] if restarts == expected),
            "{policy}: {actions:?}"
        );
    }
}

#[test]
fn deletion_goes_down_step_by_step() {
    let mut world = two()
        .with_sandbox()
        .run("b", Running, 0)
        .run("a", Running, 0)
        .deleted(30);
    assert_eq!(world.actions(), "kill a in 30s; kill b in 30s");
    world.busy.killing = [("a-0".into(), 30), ("b-0".into(), 30)].into();
    assert_eq!(world.actions(), "");
    world.pod.metadata.deletion_grace_period_seconds = Some(0);
    assert_eq!(world.actions(), "kill a in 2s; kill b in 2s");
    world.busy.killing.clear();
    for instance in &mut world.runtime.instances {
        instance.state = Exited;
    }
    assert_eq!(world.actions(), "stop sandbox s0");
    world.runtime.sandboxes[0].ready = false;
    assert_eq!(world.actions(), "release");
    world.volumes = VolumePhase::Released;
    assert_eq!(world.actions(), "");
    world.is_reported = true;
    assert_eq!(world.actions(), "delete");
    world.is_gone = true;
    assert_eq!(world.actions(), "purge");
    world.is_purged = true;
    assert_eq!(world.actions(), "retire");
}

#[test]
fn deletion_cancels_a_start_and_stops_sidecars_last() {
    let mut world = with_init()
        .with_sandbox()
        .run("i", Exited, 0)
        .run("side", Running, 0)
        .run("a", Running, 0)
        .deleted(30);
    world.busy.starting = ["a".to_owned()].into();
    assert_eq!(world.actions(), "cancel start; kill a in 30s");
    world.busy.starting.clear();
    world.runtime.instances[0].state = Exited;
    world.stopping_since = Some(at(90));
    assert_eq!(world.actions(), "kill side in 20s");
}

#[test]
fn the_deadline_stops_the_pod() {
    let mut world = two()
        .with_sandbox()
        .run("a", Running, 0)
        .run("b", Running, 0);
    world.pod.spec.as_mut().unwrap().active_deadline_seconds = Some(60);
    world.previous.start_time = Some(crate::status::wire_time(at(50)));
    assert_eq!(world.plan().wake_at, Some(at(110)));
    world.now = at(110);
    assert_eq!(world.actions(), "kill b in 30s; kill a in 30s");
}

#[test]
fn old_runs_are_pruned() {
    let world = two()
        .with_sandbox()
        .run("b", Running, 0)
        .run("a", Exited, 1)
        .run("a", Exited, 1)
        .run("a", Running, 0);
    assert_eq!(world.actions(), "remove container a-0");
}

#[test]
fn a_refused_pod_only_reports() {
    let mut world = two();
    world.volumes = VolumePhase::Released;
    world.verdict = Some(Verdict {
        is_disruption: false,
        reason: "OutOfcpu".into(),
        message: "x".into(),
        refused: true,
        grace: None,
    });
    let plan = world.plan();
    assert_eq!(plan.actions, []);
    assert_eq!(plan.status.phase.as_deref(), Some("Failed"));
    assert_eq!(plan.status.reason.as_deref(), Some("OutOfcpu"));
}

#[test]
fn a_created_container_is_started_again() {
    let world = two()
        .with_sandbox()
        .run("b", Running, 0)
        .run("a", Created, 0);
    assert_eq!(world.actions(), "start a");
}

#[test]
fn resources_change_in_place_or_by_restart() {
    let spec = json!({"containers": [{"name": "a", "image": "x", "resources": {"requests": {"cpu": "200m"}}}]});
    let mut world = World::new(spec).with_sandbox().run("a", Running, 0);
    let has = json!({"requests": {"cpu": "0.2"}});
    world
        .actuated
        .insert("a-0".into(), serde_json::from_value(has).unwrap());
    assert_eq!(world.actions(), "");
    let has = json!({"requests": {"cpu": "100m"}});
    world
        .actuated
        .insert("a-0".into(), serde_json::from_value(has).unwrap());
    assert_eq!(world.actions(), "resize a");
    let status = serde_json::to_value(world.plan().status).unwrap();
    let row = &status["containerStatuses"][0];
    assert_eq!(row["resources"]["requests"]["cpu"], "100m");
    assert_eq!(row["allocatedResources"]["cpu"], "200m");
    assert_eq!(status["conditions"][0]["type"], "PodResizeInProgress");
    world.resize_pending = Some(ResizePending {
        reason: "Deferred",
        message: "m".into(),
    });
    assert_eq!(world.actions(), "");
    world.resize_pending = None;
    let policy = json!([{"resourceName": "cpu", "restartPolicy": "RestartContainer"}]);
    world.pod.spec.as_mut().unwrap().containers[0].resize_policy =
        serde_json::from_value(policy).unwrap();
    assert_eq!(world.actions(), "kill a in 2s");
}

#[test]
fn a_sidecar_outlives_a_container_that_is_just_starting() {
    let mut world = with_init()
        .with_sandbox()
        .run("i", Exited, 0)
        .run("side", Running, 0)
        .deleted(30);
    world.busy.starting = ["a".to_owned()].into();
    assert_eq!(world.actions(), "cancel start");
}

#[test]
fn a_container_that_was_killed_for_a_restart_starts_again_whatever_its_exit_code() {
    let failed = ProbeState {
        liveness: Some(false),
        ..ProbeState::default()
    };
    // The policy, and the image that replaces a failing probe as the cause of the kill.
    for (policy, new_image) in [
        ("OnFailure", None),
        ("OnFailure", Some("x:2")),
        ("Never", Some("x:2")),
    ] {
        let spec = json!({"restartPolicy": policy, "containers": [{"name": "a", "image": "x", "livenessProbe": {}}]});
        let mut world = World::new(spec).with_sandbox().run("a", Running, 0);
        if let Some(image) = new_image {
            world.pod.spec.as_mut().unwrap().containers[0].image = Some(image.into());
        } else {
            world.probes.insert("a-0".into(), failed);
        }
        assert!(matches!(
            world.plan().actions[..],
            [Action::Kill { restarts: true, .. }]
        ));

        world.killed_for_restart.insert("a-0".into());
        world.runtime.instances[0].state = Exited;
        assert_eq!(world.actions(), "start a", "{policy}");
        assert_eq!(world.plan().status.phase.as_deref(), Some("Running"));

        // The next run's own end counts.
        assert_eq!(world.run("a", Exited, 0).actions(), "stop sandbox s0");
    }
}

/// A Job's Pod whose container `a` runs beside the sidecars `first`, which has a `preStop` hook, and `second`.
fn with_sidecars() -> World {
    let first = json!({"name": "first", "restartPolicy": "Always", "lifecycle": {"preStop": {"sleep": {"seconds": 5}}}});
    World::new(json!({"restartPolicy": "Never", "terminationGracePeriodSeconds": 30,
        "initContainers": [first, {"name": "second", "restartPolicy": "Always"}],
        "containers": [{"name": "a", "livenessProbe": {}}], "ephemeralContainers": [{"name": "debug"}]}))
    .with_sandbox()
    .run("debug", Exited, 0)
    .run("first", Running, 0)
    .run("second", Running, 0)
    .run("a", Running, 0)
}

#[test]
fn the_sidecars_of_a_finished_pod_stop_in_reverse_order_and_stay_stopped() {
    let mut world = with_sidecars();
    world.runtime.instances[0].state = Exited;
    assert_eq!(world.actions(), "kill second in 30s; run preStop of first");
    assert_eq!(world.plan().status.phase.as_deref(), Some("Running"));

    world.busy.pre_stop_hooks.insert("first-0".into(), false);
    world.runtime.instances[1].state = Exited;
    world.runtime.instances[1].exit_code = 137;
    assert_eq!(world.actions(), "kill first in 30s");

    world.runtime.instances[2].state = Exited;
    world.runtime.sandboxes[0].ready = false;
    assert_eq!(world.plan().status.phase.as_deref(), Some("Succeeded"));
}

#[test]
fn the_hook_of_a_sidecar_begins_with_the_termination_and_delays_its_kill() {
    let mut world = with_sidecars().deleted(30);
    world.stopping_since = Some(at(100));
    assert_eq!(world.actions(), "kill a in 30s; run preStop of first");

    world.busy.pre_stop_hooks.insert("first-0".into(), true);
    world.runtime.instances[0].state = Exited;
    world.runtime.instances[1].state = Exited;
    assert_eq!(world.actions(), "");
    assert_eq!(world.plan().wake_at, Some(at(130)));

    world.now = at(130);
    assert_eq!(world.actions(), "kill first in 2s");
}

#[test]
fn sidecars_wait_for_a_failing_container_but_not_for_an_ephemeral_one() {
    let mut world = with_sidecars();
    let failed = ProbeState {
        liveness: Some(false),
        ..ProbeState::default()
    };
    world.probes.insert("a-0".into(), failed);
    assert_eq!(world.actions(), "kill a in 30s");

    world.runtime.instances[0].state = Exited;
    world.runtime.instances[3].state = Running;
    assert_eq!(
        world.actions(),
        "kill debug in 30s; kill second in 30s; run preStop of first"
    );
}

#[test]
fn a_new_sandbox_runs_its_init_containers_although_a_container_was_left_created() {
    let mut world = with_init().with_sandbox().run("a", Created, 0);
    world.runtime.instances[0].sandbox_id = "before the power cut".into();
    assert_eq!(world.actions(), "start i");
}

#[test]
fn a_resize_ends_the_back_off() {
    let mut world = two()
        .with_sandbox()
        .run("b", Running, 0)
        .run("a", Exited, 137);
    let container = &mut world.pod.spec.as_mut().unwrap().containers[0];
    world.crashes.advance(&crash_key(container), at(90), at(90));
    world.now = at(91);
    assert_eq!(world.actions(), "");

    let more = serde_json::from_value(json!({"limits": {"memory": "1Gi"}})).unwrap();
    world.pod.spec.as_mut().unwrap().containers[0].resources = Some(more);
    assert_eq!(world.actions(), "start a");
}

#[test]
fn a_deadline_does_not_relabel_a_pod_that_has_failed_in_time() {
    let spec = json!({"restartPolicy": "Never", "activeDeadlineSeconds": 60, "containers": [{"name": "a"}]});
    let mut world = World::new(spec).with_sandbox().run("a", Exited, 1);
    world.runtime.sandboxes[0].ready = false;
    world.previous = world.plan().status;
    world.now = at(1000);
    let status = world.plan().status;
    assert_eq!(
        (status.phase.as_deref(), status.reason),
        (Some("Failed"), None)
    );
}

#[test]
fn a_deletion_shortens_the_grace_period_of_an_eviction() {
    let mut world = two().with_sandbox().run("a", Running, 0).deleted(5);
    world.verdict = Some(Verdict {
        reason: "Evicted".into(),
        message: String::new(),
        refused: false,
        grace: Some(30),
        is_disruption: true,
    });
    assert_eq!(world.actions(), "kill a in 5s");
}

#[test]
fn a_sandbox_that_dies_before_a_restart_is_replaced_or_ends_the_pod() {
    for (policy, exit_code, actions, phase) in [
        ("OnFailure", 0, "create sandbox 1", "Running"),
        ("Never", 0, "release", "Succeeded"),
        ("Never", 137, "release", "Failed"),
    ] {
        let spec = json!({"restartPolicy": policy, "containers": [{"name": "a"}]});
        let mut world = World::new(spec).with_sandbox().run("a", Exited, exit_code);
        world.killed_for_restart.insert("a-0".into());
        world.runtime.sandboxes[0].ready = false;
        assert_eq!(world.actions(), actions, "{policy}");
        assert_eq!(world.plan().status.phase.as_deref(), Some(phase));
    }
}

#[test]
fn a_sidecar_starts_again_only_after_its_kill() {
    let mut world = with_sidecars();
    let sidecars = world.pod.spec.as_mut().unwrap().init_containers.as_mut();
    sidecars.unwrap()[1].image = Some("x:2".into());
    assert_eq!(world.actions(), "kill second in 30s");

    world.runtime.instances[1].state = Exited;
    assert_eq!(world.actions(), "start second");
}

#[test]
fn a_kill_for_a_restart_is_never_reported_as_the_final_state() {
    for (policy, exit_code) in [("OnFailure", 0), ("Never", 0), ("Never", 137)] {
        let spec = json!({"restartPolicy": policy, "containers": [{"name": "a"}]});
        let mut world = World::new(spec).with_sandbox().run("a", Exited, exit_code);
        world.killed_for_restart.insert("a-0".into());
        assert_eq!(world.actions(), "start a", "{policy}");

        let status = serde_json::to_value(world.plan().status).unwrap();
        let container = &status["containerStatuses"][0];
        assert!(container["state"]["waiting"].is_object(), "{status}");
        assert_eq!(container["lastState"]["terminated"]["exitCode"], exit_code);
        assert_eq!(status["phase"], "Running", "{policy}");
    }
}

#[test]
fn an_evicted_pod_loses_its_containers_once_reported_and_keeps_its_status() {
    let mut world = two()
        .run("a", Exited, 1)
        .run("a", Exited, 137)
        .run("b", Exited, 0)
        .evicted();
    world.volumes = VolumePhase::Released;
    assert_eq!(world.actions(), "");

    world.previous = world.plan().status;
    world.is_reported = true;
    // As after a restart of the agent.
    world.verdict = None;
    world.pod.status = Some(world.previous.clone());
    assert_eq!(world.actions(), "free container b-0; free container a-0");

    world.runtime.instances.retain(|run| run.id == "a-1");
    assert_eq!(world.actions(), "free container a-1");
    assert_eq!(world.plan().status, world.previous);

    world.runtime.instances.clear();
    assert_eq!(world.actions(), "");
    assert_eq!(world.plan().status, world.previous);
}

#[test]
fn a_pod_that_has_ended_by_itself_keeps_its_containers() {
    let spec = json!({"restartPolicy": "Never", "containers": [{"name": "a"}]});
    let mut world = World::new(spec).run("a", Exited, 1);
    world.volumes = VolumePhase::Released;
    world.is_reported = true;
    assert_eq!(world.actions(), "");
}
