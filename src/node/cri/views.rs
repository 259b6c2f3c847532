//! Read-only snapshot views of an image's root file system: its top layer with all layers below it.

use crate::clients::Containerd;
use crate::containerd::services::snapshots::v1::{
    MountsRequest, RemoveSnapshotRequest, ViewSnapshotRequest,
};
use crate::containerd::types::Mount;
use crate::runtime::v1::{ImageSpec, ImageStatusRequest};
use crate::{Error, Images};
use std::collections::HashMap;
use tonic::Code;

/// Protects a snapshot and its parents from containerd's garbage collector.
const ROOT: &str = "containerd.io/gc.root";

impl Containerd {
    /// The mounts of a view; `None` if there is no view with that key.
    pub async fn view(&self, snapshotter: &str, key: &str) -> Result<Option<Vec<Mount>>, Error> {
        let request = MountsRequest {
            snapshotter: snapshotter.to_owned(),
            key: key.to_owned(),
        };
        match self.snapshots().mounts(request).await {
            Ok(reply) => Ok(Some(reply.into_inner().mounts)),
            Err(status) if status.code() == Code::NotFound => Ok(None),
            Err(status) => Err(Error::call("snapshot mounts", status)),
        }
    }

    /// Creates a view of all layers up to `top`; it exists until it is removed.
    pub async fn make_view(
        &self,
        snapshotter: &str,
        key: &str,
        top: &str,
    ) -> Result<Vec<Mount>, Error> {
        let request = ViewSnapshotRequest {
            snapshotter: snapshotter.to_owned(),
            key: key.to_owned(),
            parent: top.to_owned(),
            labels: HashMap::from([(ROOT.to_owned(), "volume".to_owned())]),
        };
        let reply = self.snapshots().view(request).await;
        reply
            .map(|reply| reply.into_inner().mounts)
            .map_err(|status| Error::call("snapshot view", status))
    }

    pub async fn remove_view(&self, snapshotter: &str, key: &str) -> Result<(), Error> {
        let request = RemoveSnapshotRequest {
            snapshotter: snapshotter.to_owned(),
            key: key.to_owned(),
        };
        match self.snapshots().remove(request).await {
            Err(status) if status.code() != Code::NotFound => {
                Err(Error::call("snapshot remove", status))
            }
            _ => Ok(()),
        }
    }
}

impl Images {
    /// The chain ID of an image's top layer; only containerd reports it.
    pub async fn top_layer(&self, image: &str) -> Result<Option<String>, Error> {
        let request = ImageStatusRequest {
            image: Some(ImageSpec {
                image: image.to_owned(),
                ..ImageSpec::default()
            }),
            verbose: true,
        };
        let info = self.image_status(request).await?.info;
        let info: Option<serde_json::Value> = info
            .get("info")
            .and_then(|text| serde_json::from_str(text).ok());
        let top = info.as_ref().and_then(|info| info["chainID"].as_str());
        Ok(top.filter(|top| !top.is_empty()).map(str::to_owned))
    }
}
