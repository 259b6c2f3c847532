//! What goes wrong: the repository, the disk, and processes that are killed.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use super::home::SmallDisk;
use super::{
    exec, json_of, path_of, restic, sampan, set_up, start_files_pod, succeed, wait_for_text,
};
use crate::support::cluster::Cluster;
use crate::support::machine::{Ended, fails};
use crate::support::process::Sampan;
use crate::support::{Scratch, eventually, run};

/// Keeps a large file open and changing, so that every backup has to freeze the Pod for a while.
const WRITER: &str = "cd /files; [ -e busy ] || head -c 16000000 /dev/zero >busy; exec 3>>busy; while :; do echo line >&3; sleep 0.2; done";

struct Lab {
    cluster: Cluster,
    repository: PathBuf,
    scratch: Scratch,
}

impl Lab {
    /// The claim `files` is on node `b`, and has a snapshot with the file `note`.
    fn start(name: &str) -> Self {
        let (scratch, cluster) = (Scratch::new("repo"), Cluster::start(name));
        let repository = scratch.path().join("repository");
        cluster.kubectl("cordon a");
        start_files_pod(&cluster.server, WRITER);
        cluster.kubectl("uncordon a");
        set_up(&cluster.server, &repository);
        let lab = Self {
            cluster,
            repository,
            scratch,
        };
        lab.write_note("first");
        succeed(lab.server(), "volume backup files");
        lab
    }

    fn server(&self) -> &Sampan {
        &self.cluster.server
    }

    fn write_note(&self, text: &str) {
        eventually("the Pod runs", || {
            exec(self.server(), "files", &format!("echo {text} >/files/note"))
        });
    }

    fn note(&self) -> String {
        eventually("the Pod runs", || {
            exec(self.server(), "files", "cat /files/note")
        })
        .trim()
        .to_owned()
    }

    fn spawn(&self, arguments: &str) -> Ended {
        Ended(
            sampan(self.server(), arguments)
                .stdout(Stdio::null())
                .stderr(Stdio::piped())
                .spawn()
                .unwrap(),
        )
    }

    fn wait_for_event(&self, reason: &str) {
        wait_for_text("the event", reason, || {
            self.server()
                .kubectl("get events --field-selector type=Warning,involvedObject.name=files")
        });
    }

    /// The file that says whether the Pod is frozen.
    fn freezer(&self) -> PathBuf {
        let uid = self
            .cluster
            .kubectl("get pod files -o jsonpath={.metadata.uid}");
        let pattern = format!("sampan-*/kubepods/besteffort/pod{uid}");
        let script = format!(
            "cd /sys/fs/cgroup; ls $PWD/freezer/{pattern}/freezer.state 2>/dev/null || ls $PWD/{pattern}/cgroup.freeze"
        );
        run(Command::new("sh").args(["-c", &script])).trim().into()
    }
}

fn is_frozen(file: &Path) -> bool {
    !["THAWED", "0"].contains(&std::fs::read_to_string(file).unwrap().trim())
}

/// The notes in the data that a node has moved aside.
fn replaced_notes(node: &Sampan) -> Vec<String> {
    let entries = std::fs::read_dir(node.data_dir.join("storage/replaced"))
        .into_iter()
        .flatten();
    entries
        .map(|entry| {
            std::fs::read_to_string(entry.unwrap().path().join("note"))
                .unwrap()
                .trim()
                .to_owned()
        })
        .collect()
}

/// Returns when the command has printed the phase, or has ended.
fn wait_for_phase(command: &mut Ended, phase: &str) {
    let lines = BufReader::new(command.0.stderr.as_mut().unwrap()).lines();
    lines.map(Result::unwrap).find(|line| line.contains(phase));
}

#[test]
fn failures_are_loud_and_lose_nothing() {
    let mut lab = Lab::start("vfail");
    bad_repositories_are_refused(&lab);
    a_missing_repository_is_loud(&lab);
    a_long_pause_makes_a_live_snapshot(&lab);
    a_killed_node_thaws_its_pod(&mut lab);
    a_restore_asks_and_keeps_what_it_replaces(&lab);
    an_interrupted_move_is_run_again(&lab, "stopping Pods", "a");
    eventually("the old copy is moved aside", || {
        let notes = replaced_notes(&lab.cluster.agent);
        notes
            .contains(&"before-a".to_owned())
            .then_some(())
            .ok_or(format!("{notes:?}"))
    });
}

