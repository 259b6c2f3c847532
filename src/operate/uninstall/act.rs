//! Runs or previews the steps.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, io};

use sampan_host::{Change, Journal, UndoOutcome};
use sampan_installer::k3s::Alias;
use sampan_installer::{Manager, has_systemd_unit, systemd_unit_name};
use sampan_lock::TransientLock;
use sampan_network::HostNetwork;
use sampan_replication::host as replication;
use sampan_util::disk;

use super::observe::Footprint;
use super::plan::Step;
use super::processes;
use super::purge::purge;
use crate::Detail;

/// The grace period of all containers, long enough for databases to flush. `terminationGracePeriodSeconds` is
/// unavailable, because the runtime and the API server have already stopped.
const CONTAINER_GRACE: Duration = Duration::from_secs(20);
const SAMPAN_GRACE: Duration = Duration::from_secs(40);

/// The outcome of a step.
enum Result {
    Done,
    Left(String),
    Failed(String),
}

pub(super) fn preview(found: &Footprint, steps: &[Step], say: &mut dyn FnMut(String)) {
    for step in steps {
        let what = text(found, step);
        match step {
            Step::Keep { .. } | Step::Print(_) => say(what),
            Step::RemoveDirectory(_) => say(format!("would {what}, if it is empty by then")),
            Step::Undo(change) => match sampan_host::preview(change, &HostNetwork) {
                UndoOutcome::Skipped(why) => say(format!("would leave: {what}: {why}")),
                _ => say(format!("would {what}")),
            },
            _ => say(format!("would {what}")),
        }
    }
}

/// Returns `failures` plus the number of steps that failed here. After a failure most steps still run, but nothing is
/// removed that may be in use or that a retry needs.
pub(super) fn execute(
    found: &Footprint,
    steps: &[Step],
    mut failures: usize,
    detail: Detail,
    say: &mut dyn FnMut(String),
) -> anyhow::Result<usize> {
    for step in steps {
        let what = text(found, step);
        if failures > 0 && is_needed_to_go_on(step) {
            say(format!("left for the next run: {what}"));
            continue;
        }
        match act(found, step, say) {
            Result::Done
                if detail == Detail::Leftovers
                    && !matches!(step, Step::Keep { .. } | Step::Print(_)) => {}
            Result::Done => say(what),
            Result::Left(why) => say(format!("left: {what}: {why}")),
            Result::Failed(why) => {
                failures += 1;
                say(format!("failed: {what}: {why}"));
                if matches!(step, Step::StopSampan(_) | Step::EndContainers(_)) {
                    anyhow::bail!("cannot {what}, so nothing else was touched");
                }
            }
        }
    }
    Ok(failures)
}

/// A retry needs the host journal (in the data directory), the installer's manifest and the executable.
fn is_needed_to_go_on(step: &Step) -> bool {
    matches!(
        step,
        Step::Purge(_) | Step::RemoveAlias(_) | Step::RemoveFile(_) | Step::RemoveDirectory(_)
    )
}

/// In the imperative, since a dry run prefixes it with `would`.
fn text(found: &Footprint, step: &Step) -> String {
    let show = |path: &Path| path.display().to_string();
    match step {
        Step::StopService(Manager::Systemd) => format!(
            "stop and disable the systemd service {}",
            systemd_unit_name()
        ),
        Step::StopService(_) => "stop and disable the OpenRC service sampan".into(),
        Step::StopSampan(pid) => format!("stop sampan (pid {pid})"),
        Step::EndContainers(shims) => format!("stop all containers ({shims} shims)"),
        Step::StopFrozenVolumes => "stop the replicated volumes whose writes are frozen".into(),
        Step::StopReplicatedVolumes => "unmount and stop the replicated volumes".into(),
        Step::EndRuntime(pid) => format!("stop containerd (pid {pid})"),
        Step::Unmount(path) => format!("unmount {}", show(path)),
        Step::Undo(Change::Sysctl { key, old, new, .. }) => {
            format!("restore sysctl {key}: {new} -> {old}")
        }
        Step::Undo(change) => format!("remove {change}"),
        Step::RemoveLeftover(path) | Step::RemoveFile(path) => {
            format!("remove file {}", show(path))
        }
        Step::RemoveAlias(alias) => format!("remove alias {}", show(&alias.path)),
        Step::RemoveDirectory(path) => format!("remove directory {}", show(path)),
        Step::Purge(path) => format!("remove {} with all data", show(path)),
        Step::Keep { what, how } => {
            let how_to = if found.installed.is_some() {
                "installing"
            } else {
                "starting"
            };
            let more = if what == Path::new(super::DEFAULT_DATA_DIR) {
                format!("{how_to} again reuses it")
            } else {
                format!("{how_to} again with --data-dir={} reuses it", show(what))
            };
            format!(
                "kept: {} (the cluster's data, images, volumes); {more}; to start without it: {how}",
                show(what)
            )
        }
        Step::Print(text) => text.clone(),
    }
}

