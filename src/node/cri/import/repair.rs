//! Unpacks images again whose layers may not have reached the disk.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use futures_util::TryStreamExt as _;
use serde::de::DeserializeOwned;
use tonic::Code;

use super::oci::{ConfigDocument, Descriptor, ManifestDocument};
use super::{Error, Importer, Manifest, unpack};
use crate::containerd::services::content::v1 as content;
use crate::containerd::services::snapshots::v1::{
    Info, Kind, ListSnapshotsRequest, RemoveSnapshotRequest,
};
use crate::runtime::v1::{ImageSpec, RemoveImageRequest};

/// Below containerd's root directory.
const BLOBS: &str = "io.containerd.content.v1.content/blobs";

impl Importer {
    /// Identifies each unpacked layer. One that is removed and unpacked again gets another ID.
    pub async fn layer_ids(&self) -> Result<BTreeSet<String>, Error> {
        Ok(self
            .snapshots()
            .await?
            .iter()
            .filter_map(layer_id)
            .collect())
    }

    /// Unpacks all layers again that are not in `durable`. An image that lacks a blob for that is removed, so that it
    /// is pulled or imported again. No container may be running. `root` is containerd's root directory.
    pub async fn repair(&self, root: &Path, durable: &BTreeSet<String>) -> Result<(), Error> {
        let snapshots = self.snapshots().await?;
        let suspects = suspects(&snapshots, durable);
        for name in &suspects {
            let request = RemoveSnapshotRequest {
                snapshotter: self.snapshotter.clone(),
                key: (*name).to_owned(),
            };
            unless_gone(
                "snapshot remove",
                self.containerd.snapshots().remove(request).await,
            )?;
        }

        // The configuration of an image that was unpacked names its top layer.
        let blobs = self.drop_lost_blobs(root).await?;
        let label = format!("containerd.io/gc.ref.snapshot.{}", self.snapshotter);
        let is_unpacked = |top: &String| {
            !suspects.contains(&top.as_str()) && snapshots.iter().any(|one| one.name == *top)
        };
        for config in &blobs {
            if config
                .labels
                .get(&label)
                .is_some_and(|top| !is_unpacked(top))
            {
                self.unpack_again(root, &blobs, &config.digest).await?;
            }
        }
        Ok(())
    }

    async fn unpack_again(
        &self,
        root: &Path,
        blobs: &[content::Info],
        image: &str,
    ) -> Result<(), Error> {
        let parents = blobs
            .iter()
            .filter(|blob| blob.labels.values().any(|child| child == image));
        let manifests: Vec<Manifest> = parents
            .filter_map(|blob| complete_manifest(root, &blob.digest))
            .collect();
        let Some(manifest) = manifests.first() else {
            tracing::warn!(
                image,
                "an image was not completely written to disk; it will be pulled or imported again"
            );
            let image = Some(ImageSpec {
                image: image.to_owned(),
                ..ImageSpec::default()
            });
            self.cri.remove_image(RemoveImageRequest { image }).await?;
            return Ok(());
        };

        tracing::info!(
            image,
            "an image may not have been completely written to disk; unpacking it again"
        );
        let lease = self.lease().await?;
        let unpacked = unpack::layers(
            &self.containerd.with_lease(&lease),
            &self.snapshotter,
            manifest,
        )
        .await;
        self.release(lease).await;
        unpacked.map(drop)
    }

    /// Makes containerd forget the blobs whose files are gone, as it would never fetch them again. Returns the others.
    async fn drop_lost_blobs(&self, root: &Path) -> Result<Vec<content::Info>, Error> {
        let failed = |status| crate::Error::call("content list", status);
        let mut client = self.containerd.content();
        let pages = client
            .list(content::ListContentRequest::default())
            .await
            .map_err(failed)?;
        let blobs = pages
            .into_inner()
            .map_ok(|page| page.info)
            .try_concat()
            .await
            .map_err(failed)?;

        let (lost, present): (Vec<_>, _) = blobs
            .into_iter()
            .partition(|blob| is_lost(root, &blob.digest));
        for content::Info { digest, .. } in lost {
            unless_gone(
                "content delete",
                client
                    .delete(content::DeleteContentRequest { digest })
                    .await,
            )?;
        }
        Ok(present)
    }

