//! Downloads of an image into containerd's content store, which resume where an earlier attempt ended.
//!
//! containerd collects whatever no lease or image refers to, and a pull deletes its own lease when it fails. So pulls and
//! copies run under a lease that outlives the attempt, and also a restart of this process.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt as _, stream};
use tonic::Code;

use super::oci::{self, Descriptor};
use super::store::{MANAGED, unique};
use super::{Bundle, Error, Image, Importer};
use crate::containerd::services::content::v1 as content;
use crate::containerd::services::leases::v1 as leases;
use crate::runtime::v1::{PullImageRequest, PullImageResponse};

/// A lease's ID is this, the digest of the image's name, and a unique part.
const LEASE_PREFIX: &str = "sampan-download-";
/// How long the data of an abandoned download stays on the disk.
const LEASE_TTL: Duration = Duration::from_secs(48 * 3600);
/// A lease cannot be renewed. After this long the next attempt takes a new one, which acquires the data of the old one.
const LEASE_REUSE: Duration = Duration::from_secs(12 * 3600);

/// The IDs of the leases that this process is using or deleting.
static CLAIMED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// The exclusive use of a lease, so that a download that finishes does not delete the lease of one that runs.
struct LeaseClaim(String);

impl LeaseClaim {
    fn new(id: &str) -> Option<Self> {
        let mut claimed = CLAIMED.lock().unwrap_or_else(PoisonError::into_inner);
        let is_free = claimed.insert(id.to_owned());
        is_free.then(|| Self(id.to_owned()))
    }
}

impl Drop for LeaseClaim {
    fn drop(&mut self) {
        let mut claimed = CLAIMED.lock().unwrap_or_else(PoisonError::into_inner);
        claimed.remove(&self.0);
    }
}

impl Importer {
    /// Begins or resumes the download of the image with this canonical name.
    pub async fn begin_transfer(&self, name: &str) -> Result<Transfer, Error> {
        let digest = oci::digest(name.as_bytes());
        let prefix = format!("{LEASE_PREFIX}{}-", &digest[digest.len() - 16..]);
        let earlier = self.leases_with(&prefix).await?;
        let reused = earlier
            .iter()
            .filter(|lease| is_recent(lease))
            .find_map(|lease| LeaseClaim::new(&lease.id));

        let lease = match reused {
            Some(lease) => lease,
            None => {
                let id = format!("{prefix}{:x}", unique());
                let claim = LeaseClaim::new(&id).unwrap_or_else(|| LeaseClaim(id.clone()));
                self.create_lease(id, LEASE_TTL).await?;
                claim
            }
        };
        let importer = Self {
            containerd: self.containerd.with_lease(&lease.0),
            ..self.clone()
        };
        Ok(Transfer {
            importer,
            prefix,
            lease,
        })
    }

    /// Frees the data of all downloads that are not running.
    pub async fn discard_suspended_transfers(&self) {
        self.release_unclaimed(LEASE_PREFIX).await;
    }

    async fn release_unclaimed(&self, prefix: &str) {
        // What cannot be listed expires.
        let all = self.leases_with(prefix).await.unwrap_or_default();
        for lease in all {
            if let Some(_claim) = LeaseClaim::new(&lease.id) {
                self.release(lease.id).await;
            }
        }
    }

    async fn leases_with(&self, prefix: &str) -> Result<Vec<leases::Lease>, Error> {
        let mut client = self.containerd.leases();
        let listed = client.list(leases::ListRequest::default()).await;
        let listed = listed.map_err(|status| crate::Error::call("lease list", status))?;
        let mut all = listed.into_inner().leases;
        all.retain(|lease| lease.id.starts_with(prefix));
        Ok(all)
    }
}

fn is_recent(lease: &leases::Lease) -> bool {
    let created = lease
        .created_at
        .and_then(|time| SystemTime::try_from(time).ok());
    let age = created.and_then(|time| time.elapsed().ok());
    age.is_some_and(|age| age < LEASE_REUSE)
}

/// One attempt to download an image. If it is dropped without [`Transfer::finish`], its data waits for the next attempt.
pub struct Transfer {
    importer: Importer,
    /// Common to the leases of all attempts for this image.
    prefix: String,
    lease: LeaseClaim,
}

impl Transfer {
    pub async fn has(&self, blob: &Descriptor) -> bool {
        self.blob_size(&blob.digest).await.is_some()
    }

    /// How many bytes of an incomplete blob [`Self::write`] has stored.
    pub async fn offset(&self, blob: &Descriptor) -> u64 {
        self.ingest_size(&ingest_name(blob)).await.unwrap_or(0)
    }

