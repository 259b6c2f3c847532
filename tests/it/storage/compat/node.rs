//! A machine for the one-node cluster of a release. Its files name absolute paths, so it cannot run in a scratch directory.

use std::path::Path;
use std::process::Command;

use super::frozen;
use crate::support::machine::{Ended, Machine};
use crate::support::process::ANY_DISK;
use crate::support::{attempt, eventually, run};

const KUBECONFIG: &str = "/run/kubeconfig";
/// Keeps the backups that have fallen due since the release from running beside those that a test takes.
const RARE_BACKUPS: &str = "--etcd-snapshot-schedule-cron=0 0 29 2 *";

pub(super) fn unpack(machine: &Machine, archive: &str, directory: &str) {
    machine.shell(&format!("mkdir -p {directory}"));
    let mut tar = machine.command("tar");
    run(tar.args(["-C", directory, "-xzf"]).arg(frozen(archive)));
}

pub(super) fn sampan(machine: &Machine, arguments: &str) -> Command {
    let mut command = machine.command(env!("CARGO_BIN_EXE_sampan"));
    command.args(arguments.split(' '));
    command.env("SAMPAN_DATA_DIR", &machine.data_dir);
    command.env("KUBECONFIG", KUBECONFIG);
    command
}

/// Does not verify the server, because kubectl keeps the real time on a machine whose clock is turned back.
pub(super) fn kubectl(machine: &Machine, arguments: &str) -> Command {
    machine.kubectl(
        KUBECONFIG,
        &format!("--insecure-skip-tls-verify {arguments}"),
    )
}

pub(super) fn start(machine: &Machine, image: &Path) -> Ended {
    let target = format!("{}/agent/images/web.tar", machine.data_dir);
    run(machine.command("install").arg("-D").arg(image).arg(target));
    start_server(machine)
}

pub(super) fn start_server(machine: &Machine) -> Ended {
    let server = format!("server --node-name=a --write-kubeconfig={KUBECONFIG} {ANY_DISK}");
    Ended(sampan(machine, &server).arg(RARE_BACKUPS).spawn().unwrap())
}

/// Runs `sampan volume ARGUMENTS`. It repeats, because a task that has fallen due since the release may have the volume or the
/// repository in use.
pub(super) fn volume_command(machine: &Machine, arguments: &str) {
    let command = format!("volume {arguments}");
    eventually(&command, || attempt(&mut sampan(machine, &command)));
}

/// Waits until `sampan status` finds no fault with a file or a volume, and no problem in the cluster. Warnings about the host
/// may remain, such as that for its missing name server.
pub(super) fn assert_no_alarm(machine: &Machine) {
    let is_alarm = |line: &str| {
        if line.starts_with("volume ") {
            return !line.ends_with(", ok");
        }
        if let Some(summary) = line.strip_prefix("problems: ") {
            return !["none", "none besides the findings above"].contains(&summary);
        }
        // It is about the test's own image, which no release has stored.
        if line.starts_with("backup: no backup has the image archives in ") {
            return false;
        }
        let signs = ["damaged", "unreadable", "behind", "FAILED", "unclaimed"];
        line.contains(&machine.data_dir) || signs.iter().any(|sign| line.contains(sign))
    };

    eventually("the status has no alarm", || {
        let status = attempt(&mut sampan(machine, "status"))?;
        let is_complete =
            status.contains("\nvolume default/files: ") && status.contains("\nproblems: ");
        if !is_complete || status.lines().any(is_alarm) {
            return Err(status);
        }
        Ok(())
    });
}
