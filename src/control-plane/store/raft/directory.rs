//! Offline operations on the store's directory: inspection, and conversion between a standalone store and a member.
//!
//! Each change takes effect with one transaction on `state.db`, so a crash leaves either the old kind of store or the new.

use std::collections::{BTreeMap, BTreeSet};

use openraft::StoredMembership;
use sampan_util::disk;

use super::log::Log;
use super::log_file::{self, LogFile, Tail};
use super::machine::Machine;
use super::progress_file::{self, IntegrityState, SyncedPosition};
use super::repair::{self, Source};
use super::salvage::{self, Salvage};
use super::wire::{self, LogHeader};
use super::{DiskIo, LeaderId, LogId, MemberId, Membership, Position, Server, Vote};
use crate::sqlite::{self, Durability, LiveSums, Replica, wal};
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
pub fn inspect(options: &SqliteOptions, was_member: bool) -> Result<DirectoryContents, Error> {
    let has_log = disk::exists(&log_file::path(options))?;
    if !sqlite::has_data(options)? {
        return Ok(if has_log {
            DirectoryContents::Member
        } else if !was_member && sqlite::has_remains(options)? {
            DirectoryContents::Standalone
        } else {
            DirectoryContents::Empty
        });
    }
    // An interrupted conversion or reset leaves a log next to a standalone store. Opening a member's files repeats an error.
    Ok(
        match (has_log || was_member).then(|| sqlite::is_replica(options)) {
            None | Some(Ok(false)) => DirectoryContents::Standalone,
            Some(Ok(true) | Err(_)) => DirectoryContents::Member,
        },
    )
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
    if inspect(options, true)? != DirectoryContents::Empty {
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

/// Opens both files of a member, verifies that they belong together, and records whether they have been rolled back. A sole
/// voter rebuilds a damaged log.
pub(super) fn open(options: &SqliteOptions, disk_io: &DiskIo) -> Result<(Machine, Log), Error> {
    let mut files = MemberFiles::open(options)?;
    if let Some(salvage) = files.salvage.take() {
        let source = repair::source(&files.machine, &salvage, &files.knowledge.marks);
        if source == Source::OwnFiles && files.knowledge.rollback.is_none() {
            let what = salvage.damage.join("; ");
            tracing::error!(what, "rebuilding the damaged log; check this server's disk");
            drop(files);
            with_space(options, |options| repair::rebuild(options, &salvage))?;
            return MemberFiles::open(options)?.start(options, disk_io);
        }

        if let Err(error) = with_space(options, |options| salvage.save(options)) {
            tracing::error!(%error, "cannot save the intact entries of the damaged log");
        }
        if let (Source::Learner(name), Some(loss)) = (source, &mut files.loss) {
            *loss += &format!(
                ". The server {name} may have the lost entries: stop both, and run `sampan server --cluster-reset` there. \
                 If it is gone, run that here, which keeps all intact entries"
            );
        }
    }
    files.start(options, disk_io)
}

/// A member's files, opened and examined.
struct MemberFiles {
    machine: Machine,
    /// The error is [`Error::Corrupt`].
    log: Result<(LogFile, Tail), Error>,
    knowledge: IntegrityState,
    /// What a log that opens has lost.
    loss: Option<String>,
    /// Set if the log has lost something or does not open.
    salvage: Option<Salvage>,
}

impl MemberFiles {
    fn open(options: &SqliteOptions) -> Result<Self, Error> {
        let machine =
            sqlite::confirm_damage(&options.database(), || with_space(options, Machine::open))?;
        let (synced, knowledge) = progress_file::read(options, machine.member)?;
        if let Some(verdict) = knowledge.superseded {
            return Err(verdict.into());
        }
        let applied = machine.position.last_log_id;
        let read_salvage = || {
            let read = |id| {
                with_space(options, |options| {
                    Salvage::read(options, machine.member, id)
                })
            };
            applied.map(read).transpose()
        };

        // First, because opening the log may overwrite what follows a bad frame of its WAL.
        let path = log_file::path(options);
        let dropped = wal::preserve_if_damaged(&path);
        let mut salvage = match wal::has_bad_frame(&path) {
            true => read_salvage()?,
            false => None,
        };

        let mut log = sqlite::confirm_damage(&path, || with_space(options, LogFile::open));
        let loss = match &mut log {
            Ok((file, tail)) => {
                check_pair(options, &machine, file.header(), *tail)?;
                let found = SyncedPosition {
                    last: tail.last.max(applied),
                    ..file.synced()
                };
                let committed = knowledge.marks.of(machine.member).log;
                let lacks_committed = || "raft.db lacks committed entries".to_owned();
                dropped
                    .or(file.loss.take())
                    .or_else(|| synced.loss(found))
                    .or_else(|| (found.last < committed).then(lacks_committed))
            }
            Err(Error::Corrupt { .. }) => None,
            Err(error) => return Err(error.clone()),
        };

        let cause = log.as_ref().err().map(Error::to_string).or(loss.clone());
        if cause.is_none() {
            salvage = None;
        } else if salvage.is_none() {
            salvage = read_salvage()?;
        }
        if let Some(salvage) = salvage.as_mut().filter(|found| found.damage.is_empty()) {
            salvage.note(cause);
        }
        Ok(Self {
            machine,
            log,
            knowledge,
            loss,
            salvage,
        })
    }

    fn start(self, options: &SqliteOptions, disk_io: &DiskIo) -> Result<(Machine, Log), Error> {
        let (mut file, tail) = self.log?;
        let (mut machine, mut knowledge) = (self.machine, self.knowledge);
        knowledge.rollback = knowledge.rollback.or(self.loss);
        match &knowledge.rollback {
            Some(why) => tracing::error!(
                why,
                "this server's disk has gone back in time; it neither votes nor serves"
            ),
            None => drop(std::fs::remove_file(salvage::path(options))),
        }
        file.record_progress(knowledge.clone());
        file.ensure_synced()?;

        // The state is written rarely, and only applied entries are protected against a leader that has lost them.
        let applied = machine.position.last_log_id;
        let committed = knowledge.marks.of(machine.member).log;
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
                // openraft does not start before this state is on disk, and it repeats a write that fails.
                while machine.write(Durability::Synced) == Err(Error::NoSpace)
                    && file.release_space()
                {}
            }
        }
        Ok((machine, Log::new(file, tail, knowledge, disk_io)?))
    }
}