    /// The size of all that this transfer holds, complete or not. A pull adds to it in steps of 1 MiB.
    pub async fn stored_bytes(&self) -> u64 {
        let request = leases::ListResourcesRequest {
            id: self.lease.0.clone(),
        };
        let mut client = self.importer.containerd.leases();
        let Ok(listed) = client.list_resources(request).await else {
            return 0;
        };

        let mut total = 0;
        for resource in listed.into_inner().resources {
            let size = match resource.r#type.as_str() {
                "content" => self.blob_size(&resource.id).await,
                "ingests" => self.ingest_size(&resource.id).await,
                _ => None,
            };
            total += size.unwrap_or(0);
        }
        total
    }

    async fn blob_size(&self, digest: &str) -> Option<u64> {
        let request = content::InfoRequest {
            digest: digest.to_owned(),
        };
        let mut client = self.importer.containerd.content();
        let info = client.info(request).await.ok()?.into_inner().info?;
        u64::try_from(info.size).ok()
    }

    async fn ingest_size(&self, name: &str) -> Option<u64> {
        let request = content::StatusRequest {
            r#ref: name.to_owned(),
        };
        let mut client = self.importer.containerd.content();
        let status = client.status(request).await.ok()?.into_inner().status?;
        u64::try_from(status.offset).ok()
    }

    /// Pulls from a registry. containerd skips the blobs that are there, and requests the rest of an incomplete one.
    pub async fn pull(&self, request: PullImageRequest) -> Result<PullImageResponse, crate::Error> {
        let images = &self.importer.cri;
        images.pull_image_with_lease(request, &self.lease.0).await
    }

    /// Appends the chunks at `offset`, which is 0 or [`Self::offset`], and commits the blob once it has its size. Chunks
    /// that end early are no error. A blob with the wrong digest is discarded.
    pub fn write<'a>(
        &'a self,
        blob: &'a Descriptor,
        offset: u64,
        chunks: impl Stream<Item = Bytes> + Send + 'static,
    ) -> BoxFuture<'a, Result<(), Error>> {
        // Unboxed, the compiler cannot prove the callers' futures to be `Send`.
        Box::pin(self.write_chunks(blob, offset, chunks))
    }

    async fn write_chunks(
        &self,
        blob: &Descriptor,
        offset: u64,
        chunks: impl Stream<Item = Bytes> + Send + 'static,
    ) -> Result<(), Error> {
        let mut next = content::WriteContentRequest {
            r#ref: ingest_name(blob),
            total: blob.size as i64,
            expected: blob.digest.clone(),
            offset: offset as i64,
            ..Default::default()
        };
        let requests = chunks
            .map(Some)
            .chain(stream::iter([None]))
            .map(move |chunk| {
                let mut request = next.clone();
                request.set_action(match chunk {
                    Some(_) => content::WriteAction::Write,
                    None if next.offset == next.total => content::WriteAction::Commit,
                    None => content::WriteAction::Stat,
                });
                request.data = chunk.unwrap_or_default();
                next.offset += request.data.len() as i64;
                request
            });

        let mut client = self.importer.containerd.content();
        let written = async {
            let mut replies = client.write(requests).await?.into_inner();
            while replies.message().await?.is_some() {}
            Ok::<(), tonic::Status>(())
        };
        let status = match written.await {
            Err(status) if status.code() != Code::AlreadyExists => status,
            _ => return Ok(()),
        };

        // Unavailable means that containerd is away, or that another writer has the ingest.
        if status.code() != Code::Unavailable {
            let request = content::AbortRequest {
                r#ref: ingest_name(blob),
            };
            drop(client.abort(request).await);
        }
        Err(crate::Error::call("content write", status).into())
    }

    /// Unpacks and names images whose blobs are all there. Unlike those of archives, they are not pinned.
    pub async fn install(&self, images: Vec<Image>) -> Result<(), Error> {
        let bundle = Bundle {
            images,
            ..Bundle::default()
        };
        self.importer
            .import_leased(&bundle, &[MANAGED])
            .await
            .map(drop)
    }

    /// Ends the download for good. containerd then collects the blobs that no image has taken.
    pub async fn finish(&self) {
        self.importer.release(self.lease.0.clone()).await;
        self.importer.release_unclaimed(&self.prefix).await;
    }
}

/// Differs from the names that pulls use, so that the unverified bytes of a peer never spoil a pull.
fn ingest_name(blob: &Descriptor) -> String {
    format!("sampan-transfer-{}", blob.digest)
}
