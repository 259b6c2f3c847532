//! Carries the state of the volumes over to Nodes, PersistentVolumes, claims and Pods.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use sampan_client::Resource as _;
use sampan_client::nodes::annotation;
use sampan_client::{Client, DeleteOptions, Error, ObjectKey, Patch, Recorder, optional, pod};
use sampan_replication::protocol::State;
use sampan_types::keys;
use sampan_types::replicated::{NODE_LABEL_PREFIX, Phase, ReplicatedVolume};
use sampan_volumes::local_storage::controller::persistent_volume;
use sampan_volumes::local_storage::is_reclaimed;
use sampan_volumes::sharing;
use serde_json::json;

use super::cluster::{Cluster, is_left_behind};
use super::{COPY, MOUNTED, quantity, refer, storage_in};

pub(super) async fn label_node(
    client: &Client,
    cluster: &Cluster,
    name: &str,
    node: &Node,
) -> Result<(), Error> {
    let present = node.metadata.labels.clone().unwrap_or_default();
    let ours = present
        .keys()
        .filter(|key| key.starts_with(NODE_LABEL_PREFIX));
    let mut changes = BTreeMap::from_iter(ours.map(|key| (key.clone(), None)));

    for (volume, state) in cluster
        .volumes
        .iter()
        .filter_map(|volume| Some((volume, volume.state()?)))
    {
        // The label also starts the node's component, which has to withdraw its report in the end.
        if state.assignment.replica_on(name).is_some() || state.reports.contains_key(name) {
            let value = if volume.primary() == Some(name) && state.is_mounted() {
                MOUNTED
            } else {
                COPY
            };
            changes.insert(format!("{NODE_LABEL_PREFIX}{}", volume.name()), Some(value));
        }
    }

    changes.retain(|key, value| present.get(key).map(String::as_str) != *value);
    if changes.is_empty() {
        return Ok(());
    }
    optional(
        client
            .patch::<Node>(
                None,
                name,
                &Patch::Merge(json!({"metadata": {"labels": changes}})),
            )
            .await,
    )
    .map(drop)
}

/// The Nodes have their labels by now.
pub(super) async fn volume(
    client: &Client,
    recorder: &Recorder,
    cluster: &Cluster,
    volume: &ReplicatedVolume,
) -> Result<(), Error> {
    let mounted = volume.state().filter(|state| state.is_mounted());
    match (
        volume.status.phase,
        cluster.persistent_volume(volume),
        cluster.claim(volume).zip(mounted),
    ) {
        (Phase::Trashed | Phase::Deleting, Some(persistent), _) if is_reclaimed(persistent) => {
            let options = DeleteOptions::uid(persistent.metadata.uid.clone().unwrap_or_default());
            optional(
                client
                    .delete::<PersistentVolume>(None, &volume.spec.persistent_volume, &options)
                    .await,
            )
            .map(drop)
        }
        (Phase::Pending, None, Some((claim, state))) if !volume.spec.awaits_data => {
            let Some((class, node)) = cluster
                .class_of(claim)
                .zip(cluster.nodes.get(&state.assignment.primary.node))
            else {
                return Ok(());
            };
            let name = &volume.spec.persistent_volume;
            let local = persistent_volume(name, claim, class, node, "".as_ref());
            let mut persistent = PersistentVolume::from_tree(&local)
                .map_err(|error| Error::Malformed(error.to_string()))?;
            refer(&mut persistent, volume);
            client.create(&persistent).await?;
            recorder.normal(
                claim,
                "ProvisioningSucceeded",
                format!("Successfully provisioned volume {name}"),
            );
            sharing::announce(recorder, claim, &state.assignment.primary.node);
            Ok(())
        }
        (Phase::Bound, Some(persistent), Some((claim, state))) => {
            let replaced = replace_pods(client, recorder, cluster, volume).await;
            update_node_and_size(client, state, persistent, claim)
                .await
                .and(replaced)
        }
        _ => Ok(()),
    }
}

/// Their node may never confirm the deletion. That is safe, because its kernel lets them write no more.
async fn replace_pods(
    client: &Client,
    recorder: &Recorder,
    cluster: &Cluster,
    volume: &ReplicatedVolume,
) -> Result<(), Error> {
    for old in cluster
        .pods_of(volume)
        .into_iter()
        .filter(|one| is_left_behind(one, volume))
    {
        let options = DeleteOptions::uid(pod::uid(old)).grace_period(0);
        if optional(
            client
                .delete::<Pod>(Some(pod::namespace(old)), pod::name(old), &options)
                .await,
        )?
        .is_some()
        {
            let message = format!(
                "Deleted the Pod, because claim {} is now on node {}",
                volume.spec.claim,
                volume.primary().unwrap_or_default()
            );
            recorder.normal(old, "VolumeMoved", message);
        }
    }
    Ok(())
}

async fn update_node_and_size(
    client: &Client,
    state: &State,
    persistent: &PersistentVolume,
    claim: &PersistentVolumeClaim,
) -> Result<(), Error> {
    let primary = &state.assignment.primary;
    let bytes = state
        .report_of(primary)
        .map_or(0, |report| report.filesystem_bytes);
    let capacity = json!({"capacity": {"storage": quantity(bytes)}});

    let has_grown = bytes
        > storage_in(
            persistent
                .spec
                .as_ref()
                .and_then(|spec| spec.capacity.as_ref()),
        );
    if has_grown || annotation(&persistent.metadata, keys::VOLUME_NODE) != Some(&primary.node) {
        let metadata = json!({"uid": persistent.metadata.uid, "annotations": {keys::VOLUME_NODE: primary.node}});
        let patch = Patch::Merge(
            json!({"metadata": metadata, "spec": if has_grown { capacity.clone() } else { json!({}) }}),
        );
        client
            .patch::<PersistentVolume>(None, &ObjectKey::of(&persistent.metadata).name, &patch)
            .await?;
    }

    // The binder sets the first capacity.
    if (1..bytes).contains(&storage_in(
        claim
            .status
            .as_ref()
            .and_then(|status| status.capacity.as_ref()),
    )) {
        let key = ObjectKey::of(&claim.metadata);
        client
            .patch_status::<PersistentVolumeClaim>(
                key.namespace(),
                &key.name,
                &Patch::Merge(json!({"status": capacity})),
            )
            .await?;
    }
    Ok(())
}
