//! Copies images from k3s's containerd into an archive, which Sampan imports when it starts.
//!
//! The two containerds may differ in version and snapshotter, so their directories cannot be shared.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufWriter};
use std::path::{Path, PathBuf};
use std::time::Duration;

use sampan_cri::containerd::services::images::v1::{Image, ListImagesRequest};
use sampan_cri::import::oci::{self, Descriptor, Index, ManifestDocument};
use sampan_cri::import::reference;
use sampan_cri::runtime::v1::ListContainersRequest;
use sampan_cri::{Containerd, Runtime};
use serde_json::json;

use crate::Error;

pub(crate) const SOCKET: &str = "/run/k3s/containerd/containerd.sock";
const CONTENT: &str = "agent/containerd/io.containerd.content.v1.content";
const TIMEOUT: Duration = Duration::from_secs(120);
/// The images of k3s's packaged components, which an air-gapped machine has from k3s's archive.
const PACKAGED: [&str; 3] = [
    "/rancher/mirrored-",
    "/rancher/klipper-",
    "/rancher/local-path-provisioner",
];
/// Indexes may point to indexes.
const MAX_DEPTH: usize = 4;

/// What k3s's containerd has.
#[derive(Default)]
pub(crate) struct Inventory {
    records: Vec<Image>,
    /// The images of its containers. An agent has no other way to know what is in use.
    pub(crate) in_use: BTreeSet<String>,
}

impl Inventory {
    pub(crate) async fn read() -> Result<Self, String> {
        let read = async {
            let channel = sampan_cri::connect(Path::new(SOCKET))
                .await
                .map_err(|error| sampan_util::chain(&error))?;
            let listed = Containerd::new(channel.clone())
                .images()
                .list(ListImagesRequest::default())
                .await;
            let records = listed
                .map_err(|status| status.message().to_owned())?
                .into_inner()
                .images;
            let containers = Runtime::new(channel)
                .list_containers(ListContainersRequest::default())
                .await;
            let containers = containers
                .map_err(|error| sampan_util::chain(&error))?
                .containers;
            let in_use = containers
                .into_iter()
                .map(|container| container.image_ref)
                .collect();
            Ok(Self { records, in_use })
        };
        tokio::time::timeout(TIMEOUT, read)
            .await
            .map_err(|elapsed| elapsed.to_string())?
    }
}

/// As containerd records it: in full, and by its digest alone if it has one.
fn record_name(image: &str) -> String {
    if image.starts_with("sha256:") {
        return image.to_owned();
    }
    let full = reference::normalize(image);
    let Some((name, digest)) = full.split_once('@') else {
        return full;
    };
    let untagged = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
    format!("{}@{digest}", untagged.map_or(name, |(name, _)| name))
}

#[derive(Default)]
pub(crate) struct Export {
    content: PathBuf,
    pub(crate) images: BTreeMap<String, Descriptor>,
    /// Sizes by path below the content store, which is laid out like an OCI archive.
    blobs: BTreeMap<String, u64>,
    /// Images whose compressed layers containerd has discarded.
    pub(crate) incomplete: Vec<String>,
}

impl Export {
    /// Takes the images that are in use, and those that were imported and so may be in no registry. Stale ones would only fill the disk.
    pub(crate) fn plan(inventory: &Inventory, k3s_data_dir: &Path) -> Self {
        let used = BTreeSet::from_iter(inventory.in_use.iter().map(|name| record_name(name)));
        let mut by_target: BTreeMap<&str, Vec<&Image>> = BTreeMap::new();
        for record in &inventory.records {
            let digest = record.target.as_ref().map_or("", |target| &target.digest);
            by_target.entry(digest).or_default().push(record);
        }
        let mut export = Self {
            content: k3s_data_dir.join(CONTENT),
            ..Self::default()
        };
        for records in by_target.values() {
            let any = |test: &dyn Fn(&Image) -> bool| records.iter().any(|record| test(record));
            let is_imported = !any(&|one| one.name.contains('@'))
                || any(&|one| one.labels.contains_key("io.cri-containerd.pinned"));
            let is_packaged = any(&|one| PACKAGED.iter().any(|part| one.name.contains(part)));
            if any(&|one| used.contains(&one.name)) || (is_imported && !is_packaged) {
                records
                    .iter()
                    .filter(|one| !one.name.starts_with("sha256:"))
                    .for_each(|one| export.add(one));
            }
        }
        export
    }

    fn add(&mut self, record: &Image) {
        let target = record.target.clone().unwrap_or_default();
        let target = Descriptor {
            media_type: target.media_type,
            digest: target.digest,
            size: target.size.try_into().unwrap_or_default(),
            platform: None,
            annotations: [("io.containerd.image.name".to_owned(), record.name.clone())].into(),
        };
        match self.blobs_of(&target, MAX_DEPTH) {
            Some(blobs) => {
                self.blobs.extend(blobs);
                self.images.insert(record.name.clone(), target);
            }
            None => self.incomplete.push(record.name.clone()),
        }
    }

    fn blob(&self, descriptor: &Descriptor) -> Option<(String, u64)> {
        let hex = descriptor
            .digest
            .strip_prefix("sha256:")
            .filter(|hex| hex.bytes().all(|byte| byte.is_ascii_hexdigit()))?;
        let name = format!("blobs/sha256/{hex}");
        let size = fs::metadata(self.content.join(&name)).ok()?.len();
        (size == descriptor.size).then_some((name, size))
    }

