//! `sampan image`: stores an archive's blobs on this server, and records its names for the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::future::join_all;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::crd::modify_with_definer;
use sampan_client::{Client, DeleteOptions, HttpsTransport, ListParams, nodes, optional};
use sampan_cri::import::archive::Archive;
use sampan_cri::import::oci::Descriptor;
use sampan_cri::import::reference::{canonical, repository};
use sampan_cri::import::{self, BlobData, Bundle, Manifest, layout};
use sampan_kubelet::images::protocol::{
    CachedImage, IMPORTS_DIRECTORY, INVENTORY_PATH, is_digest_of,
};
use sampan_types::keys;

use crate::kubelets;
use crate::resources::{ImportedContent, ImportedImage};

const COPY_BYTES: usize = 1 << 20;
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// A name that an import binds to a manifest, for one architecture.
struct Binding {
    name: String,
    architecture: String,
    manifest: Manifest,
    is_alias: bool,
}

/// The blobs of this server's imports, locked against other commands.
pub struct ImportStore {
    client: Client,
    /// Creates the CRD at the first import.
    definer: Client,
    node: String,
    directory: PathBuf,
    lock: File,
}

impl ImportStore {
    pub fn open(client: Client, node: String, agent_dir: &Path) -> anyhow::Result<Self> {
        let directory = agent_dir.join(IMPORTS_DIRECTORY);
        sampan_pki::files::create_private_dir(&directory)?;
        let lock = File::open(&directory)?;
        lock.lock()
            .with_context(|| format!("cannot lock {}", directory.display()))?;
        Ok(Self {
            definer: client.clone(),
            client,
            node,
            directory,
            lock,
        })
    }

    /// Lets another client create the CRD, so that the importing user needs no permission for CRDs.
    pub(crate) fn with_definer(self, definer: Client) -> Self {
        Self { definer, ..self }
    }

    /// Saves a pipe, since an archive is not read in order. The file lasts until [`Self::prune`].
    pub fn spool(&self, mut input: impl Read) -> anyhow::Result<PathBuf> {
        let path = self.directory.join("input");
        let size =
            io::copy(&mut input, &mut File::create(&path)?).context("cannot save the input")?;
        ensure!(size > 0, "the input is empty");
        Ok(path)
    }

    /// Imports the archive's images for each architecture that a node has. Returns their names and architectures.
    pub async fn import(&self, path: &Path) -> anyhow::Result<Vec<(String, String)>> {
        let nodes: Vec<Node> = self.client.list(None, &ListParams::default()).await?;
        ensure!(
            nodes.iter().any(|node| nodes::name(node) == self.node),
            "this server's node {} is not registered",
            self.node
        );
        let mut architectures = BTreeSet::from_iter(nodes.iter().map(kubelets::architecture));
        architectures.remove("");

        let archive = Archive::open(path, &self.directory)?;
        let mut bindings = Vec::new();
        for architecture in &architectures {
            let bundle = match layout::read_for(&archive, path, architecture) {
                Err(import::Error::NoImage { .. }) => continue,
                bundle => bundle?,
            };
            for image in &bundle.images {
                ensure!(
                    image.manifest.layers.len() == image.manifest.diff_ids.len(),
                    "the layers of {} do not match its configuration",
                    image.name
                );
                for blob in image.manifest.blobs() {
                    self.store(&bundle, blob)
                        .with_context(|| format!("cannot import {}", image.name))?;
                }
                let mut layers = image.manifest.layers.iter().zip(&image.manifest.diff_ids);
                ensure!(
                    !layers.any(|(layer, id)| is_plain_tar(&bundle, layer) && layer.digest != *id),
                    "a layer of {} is damaged",
                    image.name
                );
                for (index, _) in &image.indexes {
                    verified(&bundle, index)
                        .with_context(|| format!("cannot import {}", image.name))?;
                }

                let own_name = canonical(&image.name);
                for name in [own_name.clone()]
                    .into_iter()
                    .chain(bundle.digest_names(image))
                {
                    bindings.push(Binding {
                        is_alias: name != own_name,
                        name,
                        architecture: (*architecture).to_owned(),
                        manifest: image.manifest.clone(),
                    });
                }
            }
        }
        ensure!(
            !bindings.is_empty(),
            "the file is not from `docker save NAME:TAG`, or has no image for this cluster's architectures: {}",
            Vec::from_iter(architectures).join(", ")
        );
        self.lock.sync_all()?;

        let mut imported = Vec::new();
        for binding in bindings {
            if !binding.is_alias {
                imported.push((binding.name.clone(), binding.architecture.clone()));
            }
            self.bind(binding).await?;
        }
        Ok(imported)
    }

