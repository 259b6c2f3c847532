//! Describes the images in containerd's content store, and what pulls have added to it.

use std::path::Path;
use std::time::SystemTime;

use sampan_util::task;

use super::oci::{self, ConfigDocument, Descriptor, Index};
use super::repair::{complete_manifest, read_blob};
use super::{Error, Image, Importer, Manifest};
use crate::containerd::services::content::v1 as content;
use crate::containerd::services::images::v1::GetImageRequest;

impl Importer {
    /// The image with exactly this name, if all its blobs are there, and the Unix time at which it got the name.
    pub async fn describe(&self, root: &Path, name: &str) -> Option<(Image, i64)> {
        let request = GetImageRequest {
            name: name.to_owned(),
        };
        let record = self
            .containerd
            .images()
            .get(request)
            .await
            .ok()?
            .into_inner()
            .image?;
        let target = record.target?;
        let target = Descriptor {
            media_type: target.media_type,
            digest: target.digest,
            size: target.size.try_into().ok()?,
            ..Descriptor::default()
        };

        let (root, name) = (root.to_owned(), record.name);
        let image = task::spawn_blocking(move || resolve(&root, name, target))
            .await
            .ok()??;
        Some((image, record.updated_at?.seconds))
    }

    /// Whether a pull from this registry has stored anything since `since`, or any download has begun.
    pub async fn has_downloaded(&self, registry: &str, since: SystemTime) -> Result<bool, Error> {
        let failed = |status| crate::Error::call("content list", status);
        let is_new = |time: Option<prost_types::Timestamp>| {
            time.and_then(|time| SystemTime::try_from(time).ok()) >= Some(since)
        };
        let mut client = self.containerd.content();
        let active = client
            .list_statuses(content::ListStatusesRequest::default())
            .await
            .map_err(failed)?
            .into_inner();
        if active
            .statuses
            .iter()
            .any(|one| !one.r#ref.starts_with("sampan-") && is_new(one.updated_at))
        {
            return Ok(true);
        }

        let host = registry.rsplit_once(':').map_or(registry, |(host, _)| host);
        let filters = vec![format!(
            "labels.\"containerd.io/distribution.source.{host}\""
        )];
        let mut pages = client
            .list(content::ListContentRequest { filters })
            .await
            .map_err(failed)?
            .into_inner();
        while let Some(page) = pages.message().await.map_err(failed)? {
            if page.info.iter().any(|blob| is_new(blob.updated_at)) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Whether the image with this ID is for another architecture. containerd pulls those too, unless they have an index.
pub fn is_foreign(root: &Path, id: &str) -> bool {
    read_blob::<ConfigDocument>(root, id)
        .is_some_and(|config| !["", oci::host_architecture()].contains(&&*config.architecture))
}

fn resolve(root: &Path, name: String, target: Descriptor) -> Option<Image> {
    let complete = |descriptor: Descriptor| {
        let manifest = oci::is_digest(&descriptor.digest)
            .then(|| complete_manifest(root, &descriptor.digest))??;
        (!is_foreign(root, &manifest.config.digest)).then_some(Manifest {
            descriptor,
            ..manifest
        })
    };
    let candidates = match target.is_index() {
        true => read_blob::<Index>(root, &target.digest)?.manifests,
        false => vec![target.clone()],
    };
    let manifest = oci::candidates(&candidates, oci::host_architecture())
        .into_iter()
        .cloned()
        .find_map(complete)?;
    let index = target
        .is_index()
        .then(|| (target.clone(), vec![manifest.descriptor.clone()]));
    Some(Image {
        name,
        target,
        indexes: Vec::from_iter(index),
        manifest,
    })
}
