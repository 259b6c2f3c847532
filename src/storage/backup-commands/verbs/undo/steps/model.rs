//! The steps of an undo and a redo, interrupted at every point.
//!
//! The app's second write is the new version's migration. Besides the rule of the [`World`], neither version ever runs on the
//! other's data, and the opposite command brings back every write that was set aside.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::parts::operation::Runner;
use crate::parts::operation::model::{Command, Data, Place, World, interrupt_everywhere};
use crate::verbs::app_move::model::Move;

const CLAIMS: [&str; 2] = ["db", "files"];
const MIGRATION: u32 = 2;

/// `old` or `new`.
const IMAGE: &str = "image";
/// The ID of the copy from before the last update, undo or redo.
const LAST_CHANGE: &str = "last change";
/// The ID of the copy that the running undo has taken.
const PENDING: &str = "pending";
/// The plan in a committed hold.
const STORED_PLAN: &str = "stored plan";

/// An app that has had an update, and has written since.
pub(crate) fn updated_app() -> World {
    let mut world = World::new(&CLAIMS, "a");
    for claim in CLAIMS {
        let key = (claim.to_owned(), Place::BeforeUpdate("update".to_owned()));
        world.copies.insert(key, vec![Data::from([1])]);
    }
    world.facts.insert(IMAGE, "new".to_owned());
    world.facts.insert(LAST_CHANGE, "update".to_owned());
    world.let_app_write();
    world.invariant = Some(|world| {
        if world.is_running() {
            let is_migrated = world.live("db").unwrap().contains(&MIGRATION);
            let is_new = world.facts[IMAGE] == "new";
            assert_eq!(
                is_migrated, is_new,
                "a version runs on the other's data: {world:#?}"
            );
        }
    });
    world
}

#[derive(Clone)]
pub(crate) struct Undo {
    pub(crate) choice: UpdateChoice,
    /// Its volumes are directories of the host.
    pub(crate) is_project: bool,
}

pub(crate) const UNDO: Undo = Undo {
    choice: UpdateChoice::Last,
    is_project: false,
};
const REDO: Undo = Undo {
    choice: UpdateChoice::Redo,
    is_project: false,
};

fn image_after(choice: &UpdateChoice) -> &'static str {
    match choice {
        UpdateChoice::Redo => "new",
        _ => "old",
    }
}

impl Undo {
    fn execute(&self, world: &mut World, undo: UndoPlan, is_own: bool) -> anyhow::Result<()> {
        let (subject, static_claims) = if self.is_project {
            (UndoSubject::Project, CLAIMS.map(str::to_owned).into())
        } else {
            let web = "Deployment/web".to_owned();
            (UndoSubject::Workload(web), BTreeSet::new())
        };
        let earlier = match &world.hold {
            Some(_) if is_own => EarlierHold::Own(world.checkpoint()),
            Some(_) => EarlierHold::Uncommitted,
            None => EarlierHold::None,
        };
        let situation = Situation {
            subject: &subject,
            static_claims: &static_claims,
            earlier,
        };
        let plan = plan(&undo, &situation);
        world.told.insert(Place::Aside);
        world.execute(plan, &mut ModelRunner(undo))
    }
}

impl Command for Undo {
    fn run(&self, world: &mut World) -> anyhow::Result<()> {
        anyhow::ensure!(world.is_installed, "there is no such app");
        if world.is_committed() {
            let operation = world.checkpoint().map(|found| &found.operation);
            let is_undo = matches!(operation, Some(Operation::Undo | Operation::Redo));
            anyhow::ensure!(is_undo, "first finish the interrupted command");
            let stored = serde_json::from_str(&world.facts[STORED_PLAN])?;
            self.execute(world, stored, true)?;
        }
        if world.facts[IMAGE] == image_after(&self.choice) {
            // The owner agrees to end the hold of another command.
            world.release()?;
            let plan = plan_backups(CLAIMS.map(str::to_owned).into());
            return world.execute(plan, &mut ModelRunner(UndoPlan::default()));
        }

        let update = Update {
            id: world.facts[LAST_CHANGE].clone(),
            ..Update::default()
        };
        let undo = UndoPlan {
            updates: CLAIMS
                .map(|claim| (claim.to_owned(), update.clone()))
                .into(),
            choice: Some(self.choice.clone()),
            ..UndoPlan::default()
        };
        self.execute(world, undo, false)
    }

    fn check_done(&self, world: &World) {
        assert!(world.is_running(), "{world:#?}");
        assert_eq!(world.facts[IMAGE], image_after(&self.choice));
        let way_back = Place::BeforeUpdate(world.facts[LAST_CHANGE].clone());
        for claim in CLAIMS {
            let (live, other) = (
                world.live(claim).unwrap(),
                world.data(claim, &way_back).unwrap(),
            );
            let all = Data::from_iter(1..=*live.last().unwrap());
            assert_eq!(live | other, all, "{claim} has lost writes: {world:#?}");
            assert_ne!(live.contains(&MIGRATION), other.contains(&MIGRATION));
        }
    }
}

