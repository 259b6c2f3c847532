//! `sampan image import` and `remove` through a kubeconfig: the routes of a server, and their client.
//!
//! The API server gives a request a minute. So an archive is sent in chunks, and the client polls for the result.
//! See `docs/decisions/0411-test-clusters.md`.

pub mod client;
pub mod server;

/// POST creates an upload and returns its ID. Below it, `PUT ID/OFFSET` writes a chunk, and `POST ID` imports the archive.
const UPLOADS_PATH: &str = "/sampan/v1/image-imports/uploads";
/// POST removes the import whose name is the body.
const REMOVALS_PATH: &str = "/sampan/v1/image-imports/removals";
/// A link of 140 kbit/s sends this in a minute.
const CHUNK_BYTES: u64 = 1 << 20;

/// The name and the architecture of each image. The response to `POST ID` is this, or null while the import runs.
pub type ImportedNames = Vec<(String, String)>;
