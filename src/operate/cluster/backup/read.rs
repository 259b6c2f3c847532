//! Reads and verifies a backup.

use std::io::{self, BufRead, BufReader, Read};
use std::path::{Component, Path};

use age::DecryptError;
use bytes::{Buf as _, Bytes};
use flate2::bufread::MultiGzDecoder;
use sampan_store::{Record, Revision};
use serde::Deserialize;

use super::{
    CHECKSUM, CONFIG, Checksum, DATA, Error, FORMAT, File, Item, MANIFEST, MAX_ENTRY_BYTES,
    Manifest, STORE,
};

const AGE_MAGIC: &[u8] = b"age-encryption.org/";
const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
/// age's own default, 256 MiB.
const MAX_WORK_FACTOR: u8 = 18;
/// Leaves room to raise the revision.
const MAX_REVISION: Revision = 1 << 62;

/// Visits each item. The items are verified only once this returns `Ok`.
pub fn read(
    input: impl Read,
    passphrase: Option<&str>,
    mut visit: impl FnMut(Item) -> Result<(), Error>,
) -> Result<Manifest, Error> {
    let mut archive = open(input, passphrase)?;
    let mut entries = archive.entries().map_err(damaged)?.map(load);
    let first = entries.next().ok_or(Error::NotABackup)??;
    let manifest = parse_manifest(&first)?;
    let mut checksum = Checksum::default();
    checksum.add(&first.name, first.mode, &first.content);
    let mut objects = 0;
    let recorded = loop {
        let file = entries.next().ok_or_else(|| damaged("no checksum"))??;
        if file.name == Path::new(CHECKSUM) {
            break file.content;
        }
        checksum.add(&file.name, file.mode, &file.content);
        if file.name.starts_with(STORE) {
            let mut chunk = Bytes::from(file.content);
            while chunk.has_remaining() {
                let record = parse_record(&mut chunk).ok_or_else(|| damaged("invalid record"))?;
                visit(Item::Record(record))?;
                objects += 1;
            }
        } else if is_file_name(&file.name) {
            visit(Item::File(file))?;
        } else {
            return Err(damaged(format_args!("unexpected entry {:?}", file.name)));
        }
    };
    if recorded != checksum.hex().as_bytes() || objects != manifest.objects {
        return Err(damaged("checksum mismatch"));
    }
    // gzip and age verify their own trailers at the end of the stream.
    let mut padding = archive.into_inner().take(MAX_ENTRY_BYTES);
    io::copy(&mut padding, &mut io::sink()).map_err(damaged)?;
    Ok(manifest)
}

/// Reads only the start of a backup, and so verifies nothing.
pub fn read_manifest(input: impl Read, passphrase: Option<&str>) -> Result<Manifest, Error> {
    let mut archive = open(input, passphrase)?;
    let first = archive.entries().map_err(damaged)?.next();
    parse_manifest(&load(first.ok_or(Error::NotABackup)?)?)
}

fn damaged(why: impl ToString) -> Error {
    Error::Damaged(why.to_string())
}

fn open<'a>(
    input: impl Read + 'a,
    passphrase: Option<&str>,
) -> Result<tar::Archive<impl Read + 'a>, Error> {
    let mut input: Box<dyn BufRead + 'a> = Box::new(BufReader::new(input));
    if input.fill_buf()?.starts_with(AGE_MAGIC) {
        let passphrase = passphrase.ok_or(Error::NeedsPassphrase)?;
        let mut identity = age::scrypt::Identity::new(passphrase.into());
        identity.set_max_work_factor(MAX_WORK_FACTOR);
        let decrypted = age::Decryptor::new_buffered(input)
            .and_then(|decryptor| decryptor.decrypt(std::iter::once(&identity as _)));
        input = Box::new(BufReader::new(decrypted.map_err(|error| match error {
            DecryptError::DecryptionFailed => Error::WrongPassphrase,
            error => damaged(error),
        })?));
    }
    match input.fill_buf().map_err(damaged)?.starts_with(GZIP_MAGIC) {
        true => Ok(tar::Archive::new(MultiGzDecoder::new(input))),
        false => Err(Error::NotABackup),
    }
}

fn load(entry: io::Result<tar::Entry<'_, impl Read>>) -> Result<File, Error> {
    let mut entry = entry.map_err(damaged)?;
    let name = entry.path().map_err(damaged)?.into_owned();
    if entry.size() > MAX_ENTRY_BYTES {
        return Err(Error::TooLarge(name));
    }
    let mode = entry.header().mode().map_err(damaged)? & 0o777;
    let mut content = Vec::new();
    entry.read_to_end(&mut content).map_err(damaged)?;
    Ok(File {
        name,
        mode,
        content,
    })
}

fn parse_manifest(file: &File) -> Result<Manifest, Error> {
    /// The only field that later formats must retain.
    #[derive(Deserialize)]
    struct Versioned {
        format: u32,
    }
    if file.name != Path::new(MANIFEST) {
        return Err(Error::NotABackup);
    }
    let Versioned { format } = serde_json::from_slice(&file.content).map_err(damaged)?;
    if format != FORMAT {
        return Err(Error::Format(format));
    }
    let manifest: Manifest = serde_json::from_slice(&file.content).map_err(damaged)?;
    let mut names = manifest
        .encryption_config
        .iter()
        .chain(&manifest.damaged_files);
    if manifest.revision >= MAX_REVISION || !names.all(|name| is_file_name(name)) {
        return Err(damaged("invalid manifest"));
    }
    Ok(manifest)
}

/// Rejects names that could escape the directory in which the backup is unpacked.
fn is_file_name(name: &Path) -> bool {
    let is_plain = |part| matches!(part, Component::Normal(_));
    name.components().all(is_plain)
        && name.components().count() > 1
        && (name.starts_with(DATA) || name.starts_with(CONFIG))
}

fn parse_record(chunk: &mut Bytes) -> Option<Record> {
    let key_length = chunk.try_get_u32().ok()? as usize;
    let value_length = chunk.try_get_u32().ok()? as usize;
    let (created, revision) = (chunk.try_get_u64().ok()?, chunk.try_get_u64().ok()?);
    if chunk.remaining() < key_length.checked_add(value_length)? || revision >= MAX_REVISION {
        return None;
    }
    Some(Record {
        key: std::str::from_utf8(&chunk.split_to(key_length))
            .ok()?
            .into(),
        value: chunk.split_to(value_length),
        created,
        revision,
    })
}
