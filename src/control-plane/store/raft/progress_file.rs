//! `raft.progress`: how far this member and its peers have synced. It is separate from `raft.db`, which cannot detect
//! that it has lost its tail.
//!
//! It is rewritten in place after each sync of the log, but synced only with a verdict, so it costs no extra flash
//! write per entry. A stale, torn or missing file only weakens rollback detection. One that cannot be read may hold a
//! verdict, so the member does not start.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::PathBuf;

use sampan_util::disk;

use super::marks::Marks;
use super::{LeaderId, LogId, MemberId, wire};
use crate::sqlite::sum;
use crate::{Error, SqliteOptions};

const FORMAT: u32 = 1;

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct IntegrityState {
    pub(super) marks: Marks,
    /// Why this member may have lost something that it had acknowledged.
    pub(super) rollback: Option<String>,
    /// Set once these files must not be used again.
    pub(super) superseded: Option<wire::Superseded>,
}

/// What `raft.db` held after its last sync.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct SyncedPosition {
    pub(super) vote: Option<LeaderId>,
    pub(super) last: Option<LogId>,
}

impl SyncedPosition {
    /// Describes what a log at `found` has lost. Only a later leader may replace entries.
    pub(super) fn loss(&self, found: Self) -> Option<String> {
        if found.vote < self.vote {
            return Some("raft.db lacks a vote that was synced".to_owned());
        }
        let last = self
            .last
            .filter(|last| found.vote == Some(last.leader_id))?;
        (found.last < Some(last)).then(|| {
            let left = found.last.map_or(0, |id| id.index);
            let synced = last.index;
            format!("raft.db ends at entry {left}, but entry {synced} was synced")
        })
    }
}

pub(super) fn path(options: &SqliteOptions) -> PathBuf {
    options.directory.join("raft.progress")
}

fn load(options: &SqliteOptions) -> Result<Option<wire::Progress>, Error> {
    Ok(disk::read(&path(options))?.and_then(|bytes| decode(&bytes)))
}

fn decode(bytes: &[u8]) -> Option<wire::Progress> {
    let (length, rest) = bytes.split_first_chunk()?;
    let data = sum::unseal(rest.get(..u32::from_le_bytes(*length) as usize)?)?;
    let stored: wire::Progress = wire::decode(data.to_vec().into()).ok()?;
    (stored.format == FORMAT).then_some(stored)
}

pub(super) fn has_lost_writes(options: &SqliteOptions) -> Result<bool, Error> {
    let verdict = load(options)?.and_then(|stored| stored.superseded);
    Ok(verdict.is_some_and(|verdict| verdict.has_lost_writes))
}

pub(super) fn read(
    options: &SqliteOptions,
    member: MemberId,
) -> Result<(SyncedPosition, IntegrityState), Error> {
    let stored = load(options)?.filter(|stored| stored.member == member);
    let stored = stored.unwrap_or_default();
    let synced = SyncedPosition {
        vote: stored.vote.map(wire::Vote::leader_id),
        last: stored.synced.map(Into::into),
    };
    let knowledge = IntegrityState {
        marks: Marks::decode(&stored.marks),
        rollback: stored.rollback,
        superseded: stored.superseded,
    };
    Ok((synced, knowledge))
}

pub(super) struct ProgressFile {
    file: Option<File>,
    member: MemberId,
    written: (SyncedPosition, IntegrityState),
}

impl ProgressFile {
    /// A member runs without the file if its disk is too full to create it.
    pub(super) fn open(options: &SqliteOptions, member: MemberId) -> Result<Self, Error> {
        let mut open = OpenOptions::new();
        let file = open.create(true).write(true).truncate(false).mode(0o600);
        let file = file.open(path(options));
        Ok(Self {
            file: file
                .inspect_err(|error| tracing::warn!(%error, "cannot open raft.progress"))
                .ok(),
            member,
            written: read(options, member)?,
        })
    }

    pub(super) fn write(&mut self, synced: SyncedPosition, knowledge: IntegrityState) {
        let (before, known) = &self.written;
        let Some(file) = self
            .file
            .as_ref()
            .filter(|_| (*before, known) != (synced, &knowledge))
        else {
            return;
        };
        let has_verdict =
            known.rollback != knowledge.rollback || known.superseded != knowledge.superseded;
        let sealed = sum::seal(&wire::encode(&wire::Progress {
            format: FORMAT,
            member: self.member,
            vote: synced.vote.map(Into::into),
            synced: synced.last.map(Into::into),
            marks: knowledge.marks.encode(),
            rollback: knowledge.rollback.clone(),
            superseded: knowledge.superseded.clone(),
        }));
        let length = u32::try_from(sealed.len()).unwrap_or_default();
        let written = file.write_all_at(&[&length.to_le_bytes(), &sealed[..]].concat(), 0);
        match written.and_then(|()| if has_verdict { file.sync_all() } else { Ok(()) }) {
            Ok(()) => self.written = (synced, knowledge),
            // The log reports a failing disk.
            Err(error) => tracing::debug!(%error, "cannot write raft.progress"),
        }
    }
}
