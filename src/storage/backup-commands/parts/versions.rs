//! Asks a node which versions it would start, before a move or a return. It pulls nothing.

use k8s_openapi::api::core::v1::Node;
use sampan_client::Client;
use sampan_client::client::target_of;
use sampan_kubelet::images::inspect::{PULL_PATH, PullPolicy, PullRequest, PullResponse};
use sampan_kubelet::images::lookup::{LOOKUP_PATH, LookupRequest, LookupResponse};
use sampan_volumes_backup_core::plan::versions::{UncertainVersion, uncertain};
use sampan_volumes_backup_core::random_id;
use sampan_volumes_backup_core::update::ContainerImage;
use sampan_volumes_backup_core::update::workload::Images;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// A sentence for each container of these workloads that would not get its `recorded` version on `node`.
pub(crate) async fn changes(
    client: &Client,
    node: &str,
    workloads: &[Value],
    recorded: &Images,
) -> Vec<String> {
    let mut remarks = Vec::new();
    for container in uncertain(workloads, recorded) {
        let found = resolve(client, node, &container).await;
        remarks.extend(container.remark(node, found.as_ref()));
    }
    remarks
}

/// The image that the node has under the container's name, or else would pull. `None` if that cannot be told.
async fn resolve(
    client: &Client,
    node: &str,
    container: &UncertainVersion,
) -> Option<ContainerImage> {
    let named = ContainerImage::named(&container.name);
    if !named.digest.is_empty() {
        return Some(named);
    }

    let request = PullRequest {
        image: named.name.clone(),
        policy: PullPolicy::Never,
        request_id: random_id(),
    };
    loop {
        match ask(client, node, PULL_PATH, &request).await? {
            PullResponse::Pulling { .. } => {}
            PullResponse::Ready { image, .. }
                if !container.is_always_pulled || image.digest.is_none() =>
            {
                return Some(ContainerImage {
                    id: image.id,
                    digest: image.digest.unwrap_or_default(),
                    ..named
                });
            }
            _ => break,
        }
    }

    let recorded = &container.recorded;
    let request = LookupRequest {
        image: named.name.clone(),
        running: if recorded.digest.is_empty() {
            recorded.id.clone()
        } else {
            recorded.pinned()
        },
        namespace: String::new(),
        pull_secrets: Vec::new(),
        lists_tags: false,
    };
    match ask(client, node, LOOKUP_PATH, &request).await? {
        LookupResponse::Unchanged => Some(recorded.clone()),
        LookupResponse::Changed { digest, id } => Some(ContainerImage {
            id,
            digest,
            ..named
        }),
        LookupResponse::Listed(_) | LookupResponse::Imported | LookupResponse::Failed { .. } => {
            None
        }
    }
}

async fn ask<T: DeserializeOwned>(
    client: &Client,
    node: &str,
    path: &str,
    request: &impl Serialize,
) -> Option<T> {
    let mut target = target_of::<Node>(None, Some(node));
    target.subresource = Some(format!("proxy{path}").into());
    let body = serde_json::to_value(request).ok()?;
    serde_json::from_slice(&client.create_raw(&target, body).await.ok()?).ok()
}
