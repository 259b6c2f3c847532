//! Each form of a restore, interrupted at every write.

#![allow(clippy::unwrap_used)]

use futures_util::FutureExt as _;
use sampan_api::json::Json as _;
use sampan_types::keys;
use sampan_volumes_backup_core::plan::source::Source;
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_core::task::Action;
use serde_json::json;

use super::steps::{alternatives, plan};
use super::*;
use crate::parts::operation::tests::commands::{Move, Restore, Run};
use crate::parts::operation::tests::fixture::Kind;
use crate::parts::operation::tests::harness::{Command, Session, complete, interrupt_everywhere};
use crate::parts::operation::tests::volume;
use crate::parts::operation::tests::world::{Data, NAMESPACE, World};
use crate::parts::operation::{Checkpoint, Operation, RELEASE, Step as _};

fn two(kind: Kind) -> [(&'static str, Kind); 2] {
    [("db", kind), ("files", kind)]
}

/// Takes two snapshots. Returns the restore of the last, and one that names the first.
fn restores(world: &mut World) -> (Restore, Restore) {
    world.rule = Some(|world, posted| {
        let needs_stop = match posted {
            Some(Action::Fetch { destination, .. } | Action::FetchPart { destination, .. }) => {
                let volume = world.volume(&destination.claim);
                volume.is_some_and(|volume| volume["spec"]["hostPath"].is_object())
            }
            Some(Action::RestoreFiles { .. }) => true,
            _ => false,
        };
        assert!(
            !needs_stop || world.app().is_none(),
            "a Pod can tamper with {posted:?}"
        );
    });
    let first = Restore::to_now(world);
    (Restore::to_now(world).unnamed(), first)
}

/// Without the IDs of the snapshots.
async fn interrupt(world: &World, restore: &Restore, others: &[&dyn Command]) -> String {
    let steps = interrupt_everywhere(world, restore, others).await;
    steps.replace(char::is_numeric, "")
}

#[tokio::test(start_paused = true)]
async fn a_restore_of_volumes_survives_every_interruption() {
    let mut world = World::release(&two(Kind::Local));
    let (restore, other) = restores(&mut world);
    assert_eq!(
        interrupt(&world, &restore, &[&other]).await,
        "stop install/db/ install/files/ release"
    );
}

#[tokio::test(start_paused = true)]
async fn a_restore_of_replicated_volumes_survives_every_interruption() {
    let mut world = World::release(&two(Kind::Replicated));
    let (restore, other) = restores(&mut world);
    assert!(
        interrupt(&world, &restore, &[&other])
            .await
            .contains("rebind")
    );
}

#[tokio::test(start_paused = true)]
async fn a_restore_of_a_path_survives_every_interruption_and_takes_no_snapshot() {
    let mut world = World::release(&[("db", Kind::Static)]);
    let (mut restore, other) = restores(&mut world);
    restore.selection.extent.path = Some("app.db".to_owned());
    // The check for a part of a database would run restic.
    restore.selection.is_forced = true;
    assert_eq!(
        interrupt(&world, &restore, &[&other, &Move::to("b")]).await,
        "stop fetch/db install/db//app.db release"
    );
    assert_eq!(complete(&restore, world).await.snapshots.len(), 2);
}

/// The restore of the write before the deletion.
struct FromTrash(Restore);

impl Command for FromTrash {
    fn run<'a>(&'a self, admin: &'a Admin, session: &'a Session) -> Run<'a> {
        self.0.run(admin, session)
    }

    fn is_done(&self, world: &World) -> bool {
        let has_last_write = |live: &Data| live.writes.contains(&self.0.last_write);
        world.app().is_some() && world.live("db").is_some_and(has_last_write)
    }
}

/// Returns the steps in which it was killed while it had a record.
async fn interrupt_from_trash(is_created_again: bool) -> String {
    let mut world = World::release(&[("db", Kind::Local)]);
    let other = Restore::to_now(&mut world);
    let restore = FromTrash(Restore {
        last_write: world.last_write,
        selection: Selection {
            trashed: Some("pvc-db".to_owned()),
            ..Selection::default()
        },
        ..other.clone()
    });
    world.delete_claim("db");
    if is_created_again {
        world.add_claim(
            &json!({"namespace": NAMESPACE, "name": "db"}),
            "pvc-empty",
            Kind::Local,
        );
        world.settle();
    } else {
        // The other restore asks nothing. Its result names what the interrupted one had put in its place.
        world.told += "(that is set aside)\n";
    }
    assert_eq!(complete(&restore, world.clone()).await.trash, []);
    interrupt_everywhere(&world, &restore, &[&other]).await
}

#[tokio::test(start_paused = true)]
async fn a_deleted_claim_comes_back_from_the_trash_after_every_interruption() {
    assert_eq!(interrupt_from_trash(false).await, "");
}

#[tokio::test(start_paused = true)]
async fn a_claim_that_was_created_again_gets_the_trash_after_every_interruption() {
    assert_eq!(
        interrupt_from_trash(true).await,
        "stop install/db/pvc-db release"
    );
}

