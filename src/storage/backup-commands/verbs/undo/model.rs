//! A seeded model of three projects with shared and nested directories, and two rules: an undo returns to the data of just
//! before the new image ran, and no command changes data of an app that it did not name.
//!
//! The apps write, and are updated with or without a one-off run, rolled back, retried, undone, backed up and restored.
//! `plan::order::model` has the accidents of machines and clocks.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use sampan_types::app::App;
use sampan_types::keys;
use sampan_volumes_backup_core::overlap::Overlap;
use sampan_volumes_backup_core::plan::users::{ClusterObjects, VolumeUser, other_writers};
use sampan_volumes_backup_core::update::ContainerImage;
use sampan_volumes_backup_core::update::record::{ImageRecord, Update};
use sampan_volumes_backup_core::update::undo::{self, ClaimRecord, UndoSubject, UpdateChoice};
use sampan_volumes_backup_core::update::workload::Images;
use serde_json::json;

use super::sharing::Sharing;
use super::*;

const SEEDS: u64 = 60;
const STEPS: usize = 80;
const CONTAINER: &str = "Deployment/web/web";
const MEDIA: [&str; 4] = ["/srv", "/srv/share", "/srv/share/letters", "/srv/films"];

/// A rule of 0.5.0.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Flaw {
    UndoIgnoresOthers,
    RestoreIgnoresOthers,
    RunTakesNoSnapshot,
    RetryKeepsFirstSnapshot,
}

#[derive(Debug, PartialEq)]
enum Violation {
    WrongData,
    OtherAppChanged,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Record {
    app: String,
    directory: PathBuf,
    serial: u64,
}

type Disk = BTreeSet<Record>;

struct Project {
    app: App,
    volumes: Vec<(Volume, Vec<VolumeUser>)>,
    /// Its volumes are always copied together, so their histories are equal.
    history: ImageRecord,
    /// By the ID of their update.
    snapshots: BTreeMap<String, Disk>,
    backup: Disk,
    version: u64,
    /// The version and the data that an undo has to bring back. The planners never see this.
    before_update: Option<(u64, Disk)>,
    rolled_back: Option<u64>,
    flaw: Option<Flaw>,
}

fn images(version: u64) -> Images {
    Images::from([(
        CONTAINER.to_owned(),
        ContainerImage::named(&format!("web:{version}")),
    )])
}

fn inside(volume: &Volume, disk: &Disk) -> Disk {
    disk.iter()
        .filter(|record| record.directory.starts_with(&volume.path))
        .cloned()
        .collect()
}

fn exchange(volume: &Volume, disk: &mut Disk, copy: &Disk) {
    *disk = &(&*disk - &inside(volume, disk)) | &inside(volume, copy);
}

fn draw_projects(random: &mut StdRng, flaw: Option<Flaw>) -> Vec<Project> {
    let mut cluster = ClusterObjects::default();
    let mut volumes = Vec::new();
    for name in ["player", "archive", "browser"] {
        let metadata = |object: &str| json!({"name": object, "namespace": name, "labels": {keys::COMPOSE_PROJECT: name}});
        let data = format!("/srv/{name}");
        for (claim, path) in [
            ("data", data.as_str()),
            ("media", MEDIA.choose(random).unwrap()),
        ] {
            let volume = Volume {
                name: format!("{name}-{claim}"),
                claim: ObjectKey::new(name, claim),
                node: "pi".into(),
                path: path.into(),
                is_static: true,
                object: Default::default(),
            };
            cluster
                .claims
                .push(json!({"metadata": metadata(claim), "spec": {"volumeName": volume.name}}));
            cluster.volumes.push(
                json!({"metadata": {"name": volume.name}, "spec": {"local": {"path": path}}}),
            );
            volumes.push(volume);
        }
        let claims = ["data", "media"]
            .map(|claim| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}}));
        let pod = json!({"volumes": claims, "containers": [{"volumeMounts": [{"name": "data"}, {"name": "media"}]}]});
        cluster.workloads.push(json!({"kind": "Deployment", "metadata": metadata("web"), "spec": {"template": {"spec": pod}}}));
    }

    let with_users = |volume: &Volume| {
        let users = cluster.mounts_on("pi").into_iter().filter_map(|mount| {
            Some(VolumeUser {
                overlap: Overlap::by_name(&volume.path, &mount.path)?,
                mount,
            })
        });
        (volume.clone(), users.collect())
    };
    cluster
        .workloads
        .iter()
        .zip(volumes.chunks(2))
        .map(|(workload, own)| Project {
            app: App::of(workload),
            volumes: own.iter().map(with_users).collect(),
            history: ImageRecord::default(),
            snapshots: BTreeMap::new(),
            backup: Disk::new(),
            version: 0,
            before_update: None,
            rolled_back: None,
            flaw,
        })
        .collect()
}

impl Project {
    fn write(&self, disk: &mut Disk, serial: u64) {
        disk.extend(self.volumes.iter().map(|(volume, _)| Record {
            app: self.app.name.clone(),
            directory: volume.path.clone(),
            serial,
        }));
    }

