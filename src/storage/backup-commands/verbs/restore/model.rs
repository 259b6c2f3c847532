//! Each form of a restore, with its real plan and questions, interrupted at every point.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sampan_client::ObjectKey;
use sampan_replication::host::data_path;
use sampan_types::app::{App, AppKind};
use sampan_types::keys;
use sampan_volumes::local_storage::PROVISIONED_BY;
use sampan_volumes::local_storage::trash::TrashedVolume;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::source::Source;
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_core::task::{Extent, Progress};
use serde_json::json;

use super::VolumeRestore;
use super::steps::{Facts, RestoreStep, alternatives, plan, plan_copy, questions};
use crate::parts::create::{CreateStep, NewClaim};
use crate::parts::operation::model::{Command, Data, Killed, Place, World, interrupt_everywhere};
use crate::parts::operation::{Checkpoint, Operation, RELEASE, Runner, Step as _};
use crate::verbs::app_move::model::Move;
use crate::{AppContents, Console, Dialog, Selection};

pub(crate) const NAMESPACE: &str = "home";
pub(crate) const NODE: &str = "a";
const CLAIMS: [&str; 2] = ["db", "files"];

struct Silent;

impl Console for Silent {
    fn progress(&self, _: &Progress) {}

    fn note(&self, _: &str) {}

    fn confirm(&self, _: &str) -> anyhow::Result<()> {
        Ok(())
    }

    fn describe(&self, snapshot: &Snapshot) -> String {
        format!("snapshot {} of {}", snapshot.id, snapshot.host)
    }
}

pub(crate) fn dialog() -> Dialog {
    Dialog::new(Arc::new(Silent))
}

/// The snapshot has the writes up to `last`.
pub(crate) fn snapshot(claim: &str, last: u32, extent: Extent) -> Source {
    let snapshot = Snapshot {
        id: last.to_string(),
        host: format!("{NAMESPACE}/{claim}"),
        ..Snapshot::default()
    };
    Source::Snapshot(snapshot, extent)
}

pub(crate) fn trashed(claim: &str) -> Source {
    Source::Trash(TrashedVolume {
        volume: format!("pvc-{claim}"),
        claim: format!("{NAMESPACE}/{claim}"),
        ..TrashedVolume::default()
    })
}

fn is_in_trash(world: &World, claim: &str) -> bool {
    world.data(claim, &Place::Trash).is_some()
}

/// As the owner's deletion does, of a claim whose volume goes to the trash.
pub(crate) fn delete(world: &mut World, claim: &str) {
    world.volumes.remove(claim);
    // The other claims keep their data, although the app no longer runs.
    if !world.volumes.is_empty() {
        world.told.insert(Place::disk(NODE));
    }
    world.told.insert(Place::Trash);
    world
        .rename(claim, Place::disk(NODE), Place::Trash)
        .unwrap();
}

fn download(
    world: &mut World,
    claim: &str,
    snapshot: &Snapshot,
    place: Place,
) -> Result<(), Killed> {
    world.put(
        claim,
        place,
        Data::from_iter(1..=snapshot.id.parse().unwrap()),
    )
}

/// The trash lists a volume until it is forgotten, so that an interrupted restore finds it again.
pub(crate) fn create(world: &mut World, step: CreateStep, new: &NewClaim) -> Result<(), Killed> {
    let claim = new.key.name.as_str();
    match (step, new.source.snapshot()) {
        (CreateStep::Reserve, _) => return world.change(|_| {}),
        (CreateStep::Forget, _) => return forget(world, claim),
        (CreateStep::Fill, Some(snapshot)) => {
            download(world, claim, snapshot, Place::Download(NODE.to_owned()))?;
            world.install(claim, NODE)?;
        }
        (CreateStep::Fill, None) => {
            let data = world.data(claim, &Place::Trash).unwrap().clone();
            world.put(claim, Place::disk(NODE), data)?;
        }
    }
    world.change(|world| drop(world.volumes.insert(claim.to_owned(), NODE.to_owned())))
}

