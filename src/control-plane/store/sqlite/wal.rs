//! Detects corruption in a WAL before SQLite opens it, and reads past it.
//!
//! SQLite silently ignores a WAL from its first bad frame on, because that is what a torn write looks like. But if each
//! transaction is synced before the next begins, a later transaction after the bad frame proves that the frame was once
//! valid.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use sampan_util::disk;

use super::{damage, file};
use crate::Error;

const HEADER_BYTES: usize = 32;
const FRAME_HEADER_BYTES: usize = 24;
/// All our databases have this page size, so a damaged header does not hide the frames.
const PAGE_BYTES: usize = 4_096;
/// Of two fields in a database's header.
const JOURNAL_MODE_OFFSET: u64 = 18;
const PAGE_COUNT_OFFSET: u64 = 28;
/// The WAL's index starts with two copies of its header, which has a version and the number of committed frames.
const INDEX_HEADER_BYTES: usize = 48;
const INDEX_VERSION: u64 = 3_007_000;
const INDEX_COMMITTED_OFFSET: usize = 16;
const INDEX_SALT_OFFSET: usize = 32;
const INDEX_CHECKPOINTED_OFFSET: usize = 96;

type Checksum = [u32; 2];

fn path_of(database: &Path) -> PathBuf {
    PathBuf::from(format!("{}-wal", database.display()))
}

/// Describes the damage if SQLite is about to drop committed transactions of `database`.
pub(crate) fn describe_damage(database: &Path) -> Option<String> {
    let wal = path_of(database);
    let frame = first_bad_frame(BufReader::new(File::open(&wal).ok()?)).ok()??;
    Some(format!("{} is damaged at frame {frame}", wal.display()))
}

/// As [`describe_damage`], and copies the WAL aside.
pub(crate) fn preserve_if_damaged(database: &Path) -> Option<String> {
    let damage = describe_damage(database)?;
    let saved = damage::copy_damaged(&path_of(database));
    Some(format!(
        "{damage}, which hides the transactions after it; {saved}"
    ))
}

/// Describes the loss if the WAL ends before frames that its index, which the last process left, lists as committed and not
/// yet checkpointed. Call this before SQLite opens the database and rebuilds the index.
pub(super) fn describe_truncation(database: &Path) -> Result<Option<String>, Error> {
    let wal = path_of(database);
    let length = disk::metadata(&wal)?.map_or(0, |file| file.len());
    let present =
        length.saturating_sub(HEADER_BYTES as u64) / (FRAME_HEADER_BYTES + PAGE_BYTES) as u64;

    // The index is a cache, so one that cannot be read proves nothing.
    let mut header = [0; INDEX_CHECKPOINTED_OFFSET + 4];
    let index = File::open(file::beside(database, "-shm"));
    if index
        .and_then(|mut index| index.read_exact(&mut header))
        .is_err()
    {
        return Ok(None);
    }

    // The index is never synced, so after a power cut it may describe the WAL from before a checkpoint.
    let mut wal_header = [0; HEADER_BYTES];
    let read = File::open(&wal).and_then(|mut file| file.read_exact(&mut wal_header));
    if read.is_ok() && !header[INDEX_SALT_OFFSET..].starts_with(&wal_header[16..24]) {
        return Ok(None);
    }

    let number = |at: usize| {
        let bytes = header[at..].first_chunk();
        bytes.map_or(0, |bytes| u64::from(u32::from_ne_bytes(*bytes)))
    };
    let is_intact = header[..INDEX_HEADER_BYTES]
        == header[INDEX_HEADER_BYTES..2 * INDEX_HEADER_BYTES]
        && number(0) == INDEX_VERSION;
    let committed = number(INDEX_COMMITTED_OFFSET);
    let is_cut = is_intact && committed > present.max(number(INDEX_CHECKPOINTED_OFFSET));
    Ok(is_cut.then(|| {
        let wal = wal.display();
        format!("{wal} was truncated: it has {present} of {committed} frames")
    }))
}

