//! The return of a removed app, interrupted at every write.

#![allow(clippy::unwrap_used)]

use futures_util::FutureExt as _;
use sampan_api::json::Json as _;
use sampan_client::ObjectKey;
use sampan_volumes::local_storage::trash::TrashedVolume;
use sampan_volumes_backup_core::plan::namespace::{Phase, SavedNamespace};
use sampan_volumes_backup_core::plan::source::Source;
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_core::task::Action;
use sampan_volumes_backup_core::update::restored::CONFIG_MAP;
use sampan_volumes_backup_repository::NAMESPACE as SYSTEM;
use serde_json::json;

use super::observe::lacks_owners;
use super::steps::{ClaimData, Facts, ReturnStep, questions, steps};
use crate::Admin;
use crate::parts::create::NewClaim;
use crate::parts::operation::Step;
use crate::parts::operation::tests::api::CLAIMS;
use crate::parts::operation::tests::commands::{Restore, Run};
use crate::parts::operation::tests::fixture::Kind;
use crate::parts::operation::tests::harness::{Command, Session, dialog, interrupt_everywhere};
use crate::parts::operation::tests::node::place_of;
use crate::parts::operation::tests::world::{NAMESPACE, World};

/// A directory that is wiped, a volume that only the repository keeps, and one that stays in the trash.
fn project() -> World {
    World::project(&[
        ("directory", Kind::Static),
        ("lost", Kind::Local),
        ("trashed", Kind::Local),
    ])
}

struct Return(SavedNamespace);

impl Return {
    fn new() -> Self {
        Self(SavedNamespace::of(NAMESPACE, project().api.backup()).unwrap())
    }

    /// As they are once all is removed.
    fn facts(&self) -> Facts<'_> {
        let claims = self
            .0
            .objects
            .iter()
            .filter(|one| one.phase == Phase::Claim);
        let copy = |name, source| {
            ClaimData::Copy(Box::new(NewClaim::of(
                ObjectKey::new(NAMESPACE, name),
                source,
            )))
        };
        let data = [
            ClaimData::Directory,
            copy("lost", Source::whole(Snapshot::default())),
            copy("trashed", Source::Trash(TrashedVolume::default())),
        ];
        Facts {
            missing: self.0.objects.iter().collect(),
            claims: claims.zip(data).collect(),
            ..Facts::default()
        }
    }
}

impl Command for Return {
    fn run<'a>(&'a self, admin: &'a Admin, _: &'a Session) -> Run<'a> {
        async move {
            super::restore_namespace(admin, &self.0, "the backup")
                .await
                .map(drop)
        }
        .boxed_local()
    }

    fn is_done(&self, world: &World) -> bool {
        world.runs_on_all_writes()
    }
}

/// After a removal, which has backed up all volumes.
fn removed(saved: &SavedNamespace) -> World {
    let mut world = project();
    world
        .api
        .remove("deployments", &world.deployment().unwrap());
    world.kill_pods();
    world.back_up();
    world.told += "(all was backed up first)\n";
    for claim in world.claims.clone() {
        world.delete_claim(claim);
    }
    for object in &saved.objects {
        world
            .api
            .remove(&object.target.resource.resource, &object.saved);
    }
    world.trash.retain(|entry| entry.volume == "pvc-trashed");
    world
        .directories
        .retain(|at, _| *at == place_of(&world.trash[0]));
    world.files.clear();
    world.rule = Some(|world, posted| {
        let downloads = matches!(posted, Some(Action::Fetch { .. }))
            || world.api.get(CLAIMS, NAMESPACE, "directory").is_some();
        assert!(
            !downloads || world.has_refused || world.volume("trashed").is_some(),
            "a download comes before the trash: {world}"
        );
        if world.deployment().is_some() {
            let has_volumes = world
                .claims
                .iter()
                .all(|claim| world.volume(claim).is_some());
            assert!(has_volumes, "a workload may get an empty volume: {world}");
            assert!(world.api.get("secrets", NAMESPACE, "password").is_some());
            let announced = world.api.get("configmaps", SYSTEM, CONFIG_MAP);
            assert!(announced.is_some_and(|announced| announced.has("data")));
        }
    });
    world
}

/// Restores one claim by itself, and then the rest.
struct VolumeFirst(Return);

