//! Plans the steps in order: processes, their changes to the host, the data, and the installed files.

use std::path::{Path, PathBuf};

use sampan_host::Change;
use sampan_installer::Manager;
use sampan_installer::k3s::Alias;

use super::INSTALLED;
use super::observe::{Footprint, RuntimeLocation};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    /// Through the service manager, so that it does not restart the service.
    StopService(Manager),
    StopSampan(i32),
    /// Holds the number of shims.
    EndContainers(usize),
    StopFrozenVolumes,
    StopReplicatedVolumes,
    EndRuntime(i32),
    Unmount(PathBuf),
    /// A file left by containerd or a shim.
    RemoveLeftover(PathBuf),
    Undo(Change),
    /// A file that the installer created.
    RemoveFile(PathBuf),
    /// Only if it is still what the installer made.
    RemoveAlias(Alias),
    /// Only if it is empty.
    RemoveDirectory(PathBuf),
    Purge(PathBuf),
    /// Only prints a message.
    Keep {
        what: PathBuf,
        how: String,
    },
    Print(String),
}

/// All steps, for a dry run.
pub(super) fn plan(found: &Footprint, purge: bool) -> Vec<Step> {
    let mut steps = stop(found);
    steps.extend(remove(found, purge));
    steps
}

/// Stops sampan first, so that it makes no further changes.
pub(super) fn stop(found: &Footprint) -> Vec<Step> {
    let list = found.installed.as_ref();
    let managed = list.filter(|list| list.manager != Manager::None);
    let service = managed.map(|list| Step::StopService(list.manager));
    let process = found.sampan.map(Step::StopSampan);
    service.into_iter().chain(process).collect()
}

/// The steps of a stop, once sampan has exited. Files that outlast a reboot stay, such as the kubeconfig.
pub(super) fn release(found: &Footprint) -> Vec<Step> {
    let mut steps = revert(found);
    steps.retain(|step| match step {
        Step::Undo(
            Change::File { path } | Change::Line { path, .. } | Change::Directory { path, .. },
        ) => path.starts_with("/run"),
        _ => true,
    });
    steps
}

/// Ends the runtime and the containers, and reverts all changes to the host.
fn revert(found: &Footprint) -> Vec<Step> {
    let mut steps = Vec::new();
    steps.extend(found.runtime.iter().map(|p| Step::EndRuntime(p.pid)));
    steps.extend(
        found
            .has_replicated_volumes
            .then_some(Step::StopFrozenVolumes),
    );
    steps.extend(end_pods(found));
    steps.extend(
        found
            .has_replicated_volumes
            .then_some(Step::StopReplicatedVolumes),
    );
    steps.extend(found.changes().into_iter().map(Step::Undo));
    // Remove the existing cgroups even if the journal does not record them.
    let known = |path: &PathBuf| {
        let change = Change::Cgroup { path: path.clone() };
        found.changes().contains(&change)
    };
    let unknown = found.cgroups.iter().filter(|path| !known(path)).cloned();
    steps.extend(unknown.map(|path| Step::Undo(Change::Cgroup { path })));
    steps
}

/// The steps of an uninstall, once sampan has exited.
pub(super) fn remove(found: &Footprint, purge: bool) -> Vec<Step> {
    let mut steps = revert(found);
    let list = found.installed.as_ref();
    let volumes = found.volumes.iter().filter(|_| purge);
    steps
        .extend(volumes.map(|path| Step::Print(format!("--purge destroys {}", volume_data(path)))));
    steps.extend(data(found, purge));
    if let Some(list) = list {
        steps.extend(list.aliases.iter().cloned().map(Step::RemoveAlias));
        // The executable was installed first, so it is removed after the other files, followed by the manifest. An
        // interrupted uninstall needs both to continue.
        steps.extend(list.files.iter().rev().cloned().map(Step::RemoveFile));
        steps.push(Step::RemoveFile(INSTALLED.into()));
        steps.extend(list.directories.iter().cloned().map(Step::RemoveDirectory));
        if !list.packages.is_empty() {
            steps.push(Step::Print(format!(
                "kept: the packages {}, which were installed for sampan; other programs may use them by now",
                list.packages.join(" ")
            )));
        }
    }
    steps
}

/// Describes an entry of the storage directory.
fn volume_data(path: &Path) -> String {
    let what = match path.file_name().and_then(|name| name.to_str()) {
        Some(sampan_config::VOLUME_TRASH_DIRECTORY) => "the trash of deleted volumes in",
        Some("replaced") => "the data that restores and moves set aside in",
        Some(sampan_replication::host::REPLICAS) => "this node's copies of replicated volumes in",
        _ => "the volume",
    };
    format!("{what} {}", path.display())
}

/// What a purge destroys, for the owner who is asked.
pub(super) fn destroyed(found: &Footprint) -> Vec<String> {
    let everything = format!(
        "all of {}: this node's identity and images, and on a server the cluster's objects, its keys and the backups in there",
        found.data_dir.display()
    );
    let volumes = found.volumes.iter().map(|path| volume_data(path));
    [everything].into_iter().chain(volumes).collect()
}

