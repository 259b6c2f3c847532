//! A cluster with one app, its disks and its repository, and the rules that hold at every instant.
//!
//! The app writes to all of its volumes whenever it runs. The main rule: each write is in the app's volume, or the owner was
//! told where it is.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use sampan_api::json::Json as _;
use sampan_replication::host::volume_at;
use sampan_types::keys;
use sampan_volumes::local_storage::trash::TrashedVolume;
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_core::task::Action;
use sampan_volumes_backup_core::update::record::ImageRecord;
use serde_json::Value;

use super::api::{Api, CLAIMS, VOLUMES};
use super::{controllers, node};
use crate::parts::operation::Checkpoint;

pub(crate) const NAMESPACE: &str = "home";
/// The directory that all nodes have mounted.
pub(crate) const SHARE: &str = "/nas";
pub(crate) const OLD_IMAGE: &str = "web:1";
pub(crate) const NEW_IMAGE: &str = "web:2";

/// The content of a volume.
#[derive(Clone, Default)]
pub(crate) struct Data {
    /// The claim through which it was written.
    pub(crate) claim: String,
    /// The numbers of the app's writes.
    pub(crate) writes: BTreeSet<u32>,
    /// It is in the format of [`NEW_IMAGE`].
    pub(crate) is_migrated: bool,
    pub(crate) record: ImageRecord,
}

/// A Pod that runs.
#[derive(Clone)]
pub(crate) struct Process {
    pub(crate) node: String,
    pub(crate) image: String,
    /// The location of each of its claims, as it was at its start.
    pub(crate) mounts: BTreeMap<String, String>,
    /// It is of the app, and writes.
    pub(crate) is_app: bool,
}

#[derive(Clone, Default)]
pub(crate) struct World {
    pub(crate) api: Api,
    /// By their [`location`]s, also those in the trash and those that were set aside.
    pub(crate) directories: BTreeMap<String, Data>,
    /// By the location that each is for, and its ID. `None` once it is installed.
    pub(crate) downloads: BTreeMap<(String, String), Option<Data>>,
    pub(crate) trash: Vec<TrashedVolume>,
    pub(crate) snapshots: Vec<Arc<(Snapshot, Data)>>,
    /// By the ID of an update or undo, and the claim.
    pub(crate) before_updates: BTreeMap<(String, String), Data>,
    /// The nodes that have a project's own files.
    pub(crate) files: BTreeSet<String>,
    /// The backups of the cluster that removals have written.
    pub(crate) backups: Vec<Arc<Vec<(String, Value)>>>,
    /// By the UIDs of their Pods.
    pub(crate) processes: BTreeMap<String, Process>,
    /// The trash deletes each volume at once.
    pub(crate) is_disk_full: bool,
    /// A write was refused. Some commands report that, and go on with their other steps.
    pub(crate) has_refused: bool,
    /// All questions and notes.
    pub(crate) told: String,
    /// A test's further rule. It also sees each task as that is posted.
    pub(crate) rule: Option<fn(&Self, Option<&Action>)>,
    /// The app's claims.
    pub(crate) claims: Vec<&'static str>,
    pub(crate) last_write: u32,
    /// The revision at which nothing was left to do.
    pub(crate) settled: u64,
}

/// Names a directory among those of all nodes.
pub(crate) fn location(node: &str, path: &Path) -> String {
    let is_shared = path.starts_with(SHARE) || volume_at(path).is_some();
    format!("{}:{}", if is_shared { "" } else { node }, path.display())
}

/// Empty for one on the network.
pub(crate) fn node_of(volume: &Value) -> &str {
    volume.annotation(keys::VOLUME_NODE).unwrap_or_default()
}

pub(crate) fn path_of(volume: &Value) -> &Path {
    let mut paths = ["local", "hostPath", "nfs"].into_iter();
    let path = paths.find_map(|source| volume["spec"][source]["path"].as_str());
    Path::new(path.unwrap())
}

pub(crate) fn location_of(volume: &Value) -> String {
    location(node_of(volume), path_of(volume))
}

impl World {
    /// The PersistentVolume of a claim.
    pub(crate) fn volume_in(&self, namespace: &str, claim: &str) -> Option<Arc<Value>> {
        let claim = self.api.get(CLAIMS, namespace, claim)?;
        self.api.get(VOLUMES, "", claim.text("spec.volumeName"))
    }

    pub(crate) fn volume(&self, claim: &str) -> Option<Arc<Value>> {
        self.volume_in(NAMESPACE, claim)
    }

    /// What a Pod finds in the claim's volume.
    pub(crate) fn live(&self, claim: &str) -> Option<&Data> {
        self.directories.get(&location_of(&*self.volume(claim)?))
    }

    pub(crate) fn deployment(&self) -> Option<Arc<Value>> {
        self.api.get("deployments", NAMESPACE, "web")
    }

    pub(crate) fn app(&self) -> Option<&Process> {
        self.processes.values().find(|process| process.is_app)
    }

    pub(crate) fn is_mounted(&self, location: &str) -> bool {
        let mut mounts = self.processes.values().flat_map(|one| one.mounts.values());
        mounts.any(|mounted| mounted == location)
    }

    pub(crate) fn all_writes(&self) -> BTreeSet<u32> {
        BTreeSet::from_iter(1..=self.last_write)
    }

