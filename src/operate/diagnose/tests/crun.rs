//! Failures that crun may have caused.

use super::logs::crashed;
use super::*;

fn on_crun(world: World) -> World {
    let sandbox =
        json!({"type": "PodReadyToStartContainers", "status": "True", "reason": "RunsOnCrun"});
    world.pod(json!({"status": {"conditions": [sandbox]}}))
}

#[tokio::test(start_paused = true)]
async fn a_log_that_shows_a_difference_names_crun_only_on_crun() {
    for (line, difference) in [
        (
            "Cannot open TUN/TAP dev /dev/net/tun: Operation not permitted",
            "denies /dev/net/tun",
        ),
        (
            "tar: etc: Cannot change mode to rwxr-xr-x: Operation not permitted",
            "system calls",
        ),
        ("error: $HOME is not defined", "sets no HOME"),
    ] {
        let cause = on_crun(crashed(line)).why("pod/web").await.finding.cause;
        assert!(
            cause.contains(difference) && cause.contains("--default-runtime=crun"),
            "{cause}"
        );
        assert!(!cause.contains("privileged"), "{cause}");

        let by_class = crashed(line).pod(json!({"spec": {"runtimeClassName": "crun"}}));
        by_class
            .expect("pod/web", Layer::Container, "remove its runtimeClassName")
            .await;

        let cause = crashed(line).why("pod/web").await.finding.cause;
        assert!(!cause.contains("crun"), "{cause}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_start_names_crun_unless_the_command_is_missing() {
    for (message, is_suspected) in [
        (
            "OCI runtime create failed: mkdir `/app/uploads`: File exists",
            true,
        ),
        (
            "OCI runtime create failed: executable file `/nothing` not found in $PATH",
            false,
        ),
    ] {
        let exit = json!({"exitCode": 128, "reason": "StartError", "message": message});
        let world = World::healthy().container(json!({"state": {"terminated": exit}}));
        let cause = on_crun(world).why("pod/web").await.finding.cause;
        assert_eq!(cause.contains("runs on crun"), is_suspected, "{cause}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_running_pod_is_named_if_only_crun_creates_its_mount_point() {
    let world = |outer: &Value, inner: &[&str]| {
        let inner = inner
            .iter()
            .map(|path| json!({"name": "cache", "mountPath": path}));
        let mounts: Vec<Value> = inner.chain([outer.clone()]).collect();
        let items = json!([{"key": "a", "path": "conf/sites/a"}]);
        let volumes = json!([{"name": "cache", "emptyDir": {}}, {"name": "empty", "emptyDir": {}},
            {"name": "host", "hostPath": {"path": "/srv"}}, {"name": "map", "configMap": {"name": "files", "items": items}},
            {"name": "all", "projected": {"sources": [{"secret": {"name": "files", "items": items}}]}}]);
        let containers = json!([{"name": "main", "volumeMounts": mounts}]);
        World::healthy().pod(json!({"spec": {"containers": containers, "volumes": volumes}}))
    };
    let is_named = async |world: World| {
        let found = suspects::problems(world).await;
        found.contains("Pod web runs on crun") && found.contains("/app/x in the read-only /app")
    };
    let whole = |name: &str, read_only: bool| json!({"name": name, "mountPath": "/app", "readOnly": read_only});
    let part = |name: &str, path: &str| json!({"name": name, "mountPath": "/app", "subPath": path});

    for (outer, inner) in [
        (whole("empty", true), &["/app/x/y", "/app/x"][..]),
        (part("map", "conf"), &["/app/sites", "/app/x"]),
        (part("all", "conf"), &["/app/x"]),
    ] {
        assert!(is_named(on_crun(world(&outer, inner))).await, "{outer}");
        assert!(!is_named(world(&outer, inner)).await, "{outer}");
        let class = json!({"spec": {"runtimeClassName": "crun"}});
        assert!(!is_named(on_crun(world(&outer, inner)).pod(class)).await);
    }
    for (outer, inner) in [
        (whole("empty", true), &["/app-x"][..]),
        (whole("empty", false), &["/app/x"]),
        (whole("host", true), &["/app/x"]),
        (whole("map", true), &["/app/x"]),
        (part("map", "."), &["/app/x"]),
        (part("map", "conf"), &["/app/sites", "/app/sites/x"]),
    ] {
        let found = suspects::problems(on_crun(world(&outer, inner))).await;
        assert!(!found.contains("runs on crun"), "{outer}: {found}");
    }
}
