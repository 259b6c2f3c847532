//! A node of release 0.2.0 with a volume, and its repository. They name absolute paths, so they open on a machine of their own.

use std::path::Path;
use std::process::Command;

use super::frozen;
use crate::support::cluster::IMAGE;
use crate::support::machine::{Ended, Machine};
use crate::support::process::ANY_DISK;
use crate::support::{Scratch, attempt, eventually, image, run};

const DATA_DIR: &str = "/var/lib/sampan-compat";
const REPOSITORY: &str = "/var/lib/repository";
const KUBECONFIG: &str = "/run/kubeconfig";
/// Of the repository, and also the value of the Pod's Secret.
const PASSWORD: &str = "test-only-password";
const SNAPSHOT: &str = "9f48f7a4";

fn unpack(machine: &Machine, archive: &str, directory: &str) {
    machine.shell(&format!("mkdir {directory}"));
    let mut tar = machine.command("tar");
    run(tar.args(["-C", directory, "-xzf"]).arg(frozen(archive)));
}

fn machine_with_repository() -> Machine {
    let mut machine = Machine::new("frozen");
    DATA_DIR.clone_into(&mut machine.data_dir);
    unpack(&machine, "0.2.0/repository.tar.gz", REPOSITORY);
    machine
}

fn sampan(machine: &Machine, arguments: &str) -> Command {
    let mut command = machine.command(env!("CARGO_BIN_EXE_sampan"));
    command.args(arguments.split(' '));
    command.args(["--data-dir", DATA_DIR]);
    command
}

fn start(machine: &Machine, image: &Path) -> Ended {
    let target = format!("{DATA_DIR}/agent/images/web.tar");
    run(machine.command("install").arg("-D").arg(image).arg(target));
    let server = format!("server --node-name=a --write-kubeconfig={KUBECONFIG} {ANY_DISK}");
    Ended(sampan(machine, &server).spawn().unwrap())
}

/// Compares the first response, because the Pod must not start before its data is there.
fn assert_pod_sees(machine: &Machine, note: &str) {
    let script = "cd /files; echo $PASSWORD $(ls -p) $(readlink soft) $(stat -c '%u:%g %a %h' note) $(cat note)";
    let mut exec = machine.kubectl(KUBECONFIG, "exec app-0 -- sh -c");
    exec.arg(script);
    assert_eq!(
        eventually("the Pod runs", || attempt(&mut exec)).trim(),
        format!("{PASSWORD} empty/ hard note soft note 12:34 640 2 {note}")
    );
}

/// One test, because two nodes with the same data directory would share their cgroups.
#[test]
fn a_node_and_its_repository_bring_back_the_volume() {
    let scratch = Scratch::new("frozen");
    let image = scratch.path().join("web.tar");
    image::write(&image, &[IMAGE]);

    the_node_resumes_and_restores_a_snapshot(&image);
    the_repository_alone_restores_everything(&image);
}

fn the_node_resumes_and_restores_a_snapshot(image: &Path) {
    let machine = machine_with_repository();
    unpack(&machine, "0.2.0/node.tar.gz", DATA_DIR);
    let _server = start(&machine, image);
    assert_pod_sees(&machine, "after");

    // The backups that have fallen due since may have the volume or the repository in use.
    let restore = format!("volume restore files --snapshot={SNAPSHOT} --yes");
    eventually(&restore, || attempt(&mut sampan(&machine, &restore)));
    assert_pod_sees(&machine, "before");
}

fn the_repository_alone_restores_everything(image: &Path) {
    let machine = machine_with_repository();
    let restore = format!("restore --no-start --from={REPOSITORY}");
    run(sampan(&machine, &restore).env("RESTIC_PASSWORD", PASSWORD));
    let _server = start(&machine, image);
    assert_pod_sees(&machine, "before");
}
