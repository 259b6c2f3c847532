//! The data on a node that no claim uses: its trash, and unclaimed directories.
//!
//! The provisioner states what the cluster expects on the node, `scan` reads the disks, and `plan` compares the two. The result is
//! an annotation of the Node, so that `sampan volume` and `sampan why` know it while the node is down.

mod plan;
mod scan;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use sampan_client::nodes::OwnNode;
use sampan_client::{Client, Error, Lister, Patch};
use sampan_types::inventory::{Inventory, Reason, UnusedVolume};
use sampan_types::keys;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::trash::{Trash, TrashedVolume};

pub use plan::{KnownVolume, Survey};

/// How the ID of an unclaimed directory begins.
pub const UNCLAIMED_PREFIX: &str = "unclaimed-";
/// All annotations of a Node share 256 KiB.
const MAX_REPORTED: usize = 100;
/// Lets a volume that is being created or exchanged get its PersistentVolume.
const SETTLE: Duration = Duration::from_millis(300);
/// A scan visits every volume, so a series of changes shares one for this long.
const MAX_DELAY: Duration = Duration::from_secs(5);
const RETRY: Duration = Duration::from_secs(30);
/// For a claim that is created again without a record of its size. A `local-path` volume's is not enforced.
const DEFAULT_CAPACITY: &str = "1Gi";

/// The provisioner's latest survey. The tasks of `sampan volume` run in the same process, and may not list PersistentVolumes.
static SURVEY: LazyLock<watch::Sender<Option<Submitted>>> = LazyLock::new(watch::Sender::default);

/// A survey whose volumes are read only when the disks are.
#[derive(Clone)]
struct Submitted {
    survey: Survey,
    volumes: Lister<PersistentVolume>,
}

impl Submitted {
    fn complete(mut self) -> Survey {
        let all = self.volumes.list(None);
        self.survey.volumes = all.iter().map(|volume| KnownVolume::of(volume)).collect();
        self.survey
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

/// Has the disks compared with this survey, and with the volumes that exist by then.
pub(super) fn submit(survey: Survey, volumes: Lister<PersistentVolume>) {
    SURVEY.send_replace(Some(Submitted { survey, volumes }));
}

/// The directory with this ID, if it is unclaimed now. Blocks on the disks.
pub(super) fn find_unclaimed(id: &str, trash: &Trash) -> Option<TrashedVolume> {
    let survey = SURVEY.borrow().clone()?;
    let all = take(&survey.complete(), trash).volumes;
    let found = all.iter().find(|volume| volume.id == id)?;
    Some(as_source(found))
}

/// Keeps the Node's annotation current. Never returns. It runs beside the provisioner, so a disk that hangs delays no claim.
pub(super) async fn publish(node: OwnNode, trash: Trash) {
    let mut surveys = SURVEY.subscribe();
    while surveys.changed().await.is_ok() {
        loop {
            let began = Instant::now();
            while began.elapsed() < MAX_DELAY && timeout(SETTLE, surveys.changed()).await.is_ok() {}
            let survey = surveys.borrow_and_update().clone();
            let survey = survey.map(Submitted::complete).unwrap_or_default();
            let Err(error) = report(&node, survey, trash.clone()).await else {
                break;
            };
            tracing::debug!(%error, "cannot report the unused volumes; retrying");
            drop(timeout(RETRY, surveys.changed()).await);
        }
    }
}

async fn report(node: &OwnNode, survey: Survey, trash: Trash) -> anyhow::Result<()> {
    let found = tokio::task::spawn_blocking(move || take(&survey, &trash)).await?;
    let before = node.get().await.map(|node| Inventory::of(&node));
    let inventory = for_report(found, before.unwrap_or_default());
    let text = serde_json::to_string(&inventory)?;
    let text = (inventory != Inventory::default()).then_some(text.as_str());
    Ok(node.annotate(keys::UNUSED_VOLUMES, text).await?)
}

/// Whether it is where it was created, and not in `replaced` or the trash.
pub fn is_in_place(found: &UnusedVolume) -> bool {
    found.path.parent() == Some(&plan::root_of(&found.path))
}

/// An unclaimed directory is restored like a volume of the trash, by its ID.
pub fn as_source(found: &UnusedVolume) -> TrashedVolume {
    let root = plan::root_of(&found.path);
    TrashedVolume {
        volume: found.id.clone(),
        claim: found.claim.clone(),
        node: found.node.clone(),
        origin: root.join(found.path.file_name().unwrap_or_default()),
        deleted: found.since,
        capacity: DEFAULT_CAPACITY.to_owned(),
        is_replaced: true,
        is_kept: true,
        unclaimed_path: Some(found.path.clone()),
        ..TrashedVolume::default()
    }
}

/// Blocks on the disks.
fn take(survey: &Survey, trash: &Trash) -> Inventory {
    let trashed = trash.list();
    let mut roots = survey.roots.clone();
    roots.extend(trashed.iter().map(|entry| plan::root_of(&entry.origin)));
    let disks = scan::scan(roots);
    Inventory {
        volumes: plan::unused(survey, &disks.directories, &trashed, &trash.condemned()),
        omitted: 0,
        unreadable: disks.unreadable,
    }
}

/// Keeps what `before` knew of the directories that cannot be read now, and fits the result into an annotation.
fn for_report(mut inventory: Inventory, before: Inventory) -> Inventory {
    let unseen = before.volumes.into_iter().filter(|volume| {
        volume.reason != Reason::Trashed
            && inventory.unreadable.contains(&plan::root_of(&volume.path))
    });
    inventory.volumes.extend(unseen);
    inventory.volumes.sort_by_key(|volume| {
        let rank = match volume.reason {
            Reason::Orphaned | Reason::Released => 0,
            Reason::Trashed => 1,
            Reason::Replaced => 2,
        };
        (rank, std::cmp::Reverse(volume.since), volume.id.clone())
    });
    inventory.omitted = inventory.volumes.len().saturating_sub(MAX_REPORTED);
    inventory.volumes.truncate(MAX_REPORTED);
    inventory
}
