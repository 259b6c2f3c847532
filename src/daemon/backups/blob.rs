//! Reads a blob of an image from a node, on a thread that may block.

use std::io::{self, Read};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use sampan_images::kubelets::Kubelets;
use sampan_util::task;
use tokio::sync::mpsc;
use tokio::time::timeout;

const STALL_TIMEOUT: Duration = Duration::from_mins(1);
const BUFFERED_FRAMES: usize = 4;

pub(super) struct BlobReader {
    frames: mpsc::Receiver<io::Result<Bytes>>,
    unread: Bytes,
}

impl BlobReader {
    /// Any failure shows when it is read.
    pub(super) fn open(kubelets: Kubelets, node: String, digest: String) -> Self {
        let (sender, frames) = mpsc::channel(BUFFERED_FRAMES);
        drop(task::spawn("image blob", async move {
            if let Err(error) = forward(&kubelets, &node, &digest, &sender).await {
                let message = format!(
                    "server {node} does not supply it, so start that, or import or build the image again: {error}"
                );
                drop(sender.send(Err(io::Error::other(message))).await);
            }
        }));
        Self {
            frames,
            unread: Bytes::new(),
        }
    }
}

/// Returns at the end of the blob, or once the reader is gone.
async fn forward(
    kubelets: &Kubelets,
    node: &str,
    digest: &str,
    sender: &mpsc::Sender<io::Result<Bytes>>,
) -> io::Result<()> {
    let response = timeout(STALL_TIMEOUT, kubelets.blob(node, digest, 0)).await?;
    let mut body = response.map_err(io::Error::other)?;
    loop {
        let Some(frame) = timeout(STALL_TIMEOUT, body.frame()).await? else {
            return Ok(());
        };
        let data = frame.map_err(io::Error::other)?.into_data();
        if sender.send(Ok(data.unwrap_or_default())).await.is_err() {
            return Ok(());
        }
    }
}

impl Read for BlobReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            match self.frames.blocking_recv() {
                Some(frame) => self.unread = frame?,
                None => return Ok(0),
            }
        }
        let count = buffer.len().min(self.unread.len());
        buffer[..count].copy_from_slice(&self.unread.split_to(count));
        Ok(count)
    }
}
