//! Reads all that is intact in a member's log, however damaged, without changing the log.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use rusqlite::{Connection, OptionalExtension as _};
use sampan_util::disk;

use super::wire::{self, LogHeader};
use super::{Entry, LogId, MemberId, journal, log_file, progress_file};
use crate::sqlite::{self, wal};
use crate::{Error, SqliteOptions};

const FORMAT: u32 = 1;
/// Bounds the search in a table that cannot tell where it ends. A purge leaves far fewer rows.
const MAX_ROWS: u64 = 20_000;

/// What is left of the log after the last entry in `state.db`.
#[derive(Default)]
pub(super) struct Salvage {
    /// The newest header that `raft.db` has, if it has one of this member.
    pub(super) header: Option<LogHeader>,
    /// The intact entries by index, which may have gaps.
    pub(super) entries: BTreeMap<u64, Entry>,
    /// The highest index that is known to have been stored.
    pub(super) end: u64,
    /// Entries after `end` may have been lost without a trace.
    pub(super) is_end_unknown: bool,
    /// The bytes that failed their checksums.
    pub(super) remains: Vec<u8>,
    /// What is wrong with which file.
    pub(super) damage: Vec<String>,
    /// No vote of this member had a higher term.
    pub(super) term: u64,
    /// No frame of the journal has a higher generation.
    pub(super) journal_generation: u64,
}

/// Holds the salvage of a member that waits for its peers: its next checkpoint drops what follows a bad frame.
pub(super) fn path(options: &SqliteOptions) -> PathBuf {
    options.directory.join("raft.salvage")
}

impl Salvage {
    /// Reads the entries after `applied` from `raft.db`, its WAL, the journal and an earlier salvage.
    pub(super) fn read(
        options: &SqliteOptions,
        member: MemberId,
        applied: LogId,
    ) -> Result<Self, Error> {
        let mut salvage = Self::load(options)?;
        let saved_remains = std::mem::take(&mut salvage.remains);
        salvage.read_database(options, member, applied)?;

        let journal = journal::salvage(options, member, salvage.header.as_ref())?;
        salvage.is_end_unknown |= journal.is_missing;
        salvage.remains.extend(journal.remains);
        // Keys have no zeros, and padding would only slow the search for them.
        salvage.remains.retain(|byte| *byte != 0);
        if saved_remains.len() > salvage.remains.len() {
            salvage.remains = saved_remains;
        }
        let is_whole = salvage.damage.is_empty() && !journal.has_bad_sector;
        salvage.note(journal.damage);
        for frame in journal.frames {
            salvage.observe(&frame.header);
            for entry in frame.entries {
                salvage.insert(entry.try_into()?);
            }
        }

        // After a snapshot the log can still hold entries of a leader that was replaced.
        let mut last = applied;
        salvage.entries.retain(|index, entry| {
            let follows = *index > last.index && entry.log_id > last;
            if follows {
                last = entry.log_id;
            }
            follows
        });

        let (synced, knowledge) = progress_file::read(options, member)?;
        let voted = synced.vote.map_or(0, |vote| vote.term);
        salvage.term = salvage.term.max(voted).max(last.leader_id.term);
        salvage.is_end_unknown |= !is_whole && synced.last.is_none();
        // A later leader may have replaced what was synced, but not what was committed.
        let vote = salvage.header.and_then(|header| header.vote);
        let synced = synced
            .last
            .filter(|id| Some(id.leader_id) >= vote.map(wire::Vote::leader_id));
        let purged = salvage.header.and_then(|header| header.purged);
        let committed = knowledge.marks.of(member).log;
        let known = [synced, committed, purged.map(Into::into)].into_iter();
        let known = known.flatten().filter(|id| *id > last);
        salvage.end = known.fold(salvage.end.max(last.index), |end, id| end.max(id.index));

        if salvage.damage.is_empty() && salvage.has_loss(applied.index) {
            let file = match salvage.header.and_then(|header| header.journal_salt) {
                Some(_) => journal::path(options),
                None => log_file::path(options),
            };
            salvage.note(Some(format!("{} lacks entries", file.display())));
        }
        Ok(salvage)
    }

    /// The runs of entries after index `applied` that were stored and cannot be read.
    pub(super) fn gaps(&self, applied: u64) -> Vec<RangeInclusive<u64>> {
        let mut gaps = Vec::new();
        let mut next = applied + 1;
        let present = self.entries.range(next..).map(|(index, _)| *index);
        for index in present.chain([self.end + 1]) {
            if index > next {
                gaps.push(next..=index - 1);
            }
            next = index + 1;
        }
        gaps
    }

    /// Whether a state at index `applied` and these entries may lack an acknowledged write.
    pub(super) fn has_loss(&self, applied: u64) -> bool {
        self.is_end_unknown || !self.gaps(applied).is_empty()
    }

    pub(super) fn note(&mut self, damage: Option<String>) {
        let news = damage.filter(|what| !self.damage.contains(what));
        self.damage.extend(news);
    }

    pub(super) fn save(&self, options: &SqliteOptions) -> Result<(), Error> {
        let stored = wire::Salvage {
            format: FORMAT,
            entries: self.entries.values().map(Into::into).collect(),
            end: self.end,
            is_end_unknown: self.is_end_unknown,
            remains: self.remains.clone(),
            damage: self.damage.clone(),
        };
        sqlite::write_sealed(&path(options), &wire::encode(&stored))
    }

