//! A seeded model of a project's `./data` on two machines, and one rule: the newest data runs, or the command asked or failed.
//!
//! The project goes down and up, moves, is removed and returns, and its folder is edited, deleted, wiped or checked out anew.
//! The decisions are the real ones. The commands and the node's tasks that carry them out are imitated.

use k8s_openapi::api::core::v1::PersistentVolume;
use sampan_types::keys;
use serde_json::json;

use super::*;
use crate::plan::start::Shortfall;
use crate::plan::wiped::Remains;

const SEEDS: u64 = 300;
const STEPS: usize = 60;
const LINEAGE: &str = "ours";
const BYTES_PER_WRITE: u64 = 100;

/// A rule of an earlier version, which the model can use in place of the present one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OldRule {
    /// `up` starts the app on whatever it finds.
    UpComparesNothing,
    /// `up` names the newer data, and starts without it. Version 0.8 did so.
    UpOnlyWarns,
    /// A new PersistentVolume does not see the snapshots of the earlier one.
    ANewUidHidesSnapshots,
    /// `restore --namespace` neither fills a directory nor compares it.
    AReturnTakesWhatIsThere,
    /// It names the newer data of a directory that has files, and starts without it. Version 0.8 did so.
    AReturnOnlyWarns,
    /// The snapshots of a fresh start follow those of the earlier data.
    ADirectoryHasOneLine,
    /// A backup takes a directory that was emptied while its app was down for the newest data.
    WhatIsBackedUpIsNewest,
    /// What a move has carried counts as the newest, even if the volume was behind.
    AMoveChoosesItsData,
}

const VERSION_0_7: &[OldRule] = &[
    OldRule::UpComparesNothing,
    OldRule::UpOnlyWarns,
    OldRule::ANewUidHidesSnapshots,
    OldRule::AReturnTakesWhatIsThere,
    OldRule::AReturnOnlyWarns,
    OldRule::ADirectoryHasOneLine,
    OldRule::WhatIsBackedUpIsNewest,
    OldRule::AMoveChoosesItsData,
];

/// What the owner, the app or the schedule does. What cannot be done at the time does nothing.
#[derive(Debug, Clone, Copy)]
enum Event {
    Write,
    BackUp,
    Prune,
    Down,
    /// On this node, unless the project has one. It has no terminal.
    Up(usize),
    UpWithYes(usize),
    UpWithFresh(usize),
    Move,
    Remove,
    /// From the file that the last removal has saved, or that this many removals before it.
    Return(usize),
    /// The owner changes a file in the project's directory, also while the app is down.
    Edit,
    DeleteFolder(usize),
    /// Deletes the files, and leaves the directory.
    Wipe(usize),
    /// Replaces the folder with one that has only a small sample.
    CheckOut(usize),
    /// `volume restore`, which chooses the snapshot.
    Restore,
    /// The first command that a warning names: `volume restore --snapshot`.
    TakeNewer,
    /// The second: `volume backup --as-newest`.
    KeepPresent,
}

/// A breach of the rule, with the writes that it concerns.
#[derive(Debug, PartialEq)]
enum Breach {
    RunsWithout(Content),
    Pruned(Content),
}

/// The project's PersistentVolume.
#[derive(Debug, Clone)]
struct Binding {
    uid: u64,
    node: usize,
    newer: Option<NewerSnapshot>,
}

#[derive(Default)]
struct Machine {
    /// `None` if the directory is missing.
    files: Option<Content>,
    /// It has a file of one byte from a checkout, which is new since the last snapshot.
    has_sample: bool,
    /// The node has a spare record, so this outlives the folder.
    position: Option<DirectoryPosition>,
}

#[derive(Default)]
struct World {
    old_rules: Vec<OldRule>,
    serial: u64,
    now: Timestamp,
    machines: [Machine; 2],
    /// `None` while the project is removed.
    binding: Option<Binding>,
    is_running: bool,
    /// What each removal has saved.
    removed: Vec<Binding>,
    snapshots: Vec<Snapshot>,
    /// By the IDs of the snapshots, the pruned ones too.
    stored: BTreeMap<String, Content>,
    /// The writes of the snapshots that messages have named since the app last had them.
    told: Content,
    /// The writes that the owner has decided against, in the knowledge of a copy that has them.
    given_up: Content,
    /// The writes that a fresh start has left in their line of snapshots, where no prune may touch them.
    set_aside: Content,
    reached: BTreeSet<&'static str>,
}

