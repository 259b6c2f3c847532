//! What an app's data consists of, and what of it backups cover. Pure.
//!
//! Backup, restore, undo, move, removal and `status` read this. `down` deletes a project's workloads, so `up` records their
//! mounts on the Namespace, and the inventory is the same whether the project is up or down.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use sampan_api::json::Json as _;
use sampan_types::keys;
use serde_json::Value;

use crate::Volume;
use crate::file_snapshot::FileCoverage;
use crate::images::{self, ImageCoverage, ImageFacts};
use crate::plan::apps::AppContents;
use crate::project_files::{ProjectFiles, is_below};
use crate::schedule::Frequency;
use crate::update::workload::{CONTAINER_LISTS, pod_spec};

/// On a project's Namespace: a line `SERVICE ACCESS PATH` for each host path that a service mounts without a claim.
pub const COMPOSE_HOST_PATHS: &str = "compose.sampan.io/host-paths";

/// What Pods mount from here belongs to the machine: devices, sockets and the state of the system.
const MACHINE_PATHS: [&str; 8] = [
    "/dev",
    "/proc",
    "/sys",
    "/run",
    "/var/run",
    "/lib/modules",
    "/etc/localtime",
    "/etc/timezone",
];
/// These belong to the machine too, as long as the app only reads them.
const READ_MACHINE_PATHS: [&str; 6] = ["/boot", "/etc", "/lib", "/opt/vc", "/usr", "/var/log"];

/// How an app uses a host path. Of two mounts, the greater counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    Read,
    Write,
    /// It is a socket or a device.
    Device,
}

/// What brings a host path back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PathCoverage {
    /// The snapshots of one of the app's volumes.
    Volume,
    /// The backups of the project's own files.
    ProjectFiles,
    /// Nothing has to: every machine has its own.
    Machine,
    /// The owner has chosen that nothing does.
    LeftOut,
    /// Nothing, for this reason.
    Uncovered(String),
}

/// A path that an app mounts without a claim, or that `up` reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostPath {
    /// `None` if no Pod mounts it.
    pub access: Option<Access>,
    /// It lies in the project's directory.
    pub is_own: bool,
    pub coverage: PathCoverage,
}

/// What brings a claim's data back.
#[derive(Debug, Clone, PartialEq)]
pub enum ClaimCoverage {
    Covered(Volume),
    OptedOut(Volume),
    /// Sampan cannot back up its volume. One on the network, as on NFS, is not tied to a node.
    Uncovered {
        is_tied: bool,
    },
    /// It was deleted, or has no volume yet.
    NoVolume,
}

/// What an inventory is taken from.
pub struct InventoryFacts<'a> {
    pub app: &'a AppContents,
    /// Those of the app's workloads whose mounts count.
    pub workloads: &'a [&'a Value],
    /// A project's Namespace, or else null.
    pub namespace: &'a Value,
    /// All PersistentVolumes.
    pub persistent_volumes: &'a [Value],
    /// The bound ones that Sampan can back up.
    pub volumes: &'a [(Volume, Frequency)],
    /// The record of the project's files on its node.
    pub files: Option<&'a ProjectFiles>,
    /// What that node has last found of them.
    pub coverage: Option<&'a FileCoverage>,
    pub images: &'a ImageFacts,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Inventory {
    /// By their names.
    pub claims: BTreeMap<String, ClaimCoverage>,
    pub paths: BTreeMap<PathBuf, HostPath>,
    /// The built and imported ones, by their names.
    pub images: BTreeMap<String, ImageCoverage>,
}

impl Access {
    const ALL: [Self; 3] = [Self::Read, Self::Write, Self::Device];

