//! `raft.journal`: the newest log entries, at the cost of one page for a small append.
//!
//! The file is a sequence of frames, each on pages of its own: a 32-bit length, a [`Frame`] and a checksum. A checkpoint
//! moves the entries into `raft.db` and changes the salt there, after which the file is overwritten from its start. So no
//! write touches acknowledged data, and none changes the file's size once it has grown. The reasons are in
//! docs/decisions/0330-raft-journal.md.

use std::fs::File;
use std::io::{ErrorKind, Read as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rustix::fs::{Advice, fadvise};
use rustix::io::Errno;
use sampan_util::disk;

use super::wire::{self, Frame, LogHeader};
use super::{Entry, MemberId};
use crate::sqlite::{self, SyncedFile, sum};
use crate::{Error, SqliteOptions};

const PAGE_BYTES: usize = 4_096;
/// Holds a page for each entry between two purges, so that most entries never reach `raft.db`.
const MAX_FILE_BYTES: u64 = 12 << 20;
/// Bounds the time and the free space that a checkpoint takes.
const MAX_CONTENT_BYTES: usize = 3 << 20;

pub(super) fn path(options: &SqliteOptions) -> PathBuf {
    options.directory.join("raft.journal")
}

#[derive(Clone)]
struct FrameLocation {
    offset: u64,
    /// Without the padding.
    length: usize,
    indexes: Range<u64>,
}

/// Where the current frames are.
#[derive(Clone)]
pub(super) struct JournalIndex {
    path: PathBuf,
    pub(super) salt: Option<u64>,
    frames: Vec<FrameLocation>,
    content_bytes: usize,
}

pub(super) struct Journal {
    options: SqliteOptions,
    file: Option<SyncedFile>,
    index: JournalIndex,
    /// No frame may be added before the next checkpoint has succeeded.
    is_sealed: bool,
    /// Why the last frame may exist only in the page cache.
    pub(super) unsynced: Option<Error>,
    has_warned: bool,
}

/// What [`salvage`] has found.
#[derive(Default)]
pub(super) struct SalvagedFrames {
    pub(super) frames: Vec<Frame>,
    /// The pages before the last frame that belong to none.
    pub(super) remains: Vec<u8>,
    pub(super) damage: Option<String>,
    pub(super) is_missing: bool,
    pub(super) has_bad_sector: bool,
}

fn encode(frame: &Frame) -> Vec<u8> {
    let sealed = sum::seal(&wire::encode(frame));
    let length = u32::try_from(sealed.len()).unwrap_or_default();
    [&length.to_le_bytes(), &sealed[..]].concat()
}

/// The frame at the start of `bytes` and its length, if it is intact and was written at `offset`.
fn decode(bytes: &[u8], offset: u64) -> Option<(Frame, usize)> {
    let (prefix, rest) =
        bytes[..bytes.len().min(SyncedFile::MAX_WRITE_BYTES)].split_first_chunk()?;
    let sealed = rest.get(..u32::from_le_bytes(*prefix) as usize)?;
    let frame: Frame = wire::decode(Bytes::copy_from_slice(sum::unseal(sealed)?)).ok()?;
    (frame.offset == offset).then_some((frame, prefix.len() + sealed.len()))
}

fn is_later_generation(frame: &LogHeader, stored: &LogHeader) -> bool {
    // An older version drops the generation when it stores a vote or a purge.
    let is_dropped = stored.journal_generation == 0
        && (frame.vote, frame.purged) != (stored.vote, stored.purged);
    frame.member == stored.member
        && frame.journal_generation > stored.journal_generation
        && !is_dropped
}

/// Reads every intact frame that continues `stored`, the header of `raft.db`, or a later header that `raft.db` has lost.
pub(super) fn salvage(
    options: &SqliteOptions,
    member: MemberId,
    stored: Option<&LogHeader>,
) -> Result<SalvagedFrames, Error> {
    let path = path(options);
    let stored_salt = stored.and_then(|header| header.journal_salt);
    let mut found = SalvagedFrames::default();
    let content = match read_pages(&path, &mut found.has_bad_sector) {
        Ok(content) => content,
        // In format 1 the file is a leftover.
        Err(_) if stored.is_some() && stored_salt.is_none() => return Ok(found),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            found.is_missing = stored_salt.is_some();
            found.damage = stored_salt.map(|_| format!("{} is missing", path.display()));
            return Ok(found);
        }
        Err(error) => return Err(Error::io(&path, error)),
    };

    let first = decode(&content, 0).map(|(frame, _)| frame.header);
    let later = first.filter(|first| {
        first.member == member && stored.is_none_or(|stored| is_later_generation(first, stored))
    });
    let salts = [stored_salt, later.and_then(|header| header.journal_salt)];
    let mut end = 0;
    for offset in (0..content.len()).step_by(PAGE_BYTES) {
        let Some((frame, length)) = decode(&content[offset..], offset as u64) else {
            continue;
        };
        let salt = frame.header.journal_salt;
        if offset < end || salt.is_none() || !salts.contains(&salt) {
            continue;
        }
        if offset > end {
            found.remains.extend(&content[end..offset]);
            let describe = || format!("{} is damaged at byte {end}", path.display());
            found.damage.get_or_insert_with(describe);
        }
        end = offset + length.next_multiple_of(PAGE_BYTES);
        found.frames.push(frame);
    }
    Ok(found)
}

