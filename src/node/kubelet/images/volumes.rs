//! Read-only image volumes.
//!
//! Upstream delegates them to the runtime, which requires containerd 2.1. Snapshots work the same
//! in every version, so the kubelet mounts them like any other volume. A snapshot view lasts as
//! long as the volume and pins the layers, even if the image is retagged or removed.

use super::Puller;
use crate::pod;
use crate::runtime::info;
use crate::text;
use k8s_openapi::api::core::v1::{ImageVolumeSource, Pod};
use sampan_cri::containerd::types::Mount;
use sampan_cri::{Containerd, Images};

#[derive(Clone)]
pub struct ImageVolumes {
    pub containerd: Containerd,
    pub images: Images,
    pub puller: Puller,
}

/// The name of the snapshot view behind a Pod's volume.
pub(crate) fn view_key(uid: &str, volume: &str) -> String {
    format!("sampan-volume/{uid}/{volume}")
}

impl ImageVolumes {
    /// Pulls the image according to its pull policy and returns the mounts for its content.
    pub async fn mounts(
        &self,
        pod: &Pod,
        volume: &str,
        source: &ImageVolumeSource,
    ) -> Result<Vec<Mount>, String> {
        let failed = |error: sampan_cri::Error| text::grpc(&error);
        let snapshotter = info::snapshotter(&self.images).await.map_err(failed)?;
        let key = view_key(pod::uid(pod), volume);
        // Volumes are re-synced on every pod change, but the image is resolved only once.
        let known = self.containerd.view(&snapshotter, &key).await;
        if let Some(mounts) = known.map_err(failed)? {
            return Ok(mounts);
        }
        let reference = source.reference.as_deref().unwrap_or_default();
        let policy = source.pull_policy.as_deref().unwrap_or_default();
        let image = self.puller.ensure_for_volume(pod, reference, policy).await;
        let image = image.map_err(|none| format!("{}: {}", none.reason, none.message))?;
        let top = self.puller.images().top_layer(&image.id).await;
        let top = top.map_err(failed)?.ok_or_else(|| {
            format!("the container runtime does not report the layers of image {reference:?}")
        })?;
        let made = self.containerd.make_view(&snapshotter, &key, &top).await;
        made.map_err(failed)
    }

    /// Removes the snapshot views of a pod's image volumes.
    pub async fn forget(&self, uid: &str, volumes: &[String]) -> Result<(), String> {
        if volumes.is_empty() {
            return Ok(());
        }
        let snapshotter = info::snapshotter(&self.images).await;
        let snapshotter = snapshotter.map_err(|error| text::grpc(&error))?;
        for volume in volumes {
            let key = view_key(uid, volume);
            let removed = self.containerd.remove_view(&snapshotter, &key).await;
            removed.map_err(|error| text::grpc(&error))?;
        }
        Ok(())
    }
}