/// Retries `work` without the ballast on a full disk, because even opening needs some free space.
fn with_space<T>(
    options: &SqliteOptions,
    work: impl Fn(&SqliteOptions) -> Result<T, Error>,
) -> Result<T, Error> {
    match work(options) {
        Err(Error::NoSpace | Error::Io { .. })
            if std::fs::remove_file(options.ballast_file()).is_ok() =>
        {
            work(options)
        }
        result => result,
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
    if !progress_file::has_lost_writes(options)? {
        return Ok(None);
    }
    let (mut machine, salvage) = open_salvage(options)?;
    repair::replay(&mut machine, &salvage)?;
    machine.replica.missing_in(cluster).map(Some)
}

/// Applies the member's whole log, committed or not, and makes the result a standalone store with a new cluster id. Of a
/// damaged log it applies what is safe, and records the rest as [`LostWrites`](super::LostWrites).
pub fn reset(options: &SqliteOptions) -> Result<(), Error> {
    with_space(options, |options| {
        let (mut machine, salvage) = open_salvage(options)?;
        let applied = machine.applied_index();
        if !salvage.damage.is_empty() || salvage.has_loss(applied) {
            tracing::warn!(what = salvage.damage.join("; "), "the log is damaged");
            repair::preserve_log(options)?;
        }
        if let Some(loss) = repair::replay(&mut machine, &salvage)? {
            loss.record(options, machine.member, applied)?;
        }
        let converted = machine.replica.into_standalone();
        converted.map_err(|error| error.at(&options.database()))
    })?;
    // The reset has taken effect, and a standalone store ignores a log.
    if let Err(error) = LogFile::remove(options) {
        tracing::warn!(%error, "cannot remove the old log; remove it before a start with --cluster-init");
    }
    Ok(())
}

fn open_salvage(options: &SqliteOptions) -> Result<(Machine, Salvage), Error> {
    let machine = sqlite::confirm_damage(&options.database(), || Machine::open(options))?;
    let Some(applied) = machine.position.last_log_id else {
        return Err(Error::NeverJoined);
    };
    let salvage = Salvage::read(options, machine.member, applied)?;
    Ok((machine, salvage))
}
