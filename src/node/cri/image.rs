//! Which image a container runs. The kubelet reports that, and volume backups record it with the data.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::import::reference::repository;

/// The sandbox image, which each kubelet builds for itself.
pub const PAUSE_IMAGE: &str = "localhost/sampan/pause:1";

/// Longer than any valid image reference, with its tag and digest.
const MAX_REFERENCE_BYTES: usize = 600;

/// One version of an image. What is unknown is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerImage {
    /// As the Pod spells it.
    pub name: String,
    /// The runtime's ID, which differs between architectures.
    pub id: String,
    /// The digest in its registry. An import has none.
    pub digest: String,
}

impl ContainerImage {
    /// What a manifest says of an image.
    pub fn named(name: &str) -> Self {
        // The API accepts any text, although no runtime would start it.
        let name = &sampan_util::text::bounded(name, MAX_REFERENCE_BYTES);
        Self {
            name: name.to_owned(),
            id: String::new(),
            digest: name.split_once('@').unwrap_or_default().1.to_owned(),
        }
    }

    pub fn is_same(&self, other: &Self) -> bool {
        if !self.digest.is_empty() && self.digest == other.digest {
            return true;
        }
        if self.id.is_empty() || other.id.is_empty() {
            return self.name == other.name;
        }
        self.id == other.id
    }

    /// The name with the digest, which a moved tag does not change.
    pub fn pinned(&self) -> String {
        if self.digest.is_empty() || self.name.contains('@') {
            return self.name.clone();
        }
        format!("{}@{}", self.name, self.digest)
    }

    /// Whether both are versions of one program.
    pub fn shares_repository(&self, other: &Self) -> bool {
        repository(&self.name) == repository(&other.name)
    }
}

/// Such as `notes:latest (1a2b3c4d)`.
impl fmt::Display for ContainerImage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name.split('@').next().unwrap_or_default())?;
        match self.digest.split_once(':').or(self.id.split_once(':')) {
            Some((_, hex)) => write!(out, " ({hex:.8})"),
            None => Ok(()),
        }
    }
}

/// Which run of a container uses an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunKind {
    /// Its first in this Pod.
    First,
    Restart,
    /// One that began before this kubelet did.
    Adopted,
}
