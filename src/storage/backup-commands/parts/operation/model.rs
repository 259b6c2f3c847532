//! A cluster in memory, on which the real plans and the real executor are interrupted at every point.
//!
//! One app has some volumes, and writes to all of them whenever it runs. Each change of the [`World`] is atomic, and the command
//! can be killed before any of them: so after each step, and inside it.
//!
//! The rule: the newest data is running, or the owner was told where it is.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::FutureExt as _;
use k8s_openapi::api::core::v1::PersistentVolume;
use sampan_client::ObjectKey;
use sampan_types::keys;
use sampan_volumes_backup_core::Volume;

use super::{Checkpoint, Journal, Plan, Runner, execute};

/// The numbers of the writes that a copy of a volume has.
pub type Data = BTreeSet<u32>;

/// Where a copy of a volume can be.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// The volume's directory on this node, or in this replicated volume.
    Disk(String),
    /// Fetched to this node, and not yet in place.
    Download(String),
    /// What was replaced on any node.
    Aside,
    Trash,
    Repository,
    /// The copy from before the update or undo of this ID.
    BeforeUpdate(String),
}

impl Place {
    pub fn disk(node: &str) -> Self {
        Self::Disk(node.to_owned())
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the command was killed")]
pub struct Killed;

/// The hold's ConfigMap.
#[derive(Debug, Clone, Default)]
pub struct StoredHold {
    pub checkpoint: Option<Checkpoint>,
    pub is_committed: bool,
    /// The claims whose PersistentVolumes have yet to be replaced, each with its new node.
    pub replacements: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default)]
pub struct World {
    /// The node of each claim's PersistentVolume.
    pub volumes: BTreeMap<String, String>,
    /// The copies of each claim in each place, oldest first.
    pub copies: BTreeMap<(String, Place), Vec<Data>>,
    pub hold: Option<StoredHold>,
    /// The claims that no Pod can mount. Their Pods' events name the command to run again.
    pub held: BTreeSet<String>,
    /// The app's workloads exist.
    pub is_installed: bool,
    /// The places that a question or a note has named to the owner.
    pub told: BTreeSet<Place>,
    /// Whatever else a command needs, such as the app's image.
    pub facts: BTreeMap<&'static str, String>,
    /// A command's further rule, which is checked after each change.
    pub invariant: Option<fn(&Self)>,
    claims: Vec<String>,
    last_write: u32,
    /// How many more changes the command gets to make.
    changes_left: Option<usize>,
}

impl World {
    /// An app that runs on these claims, and has written once.
    pub fn new(claims: &[&str], node: &str) -> Self {
        let mut world = Self {
            is_installed: true,
            ..Self::default()
        };
        for claim in claims.iter().map(|claim| (*claim).to_owned()) {
            world.volumes.insert(claim.clone(), node.to_owned());
            world
                .copies
                .insert((claim.clone(), Place::disk(node)), vec![Data::new()]);
            world.claims.push(claim);
        }
        world.let_app_write();
        world
    }

    pub fn checkpoint(&self) -> Option<&Checkpoint> {
        self.hold.as_ref()?.checkpoint.as_ref()
    }

    pub fn is_committed(&self) -> bool {
        self.hold.as_ref().is_some_and(|hold| hold.is_committed)
    }

    pub fn is_running(&self) -> bool {
        self.is_installed
            && self.held.is_empty()
            && self
                .claims
                .iter()
                .all(|claim| self.volumes.contains_key(claim))
    }

    /// As a plan observes it. It has the name of its claim.
    pub fn volume(&self, claim: &str) -> Volume {
        let mut object = PersistentVolume::default();
        if self.held.contains(claim) {
            object.metadata.annotations = Some([(keys::HOLD.to_owned(), "held".to_owned())].into());
        }
        Volume {
            name: claim.to_owned(),
            claim: ObjectKey::new("home", claim),
            node: self.volumes[claim].clone(),
            path: format!("/{claim}").into(),
            is_static: false,
            object,
        }
    }

    /// The last copy in that place.
    pub fn data(&self, claim: &str, place: &Place) -> Option<&Data> {
        self.copies.get(&(claim.to_owned(), place.clone()))?.last()
    }

    /// What a Pod finds in the claim's volume.
    pub fn live(&self, claim: &str) -> Option<&Data> {
        self.data(claim, &Place::disk(self.volumes.get(claim)?))
    }

    /// Whether the app runs, with every write that it has ever made.
    pub fn runs_on_all_writes(&self) -> bool {
        let all = Data::from_iter(1..=self.last_write);
        self.is_running()
            && self
                .claims
                .iter()
                .all(|claim| self.live(claim) == Some(&all))
    }