/// Stops the containers, and removes their mounts and leftovers.
fn end_pods(found: &Footprint) -> Vec<Step> {
    // Without shims of ours, the node's containers belong to another runtime and are left running.
    let shims = Some(found.shims.len()).filter(|shims| *shims > 0);
    let mounts = found.mounts.iter().cloned().map(Step::Unmount);
    let leftovers = found.leftovers.iter().cloned().map(Step::RemoveLeftover);
    let end = shims.map(Step::EndContainers).into_iter();
    end.chain(mounts).chain(leftovers).collect()
}

/// Removes all processes and files at these locations, as listed in `found`. Leaves the data unchanged.
pub(super) fn leave(found: &Footprint, places: &[RuntimeLocation]) -> Vec<Step> {
    let mut steps: Vec<Step> = found
        .runtime
        .iter()
        .map(|p| Step::EndRuntime(p.pid))
        .collect();
    steps.extend(end_pods(found));
    for RuntimeLocation { state, cgroups } in places {
        let cgroups = cgroups.iter().cloned();
        steps.extend(cgroups.map(|path| Step::Undo(Change::Cgroup { path })));
        steps.push(Step::Undo(Change::Directory {
            path: state.clone(),
            recursive: true,
        }));
    }
    steps
}

fn data(found: &Footprint, purge: bool) -> Option<Step> {
    let what = found.data_dir.clone();
    match (found.data, purge) {
        (false, _) => None,
        (true, true) => Some(Step::Purge(what)),
        (true, false) => Some(Step::Keep {
            how: format!("mv {0} {0}.old", what.display()),
            what,
        }),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::processes::Process;
    use sampan_host::Journal;
    use sampan_installer::Manifest;

    fn found() -> Footprint {
        Footprint {
            data_dir: "/d".into(),
            installed: None,
            sampan: None,
            runtime: Vec::new(),
            shims: Vec::new(),
            cgroups: Vec::new(),
            mounts: Vec::new(),
            leftovers: Vec::new(),
            journal: None,
            data: false,
            volumes: Vec::new(),
            has_replicated_volumes: false,
        }
    }

    #[test]
    fn nothing_found_is_nothing_to_do() {
        assert_eq!(plan(&found(), true), []);
    }

    #[test]
    fn containers_of_another_runtime_stay() {
        let foreign = Footprint {
            cgroups: vec!["/sys/fs/cgroup/s".into()],
            ..found()
        };
        let ends = |step: &Step| matches!(step, Step::EndContainers(_));
        assert!(!plan(&foreign, true).iter().any(ends));
        let ours = Footprint {
            shims: vec![Process::new(9, &["containerd-shim-runc-v2"])],
            ..foreign
        };
        assert!(plan(&ours, true).iter().any(ends));
    }

    #[test]
    fn those_who_work_end_before_what_they_made_and_the_list_goes_last() {
        let path = std::env::temp_dir().join(format!("sampan-plan-{}", std::process::id()));
        drop(std::fs::remove_file(&path));
        let journal = Journal::open(&path).unwrap();
        let made = |path: &str| Change::File { path: path.into() };
        journal.record(made("/first")).unwrap();
        journal.record(made("/second")).unwrap();
        let all = Footprint {
            installed: Some(Manifest {
                manager: Manager::Systemd,
                data_dir: "/d".into(),
                data_mount: None,
                held: Vec::new(),
                files: vec!["/bin/sampan".into(), "/etc/unit".into()],
                directories: vec!["/etc/sampan".into()],
                packages: vec!["runc".into()],
                k3s_service: None,
                aliases: Vec::new(),
            }),
            sampan: Some(7),
            runtime: vec![Process::new(8, &["containerd"])],
            shims: vec![Process::new(9, &["containerd-shim-runc-v2"])],
            mounts: vec!["/d/a/b".into(), "/d/a".into()],
            journal: Some(journal),
            data: true,
            ..found()
        };
        let steps = plan(&all, false);
        let expected = [
            Step::StopService(Manager::Systemd),
            Step::StopSampan(7),
            Step::EndRuntime(8),
            Step::EndContainers(1),
            Step::Unmount("/d/a/b".into()),
            Step::Unmount("/d/a".into()),
            Step::Undo(made("/second")),
            Step::Undo(made("/first")),
        ];
        assert_eq!(steps[..expected.len()], expected);
        assert!(matches!(steps[expected.len()], Step::Keep { .. }));
        let files: Vec<_> = steps
            .iter()
            .filter(|step| matches!(step, Step::RemoveFile(_)))
            .collect();
        let expected =
            ["/etc/unit", "/bin/sampan", INSTALLED].map(|path| Step::RemoveFile(path.into()));
        assert!(files.into_iter().eq(&expected));
        assert!(matches!(steps.last(), Some(Step::Print(text)) if text.contains("runc")));
        assert_eq!(release(&all), steps[2..6], "a stop removes no lasting file");
        let purged = plan(&all, true);
        assert!(purged.contains(&Step::Purge("/d".into())));
        std::fs::remove_file(path).unwrap();
    }
}