/// Whether SQLite would ignore a frame that was written since the last checkpoint, be it damaged or torn.
pub(crate) fn has_bad_frame(database: &Path) -> bool {
    let mut is_any_bad = false;
    let _ = visit_frames(database, |_, _, is_valid| {
        is_any_bad |= !is_valid;
        Ok(())
    });
    is_any_bad || describe_damage(database).is_some()
}

/// Writes `database` to `copy` with all pages of its WAL, also those after a bad frame. The result may be inconsistent, so
/// only rows with checksums of their own can be taken from it. A bad frame may have a good page, or clobber another.
pub(crate) fn merge_into_copy(
    database: &Path,
    copy: &Path,
    uses_bad_frames: bool,
) -> Result<(), Error> {
    let mut file = file::private_file(copy)?;
    let mut merge = || {
        let size = io::copy(&mut File::open(database)?, &mut file)?;
        let max_size = size + path_of(database).metadata()?.len();
        visit_frames(database, |number, page, is_valid| {
            let offset = u64::from(number.wrapping_sub(1)) * PAGE_BYTES as u64;
            match offset < max_size && (is_valid || uses_bad_frames) {
                true => file.write_all_at(page, offset),
                false => Ok(()),
            }
        })?;
        // The copy has no WAL, and its size is that of the file.
        file.write_all_at(&[1, 1], JOURNAL_MODE_OFFSET)?;
        file.write_all_at(&[0; 4], PAGE_COUNT_OFFSET)
    };
    merge().map_err(|error| Error::io(copy, error))
}

/// Visits the frames since the last checkpoint: each one's page number, its page, and whether its checksum is right.
fn visit_frames(
    database: &Path,
    mut visit: impl FnMut(u32, &[u8], bool) -> io::Result<()>,
) -> io::Result<()> {
    let mut wal = BufReader::new(File::open(path_of(database))?);
    let mut header = [0; HEADER_BYTES];
    wal.read_exact(&mut header)?;
    let mut previous = stored(&header[24..]);
    let is_header_valid = extend([0, 0], &header[..24]) == previous;
    let mut salt = is_header_valid.then(|| header[16..24].to_vec());

    let mut frame = vec![0; FRAME_HEADER_BYTES + PAGE_BYTES];
    let mut follows_current = true;
    while wal.read_exact(&mut frame).is_ok() {
        let page = &frame[FRAME_HEADER_BYTES..];
        let expected = extend(extend(previous, &frame[..8]), page);
        previous = stored(&frame[16..]);
        let is_current = *salt.get_or_insert_with(|| frame[8..16].to_vec()) == frame[8..16];
        // The checksum does not cover the salt, so a right one after a current frame shows that the salt has rotted.
        let is_valid = expected == previous;
        if is_current {
            visit(stored(&frame)[0], page, is_valid)?;
        } else if is_valid && follows_current {
            visit(stored(&frame)[0], page, false)?;
        }
        follows_current = is_current;
    }
    Ok(())
}

/// The first bad frame (0 is the header), if a later transaction follows the one that it belongs to.
fn first_bad_frame(mut wal: impl Read) -> io::Result<Option<u64>> {
    let mut header = [0; HEADER_BYTES];
    wal.read_exact(&mut header)?;
    let mut previous = stored(&header[24..]);
    let is_header_valid = extend([0, 0], &header[..24]) == previous;
    let mut salt = is_header_valid.then(|| header[16..24].to_vec());
    let mut bad = (!is_header_valid).then_some(0);
    let mut frame = vec![0; FRAME_HEADER_BYTES + PAGE_BYTES];
    let mut follows_commit = false;
    for number in 1.. {
        if wal.read_exact(&mut frame).is_err() {
            break;
        }
        // Frames with another salt are left over from before the last checkpoint.
        let is_current = *salt.get_or_insert_with(|| frame[8..16].to_vec()) == frame[8..16];
        // A checksum continues the stored one of the frame before, so the chain resumes behind a bad frame.
        let expected = extend(extend(previous, &frame[..8]), &frame[FRAME_HEADER_BYTES..]);
        previous = stored(&frame[16..]);
        let is_valid = is_current && expected == previous;
        match bad {
            Some(_) if is_valid && follows_commit => return Ok(bad),
            None if !is_valid => bad = Some(number),
            _ => {}
        }
        follows_commit = is_current && frame[4..8] != [0; 4];
    }
    Ok(None)
}