fn act(found: &Footprint, step: &Step, say: &mut dyn FnMut(String)) -> Result {
    match step {
        Step::StopService(manager) => stop_service(*manager),
        Step::StopSampan(pid) => stop_sampan(*pid),
        Step::EndContainers(_) => of(end_containers(found)),
        Step::StopFrozenVolumes => {
            replication::begin_stop(&found.data_dir.join("agent"));
            Result::Done
        }
        Step::StopReplicatedVolumes => {
            let reason = replication::StopReason::Uninstall;
            of(
                replication::stop_all(&found.data_dir.join("agent"), reason, say)
                    .map_err(|error| error.to_string()),
            )
        }
        Step::EndRuntime(pid) => all_ended(processes::end(&[*pid], SAMPAN_GRACE)),
        Step::Unmount(path) => of(sampan_host::unmount(path)),
        Step::RemoveLeftover(path) | Step::RemoveFile(path) => remove_file(path),
        Step::RemoveAlias(alias) => remove_alias(alias),
        Step::Undo(change) => undo(found, change),
        Step::RemoveDirectory(path) => remove_directory(path),
        Step::Purge(path) => purge_data(path),
        Step::Keep { .. } | Step::Print(_) => Result::Done,
    }
}

fn of(result: std::result::Result<(), String>) -> Result {
    result.map_or_else(Result::Failed, |()| Result::Done)
}

fn purge_data(path: &Path) -> Result {
    match purge(path) {
        Ok(others) if others.is_empty() => Result::Done,
        Ok(others) => Result::Left(format!(
            "Sampan's data is gone, but it did not create {}",
            Vec::from_iter(others.iter().map(|path| path.display().to_string())).join(", ")
        )),
        Err(error) => Result::Failed(error.to_string()),
    }
}

fn all_ended(ended: bool) -> Result {
    if ended {
        Result::Done
    } else {
        Result::Failed("it does not exit".into())
    }
}

/// Also disables the service, so that it is not started again. A manager that does not know the service is not an
/// error.
fn stop_service(manager: Manager) -> Result {
    let unit = systemd_unit_name();
    let has_unit = match has_systemd_unit() {
        Ok(has_unit) => has_unit,
        Err(error) => return Result::Failed(sampan_util::chain(&error)),
    };
    let commands: &[&[&str]] = match manager {
        Manager::Systemd if !has_unit => &[],
        Manager::Systemd => &[&["systemctl", "disable", "--now", &unit]],
        Manager::OpenRc => &[
            &["rc-service", "--ifstarted", "sampan", "stop"],
            &["rc-update", "-q", "delete", "sampan"],
        ],
        Manager::None => &[],
    };
    for command in commands {
        match Command::new(command[0]).args(&command[1..]).output() {
            Ok(output) if output.status.success() => {}
            Ok(output) => {
                let why = String::from_utf8_lossy(&output.stderr);
                tracing::warn!("{}: {}", command.join(" "), why.trim());
            }
            Err(error) => return Result::Failed(format!("{}: {error}", command[0])),
        }
    }
    Result::Done
}

fn stop_sampan(pid: i32) -> Result {
    // The service manager may have stopped it by now.
    if pid == 0 {
        let why =
            "a process holds the data directory's lock, and its pid is unknown; stop it first";
        return Result::Failed(why.into());
    }
    all_ended(processes::end(&[pid], SAMPAN_GRACE))
}

/// Terminates each container's init process gracefully, as a kubelet does, and then kills the rest. Does nothing
/// without shims of ours: any containers in the node's cgroups then belong to another runtime.
pub(super) fn end_containers(found: &Footprint) -> std::result::Result<(), String> {
    if found.shims.is_empty() {
        return Ok(());
    }
    let shims: Vec<i32> = found.shims.iter().map(|shim| shim.pid).collect();
    let first: Vec<i32> = shims
        .iter()
        .flat_map(|pid| processes::children(*pid))
        .collect();
    if !processes::end(&first, CONTAINER_GRACE) {
        return Err("a container does not stop".into());
    }
    let deadline = Instant::now() + CONTAINER_GRACE;
    loop {
        let all = found.cgroups.iter().flat_map(members);
        let members: Vec<i32> = all
            .filter(|pid| !processes::is_foreign(*pid, &shims))
            .collect();
        if members.is_empty() {
            break;
        }
        if Instant::now() > deadline {
            return Err(format!("processes {members:?} do not exit"));
        }
        processes::end(&members, Duration::ZERO);
    }
    match processes::end(&shims, Duration::from_secs(5)) {
        true => Ok(()),
        false => Err("a shim does not exit".into()),
    }
}

