//! Tells whether a log belongs to a database. SQLite does not check that, and another file's log destroys it. Blocking.

use std::fs::{File, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::time::UNIX_EPOCH;

use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use rustix::fs::{XattrFlags, fgetxattr, fremovexattr, fsetxattr};
use serde::{Deserialize, Serialize};

/// On a log beside its database: the digests that both had when it was put there.
const MARK: &str = "user.sampan.sqlite-pair";
/// Bounds the time that a large database adds to a stop and a start.
const DIGESTED_BYTES: u64 = 64 << 20;
/// FAT rounds its times, and numbers its files anew at each mount.
const BIRTH_STEP_NANOS: u64 = 2_000_000_000;

/// What a file keeps when it or its directory is renamed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct FileIdentity {
    inode: u64,
    birth_nanos: u64,
}

impl FileIdentity {
    /// `None` on a file system without birth times, where a new file may get the inode of a deleted one.
    pub(super) fn of(file: &Metadata) -> Option<Self> {
        let birth = file.created().ok()?.duration_since(UNIX_EPOCH).ok()?;
        Some(Self {
            inode: file.ino(),
            birth_nanos: birth.as_nanos().try_into().ok()?,
        })
    }

    pub(super) fn is_other_than(self, other: Self) -> bool {
        self.inode != other.inode && self.birth_nanos.abs_diff(other.birth_nanos) > BIRTH_STEP_NANOS
    }

    pub(super) fn name(self) -> String {
        format!("{}-{}", self.inode, self.birth_nanos)
    }
}

fn digest(file: &File) -> io::Result<Vec<u8>> {
    let mut context = Context::new(&SHA256);
    context.update(&file.metadata()?.len().to_be_bytes());
    let (mut start, mut buffer) = (file.take(DIGESTED_BYTES), vec![0; 1 << 16]);
    loop {
        match start.read(&mut buffer)? {
            0 => return Ok(context.finish().as_ref().to_vec()),
            count => context.update(&buffer[..count]),
        }
    }
}

/// Notes on a log that it belongs to the database as that is now. Both have just been opened.
pub(super) fn mark(log: &File, database: &File) -> io::Result<()> {
    let pair = [digest(log)?, digest(database)?].concat();
    if let Err(error) = fsetxattr(log, MARK, &pair, XattrFlags::empty()) {
        tracing::warn!(%error, "cannot mark an SQLite log; if you replace its database, delete the log too");
    }
    Ok(())
}

/// Whether the log is as it was marked, and the database is not. Both have just been opened.
pub(super) fn is_outdated(log: &File, database: &File) -> io::Result<bool> {
    let mut pair = [0; 2 * SHA256_OUTPUT_LEN];
    // Without a mark, a restore or the owner has put both there.
    if fgetxattr(log, MARK, &mut pair[..]) != Ok(pair.len()) {
        return Ok(false);
    }
    let (of_log, of_database) = pair.split_at(SHA256_OUTPUT_LEN);
    Ok(digest(log)? == of_log && digest(database)? != of_database)
}

/// For a log that goes into use: a checkpoint changes the database and not the log.
pub(super) fn unmark(log: &File) -> io::Result<()> {
    if fgetxattr(log, MARK, &mut [0; 2 * SHA256_OUTPUT_LEN][..]).is_ok() {
        fremovexattr(log, MARK)?;
    }
    Ok(())
}