impl Command for VolumeFirst {
    fn run<'a>(&'a self, admin: &'a Admin, session: &'a Session) -> Run<'a> {
        async move {
            let is_next = |world: &mut World| {
                world.volume("trashed").is_some() && world.volume("lost").is_none()
            };
            anyhow::ensure!(session.with(is_next), "there is no need");
            let restore = Restore {
                claims: vec![ObjectKey::new(NAMESPACE, "lost")],
                ..Restore::default()
            };
            restore.run(admin, session).await?;
            self.0.run(admin, session).await
        }
        .boxed_local()
    }

    fn is_done(&self, world: &World) -> bool {
        self.0.is_done(world)
    }
}

fn names(steps: &[ReturnStep<'_>]) -> String {
    Vec::from_iter(steps.iter().map(Step::name)).join(" ")
}

#[tokio::test(start_paused = true)]
async fn a_removed_app_returns_with_all_of_its_data_after_every_interruption() {
    let command = Return::new();
    let killed_in = interrupt_everywhere(
        &removed(&command.0),
        &command,
        &[&VolumeFirst(Return::new())],
    )
    .await;
    // The record is gone by the last step.
    assert_eq!(killed_in + " snapshot", names(&steps(&command.facts())));
}

#[test]
fn a_claim_without_known_data_keeps_the_workloads_out_of_the_plan_and_the_question() {
    let command = Return::new();
    let mut facts = command.facts();
    facts.claims.truncate(2);
    facts.claims[1].1 = ClaimData::Empty;
    facts.errors.push("node a is silent".to_owned());
    let steps = steps(&facts);
    assert_eq!(
        names(&steps),
        "create/Namespace adopt/Namespace create/Prerequisite adopt/Prerequisite mark-directories files empty/lost \
         bind/directory adopt/Claim record owners release snapshot"
    );
    let asked = questions(&steps, "the backup", &facts, &dialog()).join("\n");
    for (text, is_named) in [
        ("Secret password", true),
        ("lost starts EMPTY", true),
        ("node a is silent", true),
        ("Deployment", false),
        ("trashed", false),
    ] {
        assert_eq!(asked.contains(text), is_named, "{text}: {asked}");
    }
}

#[test]
fn only_a_failure_up_to_the_claims_blocks_the_workloads() {
    let command = Return::new();
    let facts = command.facts();
    let left = |failed| {
        let mut steps = steps(&facts);
        steps.retain(|step| !step.is_blocked_by(failed));
        names(&steps)
    };
    assert_eq!(
        left(Phase::Namespace),
        "create/Namespace adopt/Namespace record owners release snapshot"
    );
    assert!(
        left(Phase::Claim).contains("bind/directory") && !left(Phase::Claim).contains("Workload")
    );
    assert!(left(Phase::Other).contains("announce create/Workload"));
}

#[test]
fn a_return_that_can_create_nothing_changes_nothing() {
    let command = Return::new();
    let mut facts = command.facts();
    facts.missing.retain(|object| object.phase >= Phase::Claim);
    facts.claims.clear();
    facts.errors.push("the repository is down".to_owned());
    assert_eq!(names(&steps(&facts)), "");
}

#[test]
fn a_return_that_was_killed_after_its_last_object_still_sets_owners_and_files() {
    let command = Return::new();
    let mut facts = Facts {
        unowned: vec![&command.0.objects[1]],
        ..Facts::default()
    };
    assert_eq!(names(&steps(&facts)), "");
    facts.has_record = true;
    let steps = steps(&facts);
    assert_eq!(names(&steps), "owners nested-files release");
    assert!(matches!(&steps[0], ReturnStep::SetOwners(objects) if objects.len() == 1));
}

#[test]
fn only_a_new_object_without_any_owner_lacks_its_owners() {
    let owned =
        |uid: &str| json!({"metadata": {"uid": uid, "ownerReferences": [{"uid": "owner"}]}});
    let bare = |uid: &str| json!({"metadata": {"uid": uid}});
    assert!(lacks_owners(&bare("new"), &owned("old")));
    assert!(!lacks_owners(&bare("old"), &owned("old")));
    assert!(!lacks_owners(&owned("new"), &owned("old")));
    assert!(!lacks_owners(&bare("new"), &bare("old")));
}
