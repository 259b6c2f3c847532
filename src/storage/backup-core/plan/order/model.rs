//! A seeded model of one claim on three machines, and one rule: its app never runs on data that is older than some copy that we
//! hold, unless the owner was told or chose so.
//!
//! Machines die and return, disks are put back from images, clocks are wrong, and the claim, its namespace or the whole cluster
//! is lost and restored. The claim is a `local-path` one or a bind mount. A content is the set of the writes that it has; the
//! planners never see that. [`project`] has what the owner's own commands do to a project's directory.
#![allow(clippy::unwrap_used)]

mod project;

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use sampan_types::backup::{Consistency, Policy, Status};

use super::*;
use crate::plan::selection::Selection;
use crate::plan::source::Source;
use crate::plan::{history, relocate, restore, retention};
use crate::snapshot::CLUSTER;

const SEEDS: u64 = 150;
const STEPS: usize = 80;
const NODES: [&str; 3] = ["a", "b", "c"];

/// A rule of version 0.4, which the model can use in place of the present one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OldRule {
    /// `restore --from` keeps any directory that exists.
    WhatSurvivesIsNewest,
    /// `restore --namespace` takes any directory of the claim's volume.
    AnOrphanIsNewest,
    /// Nothing compares a directory with its snapshots.
    WhatIsInUseIsNewest,
    /// A date orders the trash and the snapshots, and nobody is asked.
    DatesOrderTheTrash,
    /// The snapshots of a volume that is behind displace the others.
    AVolumeHasOneHistory,
    /// A directory that is put back by itself keeps the position of the one that it replaces.
    ThePathHasThePosition,
    /// `restore --from` sees no directory on another node.
    OnlyItsNodeHasAVolume,
}

/// The writes that a copy has.
type Content = BTreeSet<u64>;

#[derive(Debug, Clone, Default)]
struct Directory {
    content: Content,
    position: Option<DirectoryPosition>,
}

/// A machine's disk.
#[derive(Debug, Clone, Default)]
struct Disk {
    /// By the names of their volumes.
    directories: BTreeMap<String, Directory>,
    trash: Vec<(TrashedVolume, Content)>,
}

/// What the cluster's datastore holds. It lies on the first machine's disk.
#[derive(Debug, Clone, Default)]
struct Datastore {
    lineage: String,
    revision: u64,
    volume: String,
    node: usize,
}

struct World {
    seed: u64,
    old_rule: Option<OldRule>,
    is_bind_mount: bool,
    random: StdRng,
    serial: u64,
    now: Timestamp,
    /// By how much each machine's clock is wrong.
    skews: [SignedDuration; 3],
    datastore: Datastore,
    disks: [Disk; 3],
    images: [Option<(Disk, Datastore)>; 3],
    snapshots: Vec<Snapshot>,
    /// By the IDs of the snapshots.
    stored: BTreeMap<String, Content>,
    /// The writes that the owner has given up, in the knowledge of a copy that has them.
    given_up: Content,
    /// Whether `sampan status` names a newer snapshot.
    is_told: bool,
    reached: BTreeSet<&'static str>,
}

impl World {
    fn new(seed: u64, old_rule: Option<OldRule>) -> Self {
        let mut world = Self {
            seed,
            old_rule,
            is_bind_mount: seed.is_multiple_of(4),
            random: StdRng::seed_from_u64(seed),
            serial: 0,
            now: Timestamp::constant(1_780_000_000, 0),
            skews: Default::default(),
            datastore: Datastore {
                lineage: "ours".to_owned(),
                volume: "pvc-0".to_owned(),
                ..Datastore::default()
            },
            disks: Default::default(),
            images: Default::default(),
            snapshots: Vec::new(),
            stored: BTreeMap::new(),
            given_up: Content::new(),
            is_told: false,
            reached: BTreeSet::new(),
        };
        let directories = &mut world.disks[0].directories;
        directories.insert("pvc-0".to_owned(), Directory::default());
        world.back_up_cluster();
        world.back_up(false);
        world
    }

    fn next(&mut self) -> u64 {
        self.serial += 1;
        self.datastore.revision += 1;
        self.serial
    }

    fn volume(&self) -> Volume {
        Volume {
            name: self.datastore.volume.clone(),
            node: NODES[self.datastore.node].to_owned(),
            is_static: self.is_bind_mount,
            ..crate::tests::volume("photos")
        }
    }

    fn in_use(&mut self) -> &mut Directory {
        let directories = &mut self.disks[self.datastore.node].directories;
        directories.get_mut(&self.datastore.volume).unwrap()
    }