#[test]
#[ignore = "runs with --long"]
fn kills_full_disks_and_stale_locks_lose_nothing() {
    let mut lab = Lab::start("vkill");
    for (phase, to) in [
        ("starting", "a"),
        ("uploading", "b"),
        ("downloading", "a"),
        ("starting Pods", "b"),
    ] {
        an_interrupted_move_is_run_again(&lab, phase, to);
    }
    for (command, phase) in [
        ("backup files", "starting"),
        ("backup files", "uploading"),
        ("restore files --yes", "downloading"),
        ("restore files --yes", "stopping Pods"),
    ] {
        let mut running = lab.spawn(&format!("volume {command}"));
        wait_for_phase(&mut running, phase);
        lab.cluster.agent.kill();
        lab.cluster.start_agent();
        if !running.0.wait().unwrap().success() {
            succeed(lab.server(), &format!("volume {command}"));
        }
        assert_eq!(lab.note(), "before-b", "{command}, killed while {phase}");
    }
    a_stale_lock_is_removed(&lab);
    a_changed_quiet_file_repeats_the_backup(&lab);
    a_claim_has_its_own_interval(&lab);
    a_deleted_claim_comes_back(&lab);
    a_returning_node_gives_up_its_copy(&mut lab);
    full_disks_are_left_alone(&lab);
}

#[test]
#[ignore = "runs with --long"]
fn retention_expires_only_our_old_snapshots() {
    let lab = Lab::start("vkeep");
    let list = |host: &str| -> Vec<serde_json::Value> {
        let text = run(restic(&lab.repository).args(["snapshots", "--json", "--host", host]));
        serde_json::from_str(&text).unwrap()
    };
    let tags = list("default/files")[0]["tags"].clone();
    let tags: Vec<String> = serde_json::from_value(tags).unwrap();
    let days = ["01-31", "02-10", "02-20", "03-01", "03-02", "03-03"];
    for day in days {
        for (host, tags) in [("default/old", tags.join(",")), ("laptop", "own".into())] {
            run(restic(&lab.repository)
                .args(["backup", "--host", host, "--tag", &tags])
                .arg(format!("--time=2020-{day} 12:00:00"))
                .arg(lab.scratch.path().join("password")));
        }
    }
    succeed(
        lab.server(),
        "backup setup --keep-daily=1 --keep-weekly=0 --keep-monthly=3",
    );
    succeed(lab.server(), "backup prune");
    let days_of = |host| {
        Vec::from_iter(
            list(host)
                .iter()
                .map(|one| one["time"].as_str().unwrap()[5..10].to_owned()),
        )
    };
    // The last three, and the last of each month.
    assert_eq!(
        days_of("default/old"),
        ["01-31", "02-20", "03-01", "03-02", "03-03"]
    );
    assert_eq!(days_of("laptop"), days);
    assert!(!list("default/files").is_empty());
}

fn bad_repositories_are_refused(lab: &Lab) {
    let own = format!("backup setup {}", lab.repository.display());
    for (arguments, expected) in [
        (own.as_str(), "the password does not open"),
        (
            "backup setup rest:http://127.0.0.1:1/",
            "connection refused",
        ),
        (
            "backup setup rest:http://me:secret@127.0.0.1:1/",
            "RESTIC_REST_PASSWORD",
        ),
        (
            "volume restore files --at 2001-01-01 --yes",
            "no snapshot taken by 2001-01-0",
        ),
        ("volume move files --to nowhere", "there is no node nowhere"),
    ] {
        wait_for_text(arguments, expected, || {
            let mut command = sampan(lab.server(), arguments);
            command.env("RESTIC_PASSWORD", "another");
            command
        });
    }
}

fn a_missing_repository_is_loud(lab: &Lab) {
    let (server, away) = (lab.server(), lab.scratch.path().join("away"));
    // No upload of the cluster is under way, which would create directories there.
    wait_for_text("the cluster's backup", " ago\nvolume", || {
        sampan(server, "status")
    });
    std::fs::rename(&lab.repository, &away).unwrap();
    let expected = "there is no repository at";
    wait_for_text("the backup fails", expected, || {
        sampan(server, "volume backup files")
    });
    lab.wait_for_event("VolumeBackupFailed");
    let again = format!("backup setup {}/", lab.repository.display());
    for command in [
        "status",
        "volume list",
        "why pvc/files",
        "backup setup",
        &again,
    ] {
        wait_for_text(command, expected, || sampan(server, command));
    }
    let healthy =
        r#"sampan_volume_backup_failures{namespace="default",persistentvolumeclaim="files"} 0"#;
    let metrics = run(&mut server.kubectl("get --raw /metrics"));
    assert!(metrics.contains("sampan_volume_size_bytes{") && !metrics.contains(healthy));
    eventually("the repository is back", || {
        drop(std::fs::remove_dir_all(&lab.repository));
        std::fs::rename(&away, &lab.repository).map_err(|error| error.to_string())
    });
}

