//! Both moves, interrupted at every write.

use sampan_volumes_backup_core::plan::app_move::AppMove;
use sampan_volumes_backup_core::plan::relocate::MovePlan;

use super::steps::{AppStep, Scope, is_resumed, steps};
use crate::parts::operation::tests::commands::{Move, VolumeMove};
use crate::parts::operation::tests::fixture::Kind;
use crate::parts::operation::tests::harness::{Command, interrupt_everywhere};
use crate::parts::operation::tests::volume;
use crate::parts::operation::tests::world::{SHARE, World};
use crate::parts::operation::{Checkpoint, Operation};

#[tokio::test(start_paused = true)]
async fn the_move_of_a_project_survives_every_interruption() {
    let mut world = World::project(&[("db", Kind::Local), ("directory", Kind::Static)]);
    world.add_node("c");
    assert_eq!(
        interrupt_everywhere(&world, &Move::to("b"), &[&Move::to("a"), &Move::to("c")]).await,
        "suspend-jobs stop check-files snapshot/a fetch/pvc-directory fetch/pvc-db install/pvc-directory \
         install/pvc-db switch retire/pvc-directory retire/pvc-db restore-files restrict-file-key repoint release"
    );
}

#[tokio::test(start_paused = true)]
async fn the_move_of_a_shared_directory_and_a_replicated_volume_survives_every_interruption() {
    let world = World::release(&[("db", Kind::Replicated), ("photos", Kind::Shared)]);
    let [there, back] = ["b", "a"].map(|to| Move {
        to,
        shared: vec![format!("{SHARE}/photos").into()],
    });
    let steps = interrupt_everywhere(&world, &there, &[&back]).await;
    let expected =
        "suspend-jobs stop check-files share/pvc-photos switch release stop switch-over/pvc-db/";
    assert!(steps.starts_with(expected), "{steps}");
}

#[tokio::test(start_paused = true)]
async fn the_move_of_volumes_survives_every_interruption() {
    let mut world = World::release(&[("db", Kind::Local), ("logs", Kind::Local)]);
    world.add_node("c");
    let others: [&dyn Command; 3] = [&VolumeMove("a"), &VolumeMove("c"), &Move::to("b")];
    assert_eq!(
        interrupt_everywhere(&world, &VolumeMove("b"), &others).await,
        "stop snapshot/a fetch/pvc-db fetch/pvc-logs install/pvc-db install/pvc-logs switch retire/pvc-db \
         retire/pvc-logs release"
    );
}

#[tokio::test(start_paused = true)]
async fn the_move_of_a_replicated_volume_survives_every_interruption() {
    let world = World::release(&[("db", Kind::Replicated)]);
    let steps = interrupt_everywhere(&world, &VolumeMove("b"), &[&Move::to("b")]).await;
    assert!(steps.starts_with("stop switch-over/pvc-db/"), "{steps}");
}

#[test]
fn a_move_that_was_killed_after_its_switch_still_backs_up_the_cluster() {
    let (plan, sources) = (
        AppMove::default(),
        MovePlan {
            present: Vec::new(),
            lost: Vec::new(),
        },
    );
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
        let volumes = ["db", "directory"].map(|claim| volume(claim, is_held));
        let checkpoint = Checkpoint {
            operation,
            finished: Vec::new(),
            begun: None,
        };
        [true, false].map(|is_committed| is_resumed(Some(&checkpoint), is_committed, "b", &volumes))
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
