//! The node of a release with its volumes, and its repository. All checks of a release share these two machines.

use std::path::Path;

use super::node::{assert_no_alarm, kubectl, sampan, start, unpack, volume_command};
use super::{apps, compose, history, updates};
use crate::support::clock::Clock;
use crate::support::cluster::IMAGE;
use crate::support::machine::Machine;
use crate::support::{Scratch, attempt, eventually, image, long, run};

const REPOSITORY: &str = "/var/lib/repository";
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
    /// Whether the cluster has the Compose project and the uptime history.
    has_project: bool,
    updates: Updates,
}

/// What a release has to undo.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Updates {
    None,
    /// See [`updates`].
    OfDeployment,
    /// See [`apps`].
    OfApps,
}

fn turn_back_clock(machine: &Machine, release: &Release) -> Option<Clock> {
    let time = match release.updates {
        Updates::None => return None,
        Updates::OfDeployment => updates::FROZEN_AT,
        Updates::OfApps => apps::FROZEN_AT,
    };
    Some(updates::turn_back_clock(machine, time))
}

fn machine_with_repository(release: &Release) -> Machine {
    let mut machine = Machine::new("frozen");
    release.data_dir.clone_into(&mut machine.data_dir);
    let archive = format!("{}/repository.tar.gz", release.version);
    unpack(&machine, &archive, REPOSITORY);
    machine
}

fn restore_volume(machine: &Machine, arguments: &str) {
    volume_command(machine, &format!("restore {arguments} --yes"));
}

/// Compares the first response, because the Pod must not start before its data is there.
fn assert_pod_sees(machine: &Machine, note: &str) {
    let script = "cd /files; echo $PASSWORD $(ls -p) $(readlink soft) $(stat -c '%u:%g %a %h' note) $(cat note)";
    let mut exec = kubectl(machine, "exec app-0 -- sh -c");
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
    assert_eq!(run(&mut kubectl(machine, get)), "retired");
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
        has_project: false,
        updates: Updates::None,
    });
}

#[test]
fn a_branch_keeps_its_project_its_history_and_a_deleted_claim() {
    open(&Release {
        version: "0.4.0",
        data_dir: "/var/lib/sampan-branch",
        snapshot: "9ac0a336",
        has_deleted_claim: true,
        has_project: true,
        updates: Updates::None,
    });
    // Its trash and its receipts have the formats of 0.4.0, and its snapshots lack numbers like those of 0.2.0.
    if long() {
        open(&Release {
            version: "0.3.0",
            data_dir: "/var/lib/sampan-frozen",
            snapshot: "8119f140",
            has_deleted_claim: true,
            has_project: false,
            updates: Updates::None,
        });
    }
}

#[test]
fn the_updates_of_a_release_can_be_undone() {
    open(&Release {
        version: "0.5.0",
        data_dir: "/var/lib/sampan-undo",
        snapshot: "c193f8a9",
        has_deleted_claim: true,
        has_project: false,
        updates: Updates::OfDeployment,
    });
}

#[test]
fn an_update_an_undo_and_an_interrupted_undo_are_continued() {
    open(&Release {
        version: "0.6.0",
        data_dir: "/var/lib/sampan-held",
        snapshot: "137cf310",
        has_deleted_claim: true,
        has_project: false,
        updates: Updates::OfApps,
    });
}

/// One after the other, because two nodes with the same data directory would share their cgroups.
fn open(release: &Release) {
    let scratch = Scratch::new("frozen");
    let image = scratch.path().join("web.tar");
    image::write(&image, &[IMAGE, &compose::image()]);

    the_node_resumes_and_restores_a_snapshot(release, &image);
    the_repository_alone_restores_everything(release, &image);
}

fn the_node_resumes_and_restores_a_snapshot(release: &Release, image: &Path) {
    let machine = machine_with_repository(release);
    let archive = format!("{}/node.tar.gz", release.version);
    unpack(&machine, &archive, release.data_dir);
    if release.has_project {
        compose::unpack_project(&machine);
    }
    let _clock = turn_back_clock(&machine, release);
    let _server = start(&machine, image);
    assert_pod_sees(&machine, "after");
    if release.updates == Updates::OfApps {
        apps::the_interrupted_undo_is_finished(&machine);
    }
    if release.updates != Updates::None {
        updates::the_replaced_data_can_be_removed(&machine);
    }
    if release.has_project {
        compose::up_keeps_claims_data_and_versions(&machine);
    }

    // A backup compares each volume with the release's snapshots.
    volume_command(&machine, "backup");
    assert_no_alarm(&machine);
    if release.has_project {
        history::is_continued(&machine);
    }
    match release.updates {
        Updates::None => {}
        Updates::OfDeployment => updates::can_be_undone(&machine),
        Updates::OfApps => apps::can_be_undone_and_redone(&machine),
    }

    restore_volume(&machine, &format!("files --snapshot={}", release.snapshot));
    assert_pod_sees(&machine, "before");
    if release.has_deleted_claim {
        assert_deleted_claim_returns(&machine, "in-the-trash");
    }
}

/// In a repository with a branch, the note of the original's snapshots is `original`.
fn the_repository_alone_restores_everything(release: &Release, image: &Path) {
    let machine = machine_with_repository(release);
    let has_apps = release.updates == Updates::OfApps;
    let _clock = has_apps.then(|| turn_back_clock(&machine, release));
    let restore = format!("restore --no-start --from={REPOSITORY}");
    run(sampan(&machine, &restore).env("RESTIC_PASSWORD", PASSWORD));
    if has_apps {
        apps::unpack_images(&machine);
    }
    let _server = start(&machine, image);
    assert_pod_sees(&machine, "before");
    if has_apps {
        apps::can_be_undone_from_the_repository(&machine);
    }
    if release.has_project {
        compose::the_volume_and_the_bind_mount_return(&machine);
    }
    if release.has_deleted_claim {
        assert_deleted_claim_returns(&machine, "in-the-repository");
    }
}