    async fn bind(&self, binding: Binding) -> Result<(), sampan_client::Error> {
        let alias_label =
            || BTreeMap::from([(keys::IMAGES_DIGEST_ALIAS.to_owned(), "true".to_owned())]);
        let metadata = ObjectMeta {
            name: Some(ImportedImage::name_of(&binding.name)),
            labels: binding.is_alias.then(alias_label),
            ..ObjectMeta::default()
        };
        let content = ImportedContent {
            node: self.node.clone(),
            manifest: binding.manifest,
        };
        let bind = |record: &mut ImportedImage| {
            if !binding.is_alias
                && let Some(labels) = &mut record.metadata.labels
            {
                labels.remove(keys::IMAGES_DIGEST_ALIAS);
            }
            record.image = binding.name;
            record.architectures.insert(binding.architecture, content);
        };
        modify_with_definer(&self.client, &self.definer, metadata, bind).await
    }

    /// Also replaces a blob that is there, so that a second import repairs a damaged one.
    fn store(&self, bundle: &Bundle, blob: &Descriptor) -> anyhow::Result<()> {
        let digest = &blob.digest;
        let data = verified(bundle, blob)?;

        let partial = self.directory.join("partial");
        let mut file = File::create(&partial)?;
        for offset in (0..blob.size).step_by(COPY_BYTES) {
            file.write_all(&data.read_at(offset, COPY_BYTES)?)?;
        }
        file.sync_all()?;
        Ok(fs::rename(partial, self.directory.join(digest))?)
    }

    pub async fn remove(&self, image: &str) -> anyhow::Result<()> {
        let name = ImportedImage::name_of(&canonical(image));
        match self
            .client
            .delete::<ImportedImage>(None, &name, &DeleteOptions::default())
            .await
        {
            Err(error) if error.is_not_found() => {
                anyhow::bail!("{image} was not imported; see `sampan image list`")
            }
            deleted => Ok(deleted?),
        }
    }

