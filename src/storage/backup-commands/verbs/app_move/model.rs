//! Both moves, interrupted everywhere.

use std::collections::{BTreeMap, BTreeSet};

use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::app_move::AppMove;
use sampan_volumes_backup_core::plan::relocate::MovePlan;

use super::steps::{AppStep, Scope, is_resumed, steps};
use crate::parts::operation::model::{Command, Data, Place, World, interrupt_everywhere};
use crate::parts::operation::{Operation, Plan, Runner};
use crate::verbs::relocate::steps::{MoveStep, volume_move};

/// The claim that is a directory of the project.
const DIRECTORY: &str = "directory";
/// The facts of a project: its node, and the last one that has got its files.
const HOME: &str = "home";
const FILES: &str = "files";

/// `sampan app move`. The app is a project if the world has a home.
pub(crate) struct Move {
    pub(crate) to: &'static str,
}

/// `sampan volume move`.
pub(crate) struct VolumeMove {
    pub(crate) to: &'static str,
}

#[derive(Default)]
struct Mover<'a> {
    to: &'a str,
    snapshots: BTreeMap<String, Data>,
    replacements: BTreeMap<String, String>,
}

impl<'a> Runner<World> for Mover<'a> {
    type Step = MoveStep<'a>;

    async fn run(&mut self, step: &MoveStep<'a>, world: &mut World) -> anyhow::Result<()> {
        let to = self.to.to_owned();
        match step {
            MoveStep::Stop(_) => world.stop()?,
            MoveStep::Snapshot(volumes) => {
                for volume in volumes {
                    self.snapshots
                        .insert(volume.name.clone(), world.back_up(&volume.name)?);
                }
            }
            MoveStep::Fetch(Volume { name, .. }, _) => {
                world.put(name, Place::Download(to), self.snapshots[name].clone())?
            }
            MoveStep::Install(Volume { name, .. }, _) => {
                world.install(name, &to)?;
                self.replacements.insert(name.clone(), to);
            }
            MoveStep::Switch => world.replace_volumes(std::mem::take(&mut self.replacements))?,
            MoveStep::Retire(volume) if volume.is_static => {}
            MoveStep::Retire(volume) => {
                world.rename(&volume.name, Place::disk(&volume.node), Place::Aside)?
            }
            MoveStep::Start => world.release()?,
            MoveStep::Replicate(_) | MoveStep::SwitchOver(_) | MoveStep::Share(_) => {
                unreachable!("each volume of the model is on one node")
            }
        }
        Ok(())
    }
}

struct AppMover<'a>(Mover<'a>);

impl<'a> Runner<World> for AppMover<'a> {
    type Step = AppStep<'a>;

    async fn run(&mut self, step: &AppStep<'a>, world: &mut World) -> anyhow::Result<()> {
        let to = self.0.to.to_owned();
        match step {
            AppStep::Upload(volumes) => {
                for volume in volumes {
                    world.back_up(&volume.name)?;
                }
            }
            AppStep::Volumes(step) => self.0.run(step, world).await?,
            AppStep::RestoreFiles => world.change(|world| world.facts.extend([(FILES, to)]))?,
            AppStep::Repoint => world.change(|world| world.facts.extend([(HOME, to)]))?,
            AppStep::Release => world.release()?,
            // These touch no data, but the command can be killed in them.
            _ => world.change(|_| {})?,
        }
        Ok(())
    }
}

/// The volumes that are not on that node.
fn elsewhere(world: &World, node: &str) -> Vec<Volume> {
    let volume = |claim: &String| Volume {
        is_static: claim == DIRECTORY,
        ..world.volume(claim)
    };
    let all = world.volumes.keys().map(volume);
    all.filter(|volume| volume.node != node).collect()
}

fn sources(volumes: &[Volume]) -> MovePlan {
    MovePlan {
        present: volumes.to_vec(),
        lost: Vec::new(),
    }
}

fn check_is_on(world: &World, node: &str) {
    assert!(
        world.is_running() && elsewhere(world, node).is_empty(),
        "{world:#?}"
    );
    // After a restore, the app lacks some writes on purpose.
    assert!(
        world.runs_on_all_writes() || !world.told.is_empty(),
        "{world:#?}"
    );
}

