//! The commands that more than one test runs.

use std::path::PathBuf;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use sampan_api::json::Json as _;
use sampan_client::ObjectKey;
use sampan_types::keys;
use sampan_volumes_backup_core::update::record::UpdateKind;
use sampan_volumes_backup_core::update::undo::{UndoSubject, UpdateChoice};

use super::harness::{Command, Session};
use super::world::{NAMESPACE, NEW_IMAGE, OLD_IMAGE, World, node_of};
use crate::{Admin, AppContents, MoveRequest, Selection, UndoRequest, VolumeRestore};

pub(crate) type Run<'a> = LocalBoxFuture<'a, anyhow::Result<()>>;

async fn app(admin: &Admin) -> anyhow::Result<AppContents> {
    let found = admin.cluster.apps(NAMESPACE).await?.pop();
    found.ok_or_else(|| anyhow::anyhow!("there is no such app"))
}

/// `sampan volume restore`, or with `is_of_app` the restore that `sampan app restore` runs.
#[derive(Clone, Default)]
pub(crate) struct Restore {
    pub(crate) claims: Vec<ObjectKey>,
    pub(crate) selection: Selection,
    pub(crate) is_of_app: bool,
    /// The last write that comes back.
    pub(crate) last_write: u32,
}

impl Restore {
    /// Takes snapshots of all of the app's claims, and names those.
    pub(crate) fn to_now(world: &mut World) -> Self {
        Self {
            claims: Vec::from_iter(
                world
                    .claims
                    .iter()
                    .map(|claim| ObjectKey::new(NAMESPACE, *claim)),
            ),
            last_write: world.last_write,
            selection: Selection {
                id: Some(world.back_up()),
                ..Selection::default()
            },
            is_of_app: false,
        }
    }

    /// Leaves the choice of the copy to the command.
    pub(crate) fn unnamed(mut self) -> Self {
        self.selection.id = None;
        self
    }
}

impl Command for Restore {
    fn run<'a>(&'a self, admin: &'a Admin, _: &'a Session) -> Run<'a> {
        async move {
            let contents = if self.is_of_app {
                Some(app(admin).await?)
            } else {
                None
            };
            let request = VolumeRestore {
                claims: &self.claims,
                selection: &self.selection,
                node: None,
                app: contents.as_ref(),
            };
            let (_, errors) = crate::restore(admin, &request).await?;
            anyhow::ensure!(errors.is_empty(), errors.join("; "));
            Ok(())
        }
        .boxed_local()
    }

    fn is_done(&self, world: &World) -> bool {
        let is_restored = |claim: &ObjectKey| {
            let writes = &world.live(&claim.name).unwrap().writes;
            writes.contains(&self.last_write) && !writes.contains(&(self.last_write + 1))
        };
        world.app().is_some() && self.claims.iter().all(is_restored)
    }
}

fn has_arrived(world: &World, node: &str) -> bool {
    let is_there = |claim: &&str| node_of(&world.volume(claim).unwrap()) == node;
    // After a restore or an undo, the app lacks some writes on purpose.
    (world.runs_on_all_writes() || world.told.contains(" aside"))
        && world.app().is_some_and(|app| app.node == node)
        && world.claims.iter().all(is_there)
}

/// `sampan app move`.
pub(crate) struct Move {
    pub(crate) to: &'static str,
    pub(crate) shared: Vec<PathBuf>,
}

impl Move {
    pub(crate) fn to(to: &'static str) -> Self {
        Self {
            to,
            shared: Vec::new(),
        }
    }
}

impl Command for Move {
    fn run<'a>(&'a self, admin: &'a Admin, _: &'a Session) -> Run<'a> {
        async move {
            let request = MoveRequest {
                to: self.to.to_owned(),
                left_behind: Vec::new(),
                shared: self.shared.clone(),
            };
            crate::move_app(admin, &app(admin).await?, &request)
                .await
                .map(drop)
        }
        .boxed_local()
    }

    fn is_done(&self, world: &World) -> bool {
        let namespace = world.api.get("namespaces", "", NAMESPACE).unwrap();
        let home = namespace.annotation(keys::COMPOSE_HOME_NODE);
        has_arrived(world, self.to) && home.is_none_or(|home| home == self.to)
    }
}

/// `sampan volume move` of the claim `db`, to this node.
pub(crate) struct VolumeMove(pub(crate) &'static str);

impl Command for VolumeMove {
    fn run<'a>(&'a self, admin: &'a Admin, _: &'a Session) -> Run<'a> {
        async move {
            let claim = ObjectKey::new(NAMESPACE, "db");
            crate::relocate(admin, &claim, self.0, &Selection::default(), None)
                .await
                .map(drop)
        }
        .boxed_local()
    }

    fn is_done(&self, world: &World) -> bool {
        has_arrived(world, self.0)
    }
}

/// `sampan undo`.
pub(crate) struct Undo {
    pub(crate) choice: UpdateChoice,
    pub(crate) is_project: bool,
}

pub(crate) const UNDO: Undo = Undo {
    choice: UpdateChoice::Last,
    is_project: false,
};

impl Command for Undo {
    fn run<'a>(&'a self, admin: &'a Admin, _: &'a Session) -> Run<'a> {
        async move {
            let request = UndoRequest {
                namespace: NAMESPACE.to_owned(),
                subject: match self.is_project {
                    true => UndoSubject::Project,
                    false => UndoSubject::Workload("Deployment/web".to_owned()),
                },
                choice: self.choice.clone(),
                included: Vec::new(),
                excluded: Vec::new(),
                is_strict: true,
                command: "sampan undo".into(),
            };
            while let Some(confirmed) = crate::confirm_undo(admin, &request).await? {
                let is_last = !confirmed.precedes_request;
                crate::undo(admin, &request, confirmed, async || {}).await?;
                if is_last {
                    break;
                }
            }
            Ok(())
        }
        .boxed_local()
    }

    /// The opposite command would bring back every write that was set aside.
    fn is_done(&self, world: &World) -> bool {
        let image = match self.choice {
            UpdateChoice::Redo => NEW_IMAGE,
            _ => OLD_IMAGE,
        };
        let has_way_back = |claim: &&str| {
            let live = world.live(claim).unwrap();
            let mut updates = live.record.updates.iter();
            let last = updates
                .rfind(|update| update.kind != UpdateKind::PendingUndo)
                .unwrap();
            let other = &world.before_updates[&(last.id.clone(), (*claim).to_owned())];
            &live.writes | &other.writes == world.all_writes()
                && live.is_migrated != other.is_migrated
        };
        world.app().is_some_and(|app| app.image == image) && world.claims.iter().all(has_way_back)
    }
}
