//! The executor, with a small restore as its command.

#![allow(clippy::unwrap_used)]

use super::model::{Command, Data, Place, World, interrupt_everywhere};
use super::*;

const CLAIMS: [&str; 2] = ["db", "files"];

#[derive(Debug, Clone, PartialEq)]
enum RestoreStep {
    Fetch(&'static str),
    Stop,
    Install(&'static str),
    Release,
}

impl Step for RestoreStep {
    fn name(&self) -> String {
        match self {
            Self::Fetch(claim) => format!("fetch/{claim}"),
            Self::Stop => "stop".to_owned(),
            Self::Install(claim) => format!("install/{claim}"),
            Self::Release => RELEASE.to_owned(),
        }
    }

    fn effect(&self) -> Effect {
        match self {
            Self::Fetch(_) | Self::Release => Effect::Harmless,
            Self::Stop => Effect::Reversible,
            Self::Install(_) => Effect::Irreversible,
        }
    }

    fn repeat(&self) -> Repeat {
        match self {
            Self::Release => Repeat::Alone,
            _ => Repeat::FromStart,
        }
    }
}

fn steps(claims: &[&'static str]) -> Vec<RestoreStep> {
    let mut steps = Vec::from_iter(claims.iter().copied().map(RestoreStep::Fetch));
    steps.push(RestoreStep::Stop);
    steps.extend(claims.iter().copied().map(RestoreStep::Install));
    steps.push(RestoreStep::Release);
    steps
}

/// Restores the first write.
#[derive(Clone)]
struct Restore {
    steps: Vec<RestoreStep>,
    names_replaced_data: bool,
}

impl Runner<World> for Restore {
    type Step = RestoreStep;

    async fn run(&mut self, step: &RestoreStep, world: &mut World) -> anyhow::Result<()> {
        Ok(match step {
            RestoreStep::Fetch(claim) => {
                world.put(claim, Place::Download("a".into()), Data::from([1]))
            }
            RestoreStep::Stop => world.stop(),
            RestoreStep::Install(claim) => world.install(claim, "a"),
            RestoreStep::Release => world.release(),
        }?)
    }
}

impl Command for Restore {
    fn run(&self, world: &mut World) -> anyhow::Result<()> {
        let plan = Plan::new(Operation::Restore, self.steps.clone(), world.checkpoint());
        world
            .told
            .extend(self.names_replaced_data.then_some(Place::Aside));
        world.execute(plan, &mut self.clone())
    }

    fn check_done(&self, world: &World) {
        let data = world.live("db").unwrap();
        assert!(world.is_running() && data.contains(&1) && !data.contains(&2));
    }
}

fn interrupt(steps: Vec<RestoreStep>, names_replaced_data: bool) -> usize {
    let mut world = World::new(&CLAIMS, "a");
    world.let_app_write();
    let restore = Restore {
        steps,
        names_replaced_data,
    };
    interrupt_everywhere(&world, &restore, &[&restore]).len()
}

#[test]
fn a_sound_plan_survives_every_interruption() {
    assert_eq!(interrupt(steps(&CLAIMS), true), 4);
}

#[test]
#[should_panic(expected = "is lost to the owner")]
fn the_model_finds_data_that_is_replaced_in_silence() {
    interrupt(steps(&CLAIMS), false);
}

#[test]
#[should_panic(expected = "volumes of different times")]
fn the_model_finds_an_exchange_under_running_pods() {
    let mut steps = steps(&CLAIMS);
    steps.retain(|step| *step != RestoreStep::Stop);
    interrupt(steps, true);
}

fn killed_in(begun: &RestoreStep) -> Checkpoint {
    let all = steps(&["db"]);
    let finished = all.iter().take_while(|step| *step != begun);
    Checkpoint {
        operation: Operation::Restore,
        finished: finished.map(Step::name).collect(),
        begun: Some(begun.name()),
    }
}

#[test]
fn only_a_step_that_can_be_repeated_is_continued() {
    let left = |begun| Plan::new(Operation::Restore, steps(&["db"]), Some(&killed_in(&begun)));
    assert_eq!(left(RestoreStep::Release).steps(), [RestoreStep::Release]);
    assert_eq!(left(RestoreStep::Install("db")).steps(), steps(&["db"]));
}

#[test]
fn a_checkpoint_skips_no_step_of_another_operation_or_of_new_work() {
    let checkpoint = killed_in(&RestoreStep::Release);
    for (operation, claims) in [
        (Operation::Undo, &CLAIMS[..1]),
        (Operation::Restore, &CLAIMS[..]),
    ] {
        let plan = Plan::new(operation, steps(claims), Some(&checkpoint));
        assert_eq!(plan.steps(), steps(claims));
    }
}

#[test]
fn a_harmless_step_leaves_the_record_of_another_operation() {
    let mut world = World::new(&CLAIMS, "a");
    let interrupted = killed_in(&RestoreStep::Stop);
    world.hold.get_or_insert_default().checkpoint = Some(interrupted.clone());
    let plan = Plan::new(Operation::Undo, vec![RestoreStep::Fetch("db")], None);
    let mut runner = Restore {
        steps: Vec::new(),
        names_replaced_data: true,
    };
    world.execute(plan, &mut runner).unwrap();
    assert_eq!(world.checkpoint(), Some(&interrupted));
}
