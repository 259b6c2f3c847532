//! Reads containerd's content store.

use crate::containerd::services::content::v1::ReadContentRequest;
use crate::{Containerd, Error};

impl Containerd {
    /// A blob, cut off after `max_bytes`.
    pub async fn read_blob(&self, digest: &str, max_bytes: usize) -> Result<Vec<u8>, Error> {
        let failed = |status| Error::call("content read", status);
        let request = ReadContentRequest {
            digest: digest.to_owned(),
            ..ReadContentRequest::default()
        };
        let mut chunks = self
            .content()
            .read(request)
            .await
            .map_err(failed)?
            .into_inner();

        let mut blob = Vec::new();
        while blob.len() < max_bytes
            && let Some(chunk) = chunks.message().await.map_err(failed)?
        {
            blob.extend_from_slice(&chunk.data);
        }
        blob.truncate(max_bytes);
        Ok(blob)
    }
}
