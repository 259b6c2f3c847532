//! Pods that do not start or do not stay up.

use super::*;

fn creating(world: World) -> World {
    let status = json!({"status": {"phase": "Pending", "conditions": []}});
    let waiting = json!({"state": {"waiting": {"reason": "ContainerCreating"}}});
    world.pod(status).container(waiting)
}

#[tokio::test(start_paused = true)]
async fn a_claim_is_broken_if_its_own_volume_cannot_be_mounted() {
    let mut world = World::healthy().with(Kind::PersistentVolume, "pv", json!({}));
    for name in ["data", "cache", "idle"] {
        let bound = json!({"spec": {"volumeName": "pv"}, "status": {"phase": "Bound"}});
        world = world.with(Kind::PersistentVolumeClaim, name, bound);
    }
    let volumes = ["data", "cache"]
        .map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
    let world = world.pod(json!({"spec": {"volumes": volumes}}));
    world.expect("pvc/data", Layer::None, "is healthy").await;
    world
        .expect("pvc/idle", Layer::None, "leaves out the data")
        .await;
    let message = r#"MountVolume.SetUp failed for volume "data" : path "/srv/it's" does not exist"#;
    let world = creating(world).event("Pod-web", 5, "FailedMount", message);
    for object in ["pod/web", "pvc/data"] {
        world.expect(object, Layer::Storage, "does not exist").await;
        let next = world.why(object).await.finding.next.to_string();
        assert!(
            next.starts_with(r"sudo ls -ld '/srv/it'\''s'   # on node pi: restore"),
            "{next}"
        );
    }
    world.expect("pvc/cache", Layer::None, "").await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_waits_for_its_signer_or_its_trust_bundle() {
    for (error, cause) in [
        (
            "waiting for a certificate from signer x/y: it is Denied (No): never",
            "waits for a certificate from signer x/y: it is Denied",
        ),
        (
            "no ClusterTrustBundle matches the name home",
            "waits for a trust bundle",
        ),
    ] {
        let message = format!(r#"MountVolume.SetUp failed for volume "tls" : {error}"#);
        let world = creating(World::healthy()).event("Pod-web", 5, "FailedMount", &message);
        world.expect("pod/web", Layer::Config, cause).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_secret_in_an_error_of_a_mount_stays_in_the_cluster() {
    let error = "rpc error: code = Internal desc = mount -o password=hunter2";
    let waiting = json!({"reason": "CreateContainerConfigError", "message": "error SubPath `/hunter2` must not"});
    for world in [
        creating(World::healthy()).event("Pod-web", 5, "FailedMount", error),
        World::healthy().container(json!({"state": {"waiting": waiting}})),
    ] {
        let diagnosis = world.why("pod/web").await;
        assert!(diagnosis.finding.cause.contains("hunter2"));
        assert!(!diagnosis.public_cause.contains("hunter2"));
    }
}

/// Its container has these fields, and was killed 10 s ago.
fn killed(mut container: Value) -> World {
    container["name"] = "main".into();
    let exit = json!({"exitCode": 137, "startedAt": ago(20), "finishedAt": ago(10)});
    World::healthy()
        .running(container)
        .container(json!({"state": {"terminated": exit}}))
}

#[tokio::test(start_paused = true)]
async fn a_failing_post_start_hook_is_named() {
    let world = killed(json!({"lifecycle": {"postStart": {"exec": {"command": ["false"]}}}}));
    world.expect("pod/web", Layer::Container, "code 137").await;
    let waiting = json!({"state": {"waiting": {"reason": "PostStartHookError"}}});
    world
        .clone()
        .container(waiting)
        .expect("pod/web", Layer::Container, "postStart hook")
        .await;
    let world = world.event("Pod-web", 20, "FailedPostStartHook", "PostStartHook failed");
    world
        .expect("pod/web", Layer::Container, "postStart hook")
        .await;
    assert!(
        world
            .why("pod/web")
            .await
            .to_string()
            .contains("event FailedPostStartHook")
    );
}

#[tokio::test(start_paused = true)]
async fn a_cause_that_events_could_overturn_says_so_if_they_are_forbidden() {
    let short = json!({"spec": {"replicas": 1}});
    let rows = [
        (
            killed(json!({"livenessProbe": {}})),
            "pod/web",
            "a failing liveness probe",
        ),
        (creating(World::healthy()), "pod/web", "a missing ConfigMap"),
        (
            World::healthy().with(Kind::StatefulSet, "db", short),
            "sts/db",
            "a quota",
        ),
    ];
    for (world, object, other) in rows {
        let cause = world.why(object).await.finding.cause;
        assert!(!cause.contains("events"), "{cause}");
        let forbidden = Err(Failure::Status(403, "forbidden".into()));
        let blind = world.responding(Query::List(Kind::Event, "shop".into()), forbidden);
        let cause = blind.why(object).await.finding.cause;
        let wanted = format!("events could not be read, so the cause may also be {other}");
        assert!(cause.contains(&wanted), "{cause}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_runtime_that_is_too_old_is_named_also_for_a_pod_that_has_run() {
    let message = sampan_reasons::kubelet::RUNTIME_LACKS.format([
        &"containerd 1.6",
        &"hostUsers: false",
        &"containerd 2.0",
    ]);
    World::healthy()
        .pod(json!({"status": {"conditions": [{"type": "PodReadyToStartContainers", "status": "False"}]}}))
        .container(json!({"state": {"terminated": {"exitCode": 255, "reason": "Unknown"}}}))
        .event("Pod-web", 5, "FailedCreatePodSandBox", &message)
        .expect("pod/web", Layer::Node, "at least containerd 2.0; node pi has containerd 1.6").await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_started_from_the_cache_is_not_called_healthy() {
    let message = "The registry cannot be reached, so the cached image is used";
    let cached = World::healthy().event("Pod-web", 60, "UsingCachedImage", message);
    cached
        .expect("pod/web", Layer::None, "may run an outdated")
        .await;
    let pulled = cached.event("Pod-web", 30, "Pulled", "Successfully pulled image");
    pulled.expect("pod/web", Layer::None, "is healthy").await;
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_registry_suggests_an_import() {
    let waiting = json!({"reason": "ErrImagePull", "message": "dial tcp: no such host"});
    creating(World::healthy())
        .container(json!({"state": {"waiting": waiting}}))
        .expect("pod/web", Layer::Image, "`sudo sampan image import`")
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_recorded_digest_that_has_left_its_registry_needs_a_pull() {
    use sampan_types::keys;

    for (recorded, error, expected) in [
        ("app:1", "not found", "a pull takes the tag's present image"),
        (
            "app:1",
            "dial tcp: i/o timeout",
            "cannot reach the registry",
        ),
        // The owner has written this digest, so no pull replaces it.
        ("other:1", "not found", "was not found in the registry"),
    ] {
        let annotations = json!({keys::COMPOSE_IMAGES: format!("{recorded}=sha256:a")});
        let pod = json!({
            "metadata": {"labels": {keys::COMPOSE_PROJECT: "shop"}},
            "spec": {"containers": [{"name": "main", "image": "app:1@sha256:a"}]},
        });
        let waiting = json!({"reason": "ErrImagePull", "message": error});
        creating(World::healthy())
            .with(
                Kind::Namespace,
                "shop",
                json!({"metadata": {"annotations": annotations}}),
            )
            .with(Kind::Pod, "web", pod)
            .container(json!({"state": {"waiting": waiting}}))
            .expect("pod/web", Layer::Image, expected)
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_container_that_ended_with_its_machine_is_no_cause() {
    for (code, reason) in [(255, "Unknown"), (143, "Error"), (0, "Completed")] {
        let conditions = json!([{"type": "PodReadyToStartContainers", "status": "False"}]);
        let world = World::healthy()
            .container(json!({"state": {"terminated": {"exitCode": code, "reason": reason}}}))
            .with(
                Kind::Pod,
                "web",
                json!({"status": {"conditions": conditions}}),
            );
        world.expect("pod/web", Layer::Node, "on node pi").await;

        let event = json!({"type": "Warning", "reason": "FailedMount", "message": "/mnt/usb is not mounted", "involvedObject": {"uid": "Pod-web"}});
        world
            .with(Kind::Event, "mount", event)
            .expect("pod/web", Layer::Storage, "cannot be mounted")
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_odd_reference_looks_like_no_command_of_ours() {
    let odd = "`reboot`";
    for spec in [
        json!({"volumes": [{"name": "a", "persistentVolumeClaim": {"claimName": odd}}]}),
        json!({"volumes": [{"name": "a", "configMap": {"name": odd}}]}),
        json!({"containers": [{"name": "main", "image": odd}]}),
    ] {
        let reason = match spec.get("volumes") {
            Some(_) => "ContainerCreating",
            None => "InvalidImageName",
        };
        let world = creating(World::healthy())
            .container(json!({"state": {"waiting": {"reason": reason}}}))
            .pod(json!({"spec": spec}));
        let cause = world.why("pod/web").await.finding.cause;
        assert!(cause.contains("'reboot'"), "{cause}");
    }
}
