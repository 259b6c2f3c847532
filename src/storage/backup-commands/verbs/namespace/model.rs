//! The return of a removed app, with its real plan, interrupted at every point.

#![allow(clippy::unwrap_used)]

use sampan_client::ObjectKey;
use sampan_volumes_backup_core::plan::namespace::{Phase, SavedNamespace};
use sampan_volumes_backup_core::task::Extent;
use serde_json::json;

use super::observe::lacks_owners;
use super::steps::{ClaimData, Facts, ReturnStep, questions, steps};
use crate::parts::create::NewClaim;
use crate::parts::operation::model::{Command, Data, Place, World, interrupt_everywhere};
use crate::parts::operation::{Operation, Plan, Runner, Step};
use crate::verbs::restore::model::{
    NAMESPACE, NODE, Restore, create, delete, dialog, snapshot, trashed,
};

/// A directory that was wiped, a volume that only the repository has, and one in the trash.
const CLAIMS: [&str; 3] = ["directory", "lost", "trashed"];

/// Brings back the [`CLAIMS`], a Secret and a Deployment.
struct Return(SavedNamespace);

impl Return {
    fn new() -> Self {
        let object = |resource: &str, version: &str, kind: &str, name: &str| {
            let mut object =
                json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}});
            if kind != "Namespace" {
                object["metadata"]["namespace"] = NAMESPACE.into();
            }
            (format!("/registry/{resource}/{name}"), object)
        };
        let mut stored = vec![
            object("apps/deployments", "apps/v1", "Deployment", "web"),
            object("core/secrets", "v1", "Secret", "password"),
            object("core/namespaces", "v1", "Namespace", NAMESPACE),
        ];
        stored.extend(CLAIMS.map(|name| {
            object(
                "core/persistentvolumeclaims",
                "v1",
                "PersistentVolumeClaim",
                name,
            )
        }));
        Self(SavedNamespace::of(NAMESPACE, stored).unwrap())
    }

    fn observe(&self, world: &World) -> Facts<'_> {
        let mut facts = Facts {
            has_record: world.hold.is_some(),
            ..Facts::default()
        };
        for object in &self.0.objects {
            let name = object.name();
            let exists = match object.phase {
                Phase::Claim => world.volumes.contains_key(name),
                Phase::Workload => world.is_installed,
                phase => world.facts.contains_key(fact_of(phase)),
            };
            if exists {
                continue;
            }
            facts.missing.push(object);
            let copy = |source| {
                ClaimData::Copy(Box::new(NewClaim::of(
                    ObjectKey::new(NAMESPACE, name),
                    source,
                )))
            };
            match name {
                "directory" => facts.claims.push((object, ClaimData::Directory)),
                "lost" => facts
                    .claims
                    .push((object, copy(snapshot(name, 1, Extent::default())))),
                "trashed" => facts.claims.push((object, copy(trashed(name)))),
                _ => {}
            }
        }
        facts
    }
}

fn fact_of(phase: Phase) -> &'static str {
    if phase == Phase::Namespace {
        "namespace"
    } else {
        "secret"
    }
}

impl Command for Return {
    fn run(&self, world: &mut World) -> anyhow::Result<()> {
        let facts = self.observe(world);
        let operation = Operation::Return {
            namespace: NAMESPACE.to_owned(),
        };
        let plan = Plan::new(operation, steps(&facts), world.checkpoint());
        world.execute(plan, &mut Simulation(&facts))
    }

    fn check_done(&self, world: &World) {
        assert!(world.runs_on_all_writes(), "{world:#?}");
    }
}

struct Simulation<'a>(&'a Facts<'a>);

impl<'a> Runner<World> for Simulation<'a> {
    type Step = ReturnStep<'a>;

