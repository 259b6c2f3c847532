//! The downloads of images that run on this node, and when an interrupted one is resumed.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::stream::{self, BoxStream, StreamExt as _};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use sampan_cri::import::oci::Descriptor;
use sampan_cri::import::{Image, Transfer, reference};
use sampan_net::Body;
use sampan_util::Backoff;
use tokio::time::{Instant, sleep, timeout};

use super::Puller;
use super::fallback::{is_network_error, is_refusal};
use super::protocol::DownloadState;
use super::sharing::SharingError;

const CHUNK_BYTES: usize = 512 << 10;
/// A connection that delivers nothing for this long is replaced. TCP alone takes up to twice an outage to recover.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// A download that gains nothing for this long fails. The Pod's next attempt still resumes it.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(8));

/// One attempt to get an image, from any source.
pub(super) struct Download {
    /// The canonical name.
    pub(super) image: String,
    pub(super) transfer: Transfer,
    /// See [`DownloadState::is_waiting`].
    pub(super) is_waiting: AtomicBool,
}

impl Download {
    /// Finishes the transfer, unless the registry has refused the rest of it: the next attempt has a new token.
    pub(super) async fn end_pull<T>(&self, pulled: &Result<T, impl ToString>) {
        let is_refused = pulled
            .as_ref()
            .is_err_and(|error| is_refusal(&error.to_string()));
        if !is_refused || self.transfer.stored_bytes().await == 0 {
            self.transfer.finish().await;
        }
    }
}

/// The downloads that are running.
#[derive(Default)]
pub(super) struct Downloads(Mutex<Vec<Weak<Download>>>);

/// Decides whether a failed attempt is repeated at once, instead of after the Pod's backoff of up to five minutes.
pub(super) struct Resumption {
    stored_bytes: u64,
    /// `None` while nothing has arrived: a source that is down from the start is reported without delay.
    progressed_at: Option<Instant>,
    failures: u32,
}

impl Resumption {
    pub(super) fn new(stored_bytes: u64) -> Self {
        Self {
            stored_bytes,
            progressed_at: None,
            failures: 0,
        }
    }

    /// Like [`Self::wait`], for a pull that failed with this message of the runtime.
    ///
    /// containerd 1.6 does not renew a token during a pull, and registries word its expiry in many ways. So a refusal
    /// counts only if the attempt has gained nothing.
    pub(super) async fn wait_to_pull(&mut self, error: &str, stored_bytes: u64) -> bool {
        let may_have_expired = is_refusal(error) && stored_bytes > self.stored_bytes;
        (may_have_expired || is_network_error(error)) && self.wait(stored_bytes).await
    }

    /// Waits for the time of the next attempt, or returns false if there is none.
    pub(super) async fn wait(&mut self, stored_bytes: u64) -> bool {
        if stored_bytes > self.stored_bytes {
            self.stored_bytes = stored_bytes;
            self.progressed_at = Some(Instant::now());
            self.failures = 0;
        }
        if self
            .progressed_at
            .is_none_or(|at| at.elapsed() >= OUTAGE_TIMEOUT)
        {
            return false;
        }

        sleep(RETRY.delay(self.failures)).await;
        self.failures += 1;
        true
    }
}

/// Another node that has the blobs of an image.
pub(super) trait BlobSource: Sync {
    /// A blob from `offset` on.
    fn open(
        &self,
        digest: &str,
        offset: u64,
    ) -> impl Future<Output = Result<Body, SharingError>> + Send;
}

impl Puller {
    /// If several Pods are getting the image, the state of one that is not waiting.
    pub(crate) async fn download_state(&self, image: &str) -> Option<DownloadState> {
        let mut running = Vec::from_iter(self.downloads.0.lock().iter().filter_map(Weak::upgrade));
        running.retain(|download| download.image == image);
        running.sort_by_cached_key(|download| download.is_waiting.load(Ordering::Relaxed));
        let download = running.first()?;
        Some(DownloadState {
            is_waiting: download.is_waiting.load(Ordering::Relaxed),
            stored_bytes: download.transfer.stored_bytes().await,
        })
    }

