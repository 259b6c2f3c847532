//! Protections that need a recent runtime. A Pod gets them, as on containerd 2 in the long run, or does not start.

use super::scene::{FOREVER, Scene, main_container};

fn runtime_has(scene: &Scene<'_>, feature: &str) -> bool {
    let reported = scene.field(
        "node/n",
        &format!("{{.status.runtimeHandlers[*].features.{feature}}}"),
    );
    println!("{feature} of the runtime: {reported:?}");
    reported.contains("true")
}

pub(super) fn user_namespaces(scene: &Scene<'_>) {
    let spec = "hostUsers: false, volumes: [{name: v, emptyDir: {}}], ".to_owned()
        + &main_container(FOREVER, ", volumeMounts: [{name: v, mountPath: /v}]");
    scene.pod("a", &spec);
    if !runtime_has(scene, "userNamespaces") {
        scene.event(
            "a",
            "FailedCreatePodSandBox",
            "does not support hostUsers: false",
        );
        return scene.phase("a", "Pending");
    }

    scene.pod("b", &spec);
    let [a, b] = ["a", "b"].map(|pod| {
        scene.ready(&format!("pod/{pod}"));
        scene.is(
            "the owners in a volume",
            &scene.exec(pod, "touch /v/f; stat -c %u /v /v/f"),
            "0\n0",
        );
        scene
            .exec(pod, "awk '{ printf $2 }' /proc/self/uid_map")
            .parse::<u32>()
            .unwrap()
    });
    scene.truth(
        "each Pod has host IDs of its own",
        a.min(b) >= 65536 && a.abs_diff(b) >= 65536,
    );
}

pub(super) fn recursive_read_only(scene: &Scene<'_>) {
    const STATUS: &str = "{.status.containerStatuses[0].volumeMounts[0].recursiveReadOnly}";
    // /dev/shm is a mount below /dev.
    for (name, mode) in [("required", "Enabled"), ("optional", "IfPossible")] {
        let mount = format!(
            ", volumeMounts: [{{name: v, mountPath: /v, readOnly: true, recursiveReadOnly: {mode}}}]"
        );
        scene.pod(
            name,
            &("volumes: [{name: v, hostPath: {path: /dev}}], ".to_owned()
                + &main_container(FOREVER, &mount)),
        );
    }
    let has = |pod: &str, status: &str, mode: &str| {
        scene.ready(&format!("pod/{pod}"));
        scene.until_is(&format!("pod/{pod}"), STATUS, status);
        scene.has(
            "the inner mount",
            &scene.exec(pod, "grep /v/shm /proc/mounts"),
            mode,
        );
    };

    if runtime_has(scene, "recursiveReadOnlyMounts") {
        has("required", "Enabled", " ro,");
        has("optional", "Enabled", " ro,");
    } else {
        scene.event(
            "required",
            "Failed",
            "does not support recursiveReadOnly: Enabled",
        );
        has("optional", "Disabled", " rw,");
    }
}
