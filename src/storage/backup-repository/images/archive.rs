//! The content of a snapshot of an image.
//!
//! In format 1, `chunks/` has the encrypted blobs and a [`StoredIndex`], and the file `index` lists the chunks of the latter.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use k8s_openapi::ByteString;
use ring::digest::{Context, SHA256};
use sampan_cri::import::Manifest;
use sampan_cri::import::oci::{Descriptor, is_digest};
use sampan_pki::certificate::hex;
use sampan_util::disk;
use serde::{Deserialize, Serialize};

use super::ImageError;
use crate::control::Control;
use crate::project_files::chunks::{CHUNK_BYTES, ChunkCipher, read_plain_file};

pub(super) const CHUNKS: &str = "chunks";
pub(super) const INDEX: &str = "index";
/// Bounds an index at 16 MiB.
const MAX_INDEX_BYTES: u64 = 4 * 32;
const FORMAT: u64 = 1;

/// Opens the blob with this digest.
pub type OpenBlob<'a> = &'a dyn Fn(&str) -> Box<dyn Read>;

#[derive(Serialize, Deserialize)]
struct StoredIndex {
    format: u64,
    /// The IDs of each blob's chunks, by its digest.
    blobs: BTreeMap<String, ByteString>,
}

/// Computes the digest of all that passes through it.
struct Digesting<T> {
    inner: T,
    context: Context,
}

impl<T> Digesting<T> {
    fn new(inner: T) -> Self {
        let context = Context::new(&SHA256);
        Self { inner, context }
    }

    fn matches(self, blob: &Descriptor) -> bool {
        format!("sha256:{}", hex(self.context.finish().as_ref())) == blob.digest
    }
}

impl<T: Read> Read for Digesting<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.context.update(&buffer[..count]);
        Ok(count)
    }
}