    /// All that a command can learn from the repository and the nodes.
    fn copies(&self) -> Copies {
        let mut copies = Copies {
            snapshots: self.snapshots.clone(),
            cluster: self.datastore.lineage.clone(),
            ..Copies::default()
        };
        for (node, disk) in self.disks.iter().enumerate() {
            copies
                .trash
                .extend(disk.trash.iter().map(|(entry, _)| entry.clone()));
            for (volume, directory) in &disk.directories {
                let is_known = *volume == self.datastore.volume;
                if is_known && node == self.datastore.node {
                    continue;
                }
                copies.unclaimed.push(UnusedVolume {
                    id: format!("{node} {volume}"),
                    claim: self.volume().claim_name(),
                    volume: volume.clone(),
                    path: format!("/storage/{volume}").into(),
                    reason: if is_known {
                        Reason::Replaced
                    } else {
                        Reason::Orphaned
                    },
                    since: self.now,
                    to_claim: None,
                    position: directory.position.clone(),
                    node: NODES[node].to_owned(),
                });
            }
        }
        copies.trash.sort_by_key(|entry| entry.deleted);
        copies
    }

    fn store(&mut self, snapshot: Snapshot, revision: u64) -> &Snapshot {
        let id = self.next().to_string();
        let time = self.now + self.skews[self.datastore.node];
        self.snapshots.push(Snapshot {
            order: history::next(&self.snapshots, &self.datastore.lineage, revision),
            cluster: self.datastore.lineage.clone(),
            consistency: Consistency::Frozen,
            run: id.clone(),
            id: id.clone(),
            time,
            uploaded: time,
            ..snapshot
        });
        history::sort(&mut self.snapshots);
        self.snapshots
            .iter()
            .find(|stored| stored.id == id)
            .unwrap()
    }

    fn back_up_cluster(&mut self) {
        let backup = Snapshot {
            host: CLUSTER.to_owned(),
            ..Snapshot::default()
        };
        self.store(backup, self.datastore.revision);
    }

    fn newer_snapshot(&mut self) -> Option<NewerSnapshot> {
        let position = self.in_use().position.clone();
        let newer = self.copies().newer_than(&self.volume(), position.as_ref());
        newer.filter(|_| self.old_rule != Some(OldRule::WhatIsInUseIsNewest))
    }

    fn back_up(&mut self, is_chosen: bool) -> Snapshot {
        let volume = self.volume();
        let newer = self.newer_snapshot().filter(|_| !is_chosen);
        self.is_told = newer.is_some();
        let Directory { content, position } = self.in_use().clone();
        let reached = advance(&self.datastore.lineage, self.datastore.revision, &position);
        let snapshot = Snapshot {
            host: volume.claim_name(),
            volume: volume.name,
            node: volume.node,
            is_tracked: true,
            behind: newer.map(|newer| newer.run).unwrap_or_default(),
            ..Snapshot::default()
        };
        let snapshot = self.store(snapshot, reached.sequence).clone();
        self.in_use().position = Some(snapshot.directory_position());
        self.stored.insert(snapshot.id.clone(), content);
        snapshot
    }

    /// The writes that the repository has.
    fn backed_up(&self) -> Content {
        let snapshots = self.snapshots.iter();
        let contents = snapshots.filter_map(|snapshot| self.stored.get(&snapshot.id));
        contents.flatten().copied().collect()
    }

    /// The owner has been told of other copies, and goes on with this content.
    fn choose(&mut self, content: &Content) {
        let others = (0..=self.serial).filter(|write| !content.contains(write));
        self.given_up.extend(others);
    }

    /// Takes a source's data, and puts it in the claim's place on `node`.
    fn install(&mut self, source: &Source, node: usize) {
        let (content, origin) = match source {
            Source::Snapshot(snapshot, _) => (
                self.stored[&snapshot.id].clone(),
                Some(snapshot.directory_position()),
            ),
            Source::Trash(entry) => (self.take(entry), None),
            Source::BeforeUpdate(_) => unreachable!("only an undo chooses it"),
            Source::Empty(_) => (Content::new(), None),
        };
        self.next();
        let Datastore {
            lineage,
            revision,
            volume,
            ..
        } = &self.datastore;
        let directories = &mut self.disks[node].directories;
        let before = directories.remove(volume).and_then(|old| old.position);
        let mut position = advance(lineage, *revision, before.iter().chain(&origin));
        position.behind = origin.map(|origin| origin.behind).unwrap_or_default();
        let position = Some(position);
        directories.insert(volume.clone(), Directory { content, position });
        self.datastore.node = node;
    }