    pub(crate) fn runs_on_all_writes(&self) -> bool {
        let has_all = |claim: &&str| self.live(claim).unwrap().writes == self.all_writes();
        self.app().is_some() && self.claims.iter().all(has_all)
    }

    /// The records of the commands that are under way.
    pub(crate) fn records(&self) -> Vec<Value> {
        let all = self.api.all("configmaps");
        let texts = all
            .iter()
            .filter_map(|one| one["data"]["hold.json"].as_str());
        texts.map(|text| text.parse().unwrap()).collect()
    }

    /// The step that an interrupted command has begun.
    pub(crate) fn step(&self) -> Option<String> {
        let stored = self.records().pop()?["checkpoint"].take();
        serde_json::from_value::<Checkpoint>(stored).ok()?.begun
    }

    pub(crate) fn is_committed(&self) -> bool {
        let records = self.records();
        records.iter().any(|record| record["isCommitted"] == true)
    }

    pub(crate) fn is_held(&self) -> bool {
        let all = self.api.all(VOLUMES);
        all.iter().any(|one| one.annotation(keys::HOLD).is_some())
    }

    /// Lets the controllers, the nodes and the app do all that they can.
    pub(crate) fn settle(&mut self) {
        while self.settled != self.api.revision {
            self.settled = self.api.revision;
            controllers::reconcile(self);
            self.check_rules();
            self.let_app_write();
            node::answer_tasks(self);
        }
    }

    pub(crate) fn let_app_write(&mut self) {
        let Some(app) = self.app().cloned() else {
            return;
        };
        self.last_write += 1;
        for (claim, location) in app.mounts {
            let data = self.directories.entry(location).or_default();
            data.claim = claim;
            data.writes.insert(self.last_write);
        }
    }

    fn check_rules(&self) {
        self.rule.inspect(|rule| rule(self, None));
        let has_record = !self.records().is_empty();
        assert!(
            has_record || !self.is_held(),
            "no command can end the hold: {self}"
        );
        if let Some(app) = self.app() {
            let mounted = Vec::from_iter(app.mounts.values().map(|at| self.directories.get(at)));
            let times =
                BTreeSet::from_iter(mounted.iter().map(|data| Some(&data.as_ref()?.writes)));
            assert!(
                times.len() == 1,
                "the app runs on volumes of different times: {self}"
            );
            let fits = |data: &&Data| data.is_migrated == (app.image == NEW_IMAGE);
            assert!(
                mounted.iter().flatten().all(fits),
                "a version runs on the other's data: {self}"
            );
        }
        let is_stopped = has_record && self.app().is_none() && self.is_between_volumes();
        for claim in &self.claims {
            let live = self.live(claim).map(|data| &data.writes);
            if live.is_some_and(|writes| writes.len() == self.last_write as usize) {
                continue;
            }
            let mut unknown = self.all_writes();
            // While the app is held, the owner is told to run the command again, so the data only has to exist.
            let known = self.copies().filter(|(data, words)| {
                data.claim == *claim && (is_stopped || self.told.contains(words))
            });
            for writes in known.map(|(data, _)| &data.writes).chain(live) {
                unknown.retain(|write| !writes.contains(write));
            }
            assert!(
                unknown.is_empty(),
                "{unknown:?} of {claim} is lost to the owner: {self}"
            );
        }
    }

    /// Whether a volume is held, or has been deleted for its replacement.
    fn is_between_volumes(&self) -> bool {
        let records = self.records();
        self.is_held()
            || records
                .iter()
                .any(|one| !one.list("replacements").is_empty())
    }

    /// Each with the words that tell the owner of its place.
    fn copies(&self) -> impl Iterator<Item = (&Data, &'static str)> {
        let directories = self.directories.iter().map(|(at, data)| {
            let is_trashed = self.trash.iter().any(|entry| node::place_of(entry) == *at);
            (data, if is_trashed { "trash" } else { " aside" })
        });
        directories.chain(self.snapshots.iter().map(|one| (&one.1, "backed up first")))
    }

    /// Equal for two worlds in which a command has come about equally far.
    pub(crate) fn outline(&self) -> String {
        let volumes = self.claims.iter().map(|claim| {
            let volume = self.volume(claim)?;
            let is_replicated = volume_at(path_of(&volume)).is_some();
            let is_held = volume.annotation(keys::HOLD).is_some();
            Some((node_of(&volume).to_owned(), is_replicated, is_held))
        });
        let step = self.step().unwrap_or_default();
        // The digits are of IDs and versions.
        let step = Vec::from_iter(
            step.split('/')
                .filter(|part| !part.contains(char::is_numeric)),
        );
        let app = self.app().map(|app| &app.image);
        format!(
            "{step:?} {} {app:?} {:?}",
            self.is_committed(),
            Vec::from_iter(volumes)
        )
    }
}

impl fmt::Display for World {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "{}", self.outline())?;
        for (location, data) in &self.directories {
            writeln!(out, "{location}: {:?}", data.writes)?;
        }
        for pod in self.api.all("pods") {
            let (node, phase) = (pod.text("spec.nodeName"), pod.text("status.phase"));
            writeln!(out, "Pod {} is {phase} on node {node:?}", pod.name())?;
        }
        write!(out, "The owner was told:\n{}", self.told)
    }
}
