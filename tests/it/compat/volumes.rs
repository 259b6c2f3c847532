//! The node of a release with its volumes, and its repository. They name absolute paths, so they open on a machine of their own.

use std::path::Path;
use std::process::Command;

use super::frozen;
use crate::support::cluster::IMAGE;
use crate::support::machine::{Ended, Machine};
use crate::support::process::ANY_DISK;
use crate::support::{Scratch, attempt, eventually, image, run};

const REPOSITORY: &str = "/var/lib/repository";
const KUBECONFIG: &str = "/run/kubeconfig";
/// Of the repository, and also the value of the Pod's Secret.
const PASSWORD: &str = "test-only-password";

/// What a test must know of a release's `node.tar.gz` and `repository.tar.gz`.
struct Release {
    version: &'static str,
    data_dir: &'static str,
    /// A snapshot of the claim `files`.
    snapshot: &'static str,
    /// Whether the claim `deleted` is in the trash and the repository.
    has_deleted_claim: bool,
}

fn unpack(machine: &Machine, archive: &str, directory: &str) {
    machine.shell(&format!("mkdir {directory}"));
    let mut tar = machine.command("tar");
    run(tar.args(["-C", directory, "-xzf"]).arg(frozen(archive)));
}

fn machine_with_repository(release: &Release) -> Machine {
    let mut machine = Machine::new("frozen");
    release.data_dir.clone_into(&mut machine.data_dir);
    let archive = format!("{}/repository.tar.gz", release.version);
    unpack(&machine, &archive, REPOSITORY);
    machine
}

fn sampan(machine: &Machine, arguments: &str) -> Command {
    let mut command = machine.command(env!("CARGO_BIN_EXE_sampan"));
    command.args(arguments.split(' '));
    command.args(["--data-dir", &machine.data_dir]);
    command
}

fn start(machine: &Machine, image: &Path) -> Ended {
    let target = format!("{}/agent/images/web.tar", machine.data_dir);
    run(machine.command("install").arg("-D").arg(image).arg(target));
    let server = format!("server --node-name=a --write-kubeconfig={KUBECONFIG} {ANY_DISK}");
    Ended(sampan(machine, &server).spawn().unwrap())
}

/// Repeats, because the backups that have fallen due since the release may have the volume or the repository in use.
fn restore_volume(machine: &Machine, arguments: &str) {
    let restore = format!("volume restore {arguments} --yes");
    eventually(&restore, || attempt(&mut sampan(machine, &restore)));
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

/// Only the trash's record and the snapshot's receipt know the claim's label.
fn assert_deleted_claim_returns(machine: &Machine, note: &str) {
    restore_volume(machine, "deleted");
    let get = "get pvc deleted -o jsonpath={.metadata.labels.app}";
    assert_eq!(run(&mut machine.kubectl(KUBECONFIG, get)), "retired");
    let read = format!("cat {}/storage/*_default_deleted/note", machine.data_dir);
    assert_eq!(machine.shell(&read).trim(), note);
}

#[test]
fn a_node_and_its_repository_bring_back_the_volume() {
    open(&Release {
        version: "0.2.0",
        data_dir: "/var/lib/sampan-compat",
        snapshot: "9f48f7a4",
        has_deleted_claim: false,
    });
}

#[test]
fn the_trash_and_the_receipts_bring_back_a_deleted_claim() {
    open(&Release {
        version: "0.3.0",
        data_dir: "/var/lib/sampan-frozen",
        snapshot: "8119f140",
        has_deleted_claim: true,
    });
}

/// One after the other, because two nodes with the same data directory would share their cgroups.
fn open(release: &Release) {
    let scratch = Scratch::new("frozen");
    let image = scratch.path().join("web.tar");
    image::write(&image, &[IMAGE]);

    the_node_resumes_and_restores_a_snapshot(release, &image);
    the_repository_alone_restores_everything(release, &image);
}

fn the_node_resumes_and_restores_a_snapshot(release: &Release, image: &Path) {
    let machine = machine_with_repository(release);
    let archive = format!("{}/node.tar.gz", release.version);
    unpack(&machine, &archive, release.data_dir);
    let _server = start(&machine, image);
    assert_pod_sees(&machine, "after");

    restore_volume(&machine, &format!("files --snapshot={}", release.snapshot));
    assert_pod_sees(&machine, "before");
    if release.has_deleted_claim {
        assert_deleted_claim_returns(&machine, "in-the-trash");
    }
}

fn the_repository_alone_restores_everything(release: &Release, image: &Path) {
    let machine = machine_with_repository(release);
    let restore = format!("restore --no-start --from={REPOSITORY}");
    run(sampan(&machine, &restore).env("RESTIC_PASSWORD", PASSWORD));
    let _server = start(&machine, image);
    assert_pod_sees(&machine, "before");
    if release.has_deleted_claim {
        assert_deleted_claim_returns(&machine, "in-the-repository");
    }
}
