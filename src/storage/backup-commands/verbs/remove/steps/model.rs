//! The steps of a removal, interrupted at every point. The real plan decides what goes, and whether a run continues an earlier one.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;

use sampan_api::json::Json as _;
use sampan_types::keys;
use sampan_volumes::local_storage::PROVISIONED_BY;
use sampan_volumes_backup_core::plan::removal::StoredCluster;
use serde_json::{Value, json};

use super::*;
use crate::parts::operation::Runner;
use crate::parts::operation::model::{Command, Place, World, interrupt_everywhere};
use crate::verbs::undo::steps::model::{UNDO, updated_app};

const CLAIMS: [&str; 2] = ["db", "files"];
const OBJECTS: usize = 4;

/// The UIDs of the deleted objects.
const DELETED: &str = "deleted";
/// Those that had been deleted when the cluster was last saved.
const LACKING_IN_BACKUP: &str = "lacking in the backup";

/// A Helm release with a Deployment, a Secret and two claims, without the objects that are `deleted`.
fn cluster(deleted: &str) -> StoredCluster {
    let object = |kind: &str, name: &str, spec: Value| {
        let version = if kind == "Deployment" {
            "apps/v1"
        } else {
            "v1"
        };
        let annotations =
            json!({"meta.helm.sh/release-name": "wiki", "meta.helm.sh/release-namespace": "home"});
        let metadata = json!({"namespace": "home", "name": name, "uid": format!("<{kind} {name}>"), "annotations": annotations});
        json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec})
    };
    let mounts = CLAIMS.map(|name| json!({"persistentVolumeClaim": {"claimName": name}}));
    let mut objects = vec![
        object(
            "Deployment",
            "web",
            json!({"template": {"spec": {"volumes": mounts}}}),
        ),
        object("Secret", "password", json!({})),
    ];
    for name in CLAIMS {
        objects.push(object(
            "PersistentVolumeClaim",
            name,
            json!({"volumeName": name}),
        ));
        let annotations =
            json!({keys::VOLUME_NODE: "a", PROVISIONED_BY: keys::LOCAL_PATH_PROVISIONER});
        let spec = json!({"persistentVolumeReclaimPolicy": "Delete", "local": {"path": "/v"},
            "claimRef": {"namespace": "home", "name": name}});
        let metadata =
            json!({"name": name, "uid": format!("<volume {name}>"), "annotations": annotations});
        objects.push(json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec}));
    }
    objects.retain(|object| !deleted.contains(object.text("metadata.uid")));
    let keyed = objects.into_iter().map(|object| {
        let plural = object.text("kind").to_lowercase() + "s";
        (format!("/registry/core/{plural}/{}", object.name()), object)
    });
    StoredCluster::of(keyed.collect())
}

fn removal_in(cluster: &StoredCluster) -> Option<RemovalPlan> {
    let found = cluster.find_app("wiki", "home").ok()?;
    cluster.plan(&found.app, &BTreeMap::new()).ok()
}

fn deleted(world: &World) -> &str {
    world.facts.get(DELETED).map_or("", String::as_str)
}

#[derive(Clone, Copy)]
pub(crate) struct Remove {
    pub(crate) backups: Backups,
    /// The trash deletes the volumes at once.
    pub(crate) is_disk_full: bool,
}

impl Remove {
    /// Where the data is after the removal.
    fn way_back(self) -> Place {
        if self.is_disk_full {
            Place::Repository
        } else {
            Place::Trash
        }
    }
}

impl Command for Remove {
    fn run(&self, world: &mut World) -> anyhow::Result<()> {
        anyhow::ensure!(world.held.is_empty(), "a claim is being restored or moved");
        let present = cluster(deleted(world));
        let saved = world.facts.get(LACKING_IN_BACKUP);
        let begun = saved.and_then(|lacking| removal_in(&cluster(lacking)));
        let begun = begun.filter(|earlier| present.continues(earlier, &BTreeMap::new()));
        let is_saved = begun.is_some();
        let removal = begun.or_else(|| removal_in(&present)).unwrap();
        if present.remaining(&removal) == 0 {
            return Ok(world.release()?);
        }
        let plan = plan(&removal, self.backups, is_saved, world.checkpoint());
        world.execute(plan, &mut ModelRunner(*self, &removal))
    }

