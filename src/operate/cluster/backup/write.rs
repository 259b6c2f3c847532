//! Writes a backup.

use std::io::{self, Write};
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use sampan_store::Record;

use super::{CHECKSUM, Checksum, Error, File, MANIFEST, MAX_ENTRY_BYTES, Manifest, STORE};

const CHUNK_BYTES: usize = 256 << 10;
const PRIVATE: u32 = 0o600;
/// scrypt needs 64 MiB at this cost. It is fixed so that a small board can read what a fast machine wrote.
const WORK_FACTOR: u8 = if cfg!(test) { 4 } else { 16 };

pub struct Writer<'a> {
    archive: tar::Builder<GzEncoder<&'a mut dyn Write>>,
    checksum: Checksum,
    created: u64,
    records: Vec<u8>,
    chunks: u32,
}

/// `fill` adds the files and the records.
pub fn write(
    output: &mut dyn Write,
    passphrase: Option<&str>,
    manifest: &Manifest,
    fill: impl FnOnce(&mut Writer<'_>) -> Result<(), Error>,
) -> Result<(), Error> {
    if let Some(passphrase) = passphrase {
        let mut recipient = age::scrypt::Recipient::new(passphrase.into());
        recipient.set_work_factor(WORK_FACTOR);
        let encryptor = age::Encryptor::with_recipients(std::iter::once(&recipient as _));
        let mut encrypted = encryptor.map_err(io::Error::other)?.wrap_output(output)?;
        write(&mut encrypted, None, manifest, fill)?;
        encrypted.finish()?;
        return Ok(());
    }
    let mut writer = Writer {
        archive: tar::Builder::new(GzEncoder::new(output, Compression::new(3))),
        checksum: Checksum::default(),
        created: manifest.created.try_into().unwrap_or_default(),
        records: Vec::new(),
        chunks: 0,
    };
    let json = serde_json::to_vec_pretty(manifest).map_err(io::Error::other)?;
    writer.append(MANIFEST.as_ref(), PRIVATE, &json)?;
    fill(&mut writer)?;
    writer.end_chunk()?;
    let checksum = writer.checksum.hex();
    writer.append(CHECKSUM.as_ref(), PRIVATE, checksum.as_bytes())?;
    writer.archive.into_inner()?.finish()?;
    Ok(())
}

impl Writer<'_> {
    pub fn file(&mut self, file: &File) -> Result<(), Error> {
        self.append(&file.name, file.mode, &file.content)
    }

    pub fn record(&mut self, record: &Record) -> Result<(), Error> {
        for length in [record.key.len(), record.value.len()] {
            let length = u32::try_from(length).map_err(io::Error::other)?;
            self.records.extend(length.to_be_bytes());
        }
        self.records.extend(record.created.to_be_bytes());
        self.records.extend(record.revision.to_be_bytes());
        self.records.extend_from_slice(record.key.as_bytes());
        self.records.extend_from_slice(&record.value);
        match self.records.len() >= CHUNK_BYTES {
            true => self.end_chunk(),
            false => Ok(()),
        }
    }

    /// A tar entry states its size first, so the records go in chunks.
    fn end_chunk(&mut self) -> Result<(), Error> {
        let records = std::mem::take(&mut self.records);
        self.chunks += 1;
        let name = format!("{STORE}/{:06}", self.chunks);
        self.append(name.as_ref(), PRIVATE, &records)
    }

    fn append(&mut self, name: &Path, mode: u32, content: &[u8]) -> Result<(), Error> {
        if content.len() as u64 > MAX_ENTRY_BYTES {
            return Err(Error::TooLarge(name.to_owned()));
        }
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(mode);
        header.set_mtime(self.created);
        self.checksum.add(name, mode, content);
        Ok(self.archive.append_data(&mut header, name, content)?)
    }
}
