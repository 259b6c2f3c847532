//! Pods that share a containerd shim.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::Node;
use super::scene::{FOREVER, Scene, main_container};
use crate::support::machine::Ended;
use crate::support::{eventually, run};

const GROUP: &str = "io.containerd.runc.v2.group";

/// Each running copy of the Pod's container with its shim, found by the variable that names it.
pub(super) fn copies(scene: &Scene<'_>, pod: &str) -> Vec<(u32, u32)> {
    let mark = format!("MARK={}-{pod}", scene.namespace());
    let marked = |pid: u32| {
        let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        let mut variables = environment.split(|byte| *byte == 0);
        variables.any(|variable| variable == mark.as_bytes())
    };
    let parent = |pid: u32| -> Option<u32> {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
        line.trim().parse().ok()
    };
    let is_ours = |pid: &u32| {
        let command = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        command.contains(&scene.node.containerd_socket())
    };
    let pids = fs::read_dir("/proc").unwrap().flatten();
    let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let with_shim = |pid| Some((pid, parent(pid).filter(is_ours)?));
    pids.filter(|pid| marked(*pid))
        .filter_map(with_shim)
        .collect()
}

pub(super) fn shim(scene: &Scene<'_>, pod: &str) -> u32 {
    copies(scene, pod)
        .first()
        .expect("a shim runs the container")
        .1
}

/// A process in the Pod's cgroup that the runtime does not know, and that ignores SIGTERM.
fn stray(scene: &Scene<'_>, pod: &str) -> Ended {
    let cgroups = fs::read_to_string(format!("/proc/{}/cgroup", copies(scene, pod)[0].0)).unwrap();
    let path = cgroups
        .split([':', '\n'])
        .find(|word| word.contains("/kubepods/"))
        .unwrap();
    let directories =
        ["/sys/fs/cgroup/cpu", "/sys/fs/cgroup"].map(|root| PathBuf::from(format!("{root}{path}")));
    let lost = directories
        .iter()
        .find(|one| one.exists())
        .unwrap()
        .with_file_name("lost");
    let process = Ended(
        Command::new("sh")
            .args(["-c", "trap '' TERM; exec sleep 900"])
            .spawn()
            .unwrap(),
    );
    fs::create_dir(&lost).unwrap();
    fs::write(lost.join("cgroup.procs"), process.0.id().to_string()).unwrap();
    process
}

pub(super) fn start(scene: &Scene<'_>, name: &str, metadata: &str, spec: &str) {
    let mark = format!(
        ", env: [{{name: MARK, value: {}-{name}}}]",
        scene.namespace()
    );
    let container = main_container(&format!("echo hello; {FOREVER}"), &mark);
    scene.pod_with(name, metadata, &format!("{spec}{container}"));
}

pub(super) fn restarts(scene: &Scene<'_>, pod: &str, count: &str) {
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

    let mut stray = stray(scene, "second");
    run(Command::new("kill").args(["-9", &shared.to_string()]));
    restarts(scene, "second", "2");
    scene.truth(
        "nothing of the earlier run is left",
        stray.0.try_wait().unwrap().is_some(),
    );
    restarts(scene, "choosing", "1");
    restarts(scene, "ordinary", "0");
}

/// While the file `busy` exists, every other start of the real shim fails to connect to its group's socket, as it does
/// when the machine stalls. Permissions bring that about without any timing.
const STALLING_SHIM: &str = r#"#!/bin/sh
here=${0%/*}
real=$(PATH=${PATH##*"$here":} command -v "${0##*/}")
case " $* " in *" start "*)
    if [ -e "$here/busy" ] && ! rm "$here/stalled" 2>/dev/null; then
        touch "$here/stalled"
        chmod 0 "$(cat "$here/busy")"
        exec setpriv --inh-caps=-all --bounding-set=-dac_override "$real" "$@"
    fi
esac
exec "$real" "$@"
"#;

/// The sockets of the node's shims.
fn sockets(node: &Node) -> Vec<PathBuf> {
    let links = Path::new(&node.containerd_socket()).with_file_name("pinned-sockets");
    let links = fs::read_dir(links).unwrap().flatten();
    links.flat_map(|link| fs::read_link(link.path())).collect()
}

/// Gives a node another shim executable, and waits for the containerd that goes with it.
fn replace_shim(node: &Node, script: &str) -> PathBuf {
    let agent = node.server.data_dir.join("agent");
    let containerd = || fs::read_to_string(agent.join("containerd/containerd.pid")).unwrap();
    let before = containerd();
    fs::write(agent.join("shim"), script).unwrap();
    run(Command::new("install")
        .args(["-D", "shim", "bin/containerd-shim-runc-v2"])
        .current_dir(&agent));
    eventually("containerd is restarted", || {
        (containerd() != before)
            .then_some(())
            .ok_or_else(String::new)
    });
    agent.join("bin")
}

#[test]
fn containers_run_once_through_updates_stalls_and_restarts() {
    let mut node = Node::start("shims", &[]);
    let scene = Scene::new(&node, "shims");
    let start_ready = |name: &str, spec: &str| {
        start(&scene, name, "", spec);
        scene.ready(&format!("pod/{name}"));
        copies(&scene, name)
    };

    // A package update keeps the containers, and a shim's socket goes with its last Pod.
    let old = start_ready("old", "");
    let old_socket = sockets(&node).remove(0);
    let bin = replace_shim(&node, STALLING_SHIM);
    start_ready("first", "");
    restarts(&scene, "old", "0");
    assert_eq!(copies(&scene, "old"), old);
    scene.kubectl("delete pod old");
    let socket = sockets(&node)
        .into_iter()
        .find(|one| *one != old_socket)
        .unwrap();

    // A stall neither splits the group nor uses up the only run of a container.
    fs::write(bin.join("busy"), socket.to_str().unwrap()).unwrap();
    start_ready("late", "restartPolicy: Never, ");
    fs::remove_file(bin.join("busy")).unwrap();
    scene.event(
        "late",
        "FailedCreatePodSandBox",
        "remove pre-existing socket",
    );
    restarts(&scene, "late", "0");
    let stranded = shim(&scene, "first");
    assert_eq!(shim(&scene, "late"), stranded);

    // A group that was split under a release that did not pin sockets.
    run(Command::new("umount").arg(&socket));
    fs::remove_file(&socket).unwrap();
    let kept = start_ready("kept", "");
    assert_ne!(shim(&scene, "kept"), stranded);
    run(Command::new("umount").arg(&socket));
    let namespace = scene.leave();
    node.server.terminate();
    node.server = Node::launch(&node.scratch, &node.itself, &[]);
    node.wait_ready();

    let scene = Scene::resume(&node, namespace);
    restarts(&scene, "first", "1");
    restarts(&scene, "kept", "0");
    assert_eq!(copies(&scene, "kept"), kept);
    assert_eq!(copies(&scene, "first").len(), 1);
    assert_eq!(copies(&scene, "late"), []);
    let exit_code = scene.field("pod/first", "{..lastState.terminated.exitCode}");
    assert_eq!(exit_code, "0", "it was not stopped gracefully");
    assert!(!old_socket.exists());

    drop(scene);
    drop(node);
    assert!(!socket.exists(), "the uninstall left a socket");
}
