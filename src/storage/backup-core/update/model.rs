//! A seeded model of one app through updates and accidents, and one rule: no image starts on data that another wrote, unless a
//! copy of that data exists or the owner is told. An undo and a redo also have to bring back what they name.
//!
//! The server is absent, the disk is full, the node's clock is wrong, an undo is interrupted, and the machine is lost and restored.
//! The gate, the record and the plans are the real ones. The steps that carry them out are imitated.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use sampan_cri::image::RunKind;
use serde_json::{Value, json};

use super::ContainerImage;
use super::client::{LeftBehind, StartNotice};
use super::gate::{ContainerStart, LastCopy};
use super::record::{ImageRecord, Update};
use super::restored::{self, Generations};
use super::undo::{self, ClaimRecord, UndoPlan, UndoSubject, UpdateChoice};
use super::workload::Images;
use crate::snapshot::Snapshot;

const SEEDS: u64 = 200;
const STEPS: usize = 60;
const CONTAINER: &str = "StatefulSet/web/app";

/// A rule of 0.6.0.
#[derive(Debug, Clone, Copy, PartialEq)]
enum OldRule {
    CopyNeedsServer,
    WarningIsSentOnce,
    RecordStaysOnItsNode,
    StoredPlanOverridesRequest,
}

#[derive(Debug, PartialEq)]
enum Violation {
    NoCopyAndNoWord,
    RolledBackUnasked,
    WrongData,
}

/// Each write, with the version that made it.
type Content = Vec<(u64, u64)>;

#[derive(Clone, Copy, PartialEq)]
struct Workload {
    version: u64,
    generation: u64,
}

struct World {
    random: StdRng,
    old_rule: Option<OldRule>,
    serial: u64,
    /// The node's clock.
    now: Timestamp,
    has_server: bool,
    workload: Workload,
    is_running: bool,
    content: Content,
    record: ImageRecord,
    /// By the IDs of their updates.
    copies: BTreeMap<String, Content>,
    uploaded: Vec<Update>,
    backup: (Snapshot, Content),
    cluster_backup: Workload,
    restored: Generations,
    /// The versions that the owner has deployed since the volume's backup.
    deployed: BTreeSet<u64>,
    /// The workload as the last restore has brought it back, unless the owner had asked for its version on that data.
    as_restored: Option<Workload>,
    /// What an undo has to bring back. The planner never sees this.
    before_update: Option<(u64, Content)>,
    reached: BTreeSet<&'static str>,
}

fn image(version: u64) -> ContainerImage {
    ContainerImage::named(&format!("web:{version}"))
}

fn images(version: u64) -> Images {
    Images::from([(CONTAINER.to_owned(), image(version))])
}

impl World {
    fn new(seed: u64, old_rule: Option<OldRule>) -> Self {
        let workload = Workload {
            version: 0,
            generation: 1,
        };
        let mut world = Self {
            random: StdRng::seed_from_u64(seed),
            old_rule,
            serial: 0,
            now: Timestamp::constant(1_780_000_000, 0),
            has_server: true,
            workload,
            is_running: false,
            content: Content::new(),
            record: ImageRecord::default(),
            copies: BTreeMap::new(),
            uploaded: Vec::new(),
            backup: Default::default(),
            cluster_backup: workload,
            restored: Generations::new(),
            deployed: BTreeSet::new(),
            as_restored: None,
            before_update: None,
            reached: BTreeSet::new(),
        };
        world.start().unwrap();
        world.back_up();
        world
    }

    fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    fn objects(&self) -> [Value; 2] {
        let spec = json!({"nodeName": "pi", "volumes": [{"persistentVolumeClaim": {}}], "containers": [{"name": "app", "image": image(self.workload.version).name}]});
        let owners = json!([{"kind": "StatefulSet", "name": "web", "controller": true}]);
        [
            json!({"kind": "StatefulSet", "metadata": {"name": "web", "generation": self.workload.generation}, "spec": {"template": {"spec": spec}}}),
            json!({"kind": "Pod", "metadata": {"name": "web-0", "ownerReferences": owners}, "spec": spec}),
        ]
    }