fn stored(bytes: &[u8]) -> Checksum {
    let (words, _) = bytes.as_chunks::<4>();
    [0, 1].map(|at| words.get(at).copied().map_or(0, u32::from_be_bytes))
}

/// SQLite sums in the writer's byte order, and all supported machines are little-endian.
fn extend([mut first, mut second]: Checksum, bytes: &[u8]) -> Checksum {
    for [a, b] in bytes.as_chunks::<4>().0.as_chunks::<2>().0 {
        first = first
            .wrapping_add(u32::from_le_bytes(*a))
            .wrapping_add(second);
        second = second
            .wrapping_add(u32::from_le_bytes(*b))
            .wrapping_add(first);
    }
    [first, second]
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const FRAME: usize = FRAME_HEADER_BYTES + PAGE_BYTES;

    /// Five transactions of three frames or more, over the remains of a longer WAL; and where the last two begin.
    fn wal() -> (Vec<u8>, usize, usize) {
        let directory =
            std::env::temp_dir().join(format!("sampan-wal-{:x}", rand::random::<u64>()));
        std::fs::create_dir(&directory).unwrap();
        let connection = rusqlite::Connection::open(directory.join("db")).unwrap();
        let insert = "INSERT INTO t VALUES (randomblob(9000));";
        let fill = format!(
            "PRAGMA journal_mode=WAL; CREATE TABLE t(v); {}",
            insert.repeat(12)
        );
        connection.execute_batch(&fill).unwrap();
        let restart = "PRAGMA wal_checkpoint(RESTART)";
        connection.query_row(restart, [], |_| Ok(())).unwrap();
        connection.execute_batch(&insert.repeat(5)).unwrap();
        let wal = std::fs::read(directory.join("db-wal")).unwrap();
        std::fs::remove_dir_all(directory).unwrap();
        let frames = wal[HEADER_BYTES..].chunks(FRAME).enumerate();
        let commits = frames.filter(|(_, one)| one[8..16] == wal[16..24] && one[4..8] != [0; 4]);
        let ends: Vec<_> = commits
            .map(|(at, _)| HEADER_BYTES + (at + 1) * FRAME)
            .collect();
        assert!(ends.len() == 5 && ends[4] < wal.len());
        (wal, ends[3], ends[4])
    }

    #[test]
    fn damage_is_told_from_a_torn_last_transaction() {
        let (wal, last_begins, last_ends) = wal();
        let flipped = |at: usize| {
            let mut wal = wal.clone();
            wal[at] ^= 4;
            first_bad_frame(&wal[..]).unwrap()
        };
        assert_eq!(first_bad_frame(&wal[..]).unwrap(), None);
        for at in [0, 17, 30] {
            assert_eq!(flipped(at), Some(0), "header byte {at}");
        }
        for at in (HEADER_BYTES + 100..last_begins).step_by(FRAME) {
            let frame = (at - HEADER_BYTES) / FRAME + 1;
            assert_eq!(flipped(at), Some(frame as u64), "byte {at}");
        }
        for at in (last_begins + 100..wal.len()).step_by(FRAME) {
            assert_eq!(flipped(at), None, "byte {at}");
        }
        assert_eq!(first_bad_frame(&wal[..last_ends - 10]).unwrap(), None);
    }
}
