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