impl World {
    /// The app runs on the first machine, and has a snapshot of its data.
    fn new(old_rules: &[OldRule]) -> Self {
        let mut world = Self {
            old_rules: old_rules.to_vec(),
            now: Timestamp::constant(1_780_000_000, 0),
            ..Self::default()
        };
        world.store(Snapshot {
            host: CLUSTER.to_owned(),
            ..Snapshot::default()
        });
        world.up(0, None);
        world.write();
        world.back_up(false);
        world
    }

    fn follows(&self, rule: OldRule) -> bool {
        self.old_rules.contains(&rule)
    }

    fn next(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    fn volume(&self) -> Option<Volume> {
        let Binding { uid, node, .. } = self.binding.as_ref()?;
        // Version 0.7 treated a project's directory like any other static volume.
        let labels = (!self.follows(OldRule::ANewUidHidesSnapshots))
            .then(|| json!({keys::COMPOSE_PROJECT: "home"}));
        let object = json!({"metadata": {"uid": uid.to_string(), "labels": labels}});
        Some(Volume {
            node: NODES[*node].to_owned(),
            is_static: true,
            object: serde_json::from_value::<PersistentVolume>(object).unwrap(),
            ..crate::tests::volume("data")
        })
    }

    fn home(&mut self) -> &mut Machine {
        &mut self.machines[self.binding.as_ref().unwrap().node]
    }

    fn present(&mut self) -> Content {
        self.home().files.clone().unwrap_or_default()
    }

    fn remains(&mut self) -> Remains {
        if self.is_running || !self.present().is_empty() {
            return Remains::Data;
        }
        if self.home().has_sample {
            return Remains::NewFiles(1);
        }
        Remains::Nothing(0)
    }

    fn copies(&self) -> Copies {
        Copies {
            snapshots: self.snapshots.clone(),
            cluster: LINEAGE.to_owned(),
            ..Copies::default()
        }
    }

    fn store(&mut self, snapshot: Snapshot) -> Snapshot {
        let id = format!("{:08}", self.next());
        let snapshot = Snapshot {
            order: history::next(&self.snapshots, LINEAGE, self.serial),
            cluster: LINEAGE.to_owned(),
            consistency: Consistency::Frozen,
            run: id.clone(),
            id,
            time: self.now,
            uploaded: self.now,
            ..snapshot
        };
        self.snapshots.push(snapshot.clone());
        snapshot
    }

    /// The writes that the repository has.
    fn backed_up(&self) -> Content {
        let snapshots = self.snapshots.iter();
        let contents = snapshots.filter_map(|snapshot| self.stored.get(&snapshot.id));
        contents.flatten().copied().collect()
    }

    /// A message names this snapshot.
    fn tell(&mut self, id: &str) {
        self.told.extend(self.stored.get(id).into_iter().flatten());
    }

    /// Sets what `sampan status` says of the volume.
    fn warn(&mut self, newer: Option<NewerSnapshot>) {
        if let Some(newer) = &newer {
            self.tell(&newer.id);
        }
        self.binding.as_mut().unwrap().newer = newer;
    }

    fn write(&mut self) {
        let write = self.next();
        self.home().files.as_mut().unwrap().insert(write);
    }

    /// `None` if there is no directory to back up.
    fn back_up(&mut self, is_chosen: bool) -> Option<Snapshot> {
        let volume = self.volume()?;
        let content = self.home().files.clone()?;
        let position = self.home().position.clone();
        let (copies, remains) = (self.copies(), self.remains());
        let wiped = copies.missed_by_backup(&volume, position.as_ref(), remains);
        let wiped = wiped.filter(|_| !self.follows(OldRule::WhatIsBackedUpIsNewest));
        if wiped.is_some() {
            self.begin_line();
            self.reached.insert("a backup finds a wiped directory");
        }
        let newer = copies.newer_than(&volume, position.as_ref());
        let newer = wiped.or(newer).filter(|_| !is_chosen);
        let volume = self.volume()?;
        let snapshot = self.store(Snapshot {
            host: volume.claim_name(),
            static_uid: volume.original_uid().to_owned(),
            volume: volume.name,
            node: volume.node,
            bytes: content.len() as u64 * BYTES_PER_WRITE,
            is_tracked: true,
            behind: newer.iter().map(|newer| newer.run.as_str()).collect(),
            ..Snapshot::default()
        });
        self.home().position = Some(snapshot.directory_position());
        self.home().has_sample = false;
        self.stored.insert(snapshot.id.clone(), content);
        self.warn(newer);
        Some(snapshot)
    }

    /// Gives the project's directory the data of a snapshot.
    fn install(&mut self, snapshot: &Snapshot) {
        let (revision, content) = (self.next(), self.stored[&snapshot.id].clone());
        let (origin, home) = (snapshot.directory_position(), self.home());
        let mut position = advance(LINEAGE, revision, home.position.iter().chain([&origin]));
        position.behind = origin.behind;
        home.position = Some(position);
        home.files = Some(content);
    }

    /// The kubelet creates a directory that is missing.
    fn start(&mut self) {
        self.home().files.get_or_insert_default();
        self.is_running = true;
    }

    /// `brings_back` is the owner's choice, if the command has one.
    fn up(&mut self, node: usize, brings_back: Option<bool>) {
        let (is_new, uid) = (self.binding.is_none(), self.next());
        self.binding.get_or_insert(Binding {
            uid,
            node,
            newer: None,
        });
        if self.follows(OldRule::UpComparesNothing) {
            return self.start();
        }

        let missed = self.find_newer_data(is_new);
        let missed = missed.filter(|_| !self.follows(OldRule::UpOnlyWarns));
        let lacking = &self.backed_up() - &self.present();
        match (missed, brings_back) {
            (None, _) => self.check_start(is_new),
            (Some(_), None) => {
                self.binding.take_if(|_| is_new);
                self.reached.insert("up changes nothing");
                return;
            }
            (Some(snapshot), Some(true)) => {
                // A snapshot is declined only if it has diverged from this one.
                let mut declined = self.present();
                for other in self
                    .snapshots
                    .iter()
                    .filter(|other| other.behind != snapshot.behind)
                {
                    declined.extend(self.stored.get(&other.id).into_iter().flatten());
                }
                self.replace(&snapshot, declined);
                self.reached.insert("up brings the data back");
            }
            (Some(snapshot), Some(false)) => {
                let mut line = self.snapshots.iter();
                if line.rfind(|other| other.static_uid == snapshot.static_uid) == Some(&snapshot) {
                    self.set_aside = self.stored[&snapshot.id].clone();
                }
                self.check_start(is_new);
                self.home().files.get_or_insert_default();
                self.back_up(true);
                self.given_up.extend(lacking);
                self.reached.insert("up starts afresh");
            }
        }
        self.start();
    }

    /// The snapshot about which the owner has to choose.
    fn find_newer_data(&mut self, is_new: bool) -> Option<Snapshot> {
        let (volume, copies) = (self.volume()?, self.copies());
        let (remains, position) = (self.remains(), self.home().position.clone());
        let is_empty = remains == Remains::Nothing(0) || copies.is_wiped(&volume, remains);
        let newer = copies.missed_by_start(&volume, position.as_ref(), is_empty)?;
        let snapshot = copies.run_of(&volume.name, &newer.run)?.clone();

        // Writes and snapshots are numbered in one series.
        let taken: u64 = snapshot.id.parse().unwrap();
        let shortfall = if is_new {
            Shortfall::Unclaimed
        } else if self.is_running || self.present().iter().any(|write| *write > taken) {
            Shortfall::Diverged
        } else if is_empty {
            Shortfall::Lost
        } else {
            Shortfall::Outdated
        };
        if remains == Remains::NewFiles(1) {
            self.reached.insert("up finds a fresh checkout");
        }
        shortfall.needs_choice().then_some(snapshot)
    }

    fn check_start(&mut self, is_new: bool) {
        let volume = self.volume().unwrap();
        let (is_empty, position) = (self.present().is_empty(), self.home().position.clone());
        let missed = self
            .copies()
            .missed_by_start(&volume, position.as_ref(), is_empty);
        let Some(newer) = missed.filter(|_| is_new || is_empty) else {
            return self.warn(self.binding.as_ref().unwrap().newer.clone());
        };
        self.reached.insert(if is_empty {
            "up finds an empty directory"
        } else {
            "up finds an outdated directory"
        });
        if !self.follows(OldRule::ADirectoryHasOneLine) {
            let mut position = advance(LINEAGE, self.next(), &position);
            position.behind.clone_from(&newer.run);
            self.home().position = Some(position);
        }
        self.begin_line();
        self.warn(Some(newer));
    }

    /// Retention goes by the UID.
    fn begin_line(&mut self) {
        if !self.follows(OldRule::ADirectoryHasOneLine) {
            self.binding.as_mut().unwrap().uid = self.next();
        }
    }

    /// The original stays where it is. A destination that has files is refused.
    fn move_app(&mut self) -> Option<()> {
        let to = 1 - self.binding.as_ref()?.node;
        if self.machines[to].files.iter().flatten().next().is_some() {
            return None;
        }
        let last = self.back_up(false)?;
        self.binding.as_mut()?.node = to;
        self.install(&last);
        self.back_up(self.follows(OldRule::AMoveChoosesItsData));
        self.reached.insert("a move");
        Some(())
    }

    fn remove(&mut self) {
        self.is_running = false;
        self.back_up(false);
        self.removed.extend(self.binding.take());
    }

    fn return_app(&mut self, age: usize) -> Option<()> {
        self.binding = Some(self.removed.iter().nth_back(age)?.clone());
        let has_files = !self.present().is_empty() || self.home().has_sample;
        let is_checked = !self.follows(OldRule::AReturnOnlyWarns)
            && !self.follows(OldRule::AReturnTakesWhatIsThere);
        let is_missed = has_files || self.copies().ends_behind(&self.volume()?);
        if is_checked && is_missed && self.find_newer_data(true).is_some() {
            self.binding = None;
            self.reached.insert("a return changes nothing");
            return None;
        }
        // It may go on with that line.
        self.set_aside.clear();
        if self.follows(OldRule::AReturnTakesWhatIsThere) {
            self.binding.as_mut()?.uid = self.next();
        } else {
            let (volume, copies) = (self.volume()?, self.copies());
            if self.present().is_empty() {
                let snapshot = restore::recovery(&volume, &copies, None, false).known();
                self.install(snapshot.unwrap().unwrap());
                self.reached.insert("a return fills the directory");
            }
            let newer = copies.newer_than(&volume, self.home().position.as_ref());
            self.warn(newer);
        }
        self.start();
        Some(())
    }

    /// No earlier message counts: the command itself has to name each line of snapshots that it does not take.
    fn restore(&mut self) -> Option<()> {
        let (volume, copies) = (self.volume()?, self.copies());
        let (claim, newest) = (volume.claim.clone(), Selection::default());
        let plan = restore::plan(vec![(claim.clone(), Some(volume))], &copies, &newest, None);
        let (_, source) = plan.unwrap().replace.remove(0);

        self.told.clear();
        let mut listed = copies.clone();
        if self.follows(OldRule::ADirectoryHasOneLine) {
            let snapshots = listed.snapshots.iter_mut();
            snapshots.for_each(|snapshot| snapshot.static_uid.clear());
        }
        let notes = listed.alternatives(&claim, listed.choose(&claim, &newest).ok().as_ref());
        for snapshot in &copies.snapshots {
            if notes.iter().any(|note| note.contains(&snapshot.id)) {
                self.tell(&snapshot.id);
            }
        }
        let mut declined = self.present();
        for rival in copies.rivals_of(&claim, &source) {
            declined.extend(&self.stored[&Source::of(rival)?.snapshot()?.id]);
            self.reached.insert("a restore asks");
        }
        self.replace(source.snapshot()?, declined);
        Some(())
    }

    fn take_newer(&mut self) -> Option<()> {
        let run = &self.binding.as_ref()?.newer.as_ref()?.run;
        let (volume, copies) = (self.volume()?, self.copies());
        let named = copies.run_of(&volume.name, run)?.clone();
        // The owner chooses against the volume's own data, also if that is only in its last snapshot.
        let declined = &self.present() | &self.stored[&copies.last_of(&volume.name)?.id];
        self.replace(&named, declined);
        self.reached.insert("the owner takes the newer data");
        Some(())
    }

    /// The owner has agreed to this snapshot in place of the `declined` writes.
    fn replace(&mut self, snapshot: &Snapshot, declined: Content) {
        self.given_up.extend(declined);
        self.install(snapshot);
        let present = self.present();
        self.given_up.retain(|write| !present.contains(write));
        self.back_up(true);
    }

    fn keep_present(&mut self) -> Option<()> {
        self.binding.as_ref()?.newer.as_ref()?;
        self.back_up(true)?;
        let present = self.present();
        self.given_up.extend(self.told.difference(&present));
        self.reached.insert("the owner keeps the present data");
        Some(())
    }

    fn prune(&mut self) -> Result<(), Breach> {
        let policy = Policy {
            keep_daily: 1,
            keep_weekly: 0,
            keep_monthly: 0,
            ..Policy::default()
        };
        let (listed, now) = (self.snapshots.clone(), self.now.to_zoned(TimeZone::UTC));
        let plan = retention::plan(&listed, &policy, LINEAGE, &BTreeSet::new(), &now);
        let before = self.backed_up();
        self.snapshots
            .retain(|snapshot| !plan.snapshots.contains(snapshot.id.as_str()));
        self.reached
            .extend((!plan.snapshots.is_empty()).then_some("a prune"));
        let lost = &(&before - &self.backed_up()) - &(&self.given_up - &self.set_aside);
        if lost.is_empty() {
            return Ok(());
        }
        Err(Breach::Pruned(lost))
    }

    fn check_running(&mut self) -> Result<(), Breach> {
        if !self.is_running {
            return Ok(());
        }
        let present = self.present();
        self.told = &self.told - &present;
        let lacking = &(&(&self.backed_up() - &present) - &self.told) - &self.given_up;
        if lacking.is_empty() {
            return Ok(());
        }
        Err(Breach::RunsWithout(lacking))
    }

    /// No warning counts for a project that a command has started.
    fn check_command(&mut self, command: impl FnOnce(&mut Self)) -> Result<(), Breach> {
        let was_running = self.is_running;
        command(self);
        if was_running || !self.is_running {
            return Ok(());
        }
        let lacking = &(&self.backed_up() - &self.present()) - &self.given_up;
        if lacking.is_empty() {
            return Ok(());
        }
        Err(Breach::RunsWithout(lacking))
    }

    /// Files that vanish below a running app cannot be told from those that it deletes itself.
    fn is_in_use(&self, node: usize) -> bool {
        self.is_running && self.binding.as_ref().is_some_and(|own| own.node == node)
    }

    fn apply(&mut self, event: Event) -> Result<(), Breach> {
        self.now += SignedDuration::from_hours(12);
        match event {
            Event::Write if self.is_running => self.write(),
            Event::BackUp => drop(self.back_up(false)),
            Event::Prune => self.prune()?,
            Event::Down => self.is_running = false,
            Event::Up(node) => self.check_command(|world| world.up(node, None))?,
            Event::UpWithYes(node) => self.check_command(|world| world.up(node, Some(true)))?,
            Event::UpWithFresh(node) => self.check_command(|world| world.up(node, Some(false)))?,
            Event::Move => drop(self.move_app()),
            Event::Remove => self.remove(),
            Event::Return(age) if self.binding.is_none() => self.check_command(|world| {
                world.return_app(age);
            })?,
            Event::Edit if self.binding.is_some() && !self.present().is_empty() => self.write(),
            Event::DeleteFolder(node) if !self.is_in_use(node) => self.machines[node].files = None,
            Event::Wipe(node) if !self.is_in_use(node) => {
                self.machines[node].files = Some(Content::new());
            }
            Event::CheckOut(node) if !self.is_in_use(node) => {
                self.machines[node].files = Some(Content::new());
                self.machines[node].has_sample = true;
            }
            Event::Restore => drop(self.restore()),
            Event::TakeNewer => drop(self.take_newer()),
            Event::KeepPresent => drop(self.keep_present()),
            _ => {}
        }
        self.check_running()
    }
}

fn draw(seed: u64) -> Vec<Event> {
    let mut random = StdRng::seed_from_u64(seed);
    let event = |_| {
        let one_of_two = random.random_range(0..2);
        match random.random_range(0..37) {
            0..5 => Event::Write,
            5..10 => Event::BackUp,
            10..12 => Event::Prune,
            12..14 => Event::Down,
            14..17 => Event::Up(one_of_two),
            17..19 => Event::Move,
            19..21 => Event::Remove,
            21..24 => Event::Return(one_of_two),
            24..26 => Event::DeleteFolder(one_of_two),
            26 => Event::Wipe(one_of_two),
            27 => Event::Restore,
            28 => Event::TakeNewer,
            29 => Event::CheckOut(one_of_two),
            30..33 => Event::UpWithYes(one_of_two),
            33 => Event::UpWithFresh(one_of_two),
            34..36 => Event::Edit,
            _ => Event::KeepPresent,
        }
    };
    (0..STEPS).map(event).collect()
}

/// Returns the rare situations that the events have reached.
fn play(events: &[Event], old_rules: &[OldRule]) -> Result<BTreeSet<&'static str>, Breach> {
    let mut world = World::new(old_rules);
    events.iter().try_for_each(|event| world.apply(*event))?;
    Ok(world.reached)
}

