//! What the move of a whole app carries, and every reason against it that the cluster's objects show.

pub mod placement;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use sampan_api::json::Json as _;
use sampan_message::command;
use sampan_types::app::{AppKind, workload_of};
use sampan_types::keys;
use sampan_util::text::shell_word;
use serde_json::Value;

use super::apps::AppContents;
use super::users::ClusterObjects;
use crate::Volume;
use crate::file_snapshot::FileCoverage;
use crate::images::ImageFacts;
use crate::inventory::{Access, ClaimCoverage, HostPath, Inventory, InventoryFacts, PathCoverage};
use crate::project_files::ProjectFiles;
use crate::schedule::Frequency;
use crate::update::workload::{self, pod_spec};
use placement::NewHome;

/// Every node has its own, or gets an empty one.
const TIME_ZONE_FILES: [&str; 2] = ["/etc/localtime", "/etc/timezone"];

/// What a move is decided from.
pub struct MoveFacts<'a> {
    pub app: &'a AppContents,
    /// The Node that the app moves to.
    pub destination: &'a Value,
    pub objects: &'a ClusterObjects,
    /// The bound volumes that Sampan can back up.
    pub volumes: &'a [(Volume, Frequency)],
    /// The name of a Compose project's node.
    pub home: Option<&'a str>,
    /// The record of the project's files on that node.
    pub files: Option<&'a ProjectFiles>,
    /// What that node has found of them, if they move by a snapshot.
    pub coverage: Option<&'a FileCoverage>,
    /// A project's Namespace, or else null.
    pub namespace: &'a Value,
    /// The paths of `--leave-behind`.
    pub left_behind: &'a [PathBuf],
    /// The paths of `--shared`.
    pub shared: &'a [PathBuf],
}

/// A move that nothing in the cluster's objects rules out.
#[derive(Debug, Default)]
pub struct AppMove {
    /// The volumes that go through the repository, each before those inside it.
    pub volumes: Vec<Volume>,
    /// The directories that are the same on both nodes, so that only their PersistentVolumes change.
    pub shared: Vec<Volume>,
    /// The replicated volumes that are mounted on another node.
    pub replicated: Vec<Volume>,
    /// The devices and other paths that the destination must have by itself.
    pub host_paths: BTreeSet<PathBuf>,
    /// The project's own files and directories that its Pods mount.
    pub mounted_files: BTreeSet<PathBuf>,
    /// Those of them that a Pod can write to.
    pub written_files: BTreeSet<PathBuf>,
    /// The workloads whose Pods move, as `KIND/NAME`.
    pub workloads: BTreeSet<String>,
    /// What the owner should know before agreeing.
    pub remarks: Vec<String>,
}

/// Why an app cannot move.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Refusal {
    #[error("it has no volume on a node, so the scheduler alone chooses where it runs")]
    NothingToMove,
    #[error(
        "node {node} is {from} and the destination is {to}: many databases cannot read files of another word size. Export and import the data instead"
    )]
    WordSize {
        node: String,
        from: String,
        to: String,
    },
    #[error("backups leave out {0}. If the app can do with what the destination has there, add `--leave-behind {word}`", word = shell_word(&.0.to_string_lossy()))]
    LeftOut(PathBuf),
    #[error("backups lack {0}. `{up}` on the project's node adds it, or says why it cannot; `--leave-behind {word}` uses the destination's own", up = command!("sampan compose up"), word = shell_word(&.0.to_string_lossy()))]
    UnsavedFile(PathBuf),
    #[error("backups leave out a part of {0}. To move it without that part, add `--leave-behind {word}`", word = shell_word(&.0.to_string_lossy()))]
    PartlyLeftOut(PathBuf),
    #[error("backups leave out {0}, because it has opted out; remove its claim's annotation {key} first", key = keys::BACKUP)]
    OptedOut(String),
    #[error(
        "backups do not cover {0}, which is tied to a node; see `{list}`",
        list = command!("sampan volume list")
    )]
    NotCovered(String),
    #[error("--leave-behind {0} names nothing that the move would leave behind")]
    NothingLeftBehind(PathBuf),
    #[error("--shared {0} names no directory that the app writes")]
    NothingShared(PathBuf),
    #[error("{app} can write to {path} on node {node}")]
    OtherWriter {
        path: PathBuf,
        app: String,
        node: String,
    },
    #[error("the destination is cordoned")]
    Cordoned,
    #[error("{0} does not tolerate the destination's taint {1}")]
    Tainted(String, String),
    #[error(
        "the nodeSelector, nodeName or affinity of {0} rules the destination out; change it first"
    )]
    NotSelected(String),
    #[error("Pod {1} has port {0} on the destination")]
    PortTaken(i64, String),
    #[error(
        "{0} publishes a port on {1}, which is not the destination's address; change that first"
    )]
    ForeignAddress(String, String),
}