    /// Does nothing unless the app runs.
    pub fn let_app_write(&mut self) {
        if !self.is_running() {
            return;
        }
        self.last_write += 1;
        for claim in &self.claims {
            let node = &self.volumes[claim];
            let copies = self
                .copies
                .entry((claim.clone(), Place::disk(node)))
                .or_default();
            let mut data = copies.pop().unwrap_or_default();
            data.insert(self.last_write);
            copies.push(data);
        }
    }

    /// One atomic change by the command. The app gets to write after each.
    pub fn change(&mut self, change: impl FnOnce(&mut Self)) -> Result<(), Killed> {
        if let Some(left) = &mut self.changes_left {
            *left = left.checked_sub(1).ok_or(Killed)?;
        }
        change(self);
        self.check_rule();
        self.let_app_write();
        Ok(())
    }

    /// Holds the volumes one by one, which stops the app.
    pub fn stop(&mut self) -> Result<(), Killed> {
        assert!(self.hold.is_some(), "Pods are stopped without a record");
        for claim in self.claims.clone() {
            self.change(|world| world.held.extend([claim]))?;
        }
        Ok(())
    }

    pub fn put(&mut self, claim: &str, place: Place, data: Data) -> Result<(), Killed> {
        let key = (claim.to_owned(), place);
        self.change(|world| world.copies.entry(key).or_default().push(data))
    }

    /// Returns the new snapshot.
    pub fn back_up(&mut self, claim: &str) -> Result<Data, Killed> {
        let data = self.live(claim).cloned().unwrap_or_default();
        self.put(claim, Place::Repository, data.clone())?;
        Ok(data)
    }

    /// Moves the last copy in `from`, if there is one.
    pub fn rename(&mut self, claim: &str, from: Place, to: Place) -> Result<(), Killed> {
        self.change(|world| {
            let moved = world
                .copies
                .get_mut(&(claim.to_owned(), from))
                .and_then(Vec::pop);
            world
                .copies
                .entry((claim.to_owned(), to))
                .or_default()
                .extend(moved);
        })
    }

    /// Sets the node's directory aside, and puts the download in its place. That uses the download up.
    pub fn install(&mut self, claim: &str, node: &str) -> Result<(), Killed> {
        let download = Place::Download(node.to_owned());
        assert!(
            self.data(claim, &download).is_some(),
            "{claim} was not fetched"
        );
        self.rename(claim, Place::disk(node), Place::Aside)?;
        self.rename(claim, download, Place::disk(node))
    }

    /// Records the claims' new nodes, and then deletes and creates their PersistentVolumes.
    pub fn replace_volumes(&mut self, nodes: BTreeMap<String, String>) -> Result<(), Killed> {
        self.change(|world| {
            let hold = world.hold.get_or_insert_default();
            (hold.is_committed, hold.replacements) = (true, nodes);
        })?;
        self.finish_replacements()
    }

    fn finish_replacements(&mut self) -> Result<(), Killed> {
        let pending = self.hold.clone().unwrap_or_default().replacements;
        for (claim, node) in &pending {
            self.change(|world| drop(world.volumes.remove(claim)))?;
            self.change(|world| drop(world.volumes.insert(claim.clone(), node.clone())))?;
        }
        if !pending.is_empty() {
            self.change(|world| world.hold.get_or_insert_default().replacements.clear())?;
        }
        Ok(())
    }

    /// Lets go of the volumes one by one, and then deletes the record.
    pub fn release(&mut self) -> Result<(), Killed> {
        for claim in self.held.clone() {
            self.change(|world| world.held.retain(|held| *held != claim))?;
        }
        self.change(|world| world.hold = None)
    }

    /// Executes a plan that the owner agrees to.
    pub fn execute<R: Runner<Self>>(
        &mut self,
        plan: Plan<R::Step>,
        runner: &mut R,
    ) -> anyhow::Result<()> {
        let run = async {
            let confirmed = plan.confirm(|_| async { anyhow::Ok(()) }).await?;
            execute(confirmed, &Memory, self, runner).await
        };
        run.now_or_never().expect("nothing in the model waits")
    }