    fn take(&mut self, entry: &TrashedVolume) -> Content {
        let disk = &mut self.disks[index_of(&entry.node)];
        if let Some((_, volume)) = entry.volume.split_once(' ') {
            self.reached.insert("from an unclaimed directory");
            return disk.directories.remove(volume).unwrap().content;
        }
        self.reached.insert("from the trash");
        let index = disk.trash.iter().position(|(other, _)| other == entry);
        disk.trash.remove(index.unwrap()).1
    }

    /// Checks the rule for a command that has just given the claim other data, and has asked if `was_asked`.
    fn check_choice(&mut self, was_asked: bool) {
        let content = self.in_use().content.clone();
        if was_asked {
            self.reached.insert("asked");
            return self.choose(&content);
        }
        let trashed = self.disks.iter().flat_map(|disk| &disk.trash);
        let held = trashed
            .flat_map(|(_, content)| content.clone())
            .chain(self.backed_up());
        let lost = Vec::from_iter(
            held.filter(|write| !content.contains(write) && !self.given_up.contains(write)),
        );
        assert!(
            lost.is_empty(),
            "seed {}: a restore withholds {lost:?}",
            self.seed
        );
    }

    /// The rule, for the data that the app runs on.
    fn check_running(&mut self) {
        let content = self.in_use().content.clone();
        let mut lacking = self.backed_up();
        lacking.retain(|write| !content.contains(write) && !self.given_up.contains(write));
        assert!(
            lacking.is_empty() || self.is_told,
            "seed {}: the app lacks {lacking:?}",
            self.seed
        );
    }

    /// What a node does after its boot.
    fn boot(&mut self) {
        if self.newer_snapshot().is_some() {
            self.is_told = true;
            self.reached.insert(if self.is_bind_mount {
                "a bind mount is behind"
            } else {
                "a claim is behind"
            });
        }
    }

    fn put_disk_back(&mut self, node: usize) {
        let Some((disk, datastore)) = self.images[node].clone() else {
            return;
        };
        let datastore = if node == 0 {
            datastore
        } else {
            self.datastore.clone()
        };
        let disks = [&disk, &self.disks[datastore.node]];
        let holder = disks[usize::from(node != datastore.node)];
        // Without its directory the app does not start. A former volume is no history of the claim's present one.
        if !holder.directories.contains_key(&datastore.volume)
            || datastore.volume != self.datastore.volume
        {
            return;
        }
        self.disks[node] = disk;
        self.datastore = datastore;
        self.is_told = false;
        self.boot();
    }

    /// Puts only the volume's directory back, from a copy that the owner made. The next backup compares it.
    fn put_directory_back(&mut self) {
        let image = self.images[self.datastore.node].as_ref();
        let copy = image.and_then(|(disk, _)| disk.directories.get(&self.datastore.volume));
        let Some(copy) = copy.cloned() else {
            return;
        };
        // Without a position, only a snapshot from the same node raises the alarm.
        self.back_up(false);
        self.in_use().content = copy.content;
        if self.old_rule != Some(OldRule::ThePathHasThePosition) {
            self.in_use().position = None;
        }
        self.back_up(false);
        self.reached.insert("a directory is put back");
    }

    /// `restore --from` a backup of the cluster, after which the volume has moved to another node and was written to.
    fn restore_cluster_before_move(&mut self, to: usize) {
        self.back_up_cluster();
        let volume = self.volume();
        let from = self.datastore.node;
        let last = self.back_up(false);
        self.install(&Source::whole(last.clone()), to);
        self.disks[from].directories.remove(&volume.name);
        let write = self.next();
        self.in_use().content.insert(write);

        let branch = self.next();
        self.datastore.lineage += &format!("/{branch}");
        self.images = Default::default();
        self.install(&Source::whole(last.clone()), from);
        self.back_up_cluster();
        let status = Status {
            recovered_from: Some(last.position()),
            position: Some(self.back_up(false).position()),
            ..Status::default()
        };
        let mut later = self.copies().unclaimed;
        later.retain(|found| restore::has_outrun_recovery(found, &volume.name, &status));
        let is_told = self.old_rule != Some(OldRule::OnlyItsNodeHasAVolume)
            && later.iter().any(|found| found.node == NODES[to]);
        assert!(is_told, "seed {}: the app lacks {write}", self.seed);

        // The owner keeps the present data.
        self.disks[to].directories.remove(&volume.name);
        self.reached.insert("another node has later data");
    }