fn forget(world: &mut World, claim: &str) -> Result<(), Killed> {
    world.change(|world| drop(world.copies.remove(&(claim.to_owned(), Place::Trash))))
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Kind {
    #[default]
    Local,
    Static,
    Replicated,
}

/// A restore of all claims of the world.
#[derive(Clone, Default)]
pub(crate) struct Restore {
    claims: Vec<ObjectKey>,
    /// The last write of the snapshot. With `None`, the trash is the source.
    snapshot: Option<u32>,
    selection: Selection,
    app: Option<AppContents>,
    kind: Kind,
}

impl Restore {
    /// Goes back to the first write.
    pub(crate) fn of(claims: &[&str]) -> Self {
        Self {
            claims: claims
                .iter()
                .map(|name| ObjectKey::new(NAMESPACE, *name))
                .collect(),
            snapshot: Some(1),
            ..Self::default()
        }
    }

    fn request(&self) -> VolumeRestore<'_> {
        VolumeRestore {
            claims: &self.claims,
            selection: &self.selection,
            node: None,
            app: self.app.as_ref(),
        }
    }

    fn volume(&self, world: &World, claim: &ObjectKey) -> Option<Volume> {
        let mut annotations = json!({});
        if world.held.contains(&claim.name) {
            annotations[keys::HOLD] = "held".into();
        }
        if self.kind == Kind::Replicated {
            annotations[PROVISIONED_BY] = keys::REPLICATED_PROVISIONER.into();
        }
        let path = data_path(sampan_volumes_replicated::new_volume("1", Default::default()).name());
        let object =
            json!({"metadata": {"annotations": annotations}, "spec": {"local": {"path": path}}});
        Some(Volume {
            name: format!("pvc-{}", claim.name),
            claim: claim.clone(),
            node: world.volumes.get(&claim.name)?.clone(),
            path,
            is_static: self.kind == Kind::Static,
            object: serde_json::from_value(object).unwrap(),
        })
    }

    fn observe(&self, world: &World) -> Facts {
        let mut facts = Facts {
            has_hold: world.hold.is_some(),
            ..Facts::default()
        };
        for claim in &self.claims {
            let source = match self.snapshot {
                Some(last) => snapshot(&claim.name, last, self.selection.extent.clone()),
                None if is_in_trash(world, &claim.name) => trashed(&claim.name),
                None => continue,
            };
            match self.volume(world, claim) {
                Some(volume) => facts.replaced.push((volume, source)),
                None => facts.created.push(NewClaim::of(claim.clone(), source)),
            }
        }
        facts
    }
}

impl Command for Restore {
    fn run(&self, world: &mut World) -> anyhow::Result<()> {
        let (request, facts) = (self.request(), self.observe(world));
        let plan = plan(&request, &facts, world.checkpoint());
        let asked = questions(plan.steps(), &request, &facts, &dialog()).join("\n");
        if asked.contains("moves the present data aside") {
            world.told.insert(Place::Aside);
            // A ReplicatedVolume that is replaced stays where it is.
            let former = world
                .volumes
                .values()
                .filter(|_| self.kind == Kind::Replicated);
            world
                .told
                .extend(Vec::from_iter(former.map(|node| Place::disk(node))));
        }
        world.execute(plan, &mut Simulation::new(&facts))
    }

    fn check_done(&self, world: &World) {
        assert!(world.is_running(), "{world:#?}");
        for claim in &self.claims {
            let data = world.live(&claim.name).unwrap();
            match self.snapshot {
                Some(last) => assert!(
                    data.contains(&last) && !data.contains(&(last + 1)),
                    "{world:#?}"
                ),
                None => assert!(
                    data.contains(&2) && !is_in_trash(world, &claim.name),
                    "{world:#?}"
                ),
            }
        }
    }
}

struct Simulation<'a> {
    facts: &'a Facts,
    /// The claims that have a new ReplicatedVolume, each with its name.
    filled: BTreeMap<String, String>,
}

impl<'a> Simulation<'a> {
    fn new(facts: &'a Facts) -> Self {
        Self {
            facts,
            filled: BTreeMap::new(),
        }
    }
}

impl<'a> Runner<World> for Simulation<'a> {
    type Step = RestoreStep<'a>;