    fn check_rule(&self) {
        self.invariant.inspect(|check| check(self));
        assert!(
            self.held.is_empty() || self.hold.is_some(),
            "no command can end the hold: {self:#?}"
        );
        if self.is_running() {
            let live = BTreeSet::from_iter(self.claims.iter().map(|claim| self.live(claim)));
            assert!(
                live.len() == 1,
                "the app runs on volumes of different times: {self:#?}"
            );
        }

        let is_newest = |data: &Data| data.contains(&self.last_write);
        for claim in &self.claims {
            let copies = self.copies.iter().filter(|((own, _), _)| own == claim);
            let mut places = copies.filter(|(_, all)| all.iter().any(is_newest));
            // While the app is held, the owner is told to run the command again, so the data only has to exist.
            let is_known =
                places.any(|((_, place), _)| !self.held.is_empty() || self.told.contains(place));
            let is_running = self.is_running() && self.live(claim).is_some_and(is_newest);
            assert!(
                is_running || is_known,
                "the newest data of {claim} is lost to the owner: {self:#?}"
            );
        }
    }
}

/// The journal in [`World::hold`].
struct Memory;

impl Journal for Memory {
    type Record = World;
    type Error = Killed;

    fn checkpoint<'a>(&self, world: &'a World) -> Option<&'a Checkpoint> {
        world.checkpoint()
    }

    async fn take_over(&self, _: &mut World) -> Result<(), Killed> {
        Ok(())
    }

    async fn write(
        &self,
        world: &mut World,
        checkpoint: Checkpoint,
        commits: bool,
    ) -> Result<(), Killed> {
        world.change(|world| {
            let hold = world.hold.get_or_insert_default();
            hold.checkpoint = Some(checkpoint);
            hold.is_committed |= commits;
        })
    }
}

/// A command line that the owner types.
pub trait Command {
    /// Observes, plans with the command's real function, and [executes](World::execute) with a new runner. An error other than
    /// [`Killed`] is a refusal.
    fn run(&self, world: &mut World) -> anyhow::Result<()>;

    /// Panics unless the world is as the owner has asked for.
    fn check_done(&self, world: &World);
}

/// Runs a command, which gets to make so many changes. Returns whether that was enough, or its refusal.
fn attempt(
    command: &dyn Command,
    world: &mut World,
    changes: Option<usize>,
) -> anyhow::Result<bool> {
    world.changes_left = changes;
    // As every command does when it opens a hold.
    let opened = world.finish_replacements().map_err(anyhow::Error::from);
    let result = opened.and_then(|()| command.run(world));
    world.changes_left = None;
    match result {
        Ok(()) => Ok(true),
        Err(error) if error.is::<Killed>() => Ok(false),
        Err(refusal) => Err(refusal),
    }
}

fn finish(command: &dyn Command, mut world: World) {
    if let Err(refusal) = attempt(command, &mut world, None) {
        panic!("the command cannot be finished: {refusal:#}: {world:#?}");
    }
    assert!(world.hold.is_none(), "a record is left: {world:#?}");
    command.check_done(&world);
}

/// The worlds that the command leaves if it is killed before its first change, before its second, and so on.
fn interruptions(command: &dyn Command, start: &World) -> Vec<World> {
    let killed_after = |changes| {
        let mut world = start.clone();
        let is_killed = matches!(attempt(command, &mut world, Some(changes)), Ok(false));
        is_killed.then_some(world)
    };
    (0..).map_while(killed_after).collect()
}

/// Kills the command at every point. From each, the owner continues (and is interrupted again at every point), gives up, or begins
/// each of the `others`. Returns the names of the steps in which it was killed while it had a record.
pub fn interrupt_everywhere(
    start: &World,
    command: &dyn Command,
    others: &[&dyn Command],
) -> BTreeSet<String> {
    finish(command, start.clone());
    let mut steps = BTreeSet::new();
    for killed in interruptions(command, start) {
        steps.extend(
            killed
                .checkpoint()
                .and_then(|checkpoint| checkpoint.begun.clone()),
        );
        finish(command, killed.clone());
        for killed_again in interruptions(command, &killed) {
            finish(command, killed_again);
        }

        // Ctrl-C, or a failure.
        let mut given_up = killed.clone();
        if given_up.hold.is_some() && !given_up.is_committed() {
            given_up.release().expect("nothing kills it");
            // A missing volume that has come back stays.
            let mut volumes = given_up.volumes.clone();
            volumes.retain(|claim, _| start.volumes.contains_key(claim));
            assert_eq!(volumes, start.volumes, "giving up has left a change");
        }
        finish(command, given_up);

        for other in others {
            let mut world = killed.clone();
            // A command may refuse to begin, but then the first must still be able to end.
            match attempt(*other, &mut world, None) {
                Ok(_) => other.check_done(&world),
                Err(_) => finish(command, world),
            }
        }
    }
    steps
}