    fn name(self) -> &'static str {
        match self {
            Self::Read => "ro",
            Self::Write => "rw",
            Self::Device => "device",
        }
    }

    /// Whether a path that is mounted so is the state of the system, and not the app's data.
    pub fn is_of_machine(self, path: &Path) -> bool {
        let is_below = |roots: &[&str]| roots.iter().any(|root| path.starts_with(root));
        // Desktops mount removable disks below /run/media.
        self == Self::Device
            || (is_below(&MACHINE_PATHS) && !path.starts_with("/run/media"))
            || (self == Self::Read && (is_below(&READ_MACHINE_PATHS) || path.parent().is_none()))
    }
}

/// The host paths of a workload or Pod.
pub fn mounts_of(workload: &Value) -> impl Iterator<Item = (&Path, Access)> {
    let spec = pod_spec(workload);
    spec.list("volumes").iter().filter_map(move |volume| {
        let path = Path::new(volume.at("hostPath.path").as_str()?);
        let containers = CONTAINER_LISTS.iter().flat_map(|list| spec.list(list));
        let mut mounts = containers.flat_map(|container| container.list("volumeMounts"));
        let access = if matches!(volume.text("hostPath.type"), "Socket" | "CharDevice") {
            Access::Device
        } else if mounts.any(|mount| mount["name"] == volume["name"] && mount["readOnly"] != true) {
            Access::Write
        } else {
            Access::Read
        };
        Some((path, access))
    })
}

/// The lines of [`COMPOSE_HOST_PATHS`] for a workload of this service.
pub fn record_lines(service: &str, workload: &Value) -> Vec<String> {
    let line =
        |(path, access): (&Path, Access)| format!("{service} {} {}", access.name(), path.display());
    mounts_of(workload).map(line).collect()
}

/// The host paths of these workloads, and those that a project's Namespace has recorded.
pub fn mounts(workloads: &[&Value], namespace: &Value) -> BTreeMap<PathBuf, Access> {
    let mut all = Vec::from_iter(workloads.iter().flat_map(|workload| mounts_of(workload)));
    if let Some(lines) = namespace.annotation(COMPOSE_HOST_PATHS) {
        all.extend(lines.lines().filter_map(|line| {
            let (access, path) = line.split_once(' ')?.1.split_once(' ')?;
            let known = Access::ALL.into_iter().find(|known| known.name() == access);
            Some((Path::new(path), known.unwrap_or(Access::Write)))
        }));
    } else if workloads.is_empty() {
        // This is all that an `up` before version 0.9 has recorded.
        all.extend(left_out(namespace).map(|path| (path, Access::Write)));
    }

    let mut mounts = BTreeMap::new();
    for (path, access) in all {
        let greatest = mounts.entry(path.to_owned()).or_insert(access);
        *greatest = access.max(*greatest);
    }
    mounts
}

fn left_out(namespace: &Value) -> impl Iterator<Item = &Path> {
    let lines = namespace.annotation(keys::COMPOSE_LEFT_OUT);
    lines.unwrap_or_default().lines().map(Path::new)
}

impl Inventory {
    pub fn of(facts: &InventoryFacts<'_>) -> Self {
        let names = facts.app.claims.keys();
        let used = images::used(&facts.images.imports, facts.workloads, facts.namespace);
        let mut inventory = Self {
            claims: BTreeMap::from_iter(names.map(|name| (name.clone(), facts.claim(name)))),
            paths: BTreeMap::new(),
            images: facts.images.coverage_by_name(&used),
        };

        let read = facts.files.into_iter().flat_map(ProjectFiles::requested);
        let mut accesses = BTreeMap::from_iter(read.map(|path| (path.clone(), None)));
        let mounted = mounts(facts.workloads, facts.namespace).into_iter();
        accesses.extend(mounted.map(|(path, access)| (path, Some(access))));

        let directories = Vec::from_iter(
            inventory
                .volumes()
                .filter(|volume| volume.is_static)
                .map(|volume| volume.path.clone()),
        );
        let directory = facts.namespace.annotation(keys::COMPOSE_DIRECTORY);
        for (path, access) in accesses {
            let item = HostPath {
                access,
                is_own: directory.is_some_and(|directory| path.starts_with(directory)),
                coverage: facts.path(&path, access, &directories),
            };
            inventory.paths.insert(path, item);
        }
        inventory
    }