impl Command for Move {
    fn run(&self, world: &mut World) -> anyhow::Result<()> {
        let to = self.to;
        let plan = AppMove {
            volumes: elsewhere(world, to),
            ..AppMove::default()
        };
        let has_files = |volume: &Volume| {
            volume.is_static && world.data(&volume.name, &Place::disk(to)).is_some()
        };
        anyhow::ensure!(
            !plan.volumes.iter().any(has_files)
                || is_resumed(world.checkpoint(), world.is_committed(), to, &plan.volumes),
            "the destination has files already"
        );
        let leaves_home = world.facts.get(HOME).is_some_and(|home| home != to);
        let scope = Scope {
            plan: &plan,
            held: &plan.volumes,
            sources: &sources(&plan.volumes),
            is_project: world.facts.contains_key(HOME),
            has_work: leaves_home || !plan.volumes.is_empty(),
            files: leaves_home.then_some("digest"),
            has_single_files: true,
            is_committed: world.is_committed(),
        };
        let plan = Plan::new(
            Operation::MoveApp { to: to.to_owned() },
            steps(&scope),
            world.checkpoint(),
        );
        world.execute(
            plan,
            &mut AppMover(Mover {
                to,
                ..Mover::default()
            }),
        )
    }

    fn check_done(&self, world: &World) {
        check_is_on(world, self.to);
        let mut facts = [HOME, FILES]
            .into_iter()
            .filter_map(|key| world.facts.get(key));
        assert!(facts.all(|node| node == self.to), "{world:#?}");
    }
}

impl Command for VolumeMove {
    fn run(&self, world: &mut World) -> anyhow::Result<()> {
        let to = self.to;
        let volumes = elsewhere(world, to);
        let sources = (!volumes.is_empty()).then(|| sources(&volumes));
        let steps = volume_move(&volumes, sources.as_ref());
        let plan = Plan::new(
            Operation::MoveVolume { to: to.to_owned() },
            steps,
            world.checkpoint(),
        );
        world.execute(
            plan,
            &mut Mover {
                to,
                ..Mover::default()
            },
        )
    }

    fn check_done(&self, world: &World) {
        check_is_on(world, self.to);
    }
}

fn project() -> World {
    let mut world = World::new(&["db", DIRECTORY], "a");
    world
        .facts
        .extend([HOME, FILES].map(|key| (key, "a".to_owned())));
    world
}

#[test]
fn the_move_of_a_project_survives_every_interruption() {
    let killed_in = interrupt_everywhere(
        &project(),
        &Move { to: "b" },
        &[&Move { to: "a" }, &Move { to: "c" }],
    );
    let expected = "suspend-jobs stop check-files snapshot/a fetch/db fetch/directory install/db \
        install/directory switch retire/db retire/directory restore-files restrict-file-key repoint release";
    assert_eq!(
        killed_in,
        BTreeSet::from_iter(expected.split(' ').map(str::to_owned))
    );
}

#[test]
fn the_move_of_volumes_survives_every_interruption() {
    let others: [&dyn Command; 3] = [
        &VolumeMove { to: "a" },
        &VolumeMove { to: "c" },
        &Move { to: "b" },
    ];
    let killed_in = interrupt_everywhere(
        &World::new(&["db", "logs"], "a"),
        &VolumeMove { to: "b" },
        &others,
    );
    let expected = "stop snapshot/a fetch/db fetch/logs install/db install/logs switch retire/db retire/logs release";
    assert_eq!(
        killed_in,
        BTreeSet::from_iter(expected.split(' ').map(str::to_owned))
    );
}

#[test]
fn a_move_that_was_killed_after_its_switch_still_backs_up_the_cluster() {
    let (plan, sources) = (AppMove::default(), sources(&[]));
    for is_committed in [true, false] {
        let left = steps(&Scope {
            plan: &plan,
            held: &[],
            sources: &sources,
            is_project: false,
            has_work: false,
            files: None,
            has_single_files: false,
            is_committed,
        });
        assert_eq!(
            matches!(left.last(), Some(AppStep::BackUpCluster)),
            is_committed
        );
    }
}

#[test]
fn only_the_same_move_may_replace_files_at_the_destination() {
    let committed = |operation, is_held: bool| {
        let mut world = project();
        world.held.extend(
            ["db", DIRECTORY]
                .map(str::to_owned)
                .into_iter()
                .filter(|_| is_held),
        );
        let checkpoint = crate::parts::operation::Checkpoint {
            operation,
            finished: Vec::new(),
            begun: None,
        };
        [true, false].map(|is_committed| {
            is_resumed(
                Some(&checkpoint),
                is_committed,
                "b",
                &elsewhere(&world, "b"),
            )
        })
    };
    let to = |node: &str| Operation::MoveApp {
        to: node.to_owned(),
    };
    assert_eq!(committed(to("b"), true), [true, false]);
    for (operation, is_held) in [
        (to("b"), false),
        (to("c"), true),
        (Operation::Restore, true),
    ] {
        assert_eq!(committed(operation, is_held), [false, false]);
    }
}