/// All processes in a cgroup and its descendants.
#[expect(
    clippy::disallowed_methods,
    reason = "a cgroup that has ended leaves /sys"
)]
fn members(path: impl AsRef<Path>) -> Vec<i32> {
    let path = path.as_ref();
    let text = fs::read_to_string(path.join("cgroup.procs")).unwrap_or_default();
    let mut found: Vec<i32> = text.lines().filter_map(|line| line.parse().ok()).collect();
    for entry in fs::read_dir(path).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            found.extend(members(entry.path()));
        }
    }
    found
}

fn undo(found: &Footprint, change: &Change) -> Result {
    let network = HostNetwork;
    let outcome = match &found.journal {
        Some(journal) => journal.undo_one(change, &network),
        None => Journal::undo_unrecorded(change, &network),
    };
    match outcome {
        Ok(UndoOutcome::Undone | UndoOutcome::WouldUndo) => Result::Done,
        Ok(UndoOutcome::Skipped(why)) => Result::Left(why),
        Ok(UndoOutcome::Failed(_)) if is_used_by_others(found, change) => {
            Result::Left("containers of another runtime are in it".into())
        }
        Ok(UndoOutcome::Failed(why)) => Result::Failed(why),
        Err(error) => Result::Failed(error.to_string()),
    }
}

/// Our containers are stopped earlier. If we had no shims, any process left in a cgroup belongs to another runtime.
fn is_used_by_others(found: &Footprint, change: &Change) -> bool {
    match change {
        Change::Cgroup { path } => found.shims.is_empty() && !members(path).is_empty(),
        _ => false,
    }
}

fn remove_file(path: &Path) -> Result {
    match fs::remove_file(path) {
        Ok(()) => reload(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Result::Done,
        Err(error) => Result::Failed(error.to_string()),
    }
}

fn remove_alias(alias: &Alias) -> Result {
    let is_replaced =
        disk::entry(&alias.path).and_then(|entry| Ok(entry.is_some() && !alias.is_ours()?));
    match is_replaced {
        Ok(true) => Result::Left("something else has replaced it".into()),
        Ok(false) => remove_file(&alias.path),
        Err(error) => Result::Failed(error.to_string()),
    }
}

/// systemd keeps a unit loaded after its file is removed.
fn reload(path: &Path) -> Result {
    if path.extension().is_none_or(|suffix| suffix != "service") {
        return Result::Done;
    }
    for arguments in [
        &["stop", sampan_installer::SHUTDOWN_UNIT][..],
        &["daemon-reload"],
    ] {
        if let Err(error) = Command::new("systemctl").args(arguments).output() {
            tracing::debug!(%error, "cannot run systemctl");
        }
    }
    Result::Done
}

fn remove_directory(path: &Path) -> Result {
    if let Err(error) = TransientLock::remove_stale(path.join(sampan_lock::PRIVATE_FILE)) {
        return Result::Failed(error.to_string());
    }
    match fs::remove_dir(path) {
        Ok(()) => Result::Done,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Result::Done,
        Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {
            Result::Left("it contains other files".into())
        }
        Err(error) => Result::Failed(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// A child in what looks like the node's control group, which no shim of ours started.
    #[test]
    fn containers_of_another_runtime_live_on() {
        let folder = std::env::temp_dir().join(format!("sampan-foreign-{}", std::process::id()));
        fs::create_dir_all(folder.join("pod")).unwrap();
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let listed = child.id().to_string();
        fs::write(folder.join("pod/cgroup.procs"), listed).unwrap();
        let found = Footprint {
            data_dir: "/d".into(),
            installed: None,
            sampan: None,
            runtime: Vec::new(),
            shims: Vec::new(),
            cgroups: vec![folder.clone()],
            mounts: Vec::new(),
            leftovers: Vec::new(),
            journal: None,
            data: false,
            volumes: Vec::new(),
            has_replicated_volumes: false,
        };
        assert_eq!(end_containers(&found), Ok(()));
        assert!(child.try_wait().unwrap().is_none(), "it runs on");
        let group = Change::Cgroup {
            path: folder.clone(),
        };
        assert!(is_used_by_others(&found, &group));
        child.kill().unwrap();
        child.wait().unwrap();
        fs::remove_dir_all(folder).unwrap();
    }
}
