//! Starts and removes the Pod that mounts a [`foreign`] volume while it is copied.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Event, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use sampan_client::nodes::is_ready;
use sampan_client::{Client, DeleteOptions, Error, ListParams, ObjectKey, optional, pod};
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::foreign::{self, Reader};
use sampan_volumes_backup_repository::NAMESPACE;

use crate::{Dialog, POLL_INTERVAL};

/// For a driver to attach, mount or detach a volume.
const DRIVER_TIMEOUT: Duration = Duration::from_mins(5);

#[derive(Debug, thiserror::Error)]
pub enum ReaderError {
    #[error(transparent)]
    Api(#[from] Error),
    #[error(transparent)]
    Manifest(#[from] serde_json::Error),
    #[error("failed while {0}")]
    Failed(String),
    #[error("timed out while {0}")]
    TimedOut(String),
}

pub(crate) async fn start_reader(
    client: &Client,
    dialog: &Dialog,
    source: &Volume,
) -> Result<(), ReaderError> {
    let name = foreign::reader_name(&source.claim);
    let reader = Reader::new(source)?;
    client.create(&reader.volume).await?;
    client.create(&reader.claim).await?;

    // The kubelet would back off from a claim that is not bound yet.
    let began = Instant::now();
    let is_bound = |claim: PersistentVolumeClaim| {
        claim.status.and_then(|status| status.phase).as_deref() == Some("Bound")
    };
    while !is_bound(client.get(Some(NAMESPACE), &name).await?) {
        pause(dialog, began, "binding the original").await?;
    }

    let mut pod = client.create(&reader.pod).await?;
    while !foreign::has_mounted(&pod) {
        let mut phase = format!("mounting the original on node {}", source.node);
        if let Some(warning) = last_warning(client, &pod).await? {
            phase = format!("{phase}: {warning}");
        }
        if pod::is_terminal_phase(pod::phase(&pod)) {
            return Err(ReaderError::Failed(phase));
        }
        pause(dialog, began, &phase).await?;
        pod = client.get(Some(NAMESPACE), &name).await?;
    }
    Ok(())
}

/// Does nothing if the claim has no reader. Its PersistentVolume is the first object to come, and the last to go.
pub(crate) async fn remove_reader(
    client: &Client,
    dialog: &Dialog,
    claim: &ObjectKey,
) -> Result<(), ReaderError> {
    let name = foreign::reader_name(claim);
    if !exists::<PersistentVolume>(client, None, &name).await? {
        return Ok(());
    }
    abandon_reader_on_dead_node(client, &name).await?;
    delete_and_wait::<Pod>(client, dialog, Some(NAMESPACE), &name).await?;
    wait_until_detached(client, dialog, &name).await?;
    delete_and_wait::<PersistentVolumeClaim>(client, dialog, Some(NAMESPACE), &name).await?;
    delete_and_wait::<PersistentVolume>(client, dialog, None, &name).await
}

/// Such a node confirms no deletion, which would keep the app stopped. The reader writes nothing, so it need not be fenced.
async fn abandon_reader_on_dead_node(client: &Client, name: &str) -> Result<(), ReaderError> {
    let reader = client.get_opt::<Pod>(Some(NAMESPACE), name).await?;
    let Some(node) = reader.and_then(|pod| pod.spec?.node_name) else {
        return Ok(());
    };
    let node = client.get_opt::<Node>(None, &node).await?;
    if !node.is_some_and(|node| is_ready(&node)) {
        let options = DeleteOptions::default().grace_period(0);
        let deleted = client.delete::<Pod>(Some(NAMESPACE), name, &options);
        optional(deleted.await)?;
    }
    Ok(())
}

/// A driver needs the PersistentVolume to detach it.
pub(crate) async fn wait_until_detached(
    client: &Client,
    dialog: &Dialog,
    volume: &str,
) -> Result<(), ReaderError> {
    let began = Instant::now();
    loop {
        let all: Vec<VolumeAttachment> = client.list(None, &ListParams::default()).await?;
        let mut specs = all.into_iter().map(|attachment| attachment.spec);
        let Some(attached) =
            specs.find(|spec| spec.source.persistent_volume_name.as_deref() == Some(volume))
        else {
            return Ok(());
        };
        let phase = format!("detaching the original from node {}", attached.node_name);
        pause(dialog, began, &phase).await?;
    }
}

async fn last_warning(client: &Client, pod: &Pod) -> Result<Option<String>, ReaderError> {
    let about = ListParams::fields(format!("involvedObject.uid={},type=Warning", pod::uid(pod)));
    let events: Vec<Event> = client.list(Some(NAMESPACE), &about).await?;
    let last = events
        .into_iter()
        .max_by_key(|event| event.last_timestamp.clone());
    Ok(last.and_then(|event| event.message))
}

async fn exists<K: sampan_client::Resource>(
    client: &Client,
    namespace: Option<&str>,
    name: &str,
) -> Result<bool, ReaderError> {
    Ok(client.get_opt::<K>(namespace, name).await?.is_some())
}

async fn delete_and_wait<K: sampan_client::Resource>(
    client: &Client,
    dialog: &Dialog,
    namespace: Option<&str>,
    name: &str,
) -> Result<(), ReaderError> {
    let options = DeleteOptions::default();
    optional(client.delete::<K>(namespace, name, &options).await)?;
    let began = Instant::now();
    while exists::<K>(client, namespace, name).await? {
        pause(dialog, began, "unmounting the original").await?;
    }
    Ok(())
}

/// Waits between two polls, or fails if the wait has taken too long.
async fn pause(dialog: &Dialog, began: Instant, phase: &str) -> Result<(), ReaderError> {
    if began.elapsed() >= DRIVER_TIMEOUT {
        return Err(ReaderError::TimedOut(phase.to_owned()));
    }
    dialog.phase(phase);
    tokio::time::sleep(POLL_INTERVAL * 3).await;
    Ok(())
}