    async fn run(&mut self, step: &ReturnStep<'a>, world: &mut World) -> anyhow::Result<()> {
        let note = |world: &mut World, fact| {
            world.change(|world| drop(world.facts.insert(fact, String::new())))
        };
        match step {
            ReturnStep::Create(Phase::Workload, _) => {
                assert_eq!(
                    world.volumes.len(),
                    CLAIMS.len(),
                    "a workload may get an empty volume"
                );
                assert!(
                    ["secret", "announced"]
                        .iter()
                        .all(|fact| world.facts.contains_key(fact)),
                    "{world:#?}"
                );
                world.change(|world| world.is_installed = true)?;
            }
            ReturnStep::Create(phase, _) => note(world, fact_of(*phase))?,
            ReturnStep::AnnounceWorkloads(_) => note(world, "announced")?,
            ReturnStep::MarkDirectories(claims)
                if claims.iter().any(|claim| claim.name() == "directory") =>
            {
                note(world, "marked")?
            }
            // The controller fills a directory that is marked, whatever becomes of the command.
            ReturnStep::Bind(claim) => world.change(|world| {
                assert!(
                    world.volumes.contains_key("trashed"),
                    "a download comes before the trash"
                );
                let data = Data::from_iter(world.facts.contains_key("marked").then_some(1));
                world
                    .copies
                    .insert((claim.name().to_owned(), Place::disk(NODE)), vec![data]);
                world
                    .volumes
                    .insert(claim.name().to_owned(), NODE.to_owned());
            })?,
            ReturnStep::Restore(step, _, claim) => {
                let is_download = claim.source.snapshot().is_some();
                assert!(
                    !is_download || world.volumes.contains_key("trashed"),
                    "a download comes before the trash"
                );
                create(world, *step, claim)?;
            }
            ReturnStep::Release => world.release()?,
            ReturnStep::Snapshot => {
                for (claim, _) in &self.0.claims {
                    world.back_up(claim.name())?;
                }
            }
            _ => world.change(|_| {})?,
        }
        Ok(())
    }
}

/// After a removal, which has backed up all volumes.
fn removed() -> World {
    let mut world = World::new(&CLAIMS, NODE);
    world.told.insert(Place::Repository);
    world.is_installed = false;
    world.told.insert(Place::disk(NODE));
    for claim in CLAIMS {
        world.back_up(claim).unwrap();
        delete(&mut world, claim);
    }
    world.told.remove(&Place::disk(NODE));
    world
        .copies
        .retain(|(claim, place), _| claim == "trashed" || *place != Place::Trash);
    world
}

/// Restores one claim by itself, and then the rest.
struct VolumeFirst;

impl Command for VolumeFirst {
    fn run(&self, world: &mut World) -> anyhow::Result<()> {
        anyhow::ensure!(
            world.volumes.contains_key("trashed") && !world.volumes.contains_key("lost"),
            "there is no need"
        );
        // Its record is another than that of the return.
        let record = world.hold.take();
        Restore::of(&["lost"]).run(world)?;
        world.hold = record;
        Return::new().run(world)
    }

    fn check_done(&self, world: &World) {
        Return::new().check_done(world);
    }
}

fn names(steps: &[ReturnStep<'_>]) -> String {
    Vec::from_iter(steps.iter().map(Step::name)).join(" ")
}

#[test]
fn a_removed_app_returns_with_all_of_its_data_after_every_interruption() {
    let (command, world) = (Return::new(), removed());
    let killed_in = interrupt_everywhere(&world, &command, &[&VolumeFirst]);
    let mut planned = Vec::from_iter(steps(&command.observe(&world)).iter().map(Step::name));
    // The record is gone by then.
    assert_eq!(planned.pop().as_deref(), Some("snapshot"));
    assert_eq!(killed_in, planned.into_iter().collect());
}

#[test]
fn a_claim_without_known_data_keeps_the_workloads_out_of_the_plan_and_the_question() {
    let command = Return::new();
    let mut facts = command.observe(&removed());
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
    let facts = command.observe(&removed());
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
    let mut facts = command.observe(&removed());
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