    /// All that this machine needs of an image, if it is there.
    fn blobs_of(&self, target: &Descriptor, depth: usize) -> Option<Vec<(String, u64)>> {
        let own = self.blob(target)?;
        let document = sampan_util::file::read_bytes(&self.content.join(&own.0)).ok()?;
        let mut blobs = if target.is_index() {
            let (index, depth): (Index, _) = (
                serde_json::from_slice(&document).ok()?,
                depth.checked_sub(1)?,
            );
            let children = oci::candidates(&index.manifests, oci::host_architecture());
            children
                .into_iter()
                .find_map(|child| self.blobs_of(child, depth))?
        } else {
            let manifest: ManifestDocument = serde_json::from_slice(&document).ok()?;
            manifest
                .layers
                .iter()
                .chain([&manifest.config])
                .map(|one| self.blob(one))
                .collect::<Option<_>>()?
        };
        blobs.push(own);
        Some(blobs)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.blobs.values().sum()
    }

    pub(crate) fn write(&self, path: &Path) -> Result<(), Error> {
        let write = || -> io::Result<()> {
            let mut archive =
                tar::Builder::new(BufWriter::with_capacity(1 << 20, File::create(path)?));
            let index =
                json!({"schemaVersion": 2, "manifests": Vec::from_iter(self.images.values())});
            for (name, document) in [
                ("oci-layout", json!({"imageLayoutVersion": "1.0.0"})),
                ("index.json", index),
            ] {
                let (text, mut header) = (document.to_string(), tar::Header::new_gnu());
                header.set_size(text.len() as u64);
                header.set_mode(0o644);
                archive.append_data(&mut header, name, text.as_bytes())?;
            }
            // Sampan's importer reads no sparse members.
            archive.sparse(false);
            for name in self.blobs.keys() {
                archive.append_path_with_name(self.content.join(name), name)?;
            }
            archive.into_inner()?.into_inner()?.sync_all()
        };
        write().map_err(Error::file("write", path))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_cri::containerd::types;
    use sampan_cri::import::layout;

    use super::*;
    use crate::files::testing::Tree;

    /// An image as a pull leaves it: an index, of which only this machine's manifest is there.
    fn store(tree: &Tree, content: &str, has_layer: bool) -> types::Descriptor {
        let blob = |media_type: &str, text: String, is_present: bool| {
            let digest = oci::digest(text.as_bytes());
            if is_present {
                tree.write(
                    &format!("{CONTENT}/blobs/{}", digest.replace(':', "/")),
                    &text,
                );
            }
            json!({"mediaType": media_type, "digest": digest, "size": text.len()})
        };
        let layer = blob(oci::OCI_LAYER, content.to_owned(), has_layer);
        let config = blob(
            oci::OCI_CONFIG,
            json!({"rootfs": {"diff_ids": [layer["digest"]]}}).to_string(),
            true,
        );
        let manifest = json!({"schemaVersion": 2, "config": config, "layers": [layer]});
        let mut own = blob(oci::OCI_MANIFEST, manifest.to_string(), true);
        own["platform"] = json!({"os": "linux", "architecture": oci::host_architecture()});
        let other = blob(oci::OCI_MANIFEST, "another platform".to_owned(), false);
        let index = blob(
            oci::OCI_INDEX,
            json!({"manifests": [other, own]}).to_string(),
            true,
        );
        types::Descriptor {
            media_type: oci::OCI_INDEX.to_owned(),
            digest: index["digest"].as_str().unwrap().to_owned(),
            size: index["size"].as_i64().unwrap(),
            ..types::Descriptor::default()
        }
    }

    #[test]
    fn used_and_imported_images_reach_the_importer() {
        let tree = Tree::new("images");
        let mut inventory = Inventory::default();
        for (names, has_layer) in [
            (
                "docker.io/library/web:1 docker.io/library/web@sha256:1 sha256:a",
                true,
            ),
            (
                "docker.io/library/web:0 docker.io/library/web@sha256:0",
                true,
            ),
            ("r.test:5000/db@sha256:2", true),
            ("r.test/running:1 r.test/running@sha256:3 sha256:b", true),
            ("localhost/own:1", true),
            ("docker.io/rancher/mirrored-pause:3.6", true),
            ("localhost/discarded:1", false),
        ] {
            let target = Some(store(&tree, names, has_layer));
            let record = |name: &str| Image {
                name: name.to_owned(),
                target: target.clone(),
                ..Image::default()
            };
            inventory.records.extend(names.split(' ').map(record));
        }
        inventory.in_use = ["web:1", "r.test:5000/db:16@sha256:2", "sha256:b"]
            .map(str::to_owned)
            .into();
        let export = Export::plan(&inventory, &tree.0);
        assert_eq!(export.incomplete, ["localhost/discarded:1"]);
        let archive = tree.0.join("images.tar");
        export.write(&archive).unwrap();
        let images = layout::read(&archive, &tree.0).unwrap().images;
        let names = Vec::from_iter(images.into_iter().map(|image| image.name));
        let expected = "docker.io/library/web:1 docker.io/library/web@sha256:1 localhost/own:1 r.test/running:1 r.test/running@sha256:3 r.test:5000/db@sha256:2";
        assert_eq!(names.join(" "), expected);
    }
}