    fn check_done(&self, world: &World) {
        assert_eq!(deleted(world).matches('<').count(), OBJECTS, "{world:#?}");
        assert_eq!(
            world.facts[LACKING_IN_BACKUP], "",
            "the way back lacks objects"
        );
        for claim in CLAIMS {
            assert_eq!(world.live(claim), None);
            assert!(world.data(claim, &self.way_back()).is_some(), "{world:#?}");
        }
    }
}

struct ModelRunner<'a>(Remove, &'a RemovalPlan);

impl<'a> Runner<World> for ModelRunner<'a> {
    type Step = RemovalStep<'a>;

    async fn run(&mut self, step: &RemovalStep<'a>, world: &mut World) -> anyhow::Result<()> {
        match step {
            RemovalStep::BackUpVolumes | RemovalStep::BackUpStopped => {
                for claim in self.1.claims.keys() {
                    if world.live(claim).is_some() {
                        world.back_up(claim)?;
                    }
                }
            }
            RemovalStep::SaveCluster => {
                let lacking = deleted(world).to_owned();
                world.change(|world| drop(world.facts.insert(LACKING_IN_BACKUP, lacking)))?;
            }
            // The command that it names takes the data from wherever the removal has got it to.
            RemovalStep::NameWayBack if world.facts.contains_key(LACKING_IN_BACKUP) => {
                let disks = world.volumes.values().map(|node| Place::disk(node));
                world.told.extend(disks.chain([self.0.way_back()]));
            }
            RemovalStep::Delete(_, objects) => {
                for object in objects {
                    world.change(|world| delete(world, object, self.0.is_disk_full))?;
                }
            }
            RemovalStep::AwaitUnused(_) => assert!(!world.is_installed, "the app never ends"),
            RemovalStep::Release => world.release()?,
            _ => world.change(|_| {})?,
        }
        Ok(())
    }
}

fn delete(world: &mut World, object: &SavedObject, is_disk_full: bool) {
    if deleted(world).contains(uid(object)) {
        return;
    }
    world
        .facts
        .entry(DELETED)
        .or_default()
        .push_str(uid(object));
    world.is_installed &= object.saved["kind"] != "Deployment";
    if object.saved["kind"] == "PersistentVolumeClaim" {
        let claim = object.name().to_owned();
        let disk = Place::disk(&world.volumes[&claim]);
        let data = world.copies.remove(&(claim.clone(), disk));
        let trashed = data.filter(|_| !is_disk_full);
        world
            .copies
            .extend(trashed.map(|data| ((claim, Place::Trash), data)));
    }
}

#[test]
fn a_removal_survives_every_interruption() {
    for (backups, is_disk_full) in [(Backups::Taken, true), (Backups::Skipped, false)] {
        let remove = Remove {
            backups,
            is_disk_full,
        };
        let steps = interrupt_everywhere(&updated_app(), &remove, &[&UNDO]);
        let deletions = steps.iter().filter(|name| name.starts_with("delete/"));
        assert_eq!(deletions.count(), 3, "{steps:?}");
        assert_eq!(steps.contains("back-up-stopped"), is_disk_full);
    }
}

#[test]
#[should_panic(expected = "is lost to the owner")]
fn the_model_finds_a_removal_without_a_backup_on_a_full_disk() {
    let remove = Remove {
        backups: Backups::Skipped,
        is_disk_full: true,
    };
    interrupt_everywhere(&updated_app(), &remove, &[]);
}

#[test]
fn a_removal_begins_only_when_an_interrupted_undo_holds_nothing() {
    let remove = Remove {
        backups: Backups::Taken,
        is_disk_full: true,
    };
    assert!(!interrupt_everywhere(&updated_app(), &UNDO, &[&remove]).is_empty());
}