    /// Moves the volume off a dead node. That keeps its directory if its Node is deleted before it returns.
    fn move_from_dead_node(&mut self, to: usize) {
        let volume = self.volume();
        let copies = self.copies();
        let dead = [volume.node.clone()];
        let plan = relocate::plan(
            std::slice::from_ref(&volume),
            &dead,
            &copies,
            &Selection::default(),
        );
        let (_, source) = plan.unwrap().lost.remove(0);
        let former = self.datastore.node;
        self.install(&source, to);

        // The question says that what the node has written since is left behind.
        let mut unsaved = self.disks[former].directories[&volume.name].content.clone();
        unsaved.retain(|write| !self.backed_up().contains(write));
        self.given_up.extend(unsaved);
        if self.random.random() {
            self.disks[former].directories.remove(&volume.name);
        }
        let own = copies.of_volume(&volume.name);
        if !own.rivals_of(&volume.claim, &source).is_empty() {
            self.check_choice(true);
        }
    }

    /// Deletes the claim, and restores it by `volume restore` or with its namespace.
    fn delete_and_restore(&mut self, is_namespace: bool) {
        let volume = self.volume();
        let node = self.datastore.node;
        let directory = self.disks[node].directories.remove(&volume.name).unwrap();
        let entry = TrashedVolume {
            volume: volume.name.clone(),
            claim: volume.claim_name(),
            node: volume.node.clone(),
            deleted: self.now + self.skews[node],
            position: directory.position,
            ..TrashedVolume::default()
        };
        // A full disk has no trash, and the owner may have deleted the PersistentVolume first.
        match self.random.random_range(0..5) {
            0 => {}
            1 => {
                let orphan = Directory {
                    content: directory.content,
                    position: entry.position,
                };
                self.disks[node]
                    .directories
                    .insert(volume.name.clone(), orphan);
            }
            _ => self.disks[node].trash.push((entry, directory.content)),
        }
        self.datastore.volume = format!("pvc-{}", self.next());

        let all = self.copies();
        let copies = if is_namespace {
            all.of_volume(&volume.name)
        } else {
            all.clone()
        };
        let mut source = if is_namespace {
            all.choose_volume(&volume.claim, &volume.name).unwrap()
        } else {
            all.choose(&volume.claim, &Selection::default()).unwrap()
        };
        let mut was_asked = !copies.rivals_of(&volume.claim, &source).is_empty();
        if let Some(old) = self.old_source(&copies, is_namespace) {
            source = old;
            was_asked = false;
        }

        let node = match &source {
            Source::Trash(entry) => index_of(&entry.node),
            _ => node,
        };
        self.install(&source, node);
        self.check_choice(was_asked);
        self.back_up(true);
    }

    /// What version 0.4 would restore.
    fn old_source(&self, copies: &Copies, is_namespace: bool) -> Option<Source> {
        match self.old_rule? {
            OldRule::AnOrphanIsNewest if is_namespace => {
                Source::of(DataCopy::Unclaimed(copies.unclaimed.first()?))
            }
            OldRule::DatesOrderTheTrash => {
                let last = copies.of_lineage().rfind(|last| last.host != CLUSTER)?;
                let entry = copies.trash.last()?;
                let is_own = copies
                    .last_of(&entry.volume)
                    .is_some_and(|own| own.node == entry.node);
                (!is_own && entry.deleted <= last.time).then(|| Source::whole(last.clone()))
            }
            _ => None,
        }
    }

    /// `restore --from` onto the machine with this disk, which takes the name of the volume's node.
    fn restore_cluster(&mut self, machine: usize) {
        self.back_up_cluster();
        let volume = self.volume();
        let node = self.datastore.node;
        self.disks.swap(node, machine);
        self.images.swap(node, machine);
        // The other machine is gone, with its data.
        if node != machine {
            self.disks[machine] = Disk::default();
        }
        self.images[machine] = None;
        self.images[node] = None;
        for (entry, _) in &mut self.disks[node].trash {
            entry.node.clone_from(&volume.node);
        }

        let copies = self.copies();
        let survivor = self.disks[node].directories.get(&volume.name).cloned();
        let is_trusting = self.old_rule == Some(OldRule::WhatSurvivesIsNewest);
        let is_stale = survivor.as_ref().is_some_and(|directory| {
            let position = directory.position.as_ref();
            position
                .is_some_and(|position| restore::superseding(&volume, position, &copies).is_some())
        });
        let branch = self.next();
        self.datastore.lineage += &format!("/{branch}");
        self.is_told = false;

        // A bind mount that has files is never replaced.
        if survivor.is_none() || (is_stale && !is_trusting && !self.is_bind_mount) {
            self.reached
                .extend(is_stale.then_some("a stale directory gives way"));
            let snapshot = restore::recovery(&volume, &copies, None, false).known();
            self.install(&Source::whole(snapshot.unwrap().unwrap().clone()), node);
        }
        if !is_trusting {
            self.boot();
        }
        self.back_up_cluster();
    }

