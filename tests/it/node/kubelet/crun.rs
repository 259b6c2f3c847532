//! A node that moves between crun and runc while its Pods run.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::thread::{UnshareFlags, unshare_unsafe};

use super::scene::Scene;
use super::shims::{copies, restarts, shim, start};
use super::{IMAGE, Node};
use crate::support::process::{ANY_DISK, MAY_USE_RUNC};
use crate::support::{Scratch, eventually, image, netns, output, run, tools};

/// Makes every other crun look as if it were not installed.
const HIDE_OTHERS: &str = r#"for directory in $(echo "$PATH:/usr/local/bin:/usr/bin" | tr : ' '); do
    [ ! -f "$directory/crun" ] || mount --bind /dev/null "$directory/crun"
done"#;

/// Moves this thread to a mount namespace where crun works, and returns a copy of crun in the scratch directory.
fn prepare_machine(scratch: &Scratch) -> PathBuf {
    let crun = scratch.path().join("crun");
    fs::copy(tools().join("crun/usr/bin/crun"), &crun).unwrap();
    // SAFETY: the table of file descriptors stays shared.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS) }.unwrap();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/tools/suit-crun");
    run(Command::new(script).args(["sh", "-ec", HIDE_OTHERS]));
    crun
}

fn install_crun(scratch: &Scratch, program: &Path) {
    let target = scratch.path().join("d/agent/bin/crun");
    run(Command::new("install").arg("-D").arg(program).arg(target));
}

/// The option for a name server on the node's own link, where nothing listens.
fn resolv_conf(scratch: &Scratch) -> String {
    format!("--resolv-conf={}/resolv.conf", scratch.path().display())
}

fn sampan(node: &Node, subcommand: &str) -> Command {
    let mut command = node.itself.command(env!("CARGO_BIN_EXE_sampan"));
    command
        .args([subcommand, "--data-dir"])
        .arg(&node.server.data_dir);
    command
}

fn check_says(node: &Node, expected: &[&str]) {
    eventually(expected[0], || {
        let said =
            output(sampan(node, "check").args([ANY_DISK, &resolv_conf(&node.scratch)])).stdout;
        let said = String::from_utf8_lossy(&said).into_owned();
        let has_all = expected.iter().all(|part| said.contains(part));
        has_all.then_some(()).ok_or(said)
    });
}