    /// What [`Salvage::save`] has stored, or nothing.
    pub(super) fn load(options: &SqliteOptions) -> Result<Self, Error> {
        let mut salvage = Self::default();
        let path = path(options);
        let Some(sealed) = disk::read(&path)? else {
            return Ok(salvage);
        };
        let stored = log_file::unseal::<wire::Salvage>(&sealed);
        let Some(stored) = stored.ok().filter(|stored| stored.format == FORMAT) else {
            salvage.is_end_unknown = true;
            salvage.note(Some(format!("{} cannot be read", path.display())));
            return Ok(salvage);
        };

        for entry in stored.entries.into_iter().flat_map(Entry::try_from) {
            salvage.insert(entry);
        }
        salvage.end = stored.end;
        salvage.is_end_unknown = stored.is_end_unknown;
        salvage.remains = stored.remains;
        salvage.damage = stored.damage;
        Ok(salvage)
    }

    /// Of two entries with one index, that of the later leader has replaced the other.
    fn insert(&mut self, entry: Entry) {
        let known = self.entries.get(&entry.log_id.index);
        if known.is_none_or(|known| known.log_id < entry.log_id) {
            self.entries.insert(entry.log_id.index, entry);
        }
    }

    fn observe(&mut self, header: &LogHeader) {
        self.term = self.term.max(header.vote.map_or(0, |vote| vote.term));
        self.journal_generation = self.journal_generation.max(header.journal_generation);
    }

    fn read_database(
        &mut self,
        options: &SqliteOptions,
        member: MemberId,
        applied: LogId,
    ) -> Result<(), Error> {
        let path = log_file::path(options);
        let read = if sqlite::is_missing(&path)? {
            Err(Error::damaged("the file is missing or empty"))
        } else {
            self.read_rows(options, &path, member, applied)
        };
        match read {
            Err(Error::Corrupt { what, .. }) => {
                self.note(Some(format!("{} is damaged: {what}", path.display())));
            }
            other => other.map_err(|error| error.at(&path))?,
        }

        if !wal::has_bad_frame(&path) {
            return Ok(());
        }
        // A bad frame in the last transaction may be a torn write, which `raft.progress` tells apart.
        self.note(wal::describe_damage(&path));
        let copy = path.with_extension(format!("{:08x}.tmp", rand::random::<u32>()));
        for uses_bad_frames in [false, true] {
            let read = wal::merge_into_copy(&path, &copy, uses_bad_frames)
                .and_then(|()| self.read_rows(options, &copy, member, applied));
            let _ = std::fs::remove_file(&copy);
            match read {
                Ok(()) | Err(Error::Corrupt { .. }) => {}
                Err(error) => return Err(error.at(&copy)),
            }
        }
        Ok(())
    }

    /// Reads each row by its index, so that a bad page hides only its own. Returns the first damage.
    fn read_rows(
        &mut self,
        options: &SqliteOptions,
        path: &Path,
        member: MemberId,
        applied: LogId,
    ) -> Result<(), Error> {
        let connection = sqlite::connect(options, path, true)?;
        let header = log_file::read_header(&connection);
        let mut damage = match header {
            Ok(header) if header.member != member => {
                return Err(Error::damaged("it belongs to another member"));
            }
            Ok(header) => {
                self.observe(&header);
                let age = |header: &LogHeader| {
                    let vote = header.vote.map(wire::Vote::leader_id);
                    (header.journal_generation, vote)
                };
                self.header = self.header.into_iter().chain([header]).max_by_key(age);
                None
            }
            Err(error @ Error::Corrupt { .. }) => Some(error),
            Err(error) => return Err(error),
        };

        let purged = self.header.and_then(|header| header.purged);
        let first = applied
            .index
            .max(purged.map_or(0, |id| LogId::from(id).index))
            + 1;
        let last = match last_row(&connection) {
            Ok(last) => last.min(first + MAX_ROWS),
            Err(_) => first + MAX_ROWS,
        };
        for index in first..=last {
            let read = match read_row(&connection, index) {
                Ok(None) => Ok(()),
                Ok(Some(data)) => self.take_row(index, data),
                Err(error) => Err(Error::damaged(error.to_string())),
            };
            damage = damage.or(read.err());
        }
        damage.map_or(Ok(()), Err)
    }

    fn take_row(&mut self, index: u64, data: Vec<u8>) -> Result<(), Error> {
        match log_file::unseal::<wire::Entry>(&data).and_then(Entry::try_from) {
            Ok(entry) => {
                self.insert(entry);
                Ok(())
            }
            Err(_) => {
                self.end = self.end.max(index);
                self.remains.extend(data);
                Err(Error::damaged(format!("entry {index} fails its checksum")))
            }
        }
    }
}

fn last_row(connection: &Connection) -> Result<u64, rusqlite::Error> {
    let last: Option<i64> =
        connection.query_row("SELECT max(id) FROM entries", [], |row| row.get(0))?;
    Ok(last.unwrap_or(0).cast_unsigned())
}

fn read_row(connection: &Connection, index: u64) -> Result<Option<Vec<u8>>, rusqlite::Error> {
    let mut query = connection.prepare_cached("SELECT data FROM entries WHERE id = ?1")?;
    query
        .query_row([index.cast_signed()], |row| row.get(0))
        .optional()
}