    async fn run(&mut self, step: &RestoreStep<'a>, world: &mut World) -> anyhow::Result<()> {
        match step {
            RestoreStep::Create { step, claim, .. } => create(world, *step, claim)?,
            RestoreStep::CancelStaleTasks(_) => world.change(|_| {})?,
            RestoreStep::RestoreFiles(_) => {
                assert!(!world.is_running(), "files are written under running Pods");
                world.change(|world| drop(world.facts.insert("files", "restored".to_owned())))?;
            }
            RestoreStep::Stop { .. } => world.stop()?,
            RestoreStep::Fetch(volume, source) => {
                assert!(
                    !volume.is_static || !world.is_running(),
                    "a Pod can tamper with the download"
                );
                let claim = &volume.claim.name;
                let mut place = Place::Download(volume.node.clone());
                if source.rebinds(volume) {
                    let name = format!("after {}", volume.node);
                    place = Place::disk(&name);
                    self.filled.insert(claim.clone(), name);
                }
                if let Some(snapshot) = source.snapshot() {
                    download(world, claim, snapshot, place)?;
                }
            }
            RestoreStep::Rebind => world.replace_volumes(self.filled.clone())?,
            RestoreStep::Install(volume, _) if self.filled.contains_key(&volume.claim.name) => {}
            RestoreStep::Install(volume, Source::Trash(_)) => {
                // The trash knows where an interrupted run has put the data.
                let (claim, disk) = (&volume.claim.name, Place::disk(&volume.node));
                let data = world.data(claim, &Place::Trash).unwrap().clone();
                if world
                    .data(claim, &disk)
                    .is_none_or(|live| !live.is_superset(&data))
                {
                    world.put(claim, Place::Download(volume.node.clone()), data)?;
                    world.install(claim, &volume.node)?;
                }
            }
            RestoreStep::Install(volume, _) => world.install(&volume.claim.name, &volume.node)?,
            RestoreStep::Release => world.release()?,
            RestoreStep::Forget(volume, _) => forget(world, &volume.claim.name)?,
            RestoreStep::Snapshot => {
                for (volume, _) in &self.facts.replaced {
                    world.back_up(&volume.claim.name)?;
                }
            }
        }
        Ok(())
    }
}

/// The app has written three times.
fn world(claims: &[&str]) -> World {
    let mut world = World::new(claims, NODE);
    world.let_app_write();
    world.let_app_write();
    world
}

/// The other command restores another snapshot. Returns the steps in which `restore` was killed while it had a record.
fn interrupt(world: &World, restore: &Restore) -> BTreeSet<String> {
    let other = Restore {
        snapshot: Some(2),
        selection: Selection::default(),
        app: None,
        ..restore.clone()
    };
    interrupt_everywhere(world, restore, &[&other])
}

fn names(all: &[&str]) -> BTreeSet<String> {
    all.iter().map(|name| (*name).to_owned()).collect()
}

fn of_app() -> Restore {
    let app = AppContents {
        app: App {
            namespace: NAMESPACE.to_owned(),
            kind: AppKind::ComposeProject,
            name: NAMESPACE.to_owned(),
        },
        title: NAMESPACE.to_owned(),
        container_paths: sampan_volumes_backup_core::plan::container_paths::ContainerPaths::default(
        ),
        workloads: BTreeSet::new(),
        claims: CLAIMS
            .map(|claim| (claim.to_owned(), format!("./{claim}")))
            .into(),
        written: BTreeSet::new(),
        host_paths: BTreeSet::new(),
    };
    Restore {
        app: Some(app),
        ..Restore::of(&CLAIMS)
    }
}

#[test]
fn a_restore_of_volumes_survives_every_interruption() {
    assert_eq!(
        interrupt(&world(&CLAIMS), &Restore::of(&CLAIMS)),
        names(&["stop", "install/db/1", "install/files/1", RELEASE])
    );
}

#[test]
fn a_restore_of_replicated_volumes_survives_every_interruption() {
    let restore = Restore {
        kind: Kind::Replicated,
        ..Restore::of(&CLAIMS)
    };
    assert!(interrupt(&world(&CLAIMS), &restore).contains("rebind"));
}

#[test]
fn a_restore_of_a_path_survives_every_interruption_and_takes_no_snapshot() {
    let mut restore = Restore {
        kind: Kind::Static,
        ..Restore::of(&["db"])
    };
    restore.selection.extent.path = Some("app.db".to_owned());
    let mut world = world(&["db"]);
    assert_eq!(
        interrupt(&world, &restore),
        names(&["stop", "fetch/db", "install/db/1/app.db", RELEASE])
    );
    interrupt_everywhere(&world, &restore, &[&Move { to: "b" }]);
    restore.run(&mut world).unwrap();
    assert_eq!(world.data("db", &Place::Repository), None);
}