pub fn plan(facts: &MoveFacts) -> Result<AppMove, BTreeSet<Refusal>> {
    let mut planner = Planner {
        facts,
        plan: AppMove::default(),
        refusals: BTreeSet::new(),
        used_left_behind: BTreeSet::new(),
    };
    planner.add_claims();
    let workloads = planner.add_workloads();
    planner.add_inventory(&Inventory::of(&InventoryFacts {
        app: facts.app,
        workloads: &workloads,
        namespace: facts.namespace,
        persistent_volumes: &facts.objects.volumes,
        volumes: facts.volumes,
        files: facts.files,
        coverage: facts.coverage,
        // Every node gets them from a server.
        images: &ImageFacts::default(),
    }));
    planner.compare_architectures();
    planner.check_destination_directories();

    let Planner {
        mut plan,
        mut refusals,
        used_left_behind,
        ..
    } = planner;
    let unused = facts.left_behind.iter().filter(|path| {
        !used_left_behind.contains(*path)
            && facts
                .files
                .is_none_or(|files| !files.skipped.contains(*path))
    });
    refusals.extend(unused.cloned().map(Refusal::NothingLeftBehind));
    if facts.destination["spec"]["unschedulable"] == true {
        refusals.insert(Refusal::Cordoned);
    }
    if !refusals.is_empty() {
        return Err(refusals);
    }
    plan.volumes.sort_by(|one, other| one.path.cmp(&other.path));
    Ok(plan)
}

struct Planner<'a> {
    facts: &'a MoveFacts<'a>,
    plan: AppMove,
    refusals: BTreeSet<Refusal>,
    used_left_behind: BTreeSet<PathBuf>,
}

impl<'a> Planner<'a> {
    fn own_volumes(&self) -> impl Iterator<Item = &'a (Volume, Frequency)> + use<'a> {
        let claims = self.facts.app.claim_keys();
        self.facts
            .volumes
            .iter()
            .filter(move |(volume, _)| claims.contains(&volume.claim))
    }

    fn has_directory(&self, path: &Path) -> bool {
        self.own_volumes()
            .any(|(volume, _)| volume.is_static && volume.path == path)
    }

    fn is_left_behind(&mut self, path: &Path) -> bool {
        let named = self.facts.left_behind.iter().find(|named| *named == path);
        self.used_left_behind.extend(named.cloned());
        named.is_some()
    }

    fn add_claims(&mut self) {
        let MoveFacts {
            app, destination, ..
        } = self.facts;
        for (volume, frequency) in self.own_volumes() {
            let excludes =
                sampan_client::nodes::annotation(&volume.object.metadata, keys::BACKUP_EXCLUDE);
            let is_partial =
                volume.is_static && excludes.is_some_and(|patterns| !patterns.trim().is_empty());
            let is_refused = is_partial && !self.is_left_behind(&volume.path);
            if volume.node == destination.name() {
                continue;
            }
            if volume.is_static && self.facts.shared.contains(&volume.path) {
                self.plan.host_paths.insert(volume.path.clone());
                self.plan.shared.push(volume.clone());
            } else if volume.replicated().is_some() {
                self.plan.replicated.push(volume.clone());
            } else if *frequency == Frequency::Never {
                self.refusals
                    .insert(Refusal::OptedOut(app.claims[&volume.claim.name].clone()));
            } else if is_refused {
                self.refusals
                    .insert(Refusal::PartlyLeftOut(volume.path.clone()));
            } else {
                self.plan.volumes.push(volume.clone());
            }
        }

        for path in self.facts.shared {
            if !self.has_directory(path) {
                self.refusals.insert(Refusal::NothingShared(path.clone()));
            }
        }
    }

