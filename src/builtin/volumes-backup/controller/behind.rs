//! Has volumes compared with their snapshots whenever a disk may have been put back: after their node has booted, and after this
//! server has become the leader. Each backup compares them too.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::Node;
use sampan_client::nodes::is_ready;
use sampan_client::{Client, Error, Lister};
use sampan_types::inventory::{Inventory, Reason, UnusedVolume};
use sampan_types::keys;
use serde_json::json;

use crate::plan::restore;
use crate::task::{self, Action, Outcome};
use crate::{Volume, annotate};

/// By the names of the nodes: the ID of the boot in which their volumes were last compared.
#[derive(Default)]
pub(super) struct ComparedBoots(HashMap<String, String>);

impl ComparedBoots {
    pub(super) async fn compare(
        &mut self,
        client: &Client,
        nodes: &Lister<Node>,
        volumes: &[Volume],
    ) -> Result<(), Error> {
        self.0.retain(|name, _| nodes.get(None, name).is_some());
        for node in nodes.list(None).iter().filter(|node| is_ready(node)) {
            let name = node.metadata.name.clone().unwrap_or_default();
            let info = node
                .status
                .as_ref()
                .and_then(|status| status.node_info.as_ref());
            let boot = info.map(|info| info.boot_id.clone()).unwrap_or_default();
            if self.0.get(&name) == Some(&boot) {
                continue;
            }

            // A volume without a snapshot is about to get one, and a recovery compares by itself.
            let own = volumes.iter().filter(|volume| {
                volume.node == name
                    && volume.status().position.is_some()
                    && !volume.awaits_recovery()
            });
            let volumes = Vec::from_iter(own.map(|volume| volume.name.clone()));
            if !volumes.is_empty() {
                task::submit(client, &name, Action::Compare { volumes }, true).await?;
            }
            self.0.insert(name, boot);
        }
        Ok(())
    }
}

/// The directories on a node that are still in their place, although their volumes are elsewhere.
pub(super) fn left_on(node: &Node) -> Vec<UnusedVolume> {
    let mut all = Inventory::of(node).volumes;
    all.retain(|found| found.reason == Reason::Replaced && found.position.is_some());
    all
}

/// The warning for a volume that may lack data which one of these directories has.
pub(super) fn later_directory(volume: &Volume, left: &[UnusedVolume]) -> Option<String> {
    let status = volume.status();
    let is_later =
        |found: &&UnusedVolume| restore::has_outrun_recovery(found, &volume.name, &status);
    let found = left.iter().find(is_later)?;
    Some(format!(
        "the volume was restored from a snapshot, but {}:{} may have later data; `{}` brings that back, and removing that directory keeps the present data",
        found.node,
        found.path.display(),
        found.command()
    ))
}

/// Notes which volumes are behind. Only a backup ends that, and a node speaks only for its own volumes.
pub(super) async fn record(client: &Client, node: &str, outcome: &Outcome) -> Result<(), Error> {
    for (name, newer) in &outcome.newer_snapshots {
        let volume = Volume::get(client, name).await?;
        if let Some(volume) = volume.filter(|volume| volume.node == node) {
            let mut status = volume.status();
            status.newer_snapshot = Some(newer.clone());
            annotate(
                client,
                name,
                json!({keys::BACKUP_STATUS: json!(status).to_string()}),
            )
            .await?;
        }
    }
    Ok(())
}
