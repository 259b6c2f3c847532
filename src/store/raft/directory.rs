//! Offline operations on the store's directory: inspection, and conversion between a standalone store and a member.
//!
//! Each change takes effect with one transaction on `state.db`, so a crash leaves either the old kind of store or the new.

use std::collections::{BTreeMap, BTreeSet};

use openraft::StoredMembership;

use super::log::Log;
use super::log_file::{self, LogFile, Tail};
use super::machine::Machine;
use super::progress_file::{self, SyncedPosition};
use super::wire::{self, LogHeader};
use super::{DiskIo, LeaderId, LogId, MemberId, Membership, Position, Server, Vote, journal};
use crate::sqlite::{self, LiveSums, Replica, wal};
use crate::{Error, Record, SqliteOptions};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DirectoryContents {
    Empty,
    /// A single server's store, perhaps damaged.
    Standalone,
    /// A Raft member's files, perhaps damaged.
    Member,
}

/// `was_member` is true if there is evidence of a membership outside this directory.
pub fn inspect(options: &SqliteOptions, was_member: bool) -> DirectoryContents {
    let has_log = log_file::path(options).exists();
    if !sqlite::has_data(options) {
        return if has_log {
            DirectoryContents::Member
        } else {
            DirectoryContents::Empty
        };
    }
    // An interrupted conversion or reset leaves a log next to a standalone store.
    match (has_log || was_member).then(|| sqlite::is_replica(options)) {
        None | Some(Ok(false)) => DirectoryContents::Standalone,
        Some(Ok(true) | Err(_)) => DirectoryContents::Member,
    }
}

fn new_id() -> MemberId {
    rand::random_range(1..=MemberId::MAX)
}

/// Makes a standalone store, or an empty directory, the only member of a new cluster.
pub fn bootstrap(options: &SqliteOptions, server: &Server) -> Result<(), Error> {
    let member = new_id();
    // The existing objects are in no log entry. The log therefore starts purged, so that every joining member gets a
    // snapshot.
    let first = LogId::new(
        LeaderId {
            term: 1,
            node_id: member,
        },
        1,
    );
    let voters = vec![BTreeSet::from([member])];
    let membership = Membership::new(voters, BTreeMap::from([(member, server.clone())]));
    let position = Position {
        last_log_id: Some(first),
        last_membership: StoredMembership::new(Some(first), membership.map_err(wire::malformed)?),
    };
    let header = LogHeader {
        member,
        vote: Some(Vote::new(1, member).into()),
        purged: Some(first.into()),
        ..LogHeader::default()
    };
    convert(options, None, &position, header)
}

/// Creates the empty files of a member that is going to join the cluster `cluster_id`.
pub fn prepare_join(options: &SqliteOptions, cluster_id: &str) -> Result<(), Error> {
    if inspect(options, true) != DirectoryContents::Empty {
        return Err(Error::Io {
            what: format!("{} already holds a store", options.directory.display()),
        });
    }
    let header = LogHeader {
        member: new_id(),
        ..LogHeader::default()
    };
    convert(options, Some(cluster_id), &Position::default(), header)
}

fn convert(
    options: &SqliteOptions,
    cluster_id: Option<&str>,
    position: &Position,
    header: LogHeader,
) -> Result<(), Error> {
    let position = wire::encode(&wire::Position::new(header.member, position, &[]));
    Replica::convert(options, cluster_id, &position, || {
        LogFile::create(options, header)
    })
}

/// Opens both files of a member, verifies that they belong together, and records whether they have been rolled back.
pub(super) fn open(options: &SqliteOptions, disk_io: &DiskIo) -> Result<(Machine, Log), Error> {
    let mut machine = with_space(options, Machine::open)?;
    let (synced, mut knowledge) = progress_file::read(options, machine.member);
    if let Some(verdict) = knowledge.superseded {
        return Err(verdict.into());
    }
    let dropped = wal::preserve_if_damaged(&log_file::path(options));
    let (mut file, tail) = with_space(options, LogFile::open)?;
    check_pair(options, &machine, file.header(), tail)?;

    let applied = machine.position.last_log_id;
    let found = SyncedPosition {
        last: tail.last.max(applied),
        ..file.synced()
    };
    let committed = knowledge.marks.of(machine.member).log;
    let loss = dropped
        .or(file.loss.take())
        .or_else(|| synced.loss(found))
        .or_else(|| (found.last < committed).then(|| "raft.db lacks committed entries".to_owned()));
    knowledge.rollback = knowledge.rollback.or(loss);
    if let Some(why) = &knowledge.rollback {
        tracing::error!(
            why,
            "this server's disk has gone back in time; it neither votes nor serves"
        );
    }
    file.record_progress(knowledge.clone());

    // The state is written rarely, and only applied entries are protected against a leader that has lost them.
    if let Some(committed) = committed.filter(|id| Some(*id) > applied) {
        let next = applied.map_or(0, |id| id.index + 1);
        let mut entries = file.read(&(next..committed.index + 1), usize::MAX)?;
        // Any entry of the same leader proves that the log is the committed one up to there.
        let mut leaders = entries.iter().map(|entry| entry.log_id.leader_id);
        let proven = leaders.rposition(|leader| leader == committed.leader_id);
        entries.truncate(proven.map_or(0, |at| at + 1));
        if entries
            .first()
            .is_some_and(|first| first.log_id.index == next && Some(first.log_id) > applied)
        {
            machine.apply(entries)?;
        }
    }
    Ok((machine, Log::new(file, tail, knowledge, disk_io)?))
}

