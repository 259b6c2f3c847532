//! The backup file, written and read as a stream. Format 1 is a gzip-compressed tar archive, optionally inside
//! [age](https://age-encryption.org) with a passphrase. Its entries, in this order:
//!
//! | entry | content |
//! |---|---|
//! | `backup.json` | the [`Manifest`] |
//! | `data/PATH` | a file below the data directory |
//! | `config/PATH` | the file `/PATH` |
//! | `store/N` | live records: key length and value length (`u32`), create and mod revision (`u64`), key, value; big endian |
//! | `SHA256` | in hex, over name, mode and content of all entries before it |
//!
//! Records rather than a database file, so that a backup holds no deleted values and does not depend on the store's format.

mod read;
#[cfg(test)]
mod tests;
mod write;

use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use ring::digest;
use sampan_store::{Record, Revision};
use serde::{Deserialize, Serialize};

pub use read::{read, read_manifest};
pub use write::{Writer, write};

pub const FORMAT: u32 = 1;
/// Each entry is held in memory.
pub const MAX_ENTRY_BYTES: u64 = 64 << 20;
pub const DATA: &str = "data";
pub const CONFIG: &str = "config";
const STORE: &str = "store";
const MANIFEST: &str = "backup.json";
const CHECKSUM: &str = "SHA256";

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "it is not a Sampan backup as written; an unpacked one or an etcd snapshot of k3s cannot be restored"
    )]
    NotABackup,
    #[error("it is damaged or truncated ({0})")]
    Damaged(String),
    #[error("it has format {0}, but this version reads format {FORMAT}; use a newer sampan")]
    Format(u32),
    #[error("it is encrypted; pass --passphrase-file")]
    NeedsPassphrase,
    #[error("the passphrase is wrong")]
    WrongPassphrase,
    #[error("{0} is larger than {max} MiB", max = MAX_ENTRY_BYTES >> 20)]
    TooLarge(PathBuf),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Store(#[from] sampan_store::Error),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    pub format: u32,
    /// Version of the executable that wrote the backup.
    pub version: String,
    /// In seconds since 1970.
    pub created: i64,
    /// The server's name.
    pub server: String,
    /// The server was a Raft member.
    pub replicated: bool,
    /// The server was on an external etcd.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub etcd: bool,
    /// The addresses of all members of its cluster.
    #[serde(default)]
    pub members: Vec<String>,
    pub data_dir: PathBuf,
    /// The entry that holds the EncryptionConfiguration.
    pub encryption_config: Option<PathBuf>,
    pub revision: Revision,
    pub objects: u64,
    /// Equal for two backups between which nothing durable changed.
    pub fingerprint: String,
    /// The entries whose keys did not load when the backup was taken. One that was unreadable is missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub damaged_files: Vec<PathBuf>,
    /// Orders the backups of one kind in a directory whatever the clock said. Releases up to 0.4.0 wrote none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sequence: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct File {
    /// A relative path that starts with [`DATA`] or [`CONFIG`] and has no `..`.
    pub name: PathBuf,
    pub mode: u32,
    pub content: Vec<u8>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Item {
    File(File),
    Record(Record),
}

/// SHA-256 over a sequence of named contents.
pub struct Checksum(digest::Context);

impl Default for Checksum {
    fn default() -> Self {
        Self(digest::Context::new(&digest::SHA256))
    }
}

impl Checksum {
    pub fn add(&mut self, name: &Path, mode: u32, content: &[u8]) {
        for field in [name.as_os_str().as_bytes(), &mode.to_be_bytes(), content] {
            self.0.update(&(field.len() as u64).to_be_bytes());
            self.0.update(field);
        }
    }

    pub fn hex(&self) -> String {
        sampan_pki::certificate::hex(self.0.clone().finish().as_ref())
    }
}
