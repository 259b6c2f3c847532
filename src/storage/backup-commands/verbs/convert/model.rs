//! Conversions, interrupted everywhere. In the model, a volume's kind is its node.

use std::collections::BTreeSet;

use super::steps::{ConvertStep, Origin, Target, steps};
use crate::parts::operation::model::{Command, Place, World, interrupt_everywhere};
use crate::parts::operation::{Operation, Plan, Runner};
use crate::verbs::app_move::model::VolumeMove;

const CLAIM: &str = "db";
const REPLICATED: Target = Target::Replicated { bytes: 1 };

struct Convert(Target);

fn disk_of(target: Target) -> &'static str {
    match target {
        Target::Directory => "a",
        Target::Replicated { .. } => "replicated",
    }
}

struct Converter {
    original: String,
    copy: Option<&'static str>,
}

impl Runner<World> for Converter {
    type Step = ConvertStep;

    async fn run(&mut self, step: &ConvertStep, world: &mut World) -> anyhow::Result<()> {
        match *step {
            ConvertStep::Create { .. } => {
                let leftover = (CLAIM.to_owned(), Place::disk(disk_of(REPLICATED)));
                world.change(|world| drop(world.copies.remove(&leftover)))?;
            }
            ConvertStep::Stop => world.stop()?,
            ConvertStep::Copy(target) => {
                let disk = disk_of(target);
                let data = world.live(CLAIM).cloned().unwrap_or_default();
                world.put(CLAIM, Place::Download(disk.to_owned()), data)?;
                world.install(CLAIM, disk)?;
                self.copy = Some(disk);
            }
            ConvertStep::Switch => {
                let copy = self.copy.expect("this run has made no copy");
                world.replace_volumes([(CLAIM.to_owned(), copy.to_owned())].into())?;
            }
            ConvertStep::Retire => {
                world.rename(CLAIM, Place::disk(&self.original), Place::Aside)?
            }
            ConvertStep::Start => world.release()?,
            ConvertStep::Resize { .. }
            | ConvertStep::MountOriginal
            | ConvertStep::DeleteMisplacedPods => {
                world.change(|_| {})?;
            }
        }
        Ok(())
    }
}

impl Command for Convert {
    fn run(&self, world: &mut World) -> anyhow::Result<()> {
        let original = world.volumes[CLAIM].clone();
        let origin = match original.as_str() {
            "replicated" => Origin::Replicated,
            "foreign" => Origin::Foreign,
            _ => Origin::Directory,
        };
        let plan = Plan::new(
            Operation::Convert,
            steps(origin, self.0),
            world.checkpoint(),
        );
        world.execute(
            plan,
            &mut Converter {
                original,
                copy: None,
            },
        )
    }

    fn check_done(&self, world: &World) {
        assert!(
            world.runs_on_all_writes() && world.volumes[CLAIM] == disk_of(self.0),
            "{world:#?}"
        );
    }
}

#[test]
fn each_conversion_survives_every_interruption() {
    let others: [&dyn Command; 3] = [
        &Convert(Target::Directory),
        &Convert(REPLICATED),
        &VolumeMove { to: "b" },
    ];
    for (disk, target, expected) in [
        (
            "a",
            REPLICATED,
            "stop copy-to-replicated switch retire release",
        ),
        (
            "replicated",
            Target::Directory,
            "stop copy-to-directory switch release",
        ),
        (
            "foreign",
            Target::Directory,
            "stop mount-original copy-to-directory switch delete-misplaced-pods release",
        ),
        (
            "foreign",
            REPLICATED,
            "stop mount-original copy-to-replicated switch delete-misplaced-pods release",
        ),
    ] {
        let killed_in =
            interrupt_everywhere(&World::new(&[CLAIM], disk), &Convert(target), &others);
        assert_eq!(
            killed_in,
            BTreeSet::from_iter(expected.split(' ').map(str::to_owned))
        );
    }
}
