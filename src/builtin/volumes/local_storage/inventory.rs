//! The data on a node that no claim uses: its trash, and unclaimed directories.
//!
//! The provisioner states what the cluster expects on the node, `scan` reads the disks, and `plan` compares the two. The result is
//! an annotation of the Node, so that `sampan volume` and `sampan why` know it while the node is down.

mod plan;
mod scan;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use sampan_client::nodes::{OwnNode, annotation};
use sampan_client::{Client, Error, Patch};
use sampan_types::keys;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::trash::{Trash, TrashedVolume};
use crate::position::DirectoryPosition;

pub use plan::{KnownVolume, Survey};

/// How the ID of an unclaimed directory begins.
pub const UNCLAIMED_PREFIX: &str = "unclaimed-";
/// All annotations of a Node share 256 KiB.
const MAX_REPORTED: usize = 100;
/// Lets a volume that is being created or exchanged get its PersistentVolume.
const SETTLE: Duration = Duration::from_millis(300);
const RETRY: Duration = Duration::from_secs(30);
/// For a claim that is created again without a record of its size. A `local-path` volume's is not enforced.
const DEFAULT_CAPACITY: &str = "1Gi";

/// The provisioner's latest survey. The tasks of `sampan volume` run in the same process, and may not list PersistentVolumes.
static SURVEY: LazyLock<watch::Sender<Option<Survey>>> = LazyLock::new(watch::Sender::default);

/// Why no claim uses a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Reason {
    /// It is in the trash. All others are unclaimed, and never expire.
    Trashed,
    /// No PersistentVolume names it.
    Orphaned,
    /// Its PersistentVolume has outlived the claim.
    Released,
    /// A restore, a move or a conversion has given its claim other data.
    Replaced,
}

impl Reason {
    pub fn name(self) -> &'static str {
        match self {
            Self::Trashed => "trashed",
            Self::Orphaned => "orphaned",
            Self::Released => "released",
            Self::Replaced => "replaced",
        }
    }
}

/// A volume's directory that no claim uses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UnusedVolume {
    /// The value for `--from-trash`.
    pub id: String,
    /// Its former claim, as `NAMESPACE/NAME`.
    pub claim: String,
    /// The PersistentVolume that it was created for.
    pub volume: String,
    pub path: PathBuf,
    pub reason: Reason,
    pub since: Timestamp,
    /// The claim to restore it into, if it is only a part of a volume, or a rename cannot put it in its own claim's place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to_claim: Option<String>,
    /// Known only for a directory that is where it was created, or in the trash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<DirectoryPosition>,
    /// Set by the reader: a node speaks only for itself.
    #[serde(skip)]
    pub node: String,
}

impl UnusedVolume {
    /// The command that brings it back.
    pub fn command(&self) -> String {
        let (namespace, name) = self.claim.split_once('/').unwrap_or_default();
        let command = format!(
            "sampan volume restore {name} -n {namespace} --from-trash {}",
            self.id
        );
        match &self.to_claim {
            Some(new) => format!("{command} --to-claim {new}"),
            None => command,
        }
    }

    /// One sentence with its claim, its place and its command.
    pub fn describe(&self) -> String {
        let state = match self.reason {
            Reason::Trashed => "in the trash",
            Reason::Orphaned | Reason::Released => "unclaimed",
            Reason::Replaced => "set aside",
        };
        let line = format!(
            "data of claim {} is {state} in {}:{} since {:.0}; `{}` brings it back",
            self.claim,
            self.node,
            self.path.display(),
            self.since,
            self.command()
        );
        line.replace(char::is_control, " ")
    }

    /// Whether it is where it was created, and not in `replaced` or the trash.
    pub fn is_in_place(&self) -> bool {
        self.path.parent() == Some(&plan::root_of(&self.path))
    }

    /// An unclaimed directory is restored like a volume of the trash, by its ID.
    pub fn as_source(&self) -> TrashedVolume {
        let root = plan::root_of(&self.path);
        TrashedVolume {
            volume: self.id.clone(),
            claim: self.claim.clone(),
            node: self.node.clone(),
            origin: root.join(self.path.file_name().unwrap_or_default()),
            deleted: self.since,
            capacity: DEFAULT_CAPACITY.to_owned(),
            is_replaced: true,
            is_kept: true,
            unclaimed_path: Some(self.path.clone()),
            ..TrashedVolume::default()
        }
    }