/// Leaves out each event without which the rule is still broken.
fn shrink(mut events: Vec<Event>) -> Vec<Event> {
    let without = |events: &[Event], index| [&events[..index], &events[index + 1..]].concat();
    while let Some(shorter) = (0..events.len())
        .map(|index| without(&events, index))
        .find(|shorter| play(shorter, &[]).is_err())
    {
        events = shorter;
    }
    events
}

#[test]
fn the_newest_data_runs_or_the_command_asked_or_failed() {
    let mut reached = BTreeSet::new();
    let mut breaches = BTreeSet::new();
    for events in (0..SEEDS).map(draw) {
        match play(&events, &[]) {
            Ok(situations) => reached.extend(situations),
            Err(_) => {
                let events = shrink(events);
                breaches.insert(format!("{events:?}: {:?}", play(&events, &[])));
            }
        }
    }
    assert!(breaches.is_empty(), "{breaches:#?}");
    assert_eq!(
        Vec::from_iter(reached),
        [
            "a backup finds a wiped directory",
            "a move",
            "a prune",
            "a restore asks",
            "a return changes nothing",
            "a return fills the directory",
            "the owner keeps the present data",
            "the owner takes the newer data",
            "up brings the data back",
            "up changes nothing",
            "up finds a fresh checkout",
            "up finds an empty directory",
            "up finds an outdated directory",
            "up starts afresh",
        ]
    );
}