/// Restores into the claim `copy`.
struct IntoCopy(Restore);

impl Command for IntoCopy {
    fn run<'a>(&'a self, admin: &'a Admin, _: &'a Session) -> Run<'a> {
        async move {
            let (
                Restore {
                    claims, selection, ..
                },
                copy,
            ) = (&self.0, ObjectKey::new(NAMESPACE, "copy"));
            restore_to(admin, &claims[0], &copy, selection, None)
                .await
                .map(drop)
        }
        .boxed_local()
    }

    fn is_done(&self, world: &World) -> bool {
        let last = world.live("copy").and_then(|copy| copy.writes.last());
        last == Some(&self.0.last_write) && world.runs_on_all_writes()
    }
}

#[tokio::test(start_paused = true)]
async fn a_restore_into_another_claim_needs_no_record_and_can_be_repeated() {
    let mut world = World::release(&[("db", Kind::Local)]);
    let (restore, other) = restores(&mut world);
    assert_eq!(
        interrupt_everywhere(&world, &IntoCopy(restore), &[&other]).await,
        ""
    );
}

#[tokio::test(start_paused = true)]
async fn a_restore_of_an_app_survives_every_interruption() {
    let mut world = World::project(&two(Kind::Static));
    let (mut restore, other) = restores(&mut world);
    restore.is_of_app = true;
    assert_eq!(
        interrupt(&world, &restore, &[&other]).await,
        "stop fetch/db fetch/files install/db/ install/files/ files release"
    );
}

/// An app whose claim `db` is deleted, with the restore of the whole app and another one.
fn half_deleted() -> (World, Restore, Restore) {
    let mut world = World::release(&two(Kind::Local));
    let other = Restore::to_now(&mut world);
    let mut restore = Restore::to_now(&mut world);
    restore.is_of_app = true;
    world.delete_claim("db");
    (world, restore, other)
}

#[tokio::test(start_paused = true)]
async fn an_app_never_starts_on_a_restored_claim_beside_present_data() {
    let (world, restore, other) = half_deleted();
    assert!(
        interrupt(&world, &restore, &[&other])
            .await
            .contains("fill/db")
    );
}

#[tokio::test(start_paused = true)]
async fn the_questions_name_each_step_that_changes_data() {
    let (mut world, restore, _) = half_deleted();
    // The hold names the command that continues.
    world.rule = Some(|world, _| {
        let volume = world.volume("files").unwrap();
        let command = "`sampan volume restore db files -n home --snapshot ";
        assert!(
            volume
                .annotation(keys::HOLD)
                .is_none_or(|reason| reason.starts_with(command))
        );
    });
    let told = complete(&restore, world)
        .await
        .told
        .replace(char::is_numeric, "");
    let expected = "This creates the missing volumes again, from:\n  snapshot  of db; . MiB then, missing now\nContinue?\n\
        This stops the Pods, moves the present data aside, and restores:\n  snapshot  of files; . MiB then, size unknown now\nContinue?";
    assert!(told.contains(expected), "{told}");
}

fn facts(snapshot: &str, is_held: bool) -> Facts {
    let snapshot = Snapshot {
        id: snapshot.to_owned(),
        ..Snapshot::default()
    };
    Facts {
        replaced: vec![(volume("db", is_held), Source::whole(snapshot))],
        ..Facts::default()
    }
}

#[test]
fn only_a_restore_whose_pods_are_still_held_continues_with_their_release() {
    let checkpoint = Checkpoint {
        operation: Operation::Restore,
        finished: ["cancel/db", "fetch/db", "stop", "install/db/1"]
            .map(str::to_owned)
            .into(),
        begun: Some(RELEASE.to_owned()),
    };
    let request = VolumeRestore {
        claims: &[ObjectKey::new(NAMESPACE, "db")],
        selection: &Selection::default(),
        node: None,
        app: None,
    };
    let first = |facts: Facts| plan(&request, &facts, Some(&checkpoint)).steps()[0].name();
    assert_eq!(first(facts("1", false)), "cancel/db");
    assert_eq!(first(facts("1", true)), RELEASE);
    assert_eq!(first(facts("2", true)), "cancel/db");
}

#[test]
fn the_snapshot_that_is_restored_is_not_named_as_another_copy() {
    let mut facts = facts("1", false);
    let [earlier, fresh] = ["earlier", "fresh"].map(|name| Snapshot {
        id: name.to_owned(),
        host: format!("{NAMESPACE}/db"),
        volume: name.to_owned(),
        consistency: sampan_types::backup::Consistency::Frozen,
        ..Snapshot::default()
    });
    facts.copies.snapshots = vec![earlier.clone(), fresh.clone()];
    for (chosen, other) in [(earlier, "fresh"), (fresh, "earlier")] {
        facts.replaced[0].1 = Source::whole(chosen);
        let lines = alternatives(
            &[ObjectKey::new(NAMESPACE, "db")],
            &Selection::default(),
            &facts,
        );
        assert!(
            matches!(&lines[..], [line] if line.ends_with(other)),
            "{lines:?}"
        );
    }
}