fn a_long_pause_makes_a_live_snapshot(lab: &Lab) {
    succeed(lab.server(), "backup setup --max-pause=1ms");
    let taken = &json_of(lab.server(), "volume backup files")[0];
    assert_eq!(taken["consistency"], "live", "{taken}");
    lab.wait_for_event("VolumeBackupLive");
    assert_eq!(
        json_of(lab.server(), "volume list files")[0]["backup"]["failures"],
        0
    );
    succeed(lab.server(), "backup setup --max-pause=5m");
}

fn a_killed_node_thaws_its_pod(lab: &mut Lab) {
    let (freezer, agent) = (
        lab.freezer(),
        Pid::from_raw(lab.cluster.agent.pid().cast_signed()).unwrap(),
    );
    let mut backup = eventually("the node is caught with its Pod frozen", || {
        let mut backup = lab.spawn("volume backup files");
        while backup.0.try_wait().unwrap().is_none() {
            if is_frozen(&freezer) {
                kill_process(agent, Signal::STOP).unwrap();
                if is_frozen(&freezer) {
                    return Ok(backup);
                }
                kill_process(agent, Signal::CONT).unwrap();
            }
            std::thread::sleep(std::time::Duration::from_micros(500));
        }
        Err("the pause was too short".to_owned())
    });
    lab.cluster.agent.kill();
    eventually("the Pod is thawed", || {
        if is_frozen(&freezer) {
            Err(String::new())
        } else {
            Ok(())
        }
    });
    lab.cluster.start_agent();
    // It fails only if the node took so long that it was not ready.
    if !backup.0.wait().unwrap().success() {
        succeed(lab.server(), "volume backup files");
    }
    assert_eq!(lab.note(), "first");
    assert_eq!(
        lab.cluster
            .kubectl("get pod files -o jsonpath={.status.containerStatuses[0].restartCount}"),
        "0"
    );
}

fn a_restore_asks_and_keeps_what_it_replaces(lab: &Lab) {
    lab.write_note("second");
    wait_for_text("the restore asks", "nothing was changed", || {
        sampan(lab.server(), "volume restore files")
    });
    assert_eq!(lab.note(), "second");
    succeed(lab.server(), "volume restore files --yes");
    assert_eq!(lab.note(), "first");
    assert!(replaced_notes(&lab.cluster.agent).contains(&"second".to_owned()));
}

fn an_interrupted_move_is_run_again(lab: &Lab, phase: &str, to: &str) {
    let (note, command) = (
        format!("before-{to}"),
        format!("volume move files --to {to}"),
    );
    lab.write_note(&note);
    let mut interrupted = lab.spawn(&command);
    wait_for_phase(&mut interrupted, phase);
    drop(interrupted);
    succeed(lab.server(), &command);
    assert_eq!(lab.note(), note, "killed while {phase}");
    assert_eq!(
        lab.cluster
            .kubectl("get pod files -o jsonpath={.spec.nodeName}"),
        to
    );
}

fn a_stale_lock_is_removed(lab: &Lab) {
    let has_lock = || {
        std::fs::read_dir(lab.repository.join("locks"))
            .unwrap()
            .flatten()
            .any(|lock| lock.file_name().len() == 64)
    };
    eventually("an exclusive lock is left behind", || {
        // This also removes the locks of the killed node.
        succeed(lab.server(), "backup prune");
        if has_lock() {
            return Err("the repository is in use".to_owned());
        }
        let mut check = lab.spawn("backup check");
        while !has_lock() && check.0.try_wait().unwrap().is_none() {}
        drop(check);
        has_lock().then_some(()).ok_or(String::new())
    });
    for command in ["backup prune", "volume backup files", "backup check"] {
        run(&mut sampan(lab.server(), command));
    }
    // restic alone gets the files.
    let note =
        run(restic(&lab.repository).args(["dump", "--host=default/files", "latest", "/data/note"]));
    assert_eq!(note, "before-b\n");
}