    fn write(&mut self) {
        if self.is_running {
            let write = (self.workload.version, self.next_serial());
            self.content.push(write);
        }
    }

    fn must_wait(&self, start: &ContainerStart) -> bool {
        let notice = StartNotice {
            pod: "web-0".into(),
            image: start.image.clone(),
            left_behind: Some(LeftBehind {
                container: "app".into(),
                ..LeftBehind::default()
            }),
            ..StartNotice::default()
        };
        self.record.successor_of(start).is_some()
            && (!self.has_server
                || restored::must_wait(&notice, "pi", &self.objects(), &self.restored))
    }

    /// A new Pod of the workload passes the gate, or waits.
    fn start(&mut self) -> Result<(), Violation> {
        let version = self.workload.version;
        let start = ContainerStart {
            key: CONTAINER.into(),
            image: image(version),
            pod: self.next_serial().to_string(),
            run: RunKind::First,
        };
        self.is_running = !self.must_wait(&start);
        if !self.is_running {
            self.reached.insert(if self.has_server {
                "waits after a restore"
            } else {
                "waits for a server"
            });
            return Ok(());
        }

        let mut is_told = false;
        if !self.record.admit(&start, LastCopy::Older) {
            let mut update = self.record.complete(&Update {
                pod: start.pod,
                time: self.now,
                ..Update::new(Images::new(), images(version))
            });
            if self.random.random_bool(0.1)
                || (!self.has_server && self.old_rule == Some(OldRule::CopyNeedsServer))
            {
                update.failure = Some("no space".into());
                self.before_update = None;
                is_told = self.has_server
                    || !matches!(
                        self.old_rule,
                        Some(OldRule::WarningIsSentOnce | OldRule::CopyNeedsServer)
                    );
            } else {
                self.copies.insert(update.id.clone(), self.content.clone());
                self.uploaded
                    .extend(self.has_server.then(|| update.clone()));
            }
            self.record.push(update);
        }

        if let Some((writer, _)) = self.content.last().filter(|(writer, _)| *writer != version) {
            if *writer > version
                && self.as_restored == Some(self.workload)
                && self.content.iter().any(|(earlier, _)| *earlier == version)
            {
                return Err(Violation::RolledBackUnasked);
            }
            let mut copies = self.copies.values().chain([&self.backup.1]);
            if !is_told && !copies.any(|copy| *copy == self.content) {
                return Err(Violation::NoCopyAndNoWord);
            }
        }
        self.write();
        Ok(())
    }

    fn deploy(&mut self, version: u64) -> Result<(), Violation> {
        self.deployed.insert(version);
        self.workload = Workload {
            version,
            generation: self.workload.generation + 1,
        };
        self.start()
    }

    fn back_up(&mut self) {
        self.deployed.clear();
        let snapshot = Snapshot {
            time: self.now,
            packed_record: self.record.pack(),
            ..Snapshot::default()
        };
        self.backup = (snapshot, self.content.clone());
    }

    /// The machine is lost, and a new one is restored from the repository.
    fn restore(&mut self) -> Result<(), Violation> {
        let snapshot = Snapshot {
            uploaded_updates: self.uploaded.clone().into(),
            ..self.backup.0.clone()
        };
        let record = snapshot
            .record_for("")
            .filter(|_| self.old_rule != Some(OldRule::RecordStaysOnItsNode));
        self.record = record.unwrap_or_default();
        self.content.clone_from(&self.backup.1);
        self.copies
            .retain(|id, _| self.uploaded.iter().any(|update| update.id == *id));
        self.workload = self.cluster_backup;
        self.restored = restored::generations(&self.objects());
        self.as_restored =
            Some(self.workload).filter(|workload| !self.deployed.contains(&workload.version));
        self.before_update = None;
        self.start()
    }

    fn plan(&self, choice: &UpdateChoice) -> Option<UndoPlan> {
        let claim = ClaimRecord {
            record: self.record.clone(),
            ..ClaimRecord::default()
        };
        undo::plan(
            &[claim],
            &images(self.workload.version),
            &UndoSubject::Project,
            choice,
        )
        .ok()?
    }