/// Reads the file, with zeros for the pages that the disk cannot read.
fn read_pages(path: &Path, has_bad_sector: &mut bool) -> std::io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let mut content = vec![0; file.metadata()?.len().min(MAX_FILE_BYTES) as usize];
    for (number, page) in content.chunks_mut(PAGE_BYTES).enumerate() {
        match file.read_exact_at(page, (number * PAGE_BYTES) as u64) {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => *has_bad_sector = true,
            other => other?,
        }
    }
    Ok(content)
}

impl JournalIndex {
    fn new(options: &SqliteOptions, salt: Option<u64>) -> Self {
        Self {
            path: path(options),
            salt,
            frames: Vec::new(),
            content_bytes: 0,
        }
    }

    fn end(&self) -> u64 {
        let last = self.frames.last();
        last.map_or(0, |last| {
            last.offset + last.length.next_multiple_of(PAGE_BYTES) as u64
        })
    }

    fn push(&mut self, frame: &Frame, length: usize) {
        let first = frame
            .entries
            .first()
            .map_or(0, |entry| super::LogId::from(entry.id).index);
        let indexes = first..first + frame.entries.len() as u64;
        self.frames.push(FrameLocation {
            offset: frame.offset,
            length,
            indexes,
        });
        self.content_bytes += length;
    }

    /// Indexes the frames that continue a log with this header. Describes the loss if they prove one: each write is synced
    /// before the next begins, so only the last can be torn.
    fn load(&mut self, content: &[u8], header: &LogHeader) -> Option<String> {
        let vote = |header: &LogHeader| header.vote.map(wire::Vote::leader_id);
        for offset in (0..content.len()).step_by(PAGE_BYTES) {
            let Some((frame, length)) = decode(&content[offset..], offset as u64) else {
                continue;
            };
            let is_current = self.salt.is_some() && frame.header.journal_salt == self.salt;
            // The first page never holds a stored object's bytes, so its frame is genuine under any salt.
            let is_from_later = match is_current {
                true => vote(&frame.header) > vote(header),
                false => offset == 0 && is_later_generation(&frame.header, header),
            };
            if is_from_later {
                return Some("is newer than raft.db".to_owned());
            }
            if is_current && frame.offset != self.end() {
                return Some(format!(
                    "is damaged at byte {}, which hides the entries after it",
                    self.end()
                ));
            }
            if is_current {
                self.push(&frame, length);
            }
        }
        None
    }

