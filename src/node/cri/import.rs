//! Imports image archives into containerd, without a registry.
//!
//! [`archive`] gives access to the members of a tar file. [`layout`] finds the images in it (OCI layout or
//! `docker save`) and describes them as a [`Bundle`]. [`store`] writes a bundle's blobs, unpacks the layers, and names
//! and labels the images so that CRI manages them.

pub mod archive;
pub mod bundle;
mod describe;
pub mod layout;
pub mod oci;
pub mod reference;
mod repair;
mod store;
mod transfer;
mod unpack;

pub use bundle::{BlobData, Bundle, Image, Manifest};
pub use describe::is_foreign;
pub use repair::blob_path;
pub use store::Importer;
pub use transfer::Transfer;

use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read image archive {}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("malformed image archive {}: {problem}", path.display())]
    Malformed { path: PathBuf, problem: String },
    #[error("{} contains no tagged image for {os}/{architecture}", path.display(), os = "linux", architecture = oci::host_architecture())]
    NoImage { path: PathBuf },
    #[error("layer {digest} unpacked to {actual} instead of {expected}")]
    LayerDigest {
        digest: String,
        expected: String,
        actual: String,
    },
    #[error("the container runtime does not list image {name} after its import")]
    NotVisible { name: String },
    #[error("containerd: {0}")]
    Runtime(#[from] crate::Error),
}
