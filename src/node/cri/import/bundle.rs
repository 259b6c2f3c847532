//! Images ready for import: their names, manifests and blobs.

use super::oci::{self, Descriptor};
use super::reference;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// The location of a blob's bytes.
#[derive(Debug, Clone)]
pub enum BlobData {
    Memory(Bytes),
    /// A byte range of an uncompressed archive.
    File {
        file: Arc<File>,
        offset: u64,
        size: u64,
    },
}

/// One image for this machine's platform.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Image {
    pub name: String,
    /// What the name points at: the manifest, or the index above it.
    pub target: Descriptor,
    /// The indexes between the name and the manifest, each with its children that the archive contains.
    pub indexes: Vec<(Descriptor, Vec<Descriptor>)>,
    pub manifest: Manifest,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    pub descriptor: Descriptor,
    pub config: Descriptor,
    pub layers: Vec<Descriptor>,
    /// Digest of each layer once uncompressed.
    pub diff_ids: Vec<String>,
}

#[derive(Debug, Clone, Default)]
pub struct Bundle {
    pub images: Vec<Image>,
    /// By digest.
    pub blobs: BTreeMap<String, BlobData>,
    /// Whether the manifests came with the archive. Nobody can have pinned the digest of one that was built here.
    pub has_original_manifests: bool,
}

impl Manifest {
    pub fn blobs(&self) -> impl Iterator<Item = &Descriptor> {
        [&self.descriptor, &self.config]
            .into_iter()
            .chain(&self.layers)
    }

    /// In bytes, before unpacking.
    pub fn size(&self) -> u64 {
        self.blobs()
            .map(|blob| blob.size)
            .fold(0, u64::saturating_add)
    }
}

impl Image {
    pub fn blobs(&self) -> Vec<&Descriptor> {
        self.indexes
            .iter()
            .map(|(index, _)| index)
            .chain(self.manifest.blobs())
            .collect()
    }
}

impl BlobData {
    pub fn size(&self) -> u64 {
        match self {
            Self::Memory(bytes) => bytes.len() as u64,
            Self::File { size, .. } => *size,
        }
    }

    /// Up to `limit` bytes from `offset`; empty at the end. Blocks on the disk.
    pub fn read_at(&self, offset: u64, limit: usize) -> io::Result<Bytes> {
        let wanted = self.size().saturating_sub(offset).min(limit as u64) as usize;
        match self {
            Self::Memory(bytes) => {
                let start = bytes.len().min(offset as usize);
                Ok(bytes.slice(start..start + wanted))
            }
            Self::File {
                file, offset: base, ..
            } => {
                let mut buffer = vec![0; wanted];
                file.read_exact_at(&mut buffer, base + offset)?;
                Ok(buffer.into())
            }
        }
    }

    pub fn read_all(&self, limit: u64) -> io::Result<Bytes> {
        if self.size() > limit {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("size of {} bytes exceeds the limit of {limit}", self.size()),
            ));
        }
        self.read_at(0, limit as usize)
    }

    /// Blocks on the disk.
    pub fn digest(&self) -> io::Result<String> {
        const STEP: usize = 1 << 20;
        let mut context = ring::digest::Context::new(&ring::digest::SHA256);
        let mut offset = 0;
        loop {
            let chunk = self.read_at(offset, STEP)?;
            if chunk.is_empty() {
                return Ok(oci::format_digest(&context.finish()));
            }
            offset += chunk.len() as u64;
            context.update(&chunk);
        }
    }
}

impl Bundle {
    /// Builds an image in memory from one uncompressed layer and a configuration.
    pub fn from_memory(name: &str, layer: Bytes, config: &serde_json::Value) -> Self {
        let mut bundle = Self::default();
        let layer = bundle.add(oci::OCI_LAYER, layer);
        let config = bundle.add(oci::OCI_CONFIG, config.to_string().into());
        let document = serde_json::json!({
            "schemaVersion": 2,
            "mediaType": oci::OCI_MANIFEST,
            "config": config,
            "layers": [layer],
        });
        let target = bundle.add(oci::OCI_MANIFEST, document.to_string().into());
        bundle.images.push(Image {
            name: name.to_owned(),
            target: target.clone(),
            indexes: Vec::new(),
            manifest: Manifest {
                descriptor: target,
                diff_ids: vec![layer.digest.clone()],
                config,
                layers: vec![layer],
            },
        });
        bundle
    }

    /// The further names under which a Pod may pin the image: `REPOSITORY@DIGEST` of its manifest and of each index.
    pub fn digest_names(&self, image: &Image) -> Vec<String> {
        if !self.has_original_manifests {
            return Vec::new();
        }
        let repository = reference::repository(&image.name);
        let indexes = image.indexes.iter().map(|(index, _)| index);
        indexes
            .chain([&image.manifest.descriptor])
            .map(|blob| format!("{repository}@{}", blob.digest))
            .filter(|name| *name != image.name)
            .collect()
    }

    /// Adds a blob and returns its descriptor.
    pub fn add(&mut self, media_type: &str, bytes: Bytes) -> Descriptor {
        let digest = oci::digest(&bytes);
        let size = bytes.len() as u64;
        self.blobs.insert(digest.clone(), BlobData::Memory(bytes));
        Descriptor {
            media_type: media_type.to_owned(),
            digest,
            size,
            ..Descriptor::default()
        }
    }
}