    /// The volumes that Sampan can back up, also those that have opted out.
    pub fn volumes(&self) -> impl Iterator<Item = &Volume> {
        self.claims.values().filter_map(|claim| match claim {
            ClaimCoverage::Covered(volume) | ClaimCoverage::OptedOut(volume) => Some(volume),
            ClaimCoverage::Uncovered { .. } | ClaimCoverage::NoVolume => None,
        })
    }

    /// The paths that the app writes, or that are a part of its project, and that no backup has. Each comes with the reason.
    pub fn gaps(&self) -> impl Iterator<Item = (&Path, &HostPath, &str)> {
        self.paths.iter().filter_map(|(path, item)| {
            let is_written = item.access == Some(Access::Write);
            let reason = match &item.coverage {
                PathCoverage::LeftOut if is_written => UNSAVED_WRITES,
                PathCoverage::Uncovered(reason) if is_written || item.is_own => reason,
                _ => return None,
            };
            Some((path.as_path(), item, reason))
        })
    }
}

const UNSAVED_WRITES: &str = "backups lack what the app writes there";

impl InventoryFacts<'_> {
    fn claim(&self, name: &str) -> ClaimCoverage {
        let namespace = &self.app.app.namespace;
        let mut volumes = self.volumes.iter();
        let found = volumes
            .find(|(volume, _)| volume.claim.namespace == *namespace && volume.claim.name == name);
        let bound = self.persistent_volumes.iter().find(|object| {
            object.text("spec.claimRef.namespace") == namespace
                && object.text("spec.claimRef.name") == name
                && object.text("status.phase") == "Bound"
        });
        match (found, bound) {
            (Some((volume, Frequency::Never)), _) => ClaimCoverage::OptedOut(volume.clone()),
            (Some((volume, _)), _) => ClaimCoverage::Covered(volume.clone()),
            (None, Some(object)) if !is_supported(object) => ClaimCoverage::Uncovered {
                is_tied: object.has("spec.nodeAffinity") || object.has("spec.hostPath"),
            },
            (None, _) => ClaimCoverage::NoVolume,
        }
    }

    /// `directories` are those of the app's volumes.
    fn path(&self, path: &Path, access: Option<Access>, directories: &[PathBuf]) -> PathCoverage {
        if is_below(path, directories) {
            return PathCoverage::Volume;
        }
        if let Some(coverage) = self.among_files(path) {
            return coverage;
        }
        if access.is_some_and(|access| access.is_of_machine(path)) {
            return PathCoverage::Machine;
        }
        let is_skipped = self
            .files
            .is_some_and(|files| is_below(path, &files.skipped));
        if is_skipped || left_out(self.namespace).any(|root| path.starts_with(root)) {
            return PathCoverage::LeftOut;
        }
        let reason = if access == Some(Access::Write) {
            UNSAVED_WRITES
        } else {
            "no backup has read it yet"
        };
        PathCoverage::Uncovered(reason.to_owned())
    }

    /// `None` unless the backups of the project's files have the path, or have tried it. The node's finding is the later one.
    fn among_files(&self, path: &Path) -> Option<PathCoverage> {
        let files = self.files.filter(|files| !is_below(path, &files.skipped))?;
        if let Some(found) = self.coverage {
            if is_below(path, &found.covered) {
                return Some(PathCoverage::ProjectFiles);
            }
            let mut uncovered = found.uncovered.iter();
            if let Some((_, reason)) = uncovered.rfind(|(root, _)| path.starts_with(root)) {
                return Some(PathCoverage::Uncovered(reason.clone()));
            }
        }
        files.covers(path).then_some(PathCoverage::ProjectFiles)
    }
}

/// Whether Sampan can back up a PersistentVolume. Such a one stays bound for a moment after its claim has gone.
fn is_supported(object: &Value) -> bool {
    serde_json::from_value(object.clone()).is_ok_and(|object| Volume::of(&object).is_some())
}
