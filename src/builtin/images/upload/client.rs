//! Sends an archive to a server.

use std::io::Read;

use anyhow::{Context as _, ensure};
use axum::body::Bytes;
use http::Method;
use sampan_client::HttpsTransport;

use super::{CHUNK_BYTES, ImportedNames, REMOVALS_PATH, UPLOADS_PATH};

const BINARY: &str = "application/octet-stream";

/// Reads `archive` with blocking calls.
pub async fn import(
    transport: &HttpsTransport,
    mut archive: impl Read,
) -> anyhow::Result<ImportedNames> {
    // `docker save` may take minutes for its first byte, which an upload would not wait for.
    let mut chunk = read_chunk(&mut archive)?;
    ensure!(!chunk.is_empty(), "the input is empty");
    let id: u64 = serde_json::from_slice(&post(transport, UPLOADS_PATH, Bytes::new()).await?)?;

    let mut offset = 0_u64;
    while !chunk.is_empty() {
        let path = format!("{UPLOADS_PATH}/{id}/{offset}");
        offset += chunk.len() as u64;
        let sent = transport.raw(Method::PUT, &path, BINARY, chunk).await;
        sent.context("cannot send the archive")?;
        chunk = read_chunk(&mut archive)?;
    }

    loop {
        let response = post(transport, &format!("{UPLOADS_PATH}/{id}"), Bytes::new()).await?;
        if let Some(imported) = serde_json::from_slice(&response)? {
            return Ok(imported);
        }
    }
}

pub async fn remove(transport: &HttpsTransport, image: &str) -> anyhow::Result<()> {
    post(transport, REMOVALS_PATH, image.to_owned().into())
        .await
        .map(drop)
}

fn read_chunk(archive: &mut impl Read) -> anyhow::Result<Bytes> {
    let mut chunk = Vec::new();
    archive
        .take(CHUNK_BYTES)
        .read_to_end(&mut chunk)
        .context("cannot read the archive")?;
    Ok(chunk.into())
}

async fn post(transport: &HttpsTransport, path: &str, body: Bytes) -> anyhow::Result<Bytes> {
    match transport.raw(Method::POST, path, BINARY, body).await {
        Err(error) if error.is_not_found() => {
            anyhow::bail!("the kubeconfig's server takes no imports: it is not Sampan")
        }
        response => Ok(response?),
    }
}