    fn execute(&mut self, plan: &UndoPlan) -> Result<(), Violation> {
        let version = plan.images[CONTAINER].to.name["web:".len()..]
            .parse()
            .unwrap();
        let undo = self.record.complete(&Update {
            time: self.now,
            ..Update::pending_undo(images(version))
        });
        self.copies.insert(undo.id.clone(), self.content.clone());
        self.record.push(undo);
        self.content.clone_from(&self.copies[plan.id()]);
        self.record.finish_undo();
        self.deploy(version)?;
        self.back_up();
        self.cluster_backup = self.workload;
        Ok(())
    }

    /// Checks the data of before the write with which the app has started.
    fn expect(&self, (version, content): &(u64, Content)) -> Result<(), Violation> {
        let is_right = self.workload.version == *version
            && self
                .content
                .split_last()
                .is_some_and(|(_, rest)| rest == content);
        is_right.then_some(()).ok_or(Violation::WrongData)
    }

    fn undo(&mut self) -> Result<(), Violation> {
        let Some(expected) = self.before_update.take() else {
            return Ok(());
        };
        let before_undo = (self.workload.version, self.content.clone());
        let plan = self.plan(&UpdateChoice::Last).ok_or(Violation::WrongData)?;
        self.execute(&plan)?;
        self.expect(&expected)?;
        self.reached.insert("undoes");
        if self.random.random() {
            return Ok(());
        }

        // That undo was interrupted, and it is `--redo` that has finished it.
        if !plan.serves(&UpdateChoice::Redo)
            && self.old_rule != Some(OldRule::StoredPlanOverridesRequest)
        {
            let redo = self.plan(&UpdateChoice::Redo).ok_or(Violation::WrongData)?;
            self.execute(&redo)?;
            self.reached.insert("redoes");
        }
        self.expect(&before_undo)
    }

    fn step(&mut self) -> Result<(), Violation> {
        self.now += SignedDuration::from_hours(1);
        match self.random.random_range(0..12) {
            0 | 1 => self.write(),
            2 => self.has_server = !self.has_server,
            3 => self.now += SignedDuration::from_hours(24 * self.random.random_range(-40..40)),
            // Without a server, the node has got the Pod just before.
            4 | 5 => {
                let writer = self.content.last().map_or(0, |(writer, _)| *writer);
                self.before_update = self.is_running.then(|| (writer, self.content.clone()));
                let version = self.next_serial();
                self.deploy(version)?;
            }
            6 => {
                if let Some((version, _)) = self.before_update.take() {
                    self.deploy(version)?;
                }
            }
            _ if !self.has_server => {}
            7 => self.back_up(),
            8 => self.cluster_backup = self.workload,
            9 => self.restore()?,
            _ => self.undo()?,
        }
        Ok(())
    }
}

fn simulate(seed: u64, old_rule: Option<OldRule>) -> Result<BTreeSet<&'static str>, Violation> {
    let mut world = World::new(seed, old_rule);
    (0..STEPS).try_for_each(|_| world.step())?;
    Ok(world.reached)
}

#[test]
fn no_image_starts_on_the_data_of_another_without_a_copy_or_a_word() {
    let run = |seed| {
        simulate(seed, None).unwrap_or_else(|violation| panic!("seed {seed}: {violation:?}"))
    };
    assert_eq!(
        BTreeSet::from_iter((0..SEEDS).flat_map(run)),
        [
            "redoes",
            "undoes",
            "waits after a restore",
            "waits for a server"
        ]
        .into()
    );
}

#[test]
fn the_model_fails_on_each_rule_of_0_6_0() {
    for (old_rule, expected) in [
        (OldRule::CopyNeedsServer, Violation::NoCopyAndNoWord),
        (OldRule::WarningIsSentOnce, Violation::NoCopyAndNoWord),
        (OldRule::RecordStaysOnItsNode, Violation::RolledBackUnasked),
        (OldRule::StoredPlanOverridesRequest, Violation::WrongData),
    ] {
        let mut violations = (0..SEEDS).filter_map(|seed| simulate(seed, Some(old_rule)).err());
        assert!(violations.any(|found| found == expected), "{old_rule:?}");
    }
}
