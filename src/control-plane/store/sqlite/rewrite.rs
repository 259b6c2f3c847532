//! Rewrites the WAL in place after a failed sync.
//!
//! When a sync fails, Linux marks the unwritten pages clean: the next sync succeeds without them, and later
//! transactions depend on data that is not on disk. Rewriting the same bytes makes the pages dirty again. The WAL is
//! accessed through SQLite's VFS, so that this works with any VFS.

use rusqlite::Connection;

use super::vfs_file::wal_of;
use crate::Error;

/// Bytes per read and write.
const PIECE: usize = 64 << 10;

/// On success the whole WAL is on disk. The caller must hold the write lock.
pub(super) fn rewrite_log(connection: &Connection) -> Result<(), Error> {
    let log = wal_of(connection)?;
    let size = log.size()?;
    let mut buffer = vec![0_u8; PIECE];
    let mut offset = 0;
    while offset < size {
        let rest = usize::try_from(size - offset).unwrap_or(PIECE);
        let piece = &mut buffer[..rest.min(PIECE)];
        log.read(piece, offset)?;
        log.write(piece, offset)?;
        offset += piece.len() as i64;
    }
    log.sync()
}
