//! The executor, and the harness in which the tests of each command interrupt it.

#![allow(clippy::unwrap_used)]

pub(crate) mod api;
pub(crate) mod commands;
mod controllers;
pub(crate) mod fixture;
pub(crate) mod harness;
pub(crate) mod node;
pub(crate) mod world;

use futures_util::FutureExt as _;
use k8s_openapi::api::core::v1::PersistentVolume;
use sampan_client::ObjectKey;
use sampan_client::testing::FakeServer;
use sampan_types::keys;
use sampan_volumes_backup_core::Volume;

use super::*;
use crate::parts::hold::Hold;
use crate::{Admin, Holds};
use commands::{Restore, Run};
use fixture::Kind;
use harness::{Command, Session, Silent, dialog, interrupt_everywhere};
use world::{NAMESPACE, World};

const CLAIMS: [&str; 2] = ["db", "files"];

/// A volume on node `a`, as a plan observes it.
pub(crate) fn volume(claim: &str, is_held: bool) -> Volume {
    let mut object = PersistentVolume::default();
    object.metadata.annotations =
        is_held.then(|| [(keys::HOLD.to_owned(), "held".to_owned())].into());
    Volume {
        name: format!("pvc-{claim}"),
        claim: ObjectKey::new(NAMESPACE, claim),
        node: "a".to_owned(),
        path: format!("/{claim}").into(),
        is_static: false,
        object,
    }
}

/// A restore with a fault that the harness has to find.
enum Faulty {
    Silent(Restore),
    OneByOne(Restore),
}

impl Command for Faulty {
    fn run<'a>(&'a self, admin: &'a Admin, session: &'a Session) -> Run<'a> {
        async move {
            match self {
                Self::Silent(restore) => restore.run(&session.admin(Silent), session).await?,
                Self::OneByOne(restore) => {
                    for claim in &restore.claims {
                        let one = Restore {
                            claims: vec![claim.clone()],
                            ..restore.clone()
                        };
                        one.run(admin, session).await?;
                    }
                }
            }
            Ok(())
        }
        .boxed_local()
    }

    fn is_done(&self, world: &World) -> bool {
        let (Self::Silent(restore) | Self::OneByOne(restore)) = self;
        restore.is_done(world)
    }
}

async fn interrupt(fault: fn(Restore) -> Faulty) {
    let mut world = World::release(&CLAIMS.map(|claim| (claim, Kind::Local)));
    let restore = fault(Restore::to_now(&mut world));
    interrupt_everywhere(&world, &restore, &[]).await;
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "is lost to the owner")]
async fn the_harness_finds_data_that_is_replaced_in_silence() {
    interrupt(Faulty::Silent).await;
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "volumes of different times")]
async fn the_harness_finds_an_app_that_starts_on_mixed_data() {
    interrupt(Faulty::OneByOne).await;
}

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

struct Idle;

impl Runner<Hold> for Idle {
    type Step = RestoreStep;

    async fn run(&mut self, _: &RestoreStep, _: &mut Hold) -> anyhow::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn a_harmless_step_leaves_the_record_of_another_operation() {
    let holds = Holds::new(FakeServer::new().client(), dialog());
    let (mut hold, interrupted) = (Hold::default(), killed_in(&RestoreStep::Stop));
    hold.add_claims(&[volume("db", true)]);
    holds
        .write(&mut hold, interrupted.clone(), false)
        .await
        .unwrap();
    let plan = Plan::new(Operation::Undo, vec![RestoreStep::Fetch("db")], None);
    execute(Confirmed(plan), &holds, &mut hold, &mut Idle)
        .await
        .unwrap();
    let stored = holds
        .find_hold(&Vec::from_iter(hold.claims()))
        .await
        .unwrap();
    assert_eq!(stored.checkpoint(), Some(&interrupted));
}
