//! Finds the completed services whose mounted files have changed since they ran.
//!
//! Docker runs a completed service again at each `up`, so its owner edits a script and expects no less.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use sampan_api::json::Json as _;
use serde_json::Value;

use crate::commands::api::pod_spec;
use crate::plan::{ClaimSource, Plan, Workload};

/// A larger directory counts as changed, which is what Docker assumes of all.
const MAX_ENTRIES: usize = 20_000;
/// Their files change by themselves, and are no app's input.
const KERNEL_TREES: [&str; 5] = ["/dev", "/proc", "/run", "/sys", "/var/run"];
const SCRIPT_EXTENSIONS: [&str; 10] = [
    "bash", "js", "lua", "php", "pl", "py", "rb", "sh", "sql", "ts",
];

/// Whether `job` is complete, and a file of this machine that it mounts is newer than its run. Blocking.
pub(super) fn is_outdated(workload: &Workload, job: &Value, plan: &Plan) -> bool {
    let (Some(start), Some(end)) = (
        job.time("status.startTime"),
        job.time("status.completionTime"),
    ) else {
        return false;
    };

    let others = plan.workloads.iter().chain(&plan.one_off);
    let others = others.filter(|other| other.name != workload.name);
    let mut written = Vec::from_iter(others.flat_map(|other| host_mounts(other, plan)));
    written.retain(|mount| !mount.is_read_only);

    host_mounts(workload, plan).iter().any(|mount| {
        // What it may have written itself does not count, and nor does another service's data.
        let since = if mount.is_read_only { start } else { end };
        let has_data = written.iter().any(|other| {
            other.path.starts_with(&mount.path) || mount.path.starts_with(&other.path)
        });
        has_changed(&mount.path, since, has_data)
    })
}

struct HostMount {
    path: PathBuf,
    is_read_only: bool,
}

fn host_mounts(workload: &Workload, plan: &Plan) -> Vec<HostMount> {
    let spec = pod_spec(&workload.object);
    let containers = spec.list("containers").iter();
    let containers = containers.chain(spec.list("initContainers"));
    let mounts = containers.flat_map(|container| container.list("volumeMounts"));
    let describe = |mount: &Value| {
        Some(HostMount {
            path: host_path(mount, spec, plan)?,
            is_read_only: mount["readOnly"] == true,
        })
    };
    mounts.filter_map(describe).collect()
}

fn host_path(mount: &Value, spec: &Value, plan: &Plan) -> Option<PathBuf> {
    let mut volumes = spec.list("volumes").iter();
    let volume = volumes.find(|volume| volume["name"] == mount["name"])?;
    let claim = volume.text("persistentVolumeClaim.claimName");
    let claim = plan.claims.iter().find(|planned| planned.name == claim);
    let mut path = match claim.map(|claim| &claim.source) {
        Some(ClaimSource::Bind { path }) => path.clone(),
        _ => PathBuf::from(volume.at("hostPath.path").as_str()?),
    };
    path.extend(mount["subPath"].as_str());
    (!KERNEL_TREES.iter().any(|tree| path.starts_with(tree))).then_some(path)
}

/// Whether anything at or below `root`, or else any script there, has changed after that second.
///
/// It compares the time of the inode, since a copy or a checkout may keep an old modification time.
fn has_changed(root: &Path, since: i64, only_scripts: bool) -> bool {
    let mut pending = Vec::from_iter(fs::canonicalize(root));
    let mut count = 0;
    while let Some(path) = pending.pop() {
        let Ok(metadata) = path.symlink_metadata() else {
            continue;
        };
        if metadata.ctime() > since && (!only_scripts || is_script(&path, &metadata)) {
            return true;
        }
        if metadata.is_dir() {
            for entry in fs::read_dir(path).into_iter().flatten().flatten() {
                count += 1;
                if count > MAX_ENTRIES {
                    return true;
                }
                pending.push(entry.path());
            }
        }
    }
    false
}

fn is_script(path: &Path, metadata: &fs::Metadata) -> bool {
    let extension = path.extension().unwrap_or_default();
    let has_extension = SCRIPT_EXTENSIONS.iter().any(|known| extension == *known);
    metadata.is_file() && (has_extension || metadata.mode() & 0o100 != 0)
}