#[test]
fn each_rule_of_version_0_7_breaks_that_in_some_sequence() {
    for rule in VERSION_0_7 {
        let fails = |seed| play(&draw(seed), &[*rule]).is_err();
        assert!((0..SEEDS).any(fails), "{rule:?}");
    }
}

#[test]
fn version_0_7_breaks_that_in_each_of_these_accidents() {
    use Event::*;
    for events in [
        &[Down, DeleteFolder(0), Up(0)][..],
        &[Down, Wipe(0), BackUp, Up(0)],
        &[Down, CheckOut(0), UpWithYes(0)],
        &[Remove, CheckOut(0), Up(0)],
        &[Down, Wipe(0), BackUp, BackUp, BackUp, BackUp, Prune],
        &[Down, Wipe(0), Move, Up(1)],
        &[Remove, DeleteFolder(0), Up(0)],
        &[Remove, DeleteFolder(0), Return(0)],
        &[Move, Write, Remove, Up(0)],
        &[Remove, Up(1), Write, Remove, Wipe(1), Up(1)],
        &[Remove, Return(0), Move, Write, Remove, Return(1)],
    ] {
        assert_eq!(play(events, &[]).err(), None, "{events:?}");
        assert!(play(events, VERSION_0_7).is_err(), "{events:?}");
    }
}
