//! Which images the apps run, and what the last check has found out about newer ones.
//!
//! [`inventory`] lists the images, [`record`] stores the result of a check, and [`command`] words how the owner applies an
//! update. The check itself is `sampan_images::update_check`; nothing here asks a registry or changes a workload.

pub mod command;
pub mod inventory;
pub mod record;

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use sampan_client::Client;
use sampan_types::app::App;

use inventory::{Inventory, UsedImage};
use record::{CheckedImage, UpdateCheck};

/// The RBAC rule that [`waiting`] needs, beside `list` on Namespaces, Pods and workloads.
pub const READ_RULE: &str = "get images.sampan.io updatechecks";

/// Why the images or the last result cannot be read or stored.
#[derive(Debug, thiserror::Error)]
pub enum UpdatesError {
    #[error(transparent)]
    Api(#[from] sampan_client::Error),
    #[error("unexpected response from the cluster: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("a newer version of Sampan has stored the last check for updates; use that version")]
    NewerFormat,
}

/// The newer images that a check has found for one app.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WaitingUpdate {
    /// The images whose tags have moved or have a newer version, as the app spells them.
    pub images: BTreeSet<String>,
    /// When a registry last confirmed one of them.
    pub checked_at: Timestamp,
}

/// The update that waits for each app, by the last check. One that has since been applied is left out.
///
/// It asks no registry, and makes a single request unless the last check has found something.
pub async fn waiting(client: &Client) -> Result<BTreeMap<App, WaitingUpdate>, UpdatesError> {
    let last = record::load(client).await?;
    if !last.images.iter().any(CheckedImage::has_update) {
        return Ok(BTreeMap::new());
    }
    let inventory = Inventory::read(client).await?;
    Ok(still_waiting(&last, &inventory.images()))
}

/// The updates of a check whose apps still have the version that was checked.
pub fn still_waiting(last: &UpdateCheck, used: &[UsedImage]) -> BTreeMap<App, WaitingUpdate> {
    let mut waiting = BTreeMap::<App, WaitingUpdate>::new();
    for checked in &last.images {
        for image in used.iter().filter(|image| checked.is_about(image)) {
            let moved = checked.update.as_ref();
            let moved = moved.filter(|update| !image.has_undone(&update.digest, &update.id));
            let newer = checked.newer_tags.as_ref();
            let newer = newer.filter(|tags| tags.same_major.is_some());
            let seen_at = moved.map(|update| update.seen_at);
            if let Some(seen_at) = seen_at.max(newer.map(|tags| tags.seen_at)) {
                let entry = waiting.entry(image.app.clone()).or_default();
                entry.images.insert(image.name.clone());
                entry.checked_at = entry.checked_at.max(seen_at);
            }
        }
    }
    waiting
}

#[cfg(test)]
mod tests {
    use sampan_types::keys;
    use serde_json::json;

    use super::*;
    use crate::inventory::tests::{chart, project};
    use crate::record::tests::outdated;

    #[test]
    fn an_update_waits_until_it_is_applied_undone_or_its_app_is_gone() {
        let mut last = UpdateCheck::default();
        for inventory in [project("app:1@sha256:a"), chart("app:1", "app@sha256:a")] {
            last.images.push(outdated(&inventory.images()[0]));
        }
        let mut undone = project("app:1@sha256:a");
        undone.namespaces[0]["metadata"]["annotations"][keys::COMPOSE_UNDONE] =
            json!("app:1@sha256:a app:1@sha256:b sha256:id");

        for (inventory, expected) in [
            (project("app:1@sha256:a"), "notes"),
            (project("app:1@sha256:b"), ""),
            (undone, ""),
            (chart("app:1", "app@sha256:a"), "photos"),
            // Stopped, or starting again.
            (chart("app:1", ""), "photos"),
            (chart("app:1", "app@sha256:b"), ""),
            (chart("app:2", "app@sha256:a"), ""),
            (chart("app:1@sha256:b", ""), ""),
            (Inventory::default(), ""),
        ] {
            let waiting = still_waiting(&last, &inventory.images());
            let apps = String::from_iter(waiting.keys().map(App::title));
            assert_eq!(apps, expected, "{:?}", inventory.images());
        }
    }
}
