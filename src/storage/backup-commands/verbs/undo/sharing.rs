//! Which of an undo's volumes other apps use too.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use sampan_message::{Title, command};
use sampan_types::app::{App, AppKind, workload_of};
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::users::VolumeUser;
use sampan_volumes_backup_core::update::undo::{UndoPlan, UndoSubject};
use sampan_volumes_backup_core::update::workload::is_top;
use serde_json::Value;

use super::UndoRequest;

#[derive(Debug, thiserror::Error)]
#[error(
    "nothing was changed: --include {name:?} names no claim or directory of this undo; its claims are {claims}"
)]
pub(super) struct UnknownVolume {
    name: String,
    claims: String,
}

/// The other apps on each claim of an undo.
#[derive(Default)]
pub(super) struct Sharing(BTreeMap<String, OtherUsers>);

struct OtherUsers {
    directory: PathBuf,
    users: Vec<VolumeUser>,
    /// The owner has named the volume.
    is_included: bool,
}

impl Sharing {
    /// `objects` are the workloads of the undo's namespace.
    pub(super) fn new(
        request: &UndoRequest,
        objects: &[Value],
        volumes: Vec<(Volume, Vec<VolumeUser>)>,
    ) -> Result<Self, UnknownVolume> {
        for name in &request.included {
            if !volumes.iter().any(|(volume, _)| is_named(volume, name)) {
                let claims =
                    Vec::from_iter(volumes.iter().map(|(volume, _)| volume.claim.name.as_str()));
                return Err(UnknownVolume {
                    name: name.clone(),
                    claims: claims.join(", "),
                });
            }
        }

        let mut claims = BTreeMap::new();
        for (volume, mut users) in volumes {
            // A claim that nothing mounts stands for itself, such as that of a replica which is scaled away.
            let itself = format!("PersistentVolumeClaim/{}", volume.claim.name);
            users.retain(|user| {
                let is_itself = user.mount.app.name == itself
                    && user.mount.claim.as_ref() == Some(&volume.claim);
                !is_itself && !is_own(request, objects, user)
            });
            let is_included =
                matches!(request.subject, UndoSubject::Claim(_)) || request.includes(&volume);
            claims.insert(
                volume.claim.name,
                OtherUsers {
                    directory: volume.path,
                    users,
                    is_included,
                },
            );
        }
        Ok(Self(claims))
    }

    /// Whether the undo has to leave this claim alone.
    pub(super) fn is_shared(&self, claim: &str) -> bool {
        self.0.get(claim).is_some_and(|others| {
            !others.is_included && others.users.iter().any(VolumeUser::writes_inside)
        })
    }

    /// The `--include` options that the owner has given, each after a space.
    pub(super) fn included_options(&self, request: &UndoRequest) -> String {
        let named = self
            .0
            .iter()
            .filter(|(_, others)| others.is_included && !request.included.is_empty());
        named
            .map(|(claim, _)| format!(" {}", command!("--include {}", Title::own(claim))))
            .collect()
    }

    /// The lines of the question about other apps.
    pub(super) fn describe(&self, request: &UndoRequest, plan: &UndoPlan) -> Vec<String> {
        let mut lines = Vec::new();
        for (claim, others) in &self.0 {
            if plan.updates.contains_key(claim) {
                lines.extend(BTreeSet::from_iter(
                    others.users.iter().filter_map(VolumeUser::consequence),
                ));
            } else if plan.shared.contains(claim) {
                let writers = others.users.iter().filter(|user| user.writes_inside());
                let apps = BTreeSet::from_iter(writers.map(|user| user.mount.app.to_string()));
                lines.push(format!(
                    "{} stays as it is, because {} can write to it too.",
                    others.directory.display(),
                    Vec::from_iter(apps).join(" and ")
                ));
            }
        }
        if !plan.shared.is_empty() {
            let named = self
                .0
                .iter()
                .filter(|(claim, others)| others.is_included || plan.shared.contains(*claim));
            let command = named.fold(
                request.command_with_choice(),
                |start, (claim, _)| command!(start; "--include {}", Title::own(claim)),
            );
            lines.push("To take that back as well, with what the other apps have written, run this instead:".to_owned());
            lines.push(format!("  {command}"));
        }
        lines
    }
}

/// Whether a value of `--include` means this volume.
pub(crate) fn is_named(volume: &Volume, name: &str) -> bool {
    volume.claim.name == name || volume.path == Path::new(name)
}

/// Whether a user belongs to the app whose update is undone.
fn is_own(request: &UndoRequest, objects: &[Value], user: &VolumeUser) -> bool {
    let app = &user.mount.app;
    app.namespace == request.namespace
        && match &request.subject {
            UndoSubject::App(own, _) => own == app,
            UndoSubject::Project => app.kind == AppKind::ComposeProject,
            UndoSubject::Claim(name) => user
                .mount
                .claim
                .as_ref()
                .is_some_and(|claim| claim.name == *name),
            UndoSubject::Workload(name) => {
                let mut named = objects
                    .iter()
                    .filter(|object| is_top(object) && workload_of(object) == *name);
                named.any(|object| App::of(object) == *app)
            }
        }
}