#[test]
fn a_deleted_claim_comes_back_from_the_trash_after_every_interruption() {
    let mut world = world(&["db"]);
    delete(&mut world, "db");
    let restore = Restore {
        snapshot: None,
        ..Restore::of(&["db"])
    };

    assert_eq!(interrupt(&world, &restore), names(&[]));
}

#[test]
fn a_claim_that_was_created_again_gets_the_trash_after_every_interruption() {
    let mut world = world(&["db"]);
    delete(&mut world, "db");
    world.volumes.insert("db".to_owned(), NODE.to_owned());
    world.let_app_write();
    let restore = Restore {
        snapshot: None,
        ..Restore::of(&["db"])
    };
    assert_eq!(
        interrupt(&world, &restore),
        names(&["stop", "install/db/pvc-db", RELEASE])
    );
}

#[test]
fn a_restore_into_another_claim_needs_no_record_and_can_be_repeated() {
    struct Copy;
    impl Command for Copy {
        fn run(&self, world: &mut World) -> anyhow::Result<()> {
            anyhow::ensure!(!world.volumes.contains_key("copy"), "the claim exists");
            let claim = NewClaim::of(
                ObjectKey::new(NAMESPACE, "copy"),
                snapshot("db", 1, Extent::default()),
            );
            world.execute(plan_copy(&claim), &mut Simulation::new(&Facts::default()))
        }

        fn check_done(&self, world: &World) {
            assert_eq!(world.live("copy"), Some(&Data::from([1])));
            assert!(world.live("db").unwrap().contains(&3));
        }
    }
    assert_eq!(
        interrupt_everywhere(&world(&["db"]), &Copy, &[&Restore::of(&["db"])]),
        names(&[])
    );
}

#[test]
fn a_restore_of_an_app_survives_every_interruption() {
    let restore = Restore {
        kind: Kind::Static,
        ..of_app()
    };
    let killed_in = interrupt(&world(&CLAIMS), &restore);
    assert!(killed_in.is_superset(&names(&["fetch/files", "install/files/1", "files"])));
}

#[test]
fn an_app_never_starts_on_a_restored_claim_beside_present_data() {
    let mut world = world(&CLAIMS);
    delete(&mut world, "db");

    assert!(interrupt(&world, &of_app()).contains("fill/db"));
}

#[test]
fn the_questions_name_each_step_that_changes_data() {
    let (mut world, restore) = (world(&CLAIMS), of_app());
    delete(&mut world, "db");
    let (request, facts) = (restore.request(), restore.observe(&world));
    let plan = plan(&request, &facts, None);
    assert_eq!(
        questions(plan.steps(), &request, &facts, &dialog()),
        [
            "This creates the missing volumes again, from:\n  snapshot 1 of ./db\nContinue?",
            "This stops the Pods, moves the present data aside, and restores:\n  snapshot 1 of ./files\nContinue?"
        ]
    );
    let mut steps = plan.steps().iter();
    assert!(steps.any(|step| matches!(step, RestoreStep::Stop { command, .. } if command == "sampan volume restore db files -n home")));
}

#[test]
fn only_a_restore_whose_pods_are_still_held_continues_with_their_release() {
    let (mut world, restore) = (world(&["db"]), Restore::of(&["db"]));
    let checkpoint = Checkpoint {
        operation: Operation::Restore,
        finished: ["cancel/db", "fetch/db", "stop", "install/db/1"]
            .map(str::to_owned)
            .into(),
        begun: Some(RELEASE.to_owned()),
    };
    let first = |restore: &Restore, world: &World| {
        let facts = restore.observe(world);
        plan(&restore.request(), &facts, Some(&checkpoint)).steps()[0].name()
    };
    assert_eq!(first(&restore, &world), "cancel/db");
    world.held.insert("db".to_owned());
    assert_eq!(first(&restore, &world), RELEASE);
    assert_eq!(
        first(
            &Restore {
                snapshot: Some(2),
                ..restore
            },
            &world
        ),
        "cancel/db"
    );
}

#[test]
fn the_snapshot_that_is_restored_is_not_named_as_another_copy() {
    let restore = Restore::of(&["db"]);
    let mut facts = restore.observe(&world(&["db"]));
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
        let lines = alternatives(&restore.claims, &restore.selection, &facts);
        assert!(
            matches!(&lines[..], [line] if line.ends_with(other)),
            "{lines:?}"
        );
    }
}