    /// Visits the entries in `indexes` with their sizes, in order, while `visit` returns true.
    pub(super) fn scan(
        &self,
        indexes: &Range<u64>,
        mut visit: impl FnMut(Entry, usize) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        let overlaps =
            |at: &&FrameLocation| at.indexes.start < indexes.end && indexes.start < at.indexes.end;
        let mut locations = self.frames.iter().filter(overlaps).peekable();
        if locations.peek().is_none() {
            return Ok(());
        }

        let file = File::open(&self.path).map_err(|error| self.read_error(error))?;
        // Readahead makes large folios, which some file systems write back whole.
        let _ = fadvise(&file, 0, None, Advice::Random);
        for location in locations {
            for (index, entry) in location
                .indexes
                .clone()
                .zip(self.read(&file, location)?.entries)
            {
                let size = prost::Message::encoded_len(&entry);
                if indexes.contains(&index) && !visit(entry.try_into()?, size)? {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    fn read(&self, file: &File, location: &FrameLocation) -> Result<Frame, Error> {
        let mut bytes = vec![0; location.length];
        file.read_exact_at(&mut bytes, location.offset)
            .map_err(|error| self.read_error(error))?;
        match decode(&bytes, location.offset) {
            Some((frame, _)) if frame.header.journal_salt == self.salt => Ok(frame),
            _ => Err(Error::damaged(format!(
                "the frame at byte {} is not the one that was written",
                location.offset
            ))
            .at(&self.path)),
        }
    }

    fn read_error(&self, error: std::io::Error) -> Error {
        match error.kind() {
            ErrorKind::NotFound | ErrorKind::UnexpectedEof => {
                Error::damaged("the file was removed or truncated").at(&self.path)
            }
            _ => Error::io(&self.path, error),
        }
    }

    /// Reads every frame from the disk, and returns their size. The result is void if the salt has changed meanwhile.
    pub(super) fn scrub(&self) -> Result<u64, Error> {
        let verify = || {
            if let Ok(file) = File::open(&self.path) {
                let _ = fadvise(file, 0, None, Advice::DontNeed);
            }
            self.scan(&(0..u64::MAX), |_, _| Ok(true))
        };
        verify().or_else(|_| verify()).map(|()| self.end())
    }
}

impl Journal {
    /// Also describes the loss if synced data is gone. The file is then copied aside.
    pub(super) fn open(
        options: &SqliteOptions,
        header: &LogHeader,
    ) -> Result<(Self, Option<String>), Error> {
        let (path, mut index) = (
            path(options),
            JournalIndex::new(options, header.journal_salt),
        );
        let limit = index
            .salt
            .map_or(SyncedFile::MAX_WRITE_BYTES as u64, |_| MAX_FILE_BYTES);
        let mut content = Vec::new();
        let read = File::open(&path).and_then(|file| file.take(limit).read_to_end(&mut content));
        let damage = index.load(&content, header);
        // A bad sector far behind the last frame hides nothing.
        let may_continue = index.salt.is_some()
            && content.len() < index.end() as usize + SyncedFile::MAX_WRITE_BYTES;
        let loss = match (damage, read.err().filter(|_| may_continue)) {
            (Some(what), _) => Some(format!("{what}; {}", sqlite::copy_damaged(&path))),
            (None, Some(error)) if error.kind() == ErrorKind::NotFound => {
                Some("is missing".to_owned())
            }
            (None, Some(error)) => return Err(Error::io(&path, error)),
            (None, None) => None,
        };

        let last = index.frames.last().cloned();
        let mut journal = Self {
            options: options.clone(),
            file: None,
            index,
            is_sealed: loss.is_some(),
            unsynced: None,
            has_warned: false,
        };
        // A killed process may not have synced it, and this one is about to report it as durable.
        if let Some(FrameLocation { offset, length, .. }) = last {
            let frame = &content[offset as usize..][..length];
            let written = journal.file().and_then(|file| file.write(frame, offset));
            journal.unsynced = written.err().map(|error| error.at(&path));
        }
        Ok((
            journal,
            loss.map(|what| format!("{} {what}", path.display())),
        ))
    }

    pub(super) fn index(&self) -> &JournalIndex {
        &self.index
    }

    fn file(&mut self) -> Result<&mut SyncedFile, Error> {
        Ok(match &mut self.file {
            Some(file) => file,
            none => none.insert(SyncedFile::open(&self.options, &self.index.path)?),
        })
    }

    /// Whether the file exists or could be created.
    pub(super) fn is_available(&mut self) -> bool {
        if !disk::exists(&self.index.path).unwrap_or(false) {
            self.file = None;
        }
        let opened = self.file().map(drop);
        self.succeeded(opened)
    }

    /// Writes and syncs the entries. If this returns false, they need a checkpoint instead.
    pub(super) fn append(&mut self, header: LogHeader, entries: &[Entry]) -> bool {
        if self.is_sealed || self.index.salt.is_none() {
            return false;
        }
        let frame = Frame {
            header,
            offset: self.index.end(),
            entries: entries.iter().map(Into::into).collect(),
        };
        let mut bytes = encode(&frame);
        let length = bytes.len();
        if length > SyncedFile::MAX_WRITE_BYTES
            || self.index.content_bytes + length > MAX_CONTENT_BYTES
            || frame.offset + length as u64 > MAX_FILE_BYTES
        {
            return false;
        }

        bytes.resize(length.next_multiple_of(PAGE_BYTES), 0);
        let written = self
            .file()
            .and_then(|file| file.write(&bytes, frame.offset));
        if written.is_ok() {
            self.index.push(&frame, length);
        }
        self.succeeded(written)
    }

    /// A disk that fails as a whole is reported for `raft.db`.
    fn succeeded(&mut self, result: Result<(), Error>) -> bool {
        if let Err(error) = &result
            && !std::mem::replace(&mut self.has_warned, true)
        {
            tracing::warn!(%error, "cannot write raft.journal; entries go to raft.db whenever that happens");
        }
        result.is_ok()
    }

    /// Call before a checkpoint. One that fails may still have reached the disk, which would void any later frame.
    pub(super) fn seal(&mut self) {
        self.is_sealed = true;
    }

    /// Call after a checkpoint has stored this salt.
    pub(super) fn restart(&mut self, salt: Option<u64>) {
        (self.index, self.is_sealed) = (JournalIndex::new(&self.options, salt), false);
    }

    /// Call in format 1. Old frames may hold Secrets that have been deleted or encrypted since.
    pub(super) fn remove(&mut self) -> Result<(), Error> {
        self.file = None;
        if disk::entry(&self.index.path)?.is_some() {
            sqlite::remove(&self.index.path)?;
        }
        Ok(())
    }
}