    async fn snapshots(&self) -> Result<Vec<Info>, crate::Error> {
        let failed = |status| crate::Error::call("snapshot list", status);
        let request = ListSnapshotsRequest {
            snapshotter: self.snapshotter.clone(),
            filters: Vec::new(),
        };
        let pages = self
            .containerd
            .snapshots()
            .list(request)
            .await
            .map_err(failed)?;
        pages
            .into_inner()
            .map_ok(|page| page.info)
            .try_concat()
            .await
            .map_err(failed)
    }
}

/// `None` for the snapshot of a container.
fn layer_id(snapshot: &Info) -> Option<String> {
    let created = snapshot.created_at.unwrap_or_default();
    (snapshot.kind() == Kind::Committed).then(|| format!("{} {created}", snapshot.name))
}

/// The layers that are not durable and all snapshots on top of them, children before their parents.
fn suspects<'a>(snapshots: &'a [Info], durable: &BTreeSet<String>) -> Vec<&'a str> {
    let parent = |child: &&'a Info| snapshots.iter().find(|one| one.name == child.parent);
    let ancestry = |snapshot: &'a Info| std::iter::successors(Some(snapshot), parent);
    let mut found: Vec<&Info> = snapshots.iter().collect();
    found.retain(|one| {
        ancestry(one)
            .filter_map(layer_id)
            .any(|id| !durable.contains(&id))
    });
    found.sort_by_cached_key(|one| ancestry(one).count());
    found
        .into_iter()
        .rev()
        .map(|one| one.name.as_str())
        .collect()
}

/// `None` if the blob is no manifest, or if any blob of its image is missing.
pub(super) fn complete_manifest(root: &Path, digest: &str) -> Option<Manifest> {
    let ManifestDocument { config, layers, .. } = read_blob(root, digest)?;
    let diff_ids = read_blob::<ConfigDocument>(root, &config.digest)?
        .rootfs
        .diff_ids;
    let is_complete =
        layers.len() == diff_ids.len() && !layers.iter().any(|layer| is_lost(root, &layer.digest));
    is_complete.then(|| Manifest {
        descriptor: Descriptor::default(),
        config,
        layers,
        diff_ids,
    })
}

/// The file of a blob below containerd's root directory. The digest must be well-formed.
pub fn blob_path(root: &Path, digest: &str) -> PathBuf {
    root.join(BLOBS).join(digest.replace(':', "/"))
}

/// containerd flushes a blob before it renames it into place, so a power cut leaves it whole or absent.
fn is_lost(root: &Path, digest: &str) -> bool {
    matches!(blob_path(root, digest).try_exists(), Ok(false))
}

pub(super) fn read_blob<T: DeserializeOwned>(root: &Path, digest: &str) -> Option<T> {
    serde_json::from_slice(&fs::read(blob_path(root, digest)).ok()?).ok()
}

/// containerd's garbage collector runs meanwhile.
fn unless_gone<T>(
    call: &'static str,
    result: Result<T, tonic::Status>,
) -> Result<(), crate::Error> {
    match result {
        Err(status) if status.code() != Code::NotFound => Err(crate::Error::call(call, status)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_of_format_1_vouches_only_for_the_layers_that_it_lists() {
        let layer = |name: &str, parent: &str, seconds| Info {
            name: name.to_owned(),
            parent: parent.to_owned(),
            kind: Kind::Committed.into(),
            created_at: Some(prost_types::Timestamp { seconds, nanos: 5 }),
            ..Info::default()
        };
        let snapshots = [
            layer("base", "", 60),
            layer("unpacked-again", "base", 120),
            layer("top", "unpacked-again", 60),
        ];
        let record = [
            "base 1970-01-01T00:01:00.000000005Z",
            "top 1970-01-01T00:01:00.000000005Z",
            "unpacked-again 1970-01-01T00:01:00.000000005Z",
        ];
        let durable = record.map(str::to_owned).into();
        assert_eq!(suspects(&snapshots, &durable), ["top", "unpacked-again"]);
    }
}
