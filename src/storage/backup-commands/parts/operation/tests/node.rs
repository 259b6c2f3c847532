//! The nodes' answers to tasks. They refuse what the real ones refuse.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use jiff::Timestamp;
use sampan_api::json::Json as _;
use sampan_client::ObjectKey;
use sampan_replication::host::{data_path, volume_at};
use sampan_types::backup::Consistency;
use sampan_types::inventory::DirectoryPosition;
use sampan_types::keys;
use sampan_volumes::local_storage::directory;
use sampan_volumes::local_storage::trash::TrashedVolume;
use sampan_volumes_backup_core::file_snapshot::FileCoverage;
use sampan_volumes_backup_core::snapshot::{Order, Snapshot};
use sampan_volumes_backup_core::task::{
    self, Action, Captured, Destination, FileReport, Outcome, Report, Task, reply,
};
use sampan_volumes_backup_core::update::record::{Update, UpdateKind};
use serde_json::{Value, json};

use super::api::VOLUMES;
use super::world::{Data, World, location, location_of, node_of, path_of};

/// The UID of `kube-system`, which is the first object.
const LINEAGE: &str = "uid-0";
pub(super) const COMPOSE_FILE: &str = "/srv/home/compose.yaml";

/// The tasks in a Node, or in a patch of one, that have no report.
pub(super) fn open_tasks(node: &Value) -> Vec<(&str, Task)> {
    let annotations = node["metadata"]["annotations"].as_object();
    let open = annotations.into_iter().flatten().filter_map(|(key, text)| {
        let id = key.strip_prefix(keys::VOLUME_TASK_PREFIX)?;
        let report = node.annotation(&format!("{}{id}", keys::VOLUME_REPORT_PREFIX));
        let text = text.as_str().filter(|_| report.is_none())?;
        Some((id, serde_json::from_str::<Task>(text).unwrap()))
    });
    let mut open = Vec::from_iter(open);
    open.sort_by_key(|(_, task)| task.created);
    open
}

pub(super) fn answer_tasks(world: &mut World) {
    for object in world.api.all("nodes") {
        for (id, task) in open_tasks(&object) {
            let name = object.name();
            let outcome = Node { world, name }.answer(task.action);
            let report = Report {
                outcome: Some(outcome.unwrap_or_else(|error| Outcome::failed(error.to_string()))),
                ..Report::default()
            };
            let annotations = match task.is_background {
                true => task::removal(id),
                false => {
                    json!({format!("{}{id}", keys::VOLUME_REPORT_PREFIX): json!(report).to_string()})
                }
            };
            world.api.annotate("nodes", &object, annotations);
        }
    }
}

pub(super) fn local_path(volume: &str, claim: &ObjectKey) -> PathBuf {
    Path::new("/storage").join(directory::name(volume, claim))
}

fn claim_name(volume: &Value) -> String {
    let claim = volume.at("spec.claimRef");
    format!("{}/{}", claim.text("namespace"), claim.text("name"))
}

/// Where the data of an entry of the trash is now.
pub(crate) fn place_of(entry: &TrashedVolume) -> String {
    let path = entry.restored_to.clone().unwrap_or_else(|| entry.path());
    location(&entry.node, &path)
}

pub(super) fn move_to_trash(world: &mut World, volume: &Value) {
    let from = location_of(volume);
    assert!(
        !world.is_mounted(&from),
        "a claim is deleted under its Pod: {world}"
    );
    let data = world.directories.remove(&from);
    let entry = TrashedVolume {
        volume: volume.name().to_owned(),
        claim: claim_name(volume),
        node: node_of(volume).to_owned(),
        origin: path_of(volume).to_owned(),
        deleted: Timestamp::now(),
        capacity: volume.text("spec.capacity.storage").to_owned(),
        position: Some(DirectoryPosition {
            lineage: LINEAGE.to_owned(),
            sequence: world.api.revision,
            behind: String::new(),
        }),
        ..TrashedVolume::default()
    };
    if let Some(data) = data.filter(|_| !world.is_disk_full) {
        world.directories.insert(place_of(&entry), data);
        world.trash.push(entry);
    }
}

/// The snapshots of one instant have IDs with the same first eight digits.
pub(super) fn take_snapshot(world: &mut World, volume: &Value) -> Snapshot {
    let at = location_of(volume);
    let run = format!("{:08}", world.api.revision);
    let snapshot = Snapshot {
        id: format!("{run}{}", world.snapshots.len()),
        run,
        host: claim_name(volume),
        time: Timestamp::now(),
        consistency: match world.is_mounted(&at) {
            true => Consistency::Frozen,
            false => Consistency::Stopped,
        },
        volume: volume.name().to_owned(),
        node: node_of(volume).to_owned(),
        capacity: volume.text("spec.capacity.storage").to_owned(),
        bytes: 1 << 20,
        cluster: LINEAGE.to_owned(),
        order: Order {
            sequence: world.api.revision,
            ..Order::default()
        },
        is_tracked: true,
        ..Snapshot::default()
    };
    let data = world.directories[&at].clone();
    world.snapshots.push(Arc::new((snapshot.clone(), data)));
    snapshot
}