    /// All services of a project move. Any other workload follows its volumes, if it has any. Returns those that move.
    fn add_workloads(&mut self) -> Vec<&'a Value> {
        let MoveFacts {
            app,
            objects,
            destination,
            home,
            ..
        } = self.facts;
        let is_project = app.app.kind == AppKind::ComposeProject;
        if !is_project && self.own_volumes().next().is_none() {
            self.refusals.insert(Refusal::NothingToMove);
        }
        let new_home = NewHome::of(destination, home.and_then(|home| self.node(home)));
        let own = objects
            .workloads
            .iter()
            .filter(|object| workload::is_top(object) && app.has_pod(object));
        let mut moving = Vec::new();
        for object in own {
            let name = workload_of(object);
            if !is_project
                && !self
                    .own_volumes()
                    .any(|(volume, _)| workload::uses_claim(object, &volume.claim.name))
            {
                self.plan.remarks.push(format!(
                    "{name} has no volume to move, and keeps running where it is."
                ));
                continue;
            }

            let mut spec = if is_project {
                new_home.apply(object)
            } else {
                pod_spec(object).clone()
            };
            if object["kind"] == "Pod" {
                // The move creates it again on the volumes' node.
                spec["nodeName"].take();
            }
            moving.push(object);
            let others = objects
                .workloads
                .iter()
                .filter(|other| other["kind"] == "Pod" && !app.has_pod(other));
            self.refusals
                .extend(placement::refusals(&name, &spec, destination, others));
            self.plan.workloads.insert(name);
        }
        moving
    }

    /// Refuses whatever would stay behind unasked. A volume on the network, as on NFS, needs no move.
    fn add_inventory(&mut self, inventory: &Inventory) {
        for (name, claim) in &inventory.claims {
            if *claim == (ClaimCoverage::Uncovered { is_tied: true }) {
                let title = self.facts.app.claims[name].clone();
                self.refusals.insert(Refusal::NotCovered(title));
            }
        }
        let mounted = inventory.paths.iter();
        for (path, item) in mounted.filter(|(_, item)| item.access.is_some()) {
            self.add_host_path(path, item);
        }
    }

    fn add_host_path(&mut self, path: &Path, item: &HostPath) {
        let MoveFacts {
            home,
            destination,
            files,
            ..
        } = self.facts;
        let is_left_behind = self.is_left_behind(path);
        let is_there = *home == Some(destination.name());
        let is_written = item.access == Some(Access::Write);
        if item.coverage == PathCoverage::ProjectFiles {
            self.plan.mounted_files.insert(path.to_owned());
            self.plan
                .written_files
                .extend(is_written.then(|| path.to_owned()));
            let skipped = files.iter().flat_map(|files| &files.skipped);
            for gap in skipped.filter(|gap| gap.starts_with(path)) {
                if !self.has_directory(gap) && !self.is_left_behind(gap) && !is_there {
                    self.refusals.insert(Refusal::LeftOut(gap.clone()));
                }
            }
            return;
        }
        let is_time_zone = TIME_ZONE_FILES.map(Path::new).contains(&path);
        if item.coverage == PathCoverage::Volume || is_time_zone || is_there {
            return;
        }

        if is_left_behind || item.coverage == PathCoverage::Machine {
            self.plan.host_paths.insert(path.to_owned());
        } else if home.is_some() && files.is_none() && !is_written {
            self.refusals.insert(Refusal::UnsavedFile(path.to_owned()));
        } else {
            self.refusals.insert(Refusal::LeftOut(path.to_owned()));
        }
    }

    fn node(&self, name: &str) -> Option<&'a Value> {
        self.facts
            .objects
            .nodes
            .iter()
            .find(|node| node.name() == name)
    }

    fn compare_architectures(&mut self) {
        let architecture = |node: &Value| node.text("status.nodeInfo.architecture").to_owned();
        let has_32_bits = |architecture: &str| ["arm", "386"].contains(&architecture);
        let to = architecture(self.facts.destination);
        let nodes = self.own_volumes().map(|(volume, _)| volume.node.as_str());
        for node in BTreeSet::from_iter(nodes.chain(self.facts.home)) {
            let from = self.node(node).map(architecture).unwrap_or_default();
            if from.is_empty() {
                self.plan.remarks.push(format!("The architecture of node {node} is unknown. Its data may not open under another word size."));
            } else if has_32_bits(&from) != has_32_bits(&to) {
                let node = node.to_owned();
                self.refusals.insert(Refusal::WordSize {
                    node,
                    from,
                    to: to.clone(),
                });
            } else if from != to {
                self.plan.remarks.push(format!(
                    "Node {node} is {from}, so the images must exist for {to} too."
                ));
            }
        }
    }

    /// An empty directory at the destination may be another app's all the same.
    fn check_destination_directories(&mut self) {
        let node = self.facts.destination.name();
        for mount in self.facts.objects.mounts_on(node) {
            let mut directories = self.plan.volumes.iter().filter(|volume| volume.is_static);
            if mount.is_writable
                && mount.app != self.facts.app.app
                && directories.any(|volume| mount.path.starts_with(&volume.path))
            {
                self.refusals.insert(Refusal::OtherWriter {
                    app: mount.app.to_string(),
                    path: mount.path,
                    node: node.to_owned(),
                });
            }
        }
    }
}
