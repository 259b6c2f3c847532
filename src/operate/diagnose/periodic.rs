//! The size of cluster up to which the leader records the apps' history and checks their web ports.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use k8s_openapi::api::core::v1::Pod;
use sampan_client::client::target_of;
use sampan_client::{Client, Error, ListParams};

/// Each round decodes every Pod, which a larger cluster should not pay for unasked. Finished Pods do not count, as they
/// pile up on a cluster of any size.
pub const MAX_UNFINISHED_PODS: usize = 500;

/// A value that changes with any Pod, and for which none is decoded. `None` if the cluster is above the limit.
pub async fn hash_of_pods(client: &Client) -> Result<Option<u64>, Error> {
    let target = target_of::<Pod>(None, None);
    let pods = client.list_raw(&target, &ListParams::default()).await?;
    if pods.items.len() > MAX_UNFINISHED_PODS {
        let unfinished = ListParams::fields("status.phase!=Succeeded,status.phase!=Failed");
        if client.list_raw(&target, &unfinished).await?.items.len() > MAX_UNFINISHED_PODS {
            return Ok(None);
        }
    }

    let mut hasher = DefaultHasher::new();
    pods.items.hash(&mut hasher);
    Ok(Some(hasher.finish()))
}

/// What the list of problems says is unchecked in a cluster with this many unfinished Pods.
pub(crate) fn unchecked(unfinished_pods: usize) -> Option<String> {
    (unfinished_pods > MAX_UNFINISHED_PODS).then(|| {
        format!(
            "the apps' web ports and uptime history, which are followed only up to {MAX_UNFINISHED_PODS} unfinished Pods"
        )
    })
}