/// Copies a volume, and records the update in it.
pub(super) fn copy_before(world: &mut World, volume: &Value, update: &Update) {
    let data = world.directories.get_mut(&location_of(volume)).unwrap();
    let key = (update.id.clone(), data.claim.clone());
    world.before_updates.insert(key, data.clone());
    data.record.push(data.record.complete(update));
}

fn answer(reply: impl reply::Reply) -> Outcome {
    Outcome::of(reply).into_any()
}

struct Node<'a> {
    world: &'a mut World,
    name: &'a str,
}

impl Node<'_> {
    fn answer(&mut self, action: Action) -> anyhow::Result<Outcome> {
        let done = answer(reply::Done {});
        Ok(match action {
            // No other app reaches a volume, and the sizes only adorn a question.
            Action::Ping | Action::FindOverlaps { .. } | Action::Measure { .. } => done,
            // A directory is either current or missing.
            Action::FindNewerData { .. } => done,
            Action::Backup { volumes, .. } => {
                let mut backed_up = reply::BackedUp::default();
                for name in volumes {
                    let volume = self.own_volume(&name)?;
                    backed_up.captured.push(Captured {
                        snapshot: take_snapshot(self.world, &volume),
                        ..Captured::default()
                    });
                }
                answer(backed_up)
            }
            Action::Fetch {
                destination,
                snapshot,
            }
            | Action::FetchPart {
                destination,
                snapshot,
                ..
            } => {
                let mut all = self.world.snapshots.iter();
                let data = all.find(|one| one.0.id == snapshot.id).unwrap().1.clone();
                self.download(&destination, snapshot.id, data);
                done
            }
            Action::Install {
                destination,
                snapshot_id,
                ..
            }
            | Action::InstallPath {
                destination,
                snapshot_id,
                ..
            } => answer(self.install(&destination, snapshot_id)?),
            Action::ListUpdates { volume } => answer(reply::History {
                history: Some(self.data(&volume)?.record),
            }),
            Action::SnapshotUpdate { update, .. } if update.kind == UpdateKind::Forecast => done,
            Action::SnapshotUpdate { volumes, update } => {
                for name in volumes {
                    let volume = self.own_volume(&name)?;
                    copy_before(self.world, &volume, &update);
                }
                done
            }
            Action::FetchUpdate {
                destination,
                update,
            } => {
                let key = (update.clone(), destination.claim.clone());
                self.download(
                    &destination,
                    update,
                    self.world.before_updates[&key].clone(),
                );
                done
            }
            Action::InstallUpdate {
                destination,
                update,
            } => {
                let mut record = self.data(&destination.volume)?.record;
                let placed = self.install(&destination, update)?;
                record.finish_undo();
                let at = self.location(&destination);
                self.world.directories.get_mut(&at).unwrap().record = record;
                answer(placed)
            }
            Action::Copy {
                volume,
                destination,
            }
            | Action::Import {
                volume,
                destination,
            } => answer(self.copy(&volume, &destination)?),
            Action::Retire { volume, path } => {
                let has_left = self.volume(&volume).is_some_and(|volume| {
                    node_of(&volume) != self.name || volume_at(path_of(&volume)).is_some()
                });
                answer(reply::Placed {
                    replaced: has_left.then(|| self.move_aside(&path)).flatten(),
                    path: None,
                })
            }
            Action::ListTrash { claims } => {
                let mut trash = self.world.trash.clone();
                trash.retain(|one| {
                    one.node == self.name && (claims.is_empty() || claims.contains(&one.claim))
                });
                answer(reply::TrashListing { trash })
            }
            Action::InstallTrashed {
                is_dry_run: true, ..
            } => done,
            Action::InstallTrashed {
                destination,
                trashed,
                ..
            } => answer(self.install_trashed(&destination, &trashed)?),
            Action::DeleteTrashed { trashed } => {
                for entry in self
                    .world
                    .trash
                    .extract_if(.., |entry| entry.volume == trashed)
                {
                    self.world
                        .directories
                        .remove(&location(self.name, &entry.path()));
                }
                done
            }
            Action::CheckTrashSpace { .. } => answer(reply::TrashSpace {
                is_nearly_full: self.world.is_disk_full,
            }),
            Action::CheckArrival { mut volumes, .. } => {
                volumes.retain(|one| {
                    let has_files = self
                        .world
                        .directories
                        .contains_key(&self.location(&one.destination));
                    one.destination.keeps_path && has_files && !one.may_have_files
                });
                let obstacles = volumes
                    .iter()
                    .map(|one| format!("{} has files already", one.destination.claim));
                answer(reply::Obstacles {
                    obstacles: obstacles.collect(),
                })
            }
            Action::BackUpFiles(request) => answer(reply::FilesBackedUp {
                file_coverage: Some(FileCoverage {
                    snapshot: if request.is_dry_run { "" } else { "f1" }.to_owned(),
                    covered: vec![COMPOSE_FILE.into()],
                    ..FileCoverage::default()
                }),
            }),
            Action::RestoreFiles { .. } | Action::CompareFiles { .. } => {
                if matches!(action, Action::RestoreFiles { .. }) {
                    self.world.files.insert(self.name.to_owned());
                }
                answer(reply::Files {
                    files: Some(FileReport::default()),
                    replaced: None,
                })
            }
            other => panic!("{other:?} is not simulated"),
        })
    }

    fn volume(&self, name: &str) -> Option<Arc<Value>> {
        self.world.api.get(VOLUMES, "", name)
    }

    fn own_volume(&self, name: &str) -> anyhow::Result<Arc<Value>> {
        let own = self
            .volume(name)
            .filter(|volume| node_of(volume) == self.name);
        own.ok_or_else(|| anyhow::anyhow!("{name} is no volume of this node"))
    }

    fn data(&self, volume: &str) -> anyhow::Result<Data> {
        Ok(self.world.directories[&location_of(&*self.own_volume(volume)?)].clone())
    }

    fn new_path(destination: &Destination) -> PathBuf {
        let Destination {
            volume,
            namespace,
            claim,
            ..
        } = destination;
        if sampan_volumes_replicated::is_name(volume) {
            return data_path(volume);
        }
        local_path(volume, &ObjectKey::new(namespace, claim))
    }

    fn path(&self, destination: &Destination) -> PathBuf {
        match self.volume(&destination.volume) {
            Some(volume) if destination.keeps_path || node_of(&volume) == self.name => {
                path_of(&volume).to_owned()
            }
            _ => Self::new_path(destination),
        }
    }

    fn location(&self, destination: &Destination) -> String {
        location(self.name, &self.path(destination))
    }

    fn check_is_unused(&self, volume: &str) -> anyhow::Result<()> {
        let Some(volume) = self.volume(volume) else {
            return Ok(());
        };
        anyhow::ensure!(
            volume.annotation(keys::HOLD).is_some(),
            "the volume is not held"
        );
        let is_used = self.world.app().is_some_and(|app| app.node == self.name);
        anyhow::ensure!(!is_used, "a Pod still uses the volume");
        Ok(())
    }

    fn download(&mut self, destination: &Destination, id: String, data: Data) {
        let key = (self.location(destination), id);
        self.world.downloads.insert(key, Some(data));
    }

    fn move_aside(&mut self, path: &Path) -> Option<PathBuf> {
        let data = self.world.directories.remove(&location(self.name, path))?;
        let aside = path.with_extension(format!("replaced-{}", self.world.api.revision));
        self.world
            .directories
            .insert(location(self.name, &aside), data);
        Some(aside)
    }

    /// `None` is data that is in place already.
    fn place(&mut self, path: PathBuf, data: Option<Data>) -> reply::Placed {
        let mut replaced = None;
        if let Some(data) = data {
            replaced = self.move_aside(&path);
            self.world
                .directories
                .insert(location(self.name, &path), data);
        }
        reply::Placed {
            path: Some(path),
            replaced,
        }
    }

    /// That uses the download up.
    fn install(&mut self, destination: &Destination, id: String) -> anyhow::Result<reply::Placed> {
        self.check_is_unused(&destination.volume)?;
        let key = (self.location(destination), id);
        let Some(download) = self.world.downloads.get_mut(&key).map(Option::take) else {
            anyhow::bail!("the downloaded snapshot is gone");
        };
        Ok(self.place(self.path(destination), download))
    }

    fn install_trashed(
        &mut self,
        destination: &Destination,
        name: &str,
    ) -> anyhow::Result<reply::Placed> {
        self.check_is_unused(&destination.volume)?;
        let path = self.path(destination);
        let Some(entry) = self
            .world
            .trash
            .iter_mut()
            .find(|entry| entry.volume == name)
        else {
            anyhow::bail!("{name} is not in the trash");
        };
        let data = self
            .world
            .directories
            .remove(&location(self.name, &entry.path()));
        let is_here = data.is_some() || entry.restored_to.as_ref() == Some(&path);
        anyhow::ensure!(is_here, "{name} was restored elsewhere");
        entry.restored_to = Some(path.clone());
        Ok(self.place(path, data))
    }

    fn copy(&mut self, name: &str, destination: &Destination) -> anyhow::Result<reply::Placed> {
        self.check_is_unused(name)?;
        let Some(volume) = self.volume(name) else {
            anyhow::bail!("there is no volume {name}");
        };
        let from = location_of(&volume);
        let is_readable = node_of(&volume) == self.name || self.world.is_mounted(&from);
        anyhow::ensure!(is_readable, "no reader has mounted the volume");
        let data = self.world.directories[&from].clone();
        Ok(self.place(Self::new_path(destination), Some(data)))
    }
}