/// The OCI runtime whose state directory has the Pod's container.
fn runtime_of(scene: &Scene<'_>, pod: &str) -> &'static str {
    let id = scene.field(
        &format!("pod/{pod}"),
        "{.status.containerStatuses[0].containerID}",
    );
    let id = id.strip_prefix("containerd://").unwrap();
    let socket = PathBuf::from(scene.node.containerd_socket());
    let has_it = |name: &&str| socket.with_file_name(name).join("k8s.io").join(id).exists();
    ["crun", "runc"].into_iter().find(has_it).unwrap()
}

fn start_on(scene: &Scene<'_>, pod: &str, spec: &str, runtime: &str) {
    start(scene, pod, "", spec);
    scene.ready(&format!("pod/{pod}"));
    assert_eq!(runtime_of(scene, pod), runtime, "{pod}");
}

#[test]
fn a_node_takes_crun_where_it_works_and_falls_back_to_runc() {
    let scratch = Scratch::new("crun");
    let crun = prepare_machine(&scratch);
    let [itself, outside] = netns::pair();
    install_crun(&scratch, &crun);
    fs::write(scratch.path().join(MAY_USE_RUNC), "").unwrap();
    image::write(&scratch.path().join("d/agent/images/node.tar"), &[IMAGE]);
    let name_server = format!("nameserver {}\n", outside.address);
    fs::write(scratch.path().join("resolv.conf"), name_server).unwrap();
    let dns = resolv_conf(&scratch);
    let server = Node::launch(&scratch, &itself, &[&dns, "--default-runtime=crun"]);
    let mut node = Node {
        server,
        itself,
        outside,
        scratch,
    };
    node.wait_ready();

    // A node takes crun on request, and its Pods share a shim unless they name the class.
    let scene = Scene::new(&node, "crun");
    start_on(&scene, "first", "", "crun");
    start_on(&scene, "kept", "", "crun");
    start_on(&scene, "named", "runtimeClassName: crun, ", "crun");
    check_says(
        &node,
        &["ok: new Pods run on crun, because a trial container ran"],
    );
    assert_eq!(shim(&scene, "first"), shim(&scene, "kept"));
    assert_ne!(shim(&scene, "named"), shim(&scene, "kept"));

    // A Pod's own fault is explained in crun's words, and is not held against crun.
    let missing = format!("containers: [{{name: main, image: '{IMAGE}', command: [/nothing]}}]");
    scene.pod("faulty", &missing);
    eventually("why names the cause", || {
        let mut why = node.itself.command(env!("CARGO_BIN_EXE_sampan"));
        why.args(["why", "pod/faulty", "-n", scene.namespace()]);
        let said = output(why.env("KUBECONFIG", node.server.kubeconfig())).stdout;
        let said = String::from_utf8_lossy(&said).into_owned();
        let is_explained = said.contains("cannot start: executable file '/nothing' not found");
        is_explained.then_some(()).ok_or(said)
    });
    scene.kubectl("delete pod faulty");

    // The shim's working directory goes with its first Pod.
    scene.kubectl("delete pod first");
    let _ = scene.try_exec("kept", "kill 1");
    restarts(&scene, "kept", "1");
    let kept = copies(&scene, "kept");
    check_says(&node, &["ok: new Pods run on crun"]);
    let namespace = scene.leave();

    // Without the request, new Pods get runc, although crun has passed its trial.
    node.server.terminate();
    node.server = Node::launch(&node.scratch, &node.itself, &[&dns]);
    node.wait_ready();
    let scene = Scene::resume(&node, namespace);
    start_on(&scene, "old", "", "runc");
    check_says(
        &node,
        &["ok: new Pods run on runc, because it is the default"],
    );
    assert_ne!(shim(&scene, "old"), shim(&scene, "kept"));
    let reason = r#"{.status.conditions[?(@.type=="PodReadyToStartContainers")].reason}"#;
    let reasons = ["pod/kept", "pod/old"].map(|pod| scene.field(pod, reason));
    assert_eq!(reasons, ["RunsOnCrun", ""]);
    let old = copies(&scene, "old");
    let namespace = scene.leave();

    node.server.terminate();
    node.server = Node::launch(
        &node.scratch,
        &node.itself,
        &[&dns, "--default-runtime=crun"],
    );
    node.wait_ready();
    let scene = Scene::resume(&node, namespace);
    start_on(&scene, "moving", "", "crun");

    // An upgrade brings a crun that cannot create containers, as Debian 12's cannot under containerd 2.1.
    let broken = node.scratch.path().join("broken");
    let refusal = r#"case " $* " in *" create "*) echo '{"level":"error","msg":"unknown version specified"}' >>"$4"; exit 1 ;; esac"#;
    let script = format!("#!/bin/sh\n{refusal}\nexec {} \"$@\"\n", crun.display());
    fs::write(&broken, script).unwrap();
    install_crun(&node.scratch, &broken);
    start_on(&scene, "early", "restartPolicy: Never, ", "runc");
    let warning =
        "--default-runtime=crun is set, but new Pods run on runc, because crun failed its trial";
    let remedy = "Install crun again, or reboot";
    check_says(&node, &[warning, "unknown version specified", remedy]);
    start_on(&scene, "late", "", "runc");
    let _ = scene.try_exec("moving", "kill 1");
    restarts(&scene, "moving", "2");
    assert_eq!(runtime_of(&scene, "moving"), "runc");

    // The containers of a crun that was removed can still be entered and stopped.
    fs::remove_file(node.server.data_dir.join("agent/bin/crun")).unwrap();
    assert_eq!(scene.exec("kept", "echo in"), "in\n");
    scene.kubectl("delete pod named --timeout=60s");
    assert_eq!(copies(&scene, "named"), []);
    assert_eq!(
        [copies(&scene, "kept"), copies(&scene, "old")],
        [kept.clone(), old]
    );

    let state = PathBuf::from(node.containerd_socket()).with_file_name("crun");
    scene.leave();
    node.server.terminate();
    run(&mut sampan(&node, "stop-all"));
    let command = fs::read(format!("/proc/{}/cmdline", kept[0].0)).unwrap_or_default();
    assert!(
        command.is_empty() && !state.exists(),
        "stop-all left a container of crun"
    );
}
