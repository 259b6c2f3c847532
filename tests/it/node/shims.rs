//! Pods that share a containerd shim.

use std::collections::BTreeSet;

use super::scene::{FOREVER, Scene, main_container};

const GROUP: &str = "io.containerd.runc.v2.group";

/// The parent of the Pod's container, found by the variable that names it.
fn shim(scene: &Scene<'_>, pod: &str) -> u32 {
    let mark = format!("MARK={}-{pod}", scene.namespace());
    let marked = |pid: u32| {
        let environment = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        let mut variables = environment.split(|byte| *byte == 0);
        variables.any(|variable| variable == mark.as_bytes())
    };
    let parent = |pid: u32| -> Option<u32> {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
        line.trim().parse().ok()
    };
    let is_ours = |pid: &u32| {
        let command = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        command.contains(&scene.node.containerd_socket())
    };
    let pids = std::fs::read_dir("/proc").unwrap().flatten();
    let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let mut parents = pids.filter(|pid| marked(*pid)).filter_map(parent);
    parents.find(is_ours).expect("a shim runs the container")
}

fn start(scene: &Scene<'_>, name: &str, metadata: &str, spec: &str) {
    let mark = format!(
        ", env: [{{name: MARK, value: {}-{name}}}]",
        scene.namespace()
    );
    let container = main_container(&format!("echo hello; {FOREVER}"), &mark);
    scene.pod_with(name, metadata, &format!("{spec}{container}"));
}

fn restarts(scene: &Scene<'_>, pod: &str, count: &str) {
    let path = "{.status.containerStatuses[0].restartCount}";
    scene.until_is(&format!("pod/{pod}"), path, count);
    scene.until("the container runs", || {
        scene.try_exec(pod, "true").map(drop)
    });
}

/// Critical Pods have groups of their own, which no other scenario uses.
pub(super) fn shared(scene: &Scene<'_>) {
    let critical = "priorityClassName: system-node-critical, ";
    start(scene, "first", "", critical);
    scene.ready("pod/first");
    start(scene, "second", "", critical);
    let choosing = format!(", annotations: {{{GROUP}: mine}}");
    start(scene, "choosing", &choosing, critical);
    start(scene, "ordinary", "", "");
    scene.ready("pod --all");
    let shims = ["first", "second", "choosing"].map(|pod| shim(scene, pod));
    let shared = shims[0];
    scene.truth("one shim for three Pods", BTreeSet::from(shims).len() == 1);
    scene.truth("critical Pods are apart", shim(scene, "ordinary") != shared);
    scene.event("choosing", "AnnotationIgnored", GROUP);
    scene.answers(
        "second",
        &[(
            "cat /proc/1/environ | grep -c GOGC; echo ${GOGC:-unset}",
            "0\nunset",
        )],
    );

    // The shim's working directory goes with its first Pod.
    scene.kubectl("delete pod first");
    let _ = scene.try_exec("second", "kill 1");
    restarts(scene, "second", "1");
    scene.truth(
        "a restart stays in the group",
        shim(scene, "second") == shared,
    );
    scene.until("the log is written", || {
        let log = scene.attempt("logs second")?;
        log.contains("hello").then_some(()).ok_or(log)
    });

    crate::support::run(std::process::Command::new("kill").args(["-9", &shared.to_string()]));
    restarts(scene, "second", "2");
    restarts(scene, "choosing", "1");
    restarts(scene, "ordinary", "0");
}