/// Without a Pod every file counts as quiet, and is read in place.
fn a_changed_quiet_file_repeats_the_backup(lab: &Lab) {
    lab.cluster.kubectl("delete pod files");
    let (path, count) = (path_of(lab.server(), "files"), || {
        json_of(lab.server(), "volume snapshots files")
            .as_array()
            .unwrap()
            .len()
    });
    let stage = path.with_file_name(".sampan-backup");
    let is_staged = || {
        std::fs::read_dir(&stage).unwrap().flatten().any(|entry| {
            entry.file_name().to_string_lossy().starts_with("stage-")
                && entry.path().join("data").exists()
        })
    };
    let (before, mut backup) = (count(), lab.spawn("volume backup files"));
    eventually("the upload begins", || {
        is_staged().then_some(()).ok_or(String::new())
    });
    std::fs::write(path.join("note"), "changed\n").unwrap();
    assert!(backup.0.wait().unwrap().success());
    assert_eq!(count(), before + 1);
    assert!(run(restic(&lab.repository).arg("snapshots")).contains("incomplete"));
    start_files_pod(lab.server(), WRITER);
}

fn a_claim_has_its_own_interval(lab: &Lab) {
    let last = || json_of(lab.server(), "volume list files")[0]["backup"]["lastSuccess"].clone();
    lab.cluster
        .kubectl("annotate pvc files sampan.io/backup-interval=often");
    lab.wait_for_event("InvalidBackupAnnotation");
    let before = last();
    lab.cluster
        .kubectl("annotate --overwrite pvc files sampan.io/backup-interval=1m");
    eventually("a scheduled backup", || {
        std::thread::sleep(std::time::Duration::from_secs(1));
        (last() != before).then_some(()).ok_or(String::new())
    });
}

fn a_deleted_claim_comes_back(lab: &Lab) {
    lab.cluster.kubectl("delete pod/files pvc/files");
    succeed(lab.server(), "volume trash files --empty --yes");
    succeed(lab.server(), "volume restore files --node b");
    start_files_pod(lab.server(), WRITER);
    assert_eq!(lab.note(), "changed");
}

fn a_returning_node_gives_up_its_copy(lab: &mut Lab) {
    let link = |lab: &Lab, state| {
        run(lab.cluster.nodes[1]
            .command("ip")
            .args(["link", "set", "eth0", state]))
    };
    let old = path_of(lab.server(), "files");
    succeed(lab.server(), "volume backup files");
    lab.write_note("never-saved");
    link(lab, "down");
    lab.cluster.agent.kill();
    succeed(lab.server(), "volume move --all-from b --to a --yes");
    assert_eq!(lab.note(), "changed");
    link(lab, "up");
    lab.cluster.start_agent();
    eventually("the old copy is moved aside", || {
        (!old.exists()).then_some(()).ok_or(String::new())
    });
    assert!(replaced_notes(&lab.cluster.agent).contains(&"never-saved".to_owned()));
}

fn full_disks_are_left_alone(lab: &Lab) {
    // The volume moves to a disk that has no room for a second copy.
    let (disk, path) = (
        SmallDisk::mount(lab.scratch.path().join("disk"), "24m"),
        path_of(lab.server(), "files"),
    );
    lab.cluster.kubectl("delete pod files");
    run(Command::new("mv").arg(&path).arg(disk.0.join("files")));
    std::os::unix::fs::symlink(disk.0.join("files"), &path).unwrap();
    start_files_pod(lab.server(), WRITER);
    exec(
        lab.server(),
        "files",
        "head -c 16000000 /dev/urandom >/files/busy",
    )
    .unwrap();
    let taken = &json_of(lab.server(), "volume backup files")[0];
    assert!(
        taken["consistency"] == "live" && taken["warning"].to_string().contains("free space"),
        "{taken}"
    );
    let error = fails(&mut sampan(lab.server(), "volume restore files --yes"));
    assert!(error.contains("not enough free space"), "{error}");

    let full = SmallDisk::mount(lab.scratch.path().join("full"), "4m");
    succeed(lab.server(), &format!("backup setup {}", full.0.display()));
    for command in ["volume backup files", "volume move files --to b"] {
        let error = fails(&mut sampan(lab.server(), command));
        assert!(error.contains("no space left"), "{error}");
        assert_eq!(lab.note(), "changed");
    }
}
