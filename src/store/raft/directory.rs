//! The store's directory while no member runs: what it holds, and turning it into a member's or back.
//!
//! Each change takes effect with one transaction on `state.db`, so a crash leaves either the old kind of store or the new.

use std::collections::{BTreeMap, BTreeSet};

use openraft::StoredMembership;

use super::log_file::{self, LogFile};
use super::machine::Machine;
use super::wire::{self, LogHeader};
use super::{LeaderId, LogId, MemberId, Membership, Position, Server, Vote};
use crate::sqlite::{self, Replica};
use crate::{Error, SqliteOptions};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contents {
    Empty,
    /// A single server's store, perhaps damaged.
    Standalone,
    /// A Raft member's files, perhaps damaged.
    Member,
}

/// `was_member` says that there are signs of a membership outside this directory.
pub fn inspect(options: &SqliteOptions, was_member: bool) -> Contents {
    let has_log = log_file::path(options).exists();
    if !sqlite::has_data(options) {
        return if has_log {
            Contents::Member
        } else {
            Contents::Empty
        };
    }
    // A conversion or a reset that was cut short leaves a log beside a standalone store.
    match (has_log || was_member).then(|| sqlite::is_replica(options)) {
        None | Some(Ok(false)) => Contents::Standalone,
        Some(Ok(true) | Err(_)) => Contents::Member,
    }
}

fn new_id() -> MemberId {
    rand::random_range(1..=MemberId::MAX)
}

/// Makes a standalone store, or an empty directory, the only member of a new cluster.
pub fn found(options: &SqliteOptions, server: &Server) -> Result<(), Error> {
    let member = new_id();
    // The existing objects are in no log entry. The log therefore begins purged, so that every joiner gets a snapshot.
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
    };
    convert(options, None, &position, header)
}

/// Creates the empty files of a member that is going to join the cluster `cluster_id`.
pub fn prepare_join(options: &SqliteOptions, cluster_id: &str) -> Result<(), Error> {
    if inspect(options, true) != Contents::Empty {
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
    let position = wire::encode(&wire::Position::new(header.member, position));
    Replica::convert(options, cluster_id, &position, || {
        LogFile::create(options, header)
    })
}

/// Opens both files of a member and verifies that they belong together; also returns the last entry's id.
pub(super) fn open(options: &SqliteOptions) -> Result<(Machine, LogFile, Option<LogId>), Error> {
    let attempt = || Ok::<_, Error>((Machine::open(options)?, LogFile::open(options)?));
    let (machine, (log, last)) = match attempt() {
        // Opening needs a little space of its own.
        Err(Error::NoSpace | Error::Io { .. })
            if std::fs::remove_file(options.ballast_file()).is_ok() =>
        {
            attempt()?
        }
        opened => opened?,
    };
    check_pair(options, &machine, log.header())?;
    Ok((machine, log, last))
}

fn check_pair(options: &SqliteOptions, machine: &Machine, header: LogHeader) -> Result<(), Error> {
    match header.member == machine.member
        && header.purged.map(LogId::from) <= machine.position.last_log_id
    {
        true => Ok(()),
        false => Err(Error::Corrupt {
            path: options.directory.display().to_string(),
            what: "state.db and raft.db are from different members or times".to_owned(),
        }),
    }
}

/// Applies the member's whole log, committed or not, and makes the result a standalone store with a new cluster id.
pub fn reset(options: &SqliteOptions) -> Result<(), Error> {
    let mut machine = Machine::open(options)?;
    let Some(applied) = machine.position.last_log_id else {
        return Err(Error::Io {
            what: "this server has never received the cluster's data; reset another one".to_owned(),
        });
    };
    let entries = LogFile::open(options).and_then(|(log, _)| {
        check_pair(options, &machine, log.header())?;
        log.read(&(applied.index + 1..u64::MAX), usize::MAX)
    });
    match entries {
        // After a snapshot the log can still hold entries of a leader that was replaced.
        Ok(entries) if entries.first().is_some_and(|entry| entry.log_id < applied) => {}
        Ok(entries) => machine.apply(entries)?,
        Err(error @ Error::Corrupt { .. }) => {
            tracing::warn!(%error, "resetting without the log; the writes of the last minutes are lost");
        }
        Err(error) => return Err(error),
    }
    machine.replica.into_standalone()?;
    LogFile::remove(options)
}
