//! Encrypts a project's files so that equal content gives equal bytes, which the repository then stores once.
//!
//! A chunk's ID is an HMAC of its content, and its key an HMAC of that ID. So no key ever encrypts two texts, and the nonce can
//! be fixed. Without the project's key, a snapshot shows only the sizes of its chunks, and which of them have changed.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use sampan_pki::certificate::hex;

pub(crate) const CHUNK_BYTES: u64 = 4 << 20;
/// More than a chunk with its authentication tag.
const MAX_STORED_BYTES: u64 = CHUNK_BYTES + 64;
const ID_BYTES: usize = 32;

/// The keys that are derived from a project's passphrase.
pub struct ChunkCipher {
    ids: hmac::Key,
    keys: hmac::Key,
    /// Tells the project's key from others, and reveals nothing of it.
    pub fingerprint: String,
}

fn damaged() -> io::Error {
    io::Error::new(
        ErrorKind::InvalidData,
        "the snapshot of the project's files is damaged",
    )
}

impl ChunkCipher {
    pub fn new(passphrase: &str) -> Self {
        let root = hmac::Key::new(hmac::HMAC_SHA256, passphrase.as_bytes());
        let derive = |purpose: &str| hmac::sign(&root, purpose.as_bytes());
        Self {
            ids: hmac::Key::new(hmac::HMAC_SHA256, derive("chunk ids").as_ref()),
            keys: hmac::Key::new(hmac::HMAC_SHA256, derive("chunk keys").as_ref()),
            fingerprint: hex(&derive("fingerprint").as_ref()[..8]),
        }
    }

    fn key_of(&self, id: &[u8]) -> io::Result<LessSafeKey> {
        let key = UnboundKey::new(&CHACHA20_POLY1305, hmac::sign(&self.keys, id).as_ref());
        Ok(LessSafeKey::new(key.map_err(|_| damaged())?))
    }

    /// Returns the IDs of the chunks of `input`, and its length. With a `directory`, it also stores the chunks there.
    pub fn split(
        &self,
        mut input: impl Read,
        directory: Option<&Path>,
    ) -> io::Result<(Vec<u8>, usize)> {
        let mut ids = Vec::new();
        let mut length = 0;
        loop {
            let mut chunk = Vec::new();
            if input.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk)? == 0 {
                return Ok((ids, length));
            }
            length += chunk.len();
            let id = hmac::sign(&self.ids, &chunk);
            ids.extend_from_slice(id.as_ref());

            if let Some(directory) = directory {
                let nonce = Nonce::assume_unique_for_key([0; NONCE_LEN]);
                self.key_of(id.as_ref())?
                    .seal_in_place_append_tag(nonce, Aad::empty(), &mut chunk)
                    .map_err(|_| damaged())?;
                File::create(directory.join(hex(id.as_ref())))?.write_all(&chunk)?;
            }
        }
    }

    /// Writes the content of these chunks of `directory`. Fails unless each is what its ID says.
    pub fn join(&self, ids: &[u8], directory: &Path, output: &mut impl Write) -> io::Result<()> {
        for id in ids.chunks(ID_BYTES) {
            let mut stored = read_plain_file(&directory.join(hex(id)), MAX_STORED_BYTES)?;
            let nonce = Nonce::assume_unique_for_key([0; NONCE_LEN]);
            let chunk = self
                .key_of(id)?
                .open_in_place(nonce, Aad::empty(), &mut stored)
                .map_err(|_| damaged())?;
            output.write_all(chunk)?;
        }
        Ok(())
    }
}

/// Reads a file of a download. Every node can write a snapshot, and so plant a link, a pipe or a huge file.
pub(crate) fn read_plain_file(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    let metadata = sampan_util::disk::entry(path)?;
    if !metadata.is_some_and(|found| found.is_file() && found.len() <= max_bytes) {
        return Err(damaged());
    }
    let mut content = Vec::new();
    File::open(path)?.read_to_end(&mut content)?;
    Ok(content)
}