    /// The owner runs one of the two commands that `sampan status` names.
    fn answer(&mut self) {
        let Some(newer) = self.newer_snapshot() else {
            return;
        };
        if self.random.random() {
            let copies = self.copies();
            let named = copies.run_of(&self.datastore.volume, &newer.run);
            let named = named.unwrap_or_else(|| panic!("seed {}: {newer:?} is gone", self.seed));
            self.install(&Source::whole(named.clone()), self.datastore.node);
        }
        let content = self.in_use().content.clone();
        self.choose(&content);
        self.back_up(true);
        assert_eq!(self.newer_snapshot(), None, "seed {}", self.seed);
        self.reached.insert("the owner has chosen");
    }

    fn prune(&mut self) {
        let policy = Policy {
            keep_daily: 1,
            keep_weekly: 0,
            keep_monthly: 0,
            ..Policy::default()
        };
        let mut listed = self.snapshots.clone();
        if self.old_rule == Some(OldRule::AVolumeHasOneHistory) {
            listed
                .iter_mut()
                .for_each(|snapshot| snapshot.behind.clear());
        }
        let now = (self.now + self.skews[0]).to_zoned(TimeZone::UTC);
        let plan = retention::plan(
            &listed,
            &policy,
            &self.datastore.lineage,
            &BTreeSet::new(),
            &now,
        );

        let before = self.backed_up();
        self.snapshots
            .retain(|snapshot| !plan.snapshots.contains(snapshot.id.as_str()));
        let after = self.backed_up();
        let lost = Vec::from_iter(
            before
                .difference(&after)
                .filter(|write| !self.given_up.contains(write)),
        );
        assert!(
            lost.is_empty(),
            "seed {}: a prune deletes {lost:?}",
            self.seed
        );
    }

    fn step(&mut self) {
        self.now += SignedDuration::from_hours(self.random.random_range(1..48));
        let node = self.random.random_range(0..NODES.len());
        let can_move = !self.is_bind_mount && node != self.datastore.node;
        match self.random.random_range(0..32) {
            0..8 => {
                let write = self.next();
                self.in_use().content.insert(write);
            }
            8..15 => drop(self.back_up(false)),
            15 | 16 => self.prune(),
            17 => {
                let days = *[-365, 0, 0, 20, 365].choose(&mut self.random).unwrap();
                self.skews[node] = SignedDuration::from_hours(days * 24);
            }
            18..21 => self.images[node] = Some((self.disks[node].clone(), self.datastore.clone())),
            21 | 22 => self.put_disk_back(node),
            23..26 if can_move => self.move_from_dead_node(node),
            26 | 27 if !self.is_bind_mount => {
                let is_namespace = self.random.random();
                self.delete_and_restore(is_namespace);
            }
            28 => self.restore_cluster(node),
            29 => self.answer(),
            30 => self.put_directory_back(),
            31 if can_move => self.restore_cluster_before_move(node),
            _ => {}
        }
    }
}

fn index_of(node: &str) -> usize {
    NODES.iter().position(|name| *name == node).unwrap()
}

/// Panics if the rule is broken. Returns the rare situations that it has reached.
fn run(seed: u64, old_rule: Option<OldRule>) -> BTreeSet<&'static str> {
    let mut world = World::new(seed, old_rule);
    for _ in 0..STEPS {
        world.step();
        world.check_running();
    }
    world.reached
}

#[test]
fn no_app_runs_on_older_data_unless_its_owner_knows() {
    let reached = BTreeSet::from_iter((0..SEEDS).flat_map(|seed| run(seed, None)));
    assert_eq!(
        Vec::from_iter(reached),
        [
            "a bind mount is behind",
            "a claim is behind",
            "a directory is put back",
            "a stale directory gives way",
            "another node has later data",
            "asked",
            "from an unclaimed directory",
            "from the trash",
            "the owner has chosen",
        ]
    );
}

#[test]
fn each_rule_of_version_0_4_breaks_that_in_some_sequence() {
    for rule in [
        OldRule::WhatSurvivesIsNewest,
        OldRule::AnOrphanIsNewest,
        OldRule::WhatIsInUseIsNewest,
        OldRule::DatesOrderTheTrash,
        OldRule::AVolumeHasOneHistory,
        OldRule::ThePathHasThePosition,
        OldRule::OnlyItsNodeHasAVolume,
    ] {
        let fails = |seed| std::panic::catch_unwind(|| run(seed, Some(rule))).is_err();
        assert!((0..SEEDS).any(fails), "{rule:?}");
    }
}