    pub(super) async fn begin_download(&self, image: &str) -> Result<Arc<Download>, SharingError> {
        let importer = self.importer().ok_or(SharingError::Disabled)?;
        let image = reference::canonical(image);
        let download = Arc::new(Download {
            transfer: importer.begin_transfer(&image).await?,
            is_waiting: AtomicBool::new(true),
            image,
        });

        let mut all = self.downloads.0.lock();
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&download));
        Ok(download)
    }

    /// Stores what is missing of the image's blobs, until the first failure.
    pub(super) async fn copy_blobs(
        &self,
        transfer: &Transfer,
        image: &Image,
        source: &impl BlobSource,
    ) -> Result<(), SharingError> {
        for blob in image.blobs() {
            let _lock = self.transfers.lock(&blob.digest).await;
            if !transfer.has(blob).await {
                self.copy_blob(transfer, blob, source).await?;
            }
        }
        Ok(())
    }

    async fn copy_blob(
        &self,
        transfer: &Transfer,
        blob: &Descriptor,
        source: &impl BlobSource,
    ) -> Result<(), SharingError> {
        // The size is the word of a peer, and another may have claimed a larger one.
        let stored = transfer.offset(blob).await;
        let offset = if stored <= blob.size { stored } else { 0 };
        self.check_space(blob.size - offset, 100)?;

        let response = timeout(STALL_TIMEOUT, source.open(&blob.digest, offset)).await;
        let body = response.map_err(|_| SharingError::Timeout)??;
        let chunks = chunks(body, blob.size - offset);
        transfer.write(blob, offset, chunks).await?;

        let is_complete = transfer.has(blob).await;
        is_complete.then_some(()).ok_or(SharingError::Interrupted)
    }
}

/// At most `size` bytes of a body. If the peer fails or stalls, it ends early, after all that has arrived.
fn chunks(body: Body, size: u64) -> BoxStream<'static, Bytes> {
    stream::unfold((Some(body), size), |(body, mut left)| async move {
        let mut body = body?;
        let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
        while left > 0 && chunk.len() < CHUNK_BYTES {
            let data = next_data(&mut body).await;
            let Some(data) = data.filter(|data| data.len() as u64 <= left) else {
                return (!chunk.is_empty()).then(|| (chunk.freeze(), (None, left)));
            };
            left -= data.len() as u64;
            chunk.extend_from_slice(&data);
        }
        (!chunk.is_empty()).then(|| (chunk.freeze(), (Some(body), left)))
    })
    .boxed()
}

async fn next_data(body: &mut Body) -> Option<Bytes> {
    let frame = timeout(STALL_TIMEOUT, body.frame()).await.ok()??;
    frame.ok()?.into_data().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn received(body: Body, size: u64) -> Vec<u8> {
        chunks(body, size).collect::<Vec<_>>().await.concat()
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_that_stalls_or_sends_too_much_is_cut_off_and_what_arrived_is_kept() {
        let start = stream::iter([std::io::Result::Ok(Bytes::from_static(b"12"))]);
        let stalled = sampan_net::stream_body(start.chain(stream::pending()));
        assert_eq!(received(stalled, 4).await, b"12");
        assert_eq!(received(sampan_net::full("12345"), 4).await, b"");
        assert_eq!(received(sampan_net::full("1234"), 4).await, b"1234");
    }

    #[tokio::test(start_paused = true)]
    async fn a_blob_arrives_at_64_kbit_per_second() {
        const RECORD_BYTES: usize = 16 << 10;
        let records = stream::iter(0..100).then(|_| async {
            sleep(Duration::from_secs(2)).await;
            std::io::Result::Ok(Bytes::from(vec![7; RECORD_BYTES]))
        });
        let size = 100 * RECORD_BYTES;
        let body = sampan_net::stream_body(records);
        assert_eq!(received(body, size as u64).await.len(), size);
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_ends_a_pull_only_if_the_attempt_gained_nothing() {
        let expired = "failed to copy: server message: invalid_token: authorization failed";
        let mut resumption = Resumption::new(10);
        for (error, stored_bytes, expected) in [
            (expired, 10, false),
            (expired, 20, true),
            ("unexpected status code: 401 Unauthorized", 30, true),
            ("unexpected status code: 403 Forbidden", 40, true),
            ("failed to copy: unexpected EOF", 40, true),
            (expired, 40, false),
            ("no space left on device", 50, false),
        ] {
            let resumes = resumption.wait_to_pull(error, stored_bytes).await;
            assert_eq!(resumes, expected, "{error} at {stored_bytes}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_download_is_resumed_for_as_long_as_bytes_arrive() {
        assert!(!Resumption::new(10).wait(10).await);

        let mut resumption = Resumption::new(0);
        for stored_bytes in 1..=100 {
            sleep(OUTAGE_TIMEOUT).await;
            assert!(resumption.wait(stored_bytes).await);
        }

        let began = Instant::now();
        while resumption.wait(100).await {}
        assert!(began.elapsed().abs_diff(OUTAGE_TIMEOUT) < Duration::from_secs(10));
    }
}
