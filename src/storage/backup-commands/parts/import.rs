//! Finds the [`foreign`] volume that `sampan volume convert` is to copy.

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use sampan_client::{ListParams, ObjectKey};
use sampan_message::Title;
use sampan_volumes::{claim_of, sharing};
use sampan_volumes_backup_core::{Volume, foreign};

use crate::{Cluster, Dialog};

/// A claim's volume that Sampan has not provisioned.
pub(crate) struct ForeignVolume {
    /// On the best of the nodes.
    pub(crate) volume: Volume,
    /// All that can read it.
    pub(crate) nodes: Vec<String>,
}

/// `None` unless the claim is bound to a foreign volume.
pub(crate) async fn foreign_volume_of(
    cluster: &Cluster,
    dialog: &Dialog,
    key: &ObjectKey,
) -> anyhow::Result<Option<ForeignVolume>> {
    let Some(claim) = cluster.claim(key).await? else {
        return Ok(None);
    };
    let name = claim
        .spec
        .as_ref()
        .and_then(|spec| spec.volume_name.as_ref());
    let Some(name) = name.filter(|name| !name.is_empty()) else {
        return Ok(None);
    };
    let object = cluster.client.get_opt(None, name).await?;
    let Some(object) = object.filter(foreign::is_foreign) else {
        return Ok(None);
    };
    anyhow::ensure!(
        claim_of(&object).as_ref() == Some(key),
        "claim {} is not bound",
        Title::of(&key.namespace, &key.name)
    );

    let all: Vec<Node> = cluster.client.list(None, &ListParams::default()).await?;
    let nodes = foreign::source_nodes(&object, &all, &cluster.pods(&key.namespace).await?)
        .map_err(|why| anyhow::anyhow!("nothing was converted: volume {name} {why}"))?;
    let volume = foreign::volume(object, &nodes[0]).context("the volume has no name")?;

    let retained = foreign::retained(&volume).metadata.name.unwrap_or_default();
    let earlier = cluster
        .client
        .get_opt::<PersistentVolume>(None, &retained)
        .await?;
    anyhow::ensure!(
        earlier.is_none(),
        "nothing was converted: PersistentVolume {retained} exists, and its name is needed for the original"
    );
    if sharing::is_shared(&claim) {
        dialog.note("note: after the conversion, all Pods of this claim run on one node");
    }
    Ok(Some(ForeignVolume { volume, nodes }))
}