    /// Deletes the digest aliases and the files that no import refers to.
    pub async fn prune(&self) -> anyhow::Result<()> {
        let imports = imports(&self.client).await?;
        let mut retained = Vec::new();
        for import in &imports {
            if is_orphaned_alias(import, &imports) {
                let name = ImportedImage::name_of(&import.image);
                let options = DeleteOptions::default();
                let deleted = self.client.delete::<ImportedImage>(None, &name, &options);
                sampan_client::unless_gone(deleted.await)?;
            } else {
                retained.push(import);
            }
        }

        let blobs = retained
            .iter()
            .flat_map(|import| import.architectures.values())
            .flat_map(|content| content.manifest.blobs());
        let needed = BTreeSet::from_iter(blobs.map(|blob| self.directory.join(&blob.digest)));
        for entry in fs::read_dir(&self.directory)? {
            let path = entry?.path();
            if !needed.contains(&path) {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

/// The blob's bytes, if they match its size and digest.
fn verified<'a>(bundle: &'a Bundle, blob: &Descriptor) -> anyhow::Result<&'a BlobData> {
    let digest = &blob.digest;
    let data = bundle
        .blobs
        .get(digest)
        .with_context(|| format!("the archive lacks the blob {digest}"))?;
    ensure!(
        data.size() == blob.size && data.digest()? == *digest,
        "the blob {digest} is damaged"
    );
    Ok(data)
}

fn is_alias(import: &ImportedImage) -> bool {
    let labels = import.metadata.labels.as_ref();
    labels.is_some_and(|labels| labels.contains_key(keys::IMAGES_DIGEST_ALIAS))
}

/// Whether this is the digest alias of a version that every name in its repository has left.
fn is_orphaned_alias(import: &ImportedImage, all: &[ImportedImage]) -> bool {
    let is_same_version = |other: &ImportedContent| {
        let mut own = import.architectures.values();
        own.any(|content| content.manifest == other.manifest)
    };
    let is_owner = |other: &ImportedImage| {
        !is_alias(other)
            && repository(&other.image) == repository(&import.image)
            && other.architectures.values().any(is_same_version)
    };
    is_alias(import) && !all.iter().any(is_owner)
}

/// The digest of such a layer is in the image's configuration, which is the only checksum that `docker save` may write.
fn is_plain_tar(bundle: &Bundle, layer: &Descriptor) -> bool {
    const MAGIC_OFFSET: u64 = 257;
    bundle.blobs.get(&layer.digest).is_some_and(|data| {
        data.read_at(MAGIC_OFFSET, 5)
            .is_ok_and(|magic| magic == "ustar")
    })
}

async fn imports(client: &Client) -> Result<Vec<ImportedImage>, sampan_client::Error> {
    optional(client.list(None, &ListParams::default()).await).map(Option::unwrap_or_default)
}

/// Where one version of an image is.
#[derive(Default)]
pub struct ImageLocations {
    pub architecture: String,
    pub size: u64,
    pub imported_on: Option<String>,
    pub nodes: Vec<String>,
}

#[derive(Default)]
pub struct ImageListing {
    /// By name and ID.
    pub images: BTreeMap<(String, String), ImageLocations>,
    pub silent_nodes: Vec<String>,
}

pub async fn list(client: &Client, transport: &HttpsTransport) -> anyhow::Result<ImageListing> {
    let mut listing = ImageListing::default();
    let imports = imports(client).await?;
    for import in imports.into_iter().filter(|import| !is_alias(import)) {
        for (architecture, ImportedContent { node, manifest }) in import.architectures {
            let locations = ImageLocations {
                architecture,
                size: manifest.size(),
                imported_on: Some(node),
                nodes: Vec::new(),
            };
            listing
                .images
                .insert((import.image.clone(), manifest.config.digest), locations);
        }
    }

    let nodes: Vec<Node> = client.list(None, &ListParams::default()).await?;
    let inventory = async |node: &Node| -> Option<Vec<CachedImage>> {
        let path = format!("/api/v1/nodes/{}/proxy{INVENTORY_PATH}", nodes::name(node));
        serde_json::from_slice(
            &tokio::time::timeout(LIST_TIMEOUT, transport.get_path(&path))
                .await
                .ok()?
                .ok()?,
        )
        .ok()
    };
    for (node, images) in nodes
        .iter()
        .zip(join_all(nodes.iter().map(inventory)).await)
    {
        if images.is_none() {
            listing.silent_nodes.push(nodes::name(node).to_owned());
        }
        for CachedImage {
            mut names, size, ..
        } in images.unwrap_or_default()
        {
            let id = names.pop().unwrap_or_default();
            let tags = Vec::from_iter(names.iter().filter(|name| !name.contains('@')).cloned());
            names.retain(|name| !tags.iter().any(|tag| is_digest_of(name, tag)));
            for name in names {
                let locations = listing.images.entry((name, id.clone())).or_default();
                (locations.size, locations.architecture) =
                    (size, kubelets::architecture(node).to_owned());
                locations.nodes.push(nodes::name(node).to_owned());
            }
        }
    }
    Ok(listing)
}
