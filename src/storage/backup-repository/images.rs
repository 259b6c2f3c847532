//! The snapshots of built and imported images. An image may hold secrets, so only the owner's password opens them.

mod archive;
pub mod cluster;
pub mod saved;

use std::fs::{self, File};
use std::io;
use std::path::Path;

use jiff::Timestamp;
use sampan_message::command;
use sampan_types::backup::Consistency;
use sampan_util::disk;
use sampan_volumes_backup_core::images::{HOST, ImageVersion, VOLUME};
use sampan_volumes_backup_core::snapshot::Snapshot;

pub use archive::OpenBlob;
pub use sampan_kubelet::images::protocol::IMPORTS_DIRECTORY;

use crate::control::NoSpace;
use crate::maintenance::{MAX_IDS_PER_CALL, run_long};
use crate::project_files::chunks::ChunkCipher;
use crate::restic::{self, Call, Restic};

/// In the data directory. It holds an image while that is uploaded.
const UPLOAD_DIRECTORY: &str = "backup-images";

#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error("the repository has no snapshot of it")]
    NoSnapshot,
    #[error("its snapshot is damaged; see `{}`", command!("sampan backup check"))]
    DamagedSnapshot,
    #[error("its blob {0} is damaged; import or build it again")]
    DamagedBlob(String),
    #[error("the record of its import is invalid")]
    InvalidRecord,
    #[error(transparent)]
    Restic(#[from] restic::Error),
    #[error(transparent)]
    NoSpace(#[from] NoSpace),
    #[error(transparent)]
    Disk(#[from] disk::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

fn cipher_of(owner_password: &str) -> ChunkCipher {
    ChunkCipher::new(&format!("sampan images {owner_password}"))
}

/// The images in a repository that one password opens. All of its methods block.
pub struct ImageSnapshots<'a> {
    restic: &'a Restic,
    cipher: ChunkCipher,
    snapshots: Vec<Snapshot>,
}

impl<'a> ImageSnapshots<'a> {
    /// `snapshots` are the images of a listing.
    pub fn new(restic: &'a Restic, owner_password: &str, mut snapshots: Vec<Snapshot>) -> Self {
        let cipher = cipher_of(owner_password);
        snapshots.retain(|snapshot| snapshot.static_uid == cipher.fingerprint);
        Self {
            restic,
            cipher,
            snapshots,
        }
    }

    /// Whether this cluster, or one from which it was restored, has uploaded the version with this ID.
    fn has(&self, id: &str) -> bool {
        let cluster = &self.restic.repository.cluster;
        let mut all = self.snapshots.iter();
        all.any(|snapshot| snapshot.run == id && !snapshot.is_foreign(cluster))
    }

    fn upload(&self, version: &ImageVersion, open: OpenBlob<'_>) -> Result<(), ImageError> {
        let (restic, manifest) = (self.restic, &version.manifest);
        let directory = restic.data_dir.join(UPLOAD_DIRECTORY);
        disk::create_dir(&directory, disk::PRIVATE_DIRECTORY)?;
        // A cancelled upload may still be ending.
        let lock = File::open(&directory)?;
        lock.lock()?;

        in_empty_directory(&directory, |stage| {
            restic.reserve.check_temporary(stage, manifest.size())?;
            archive::pack(&self.cipher, manifest, open, stage, &restic.control)?;
            let [host, tags] = Snapshot {
                host: HOST.to_owned(),
                volume: VOLUME.to_owned(),
                run: version.id(),
                static_uid: self.cipher.fingerprint.clone(),
                node: version.node.clone(),
                consistency: Consistency::Stopped,
                cluster: restic.repository.cluster.clone(),
                time: Timestamp::now(),
                bytes: manifest.size(),
                ..Snapshot::default()
            }
            .arguments();
            let (index, chunks) = (archive::INDEX, archive::CHUNKS);
            restic.call(&Call {
                arguments: &["backup", "--json", "--force", &host, &tags, index, chunks],
                directory: Some(stage),
                writes_to: restic.shared_disk(stage),
                ..Call::default()
            })?;
            Ok(())
        })
    }

    /// Puts the version into a server's `store` of imports, unless that has it. `scratch` holds the download meanwhile.
    pub fn restore(
        &self,
        version: &ImageVersion,
        scratch: &Path,
        store: &Path,
    ) -> Result<(), ImageError> {
        let mut blobs = version.manifest.blobs();
        if blobs.all(|blob| archive::is_intact(store, blob)) {
            return Ok(());
        }
        disk::create_dir(store, disk::PRIVATE_DIRECTORY)?;
        self.download(version, scratch, Some(store))
    }

    /// Reads all that [`Self::restore`] would on an empty machine, and keeps nothing.
    pub fn verify(&self, version: &ImageVersion, scratch: &Path) -> Result<(), ImageError> {
        self.download(version, scratch, None)
    }

    /// Tries each snapshot of the version. The digests prove its content, so it may be of any time and any branch.
    fn download(
        &self,
        version: &ImageVersion,
        scratch: &Path,
        store: Option<&Path>,
    ) -> Result<(), ImageError> {
        let id = version.id();
        let mut result = Err(ImageError::NoSnapshot);
        for snapshot in self.snapshots.iter().filter(|snapshot| snapshot.run == id) {
            result = in_empty_directory(scratch, |download| {
                let restored = self.restic.call(&Call {
                    arguments: &["restore", "--no-lock", "--target=.", &snapshot.id],
                    directory: Some(download),
                    writes_to: Some(download),
                    is_long: true,
                    ..Call::default()
                });
                restored.map_err(|error| match error {
                    restic::Error::Damaged { .. } => ImageError::DamagedSnapshot,
                    error => error.into(),
                })?;
                archive::unpack(&self.cipher, &version.manifest, download, store)
            });
            if result.is_ok() {
                break;
            }
        }
        result
    }
}

/// Runs `job` in an empty directory below `parent`, and removes that again, as well as what a crash has left of it.
fn in_empty_directory(
    parent: &Path,
    job: impl FnOnce(&Path) -> Result<(), ImageError>,
) -> Result<(), ImageError> {
    let directory = parent.join("image");
    if disk::exists(&directory)? {
        fs::remove_dir_all(&directory)?;
    }
    disk::create_dir(&directory, disk::PRIVATE_DIRECTORY)?;
    let result = job(&directory);
    let removed = fs::remove_dir_all(&directory);
    result.and(removed.map_err(ImageError::Io))
}

/// Forgets the snapshots with these IDs. The next prune frees their space. Blocking.
pub(crate) fn forget(restic: &Restic, ids: &[String]) -> Result<(), restic::Error> {
    let ids = Vec::from_iter(ids.iter().map(String::as_str));
    ids.chunks(MAX_IDS_PER_CALL)
        .try_for_each(|ids| run_long(restic, &[&["forget", "--quiet"], ids].concat()))
}