impl<T: Write> Write for Digesting<T> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let count = self.inner.write(buffer)?;
        self.context.update(&buffer[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Where a server's store of imports has the blob.
pub(super) fn blob_path(store: &Path, blob: &Descriptor) -> Result<PathBuf, ImageError> {
    if !is_digest(&blob.digest) {
        return Err(ImageError::InvalidRecord);
    }
    Ok(store.join(&blob.digest))
}

/// Whether a store has the blob, and that can be read and is intact.
pub(super) fn is_intact(store: &Path, blob: &Descriptor) -> bool {
    let Ok(Ok(mut file)) = blob_path(store, blob).map(File::open) else {
        return false;
    };
    let mut output = Digesting::new(io::sink());
    io::copy(&mut file, &mut output).is_ok() && output.matches(blob)
}

/// Encrypts an image's blobs into the empty directory `stage`. Fails unless each is what its digest says.
pub(super) fn pack(
    cipher: &ChunkCipher,
    manifest: &Manifest,
    open: OpenBlob<'_>,
    stage: &Path,
    control: &Control,
) -> Result<(), ImageError> {
    let chunks = stage.join(CHUNKS);
    disk::create_dir(&chunks, disk::PRIVATE_DIRECTORY)?;
    let mut blobs = BTreeMap::new();
    for blob in manifest.blobs() {
        if !is_digest(&blob.digest) {
            return Err(ImageError::InvalidRecord);
        }
        let mut input = Digesting::new(open(&blob.digest).take(blob.size));
        let mut ids = Vec::new();
        loop {
            if control.is_cancelled() {
                return Err(crate::restic::Error::Cancelled.into());
            }
            match cipher.split(input.by_ref().take(CHUNK_BYTES), Some(&chunks))? {
                (_, 0) => break,
                (id, _) => ids.extend(id),
            }
        }
        if !input.matches(blob) {
            return Err(ImageError::DamagedBlob(blob.digest.clone()));
        }
        blobs.insert(blob.digest.clone(), ByteString(ids));
    }

    let format = FORMAT;
    let index = serde_json::json!(StoredIndex { format, blobs }).to_string();
    let (ids, _) = cipher.split(index.as_bytes(), Some(&chunks))?;
    Ok(disk::write_volatile(
        &stage.join(INDEX),
        disk::PRIVATE,
        &ids[..],
    )?)
}

/// Verifies each blob of the image in a downloaded snapshot. With a `store`, it also puts them there.
pub(super) fn unpack(
    cipher: &ChunkCipher,
    manifest: &Manifest,
    download: &Path,
    store: Option<&Path>,
) -> Result<(), ImageError> {
    let chunks = download.join(CHUNKS);
    let ids = read_plain_file(&download.join(INDEX), MAX_INDEX_BYTES).map_err(of_download)?;
    let mut text = Vec::new();
    cipher.join(&ids, &chunks, &mut text).map_err(of_download)?;
    let text = String::from_utf8_lossy(&text);
    let index: StoredIndex = disk::parse_record("the snapshot of an image", &text, FORMAT)?;

    for blob in manifest.blobs() {
        let ids = index.blobs.get(&blob.digest);
        let ids = ids.ok_or(ImageError::DamagedSnapshot)?;
        let decrypt = |output: &mut dyn Write| {
            let mut output = Digesting::new(output);
            let joined = cipher.join(&ids.0, &chunks, &mut output);
            joined.map_err(of_download)?;
            let is_right = output.matches(blob);
            is_right.then_some(()).ok_or(ImageError::DamagedSnapshot)
        };
        let Some(store) = store else {
            decrypt(&mut io::sink())?;
            continue;
        };

        // The next import removes what an interruption leaves of this file.
        let partial = store.join("partial");
        let mut options = File::options();
        options.write(true).create(true).truncate(true);
        let mut file = options.mode(disk::PRIVATE).open(&partial)?;
        decrypt(&mut file)?;
        file.sync_all()?;
        let path = blob_path(store, blob)?;
        fs::rename(&partial, &path)?;
        disk::sync_parent(&path)?;
    }
    Ok(())
}

fn of_download(error: io::Error) -> ImageError {
    match error.kind() {
        ErrorKind::InvalidData => ImageError::DamagedSnapshot,
        _ => error.into(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_cri::import::oci::digest;
    use sampan_data_dir::Scratch;
    use serde_json::json;

    use super::*;
    use crate::images::cipher_of;

    const BLOBS: [&str; 3] = ["manifest", "config", "PASSWORD=x"];
    /// Each file of a snapshot in format 1, by its path.
    const FORMAT_1: &str = include_str!("format-1.json");

    type StoredFiles = BTreeMap<PathBuf, ByteString>;

    fn manifest() -> Manifest {
        let [descriptor, config, layer] =
            BLOBS.map(|text| json!({"digest": digest(text.as_bytes()), "size": text.len()}));
        let manifest =
            json!({"descriptor": descriptor, "config": config, "layers": [layer], "diffIds": []});
        serde_json::from_value(manifest).unwrap()
    }

    fn scratch() -> Scratch {
        Scratch::create(&std::env::temp_dir(), "sampan-image").unwrap()
    }

    fn pack_from(open: OpenBlob<'_>, stage: &Path) -> Result<(), ImageError> {
        let cipher = cipher_of("test-only-password");
        pack(&cipher, &manifest(), open, stage, &Control::default())
    }

    #[test]
    fn equal_blobs_are_always_stored_as_the_same_bytes() {
        let stage = scratch();
        let open = |wanted: &str| -> Box<dyn Read> {
            let mut all = BLOBS.into_iter().map(str::as_bytes);
            Box::new(all.find(|blob| digest(blob) == wanted).unwrap())
        };
        pack_from(&open, &stage.path).unwrap();

        let mut paths = disk::list(&stage.path.join(CHUNKS)).unwrap().unwrap();
        paths.push(stage.path.join(INDEX));
        let mut stored = StoredFiles::new();
        for path in paths {
            let content = fs::read(&path).unwrap();
            assert!(!String::from_utf8_lossy(&content).contains("PASSWORD"));
            let relative = path.strip_prefix(&stage.path).unwrap();
            stored.insert(relative.to_owned(), ByteString(content));
        }
        assert_eq!(format!("{:#}\n", json!(stored)), FORMAT_1);
    }

    #[test]
    fn a_damaged_blob_is_not_packed() {
        let packed = pack_from(&|_| Box::new(io::repeat(0)), &scratch().path);
        assert!(matches!(packed, Err(ImageError::DamagedBlob(_))));
    }

    #[test]
    fn format_1_opens_only_with_its_password_and_only_whole() {
        let (download, store) = (scratch(), scratch());
        fs::create_dir(download.path.join(CHUNKS)).unwrap();
        let files: StoredFiles = serde_json::from_str(FORMAT_1).unwrap();
        for (path, content) in &files {
            fs::write(download.path.join(path), &content.0).unwrap();
        }
        let open =
            |password, store| unpack(&cipher_of(password), &manifest(), &download.path, store);

        open("another", None).unwrap_err();
        open("test-only-password", Some(&store.path)).unwrap();
        assert!(manifest().blobs().all(|blob| is_intact(&store.path, blob)));
        let layer = store.path.join(digest(BLOBS[2].as_bytes()));
        assert_eq!(fs::read_to_string(layer).unwrap(), BLOBS[2]);

        for (path, content) in &files {
            fs::write(download.path.join(path), [0; 32]).unwrap();
            let opened = open("test-only-password", None);
            assert!(matches!(opened, Err(ImageError::DamagedSnapshot)));
            fs::write(download.path.join(path), &content.0).unwrap();
        }
    }
}