struct ModelRunner(UndoPlan);

impl Runner<World> for ModelRunner {
    type Step = UndoStep;

    async fn run(&mut self, step: &UndoStep, world: &mut World) -> anyhow::Result<()> {
        match step {
            UndoStep::PullImages
            | UndoStep::ReachNodes
            | UndoStep::StartServices
            | UndoStep::BackUpCluster => world.change(|_| {})?,
            UndoStep::Fetch(claim, update) => {
                let copy = world.data(claim, &Place::BeforeUpdate(update.id.clone()));
                let download = Place::Download(world.volumes[claim].clone());
                world.put(claim, download, copy.unwrap().clone())?;
            }
            UndoStep::Stop(_) => world.stop()?,
            UndoStep::CopyForRedo(claims) => {
                let id = format!("after {}", world.facts[LAST_CHANGE]);
                for claim in claims {
                    let present = world.live(claim).cloned().unwrap_or_default();
                    world.put(claim, Place::BeforeUpdate(id.clone()), present)?;
                }
                world.facts.insert(PENDING, id);
                let stored = serde_json::to_string(&self.0)?;
                world.facts.insert(STORED_PLAN, stored);
            }
            UndoStep::Install(claim, _) => {
                world.install(claim, &world.volumes[claim].clone())?;
                let id = world.facts[PENDING].clone();
                world.change(|world| drop(world.facts.insert(LAST_CHANGE, id)))?;
            }
            UndoStep::RevertImages(undo) => {
                let image = image_after(undo.choice.as_ref().unwrap()).to_owned();
                world.change(|world| drop(world.facts.insert(IMAGE, image)))?;
            }
            UndoStep::EndOtherHold | UndoStep::Release { .. } => world.release()?,
            UndoStep::BackUpVolumes(claims) => {
                for claim in claims {
                    world.back_up(claim)?;
                }
            }
        }
        Ok(())
    }
}

/// A move whose owner does not agree to give up an interrupted undo.
struct CarefulMove(Move);

impl Command for CarefulMove {
    fn run(&self, world: &mut World) -> anyhow::Result<()> {
        let is_releasing = world.checkpoint().is_some_and(Checkpoint::is_releasing);
        anyhow::ensure!(!world.is_committed() || is_releasing, "declined");
        self.0.run(world)
    }

    fn check_done(&self, world: &World) {
        self.0.check_done(world);
    }
}

fn joined(names: impl IntoIterator<Item = String>) -> String {
    Vec::from_iter(names).join(", ")
}

#[test]
fn an_undo_survives_every_interruption() {
    let others: [&dyn Command; 2] = [&REDO, &CarefulMove(Move { to: "b" })];
    assert_eq!(
        joined(interrupt_everywhere(&updated_app(), &UNDO, &others)),
        "copy-for-redo, install/db/update, install/files/update, release, revert-images, stop"
    );
}

#[test]
fn the_undo_of_a_project_survives_every_interruption() {
    let [undo, redo] = [UNDO, REDO].map(|command| Undo {
        is_project: true,
        ..command
    });
    let steps = interrupt_everywhere(&updated_app(), &undo, &[&redo]);
    assert!(steps.contains("fetch/db/update"), "{steps:?}");
}

#[test]
fn a_redo_survives_every_interruption() {
    let mut world = updated_app();
    UNDO.run(&mut world).unwrap();
    let steps = interrupt_everywhere(&world, &REDO, &[&UNDO]);
    assert!(steps.contains("install/db/after update"), "{steps:?}");
}

fn steps_of(undo: &UndoPlan, earlier: EarlierHold<'_>) -> String {
    let situation = Situation {
        subject: &UndoSubject::Claim("db".to_owned()),
        static_claims: &BTreeSet::new(),
        earlier,
    };
    joined(plan(undo, &situation).steps().iter().map(Step::name))
}

#[test]
fn an_undo_of_release_0_7_is_finished_without_a_second_copy_for_redo() {
    use crate::parts::operation::legacy::{OldHold, checkpoint};
    let stored = serde_json::json!({"updates": {"db": {"id": "7f"}}, "choice": "redo"});
    let undo = serde_json::from_value(stored).unwrap();
    let after = "release, back-up-cluster, back-up-volumes";
    let exchange = "reach-nodes, fetch/db/7f, stop, install/db/7f, revert-images, ";
    for (is_undone, before) in [(false, exchange), (true, "")] {
        let found = checkpoint(&OldHold {
            has_undo: true,
            is_undone,
            ..OldHold::default()
        });
        let steps = steps_of(&undo, EarlierHold::Own(found.as_ref()));
        assert_eq!(steps, format!("{before}{after}"));
    }
}

#[test]
fn an_undo_of_images_alone_stops_nothing_and_ends_an_earlier_hold() {
    let steps = |earlier| steps_of(&UndoPlan::default(), earlier);
    assert_eq!(steps(EarlierHold::None), "revert-images, back-up-cluster");
    assert_eq!(
        steps(EarlierHold::Uncommitted),
        "release, revert-images, back-up-cluster"
    );
}