    /// Whether its command is safe to paste into a shell.
    fn is_well_formed(&self) -> bool {
        let (namespace, name) = self.claim.split_once('/').unwrap_or_default();
        let names = [namespace, name, &self.id].into_iter();
        names.chain(self.to_claim.as_deref()).all(plan::is_name)
    }
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Inventory {
    /// The most important first: what a claim lacks, then what it was given up for; and of each, the newest.
    pub volumes: Vec<UnusedVolume>,
    /// How many more there are.
    pub omitted: usize,
    /// The directories that could not be read. Their volumes are listed as they were last seen.
    pub unreadable: BTreeSet<PathBuf>,
}

impl Inventory {
    pub fn of(node: &Node) -> Self {
        let text = annotation(&node.metadata, keys::UNUSED_VOLUMES).unwrap_or_default();
        let mut inventory: Self = serde_json::from_str(text).unwrap_or_default();
        inventory.volumes.retain(UnusedVolume::is_well_formed);
        for volume in &mut inventory.volumes {
            volume.node = node.metadata.name.clone().unwrap_or_default();
        }
        inventory
    }

    /// Blocks on the disks.
    fn take(survey: &Survey, trash: &Trash) -> Self {
        let trashed = trash.list();
        let mut roots = survey.roots.clone();
        roots.extend(trashed.iter().map(|entry| plan::root_of(&entry.origin)));
        let disks = scan::scan(roots);
        Self {
            volumes: plan::unused(survey, &disks.directories, &trashed, &trash.condemned()),
            omitted: 0,
            unreadable: disks.unreadable,
        }
    }

    /// Keeps what `before` knew of the directories that cannot be read now, and fits the result into an annotation.
    fn for_report(mut self, before: Self) -> Self {
        let unseen = before.volumes.into_iter().filter(|volume| {
            volume.reason != Reason::Trashed
                && self.unreadable.contains(&plan::root_of(&volume.path))
        });
        self.volumes.extend(unseen);
        self.volumes.sort_by_key(|volume| {
            let rank = match volume.reason {
                Reason::Orphaned | Reason::Released => 0,
                Reason::Trashed => 1,
                Reason::Replaced => 2,
            };
            (rank, std::cmp::Reverse(volume.since), volume.id.clone())
        });
        self.omitted = self.volumes.len().saturating_sub(MAX_REPORTED);
        self.volumes.truncate(MAX_REPORTED);
        self
    }
}

/// Takes removed directories off a node's list. That change also makes the node survey its disks again.
pub async fn forget(client: &Client, node: &str, removed: &[PathBuf]) -> Result<(), Error> {
    let mut inventory = Inventory::of(&client.get(None, node).await?);
    // The list may have reached a directory through a link. The time in its name makes that unique.
    inventory.volumes.retain(|volume| {
        !removed
            .iter()
            .any(|path| path.file_name() == volume.path.file_name())
    });
    let text = serde_json::json!(inventory).to_string();
    let patch = Patch::Merge(
        serde_json::json!({"metadata": {"annotations": {keys::UNUSED_VOLUMES: text}}}),
    );
    client.patch::<Node>(None, node, &patch).await.map(drop)
}

/// Has the disks compared with this survey.
pub(super) fn submit(survey: Survey) {
    SURVEY.send_replace(Some(survey));
}

/// The directory with this ID, if it is unclaimed now. Blocks on the disks.
pub(super) fn find_unclaimed(id: &str, trash: &Trash) -> Option<TrashedVolume> {
    let survey = SURVEY.borrow().clone()?;
    let all = Inventory::take(&survey, trash).volumes;
    let found = all.iter().find(|volume| volume.id == id)?;
    Some(found.as_source())
}

/// Keeps the Node's annotation current. Never returns. It runs beside the provisioner, so a disk that hangs delays no claim.
pub(super) async fn publish(node: OwnNode, trash: Trash) {
    let mut surveys = SURVEY.subscribe();
    while surveys.changed().await.is_ok() {
        loop {
            tokio::time::sleep(SETTLE).await;
            let survey = surveys.borrow_and_update().clone().unwrap_or_default();
            let Err(error) = report(&node, survey, trash.clone()).await else {
                break;
            };
            tracing::debug!(%error, "cannot report the unused volumes; retrying");
            drop(tokio::time::timeout(RETRY, surveys.changed()).await);
        }
    }
}

async fn report(node: &OwnNode, survey: Survey, trash: Trash) -> anyhow::Result<()> {
    let found = tokio::task::spawn_blocking(move || Inventory::take(&survey, &trash)).await?;
    let before = node.get().await.map(|node| Inventory::of(&node));
    let inventory = found.for_report(before.unwrap_or_default());
    let text = serde_json::to_string(&inventory)?;
    let text = Some(text.as_str()).filter(|_| inventory != Inventory::default());
    Ok(node.annotate(keys::UNUSED_VOLUMES, text).await?)
}