/// Retries `open` without the ballast on a full disk, because opening needs some free space.
fn with_space<T>(
    options: &SqliteOptions,
    open: fn(&SqliteOptions) -> Result<T, Error>,
) -> Result<T, Error> {
    match open(options) {
        Err(Error::NoSpace | Error::Io { .. })
            if std::fs::remove_file(options.ballast_file()).is_ok() =>
        {
            open(options)
        }
        opened => opened,
    }
}

fn check_pair(
    options: &SqliteOptions,
    machine: &Machine,
    header: LogHeader,
    tail: Tail,
) -> Result<(), Error> {
    let (applied, index) = (machine.position.last_log_id, |id: LogId| id.index);
    let is_inverted = tail.last < applied && tail.last.map(index) >= applied.map(index);
    match header.member == machine.member
        && header.purged.map(LogId::from) <= applied
        && !is_inverted
    {
        true => Ok(()),
        false => Err(
            Error::damaged("state.db and raft.db are from different members or times")
                .at(&options.directory),
        ),
    }
}

/// The records that a superseded member has and the cluster lacks; `None` if it cannot have had writes of its own.
pub(super) fn lost_records(
    options: &SqliteOptions,
    cluster: &LiveSums,
) -> Result<Option<Vec<Record>>, Error> {
    if !progress_file::has_lost_writes(options) {
        return Ok(None);
    }
    apply_whole_log(options)?
        .replica
        .missing_in(cluster)
        .map(Some)
}

/// Applies the member's whole log, committed or not, and makes the result a standalone store with a new cluster id.
pub fn reset(options: &SqliteOptions) -> Result<(), Error> {
    apply_whole_log(options)?.replica.into_standalone()?;
    LogFile::remove(options)
}

fn apply_whole_log(options: &SqliteOptions) -> Result<Machine, Error> {
    let mut machine = Machine::open(options)?;
    let Some(applied) = machine.position.last_log_id else {
        return Err(Error::Io {
            what: "this server has never received the cluster's data; reset another one".to_owned(),
        });
    };
    if let Some(what) = wal::preserve_if_damaged(&log_file::path(options)) {
        tracing::error!(what, "the newest writes are lost");
    }
    let entries = LogFile::open(options).and_then(|(log, tail)| {
        check_pair(options, &machine, log.header(), tail)?;
        if let Some(what) = &log.loss {
            tracing::error!(what, "the newest writes are lost");
        }
        log.read(&(applied.index + 1..u64::MAX), usize::MAX)
    });
    match entries {
        // After a snapshot the log can still hold entries of a leader that was replaced.
        Ok(entries) if entries.first().is_some_and(|entry| entry.log_id < applied) => {}
        Ok(entries) => machine.apply(entries)?,
        Err(error @ Error::Corrupt { .. }) => {
            // The reset removes these files. A link needs no space, which may be what the disk lacks.
            let files = [
                log_file::path(options),
                log_file::path(options).with_extension("db-wal"),
                journal::path(options),
            ];
            for path in files.iter().filter(|path| path.exists()) {
                let kept = sqlite::damaged_name(path);
                std::fs::hard_link(path, &kept)
                    .or_else(|_| std::fs::copy(path, &kept).map(drop))
                    .map_err(|error| Error::io(&kept, error))?;
                tracing::warn!(
                    "{} is not used; its content is in {}",
                    path.display(),
                    kept.display()
                );
            }
            tracing::warn!(%error, "resetting without the log; the writes of the last minutes are lost");
        }
        Err(error) => return Err(error),
    }
    Ok(machine)
}