    fn snapshot_before(&mut self, version: u64, disk: &Disk) {
        let update = self
            .history
            .complete(&Update::new(images(self.version), images(version)));
        self.snapshots.insert(update.id.clone(), disk.clone());
        self.history.push(update);
    }

    fn update(&mut self, disk: &mut Disk, random: &mut StdRng) {
        let keeps_first =
            self.rolled_back.is_some() && self.flaw == Some(Flaw::RetryKeepsFirstSnapshot);
        let version = self.rolled_back.take().unwrap_or_else(|| random.random());
        self.before_update = Some((self.version, disk.clone()));
        let has_one_off_run = random.random();
        if has_one_off_run {
            if !keeps_first && self.flaw != Some(Flaw::RunTakesNoSnapshot) {
                self.snapshot_before(version, disk);
            }
            self.write(disk, random.random());
        }
        if !keeps_first {
            self.snapshot_before(version, disk);
        }
        self.version = version;
        self.write(disk, random.random());
    }

    fn roll_back(&mut self, disk: &Disk) {
        if let Some((old, _)) = self.before_update.take() {
            self.snapshot_before(old, disk);
            self.rolled_back = Some(std::mem::replace(&mut self.version, old));
        }
    }

    fn undo(&mut self, disk: &mut Disk) -> Result<(), Violation> {
        let Some((old, expected)) = self.before_update.take() else {
            return Ok(());
        };
        let request = UndoRequest {
            namespace: self.app.namespace.clone(),
            subject: UndoSubject::Project,
            choice: UpdateChoice::Last,
            included: Vec::new(),
            excluded: Vec::new(),
            is_strict: true,
            command: "sampan undo".into(),
        };
        let sharing = Sharing::new(&request, &[], self.volumes.clone()).unwrap();
        let claims = ["data", "media"].map(|claim| ClaimRecord {
            claim: claim.into(),
            has_opted_out: false,
            is_shared: sharing.is_shared(claim) && self.flaw != Some(Flaw::UndoIgnoresOthers),
            record: self.history.clone(),
        });
        let plan = undo::plan(
            &claims,
            &images(self.version),
            &request.subject,
            &request.choice,
        )
        .unwrap()
        .unwrap();
        assert!(
            plan.updates.contains_key("data"),
            "a mount of a parent shares nothing"
        );
        assert_eq!(plan.images[CONTAINER].to, images(old)[CONTAINER]);

        for (volume, _) in &self.volumes {
            let Some(update) = plan.updates.get(&volume.claim.name) else {
                continue;
            };
            exchange(volume, disk, &self.snapshots[&update.id]);
            if inside(volume, disk) != inside(volume, &expected) {
                return Err(Violation::WrongData);
            }
        }
        self.history
            .push(self.history.complete(&Update::pending_undo(images(old))));
        self.history.finish_undo();
        self.version = old;
        Ok(())
    }

    fn restore(&self, disk: &mut Disk) {
        for (volume, users) in &self.volumes {
            if other_writers(&self.app, &volume.claim, users).is_empty()
                || self.flaw == Some(Flaw::RestoreIgnoresOthers)
            {
                exchange(volume, disk, &self.backup);
            }
        }
    }
}

fn simulate(seed: u64, flaw: Option<Flaw>) -> Result<(), Violation> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut projects = draw_projects(&mut random, flaw);
    let mut disk = Disk::new();
    for _ in 0..STEPS {
        let project = &mut projects[random.random_range(0..3)];
        let before = disk.clone();
        match random.random_range(0..8) {
            0 | 1 => project.write(&mut disk, random.random()),
            2 | 3 => project.update(&mut disk, &mut random),
            4 => project.roll_back(&disk),
            5 => project.undo(&mut disk)?,
            6 => project.backup = disk.clone(),
            _ => project.restore(&mut disk),
        }
        if disk
            .symmetric_difference(&before)
            .any(|record| record.app != project.app.name)
        {
            return Err(Violation::OtherAppChanged);
        }
    }
    Ok(())
}

#[test]
fn commands_bring_back_the_named_app_and_change_no_other() {
    for seed in 0..SEEDS {
        assert_eq!(simulate(seed, None), Ok(()), "seed {seed}");
    }
}

#[test]
fn the_model_fails_on_each_rule_of_0_5_0() {
    for (flaw, expected) in [
        (Flaw::UndoIgnoresOthers, Violation::OtherAppChanged),
        (Flaw::RestoreIgnoresOthers, Violation::OtherAppChanged),
        (Flaw::RunTakesNoSnapshot, Violation::WrongData),
        (Flaw::RetryKeepsFirstSnapshot, Violation::WrongData),
    ] {
        assert_eq!(
            (0..SEEDS).find_map(|seed| simulate(seed, Some(flaw)).err()),
            Some(expected),
            "{flaw:?}"
        );
    }
}
