//! Makes sure that the earlier images can be had, before an undo stops anything.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Node;
use sampan_client::client::target_of;
use sampan_client::{Client, ListParams, ObjectKey};
use sampan_kubelet::images::inspect::{PULL_PATH, PullPolicy, PullRequest, PullResponse};
use sampan_message::{Untrusted, command};
use sampan_volumes_backup_core::random_id;
use sampan_volumes_backup_core::update::undo::{UndoPlan, UpdateChoice};

use crate::{Cluster, Dialog, UndoRequest};

/// Pulls the images that no ready node lists. An owner who names the update may go on without one, as a Pod can have a pull secret.
pub(super) async fn ensure_images(
    cluster: &Cluster,
    dialog: &Dialog,
    request: &UndoRequest,
    plan: &UndoPlan,
) -> anyhow::Result<()> {
    let nodes: Vec<Node> = cluster.client.list(None, &ListParams::default()).await?;
    let images = nodes
        .into_iter()
        .filter(sampan_client::nodes::is_ready)
        .filter_map(|node| node.status?.images)
        .flatten();
    let names = Vec::from_iter(images.filter_map(|image| image.names).flatten());
    let unlisted = plan
        .images
        .values()
        .filter(|revert| !revert.is_listed(&names));
    let unlisted = BTreeSet::from_iter(unlisted.map(|revert| revert.reference()));

    for image in &unlisted {
        let mut failure = None;
        for (claim, update) in &plan.updates {
            let volume = cluster
                .volume_of(&ObjectKey::new(&request.namespace, claim))
                .await?;
            let pulled = pull(&cluster.client, dialog, &volume.node, image).await;
            failure = pulled.err().map(|error| (error, &update.id));
            if failure.is_none() {
                break;
            }
        }
        let Some((error, id)) = failure else { continue };

        let problem = format!("cannot get the earlier image {image}: {error:#}");
        anyhow::ensure!(
            matches!(request.choice, UpdateChoice::Named(_)),
            "nothing was changed: {problem}; try again, or go on without it by `{}`",
            command!(request.command.clone(); "--before {}", format!("{id:.8}"))
        );
        dialog.note(&format!("warning: {problem}"));
    }
    Ok(())
}

/// Returns once the node has the image.
async fn pull(client: &Client, dialog: &Dialog, node: &str, image: &str) -> anyhow::Result<()> {
    let mut target = target_of::<Node>(None, Some(node));
    target.subresource = Some(format!("proxy{PULL_PATH}").into());
    let is_id = image.starts_with("sha256:");
    let body = serde_json::to_value(PullRequest {
        image: image.to_owned(),
        policy: if is_id {
            PullPolicy::Never
        } else {
            PullPolicy::Missing
        },
        request_id: random_id(),
    })?;
    loop {
        let response = client.create_raw(&target, body.clone()).await?;
        match serde_json::from_slice(&response)? {
            PullResponse::Ready { .. } => return Ok(()),
            PullResponse::Pulling { .. } => dialog.phase("pulling the earlier image"),
            PullResponse::Absent => anyhow::bail!("it was removed; import it again"),
            PullResponse::Failed { message, .. } => {
                anyhow::bail!("{}", Untrusted::new(&message))
            }
        }
    }
}
