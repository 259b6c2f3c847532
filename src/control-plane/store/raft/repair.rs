//! Makes the most of a [`Salvage`] when no other member can supply the log: at the start of a sole voter, in a reset and
//! in a backup. The reasons are in docs/decisions/0335-damaged-raft-log.md.

use openraft::EntryPayload;

use super::log_file::{self, LogFile};
use super::loss::{self, Loss};
use super::machine::Machine;
use super::marks::Marks;
use super::rebase::Rebase;
use super::salvage::{self, Salvage};
use super::wire::{self, LogHeader};
use super::{Entry, LeaderId, LogId, MemberId, Membership, Position, Vote, journal};
use crate::sqlite::{self, Durability, Snapshot};
use crate::{Error, SqliteOptions};

/// Applies the entries up to the first gap as they are, and of the later ones what is safe. Nothing is written.
pub(super) fn replay(machine: &mut Machine, salvage: &Salvage) -> Result<Option<Loss>, Error> {
    let applied = machine.applied_index();
    let gaps = salvage.gaps(applied);
    let first_lost = gaps.first().map_or(u64::MAX, |gap| *gap.start());
    let exact = salvage.entries.range(applied + 1..first_lost);
    machine.apply(exact.map(|(_, entry)| entry.clone()).collect())?;
    if !salvage.has_loss(applied) {
        return Ok(None);
    }

    let mut loss = Loss {
        damage: salvage.damage.clone(),
        gaps,
        is_end_unknown: salvage.is_end_unknown,
        ..Loss::default()
    };
    let mut rebase = Rebase::new(machine.replica.revision(), &salvage.remains);
    // Clients have seen the next revisions with other content.
    machine.replica.skip_revisions();
    for (_, entry) in salvage.entries.range(first_lost..) {
        let EntryPayload::Normal(proposal) = &entry.payload else {
            machine.apply(vec![entry.clone()])?;
            continue;
        };
        for original in proposal.transactions()? {
            let replica = &mut machine.replica;
            let is_applied = rebase
                .translate(&original, |key| replica.revision_of(key))
                .is_some_and(|translated| replica.apply(&translated, &mut Vec::new()).is_ok());
            if is_applied {
                rebase.applied(&original);
                loss.recovered += usize::from(loss::is_durable(&original));
            } else if loss::is_durable(&original) {
                loss.withheld.push(original);
            }
        }
        machine.apply(vec![blank(entry.log_id)])?;
    }
    Ok(Some(loss))
}

fn blank(log_id: LogId) -> Entry {
    Entry {
        log_id,
        payload: EntryPayload::Blank,
    }
}

/// Where a member with a damaged log gets its data from.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// It is the only voter, and no other server can have more than its own files.
    OwnFiles,
    /// It is the only voter, but this server without a vote may hold the lost entries.
    Learner(String),
    /// The other voters, or else the owner, who has to decide.
    Others,
}

pub(super) fn source(machine: &Machine, salvage: &Salvage, marks: &Marks) -> Source {
    let stored = &machine.position.last_membership;
    let mut newest: (Option<LogId>, &Membership) = (*stored.log_id(), stored.membership());
    for entry in salvage.entries.values() {
        if let EntryPayload::Membership(membership) = &entry.payload {
            newest = (Some(entry.log_id), membership);
        }
    }
    let (changed, membership) = newest;

    // A file that is missing or from another time may yet be put back.
    let applied = machine.position.last_log_id;
    let is_pair = salvage
        .header
        .is_some_and(|header| header.purged.map(LogId::from) <= applied);
    let is_membership_current = marks.of(machine.member).membership <= changed;
    if !(is_pair && is_membership_current && membership.voter_ids().eq([machine.member])) {
        return Source::Others;
    }

    // A witness cannot be reset, so its copy is of no use.
    let mut learners = membership
        .nodes()
        .filter(|(id, server)| **id != machine.member && !server.is_witness);
    match learners.next() {
        Some((_, server)) if salvage.has_loss(machine.applied_index()) => {
            Source::Learner(server.name.clone())
        }
        _ => Source::OwnFiles,
    }
}

/// Moves a sole voter's salvage into its state, and gives it an empty log. A crash at any step leaves the salvage readable.
pub(super) fn rebuild(options: &SqliteOptions, salvage: &Salvage) -> Result<(), Error> {
    let mut machine = Machine::open(options)?;
    let (member, applied) = (machine.member, machine.applied_index());
    preserve_log(options)?;
    if let Some(loss) = replay(&mut machine, salvage)? {
        loss.record(options, member, applied)?;
    }

    // An entry that no learner has, in a term of its own, makes each of them take a snapshot.
    let leader = LeaderId {
        term: salvage.term + 1,
        node_id: member,
    };
    let last = LogId::new(leader, salvage.end.max(applied) + 1);
    machine.apply(vec![blank(last)])?;
    machine.write(Durability::Synced)?;

    let header = LogHeader {
        member,
        vote: Some(Vote::new(leader.term, member).into()),
        purged: Some(last.into()),
        journal_salt: None,
        journal_generation: salvage.journal_generation + 1,
    };
    LogFile::create(options, header).map_err(|error| error.at(&log_file::path(options)))
}

/// Gives the log's files a second name before they are removed. A link needs no space, which may be what the disk lacks.
pub(super) fn preserve_log(options: &SqliteOptions) -> Result<(), Error> {
    let files = [
        log_file::path(options),
        log_file::path(options).with_extension("db-wal"),
        journal::path(options),
    ];
    for path in &files {
        if !sampan_util::disk::is_file(path)? {
            continue;
        }
        let preserved = sqlite::damaged_name(path)?;
        std::fs::hard_link(path, &preserved)
            .or_else(|_| std::fs::copy(path, &preserved).map(drop))
            .map_err(|error| Error::io(&preserved, error))?;
        tracing::warn!(
            "{} is given up; its content is in {}",
            path.display(),
            preserved.display()
        );
    }
    sqlite::sync_directory(&options.directory)
}

/// Records what a member gives up when the voters continue with a log that ends at `floor`. Its own later entries are
/// withheld: all members must apply the same.
pub(super) fn give_up_after(
    options: &SqliteOptions,
    member: MemberId,
    floor: u64,
    committed: u64,
    why: String,
) -> Result<(), Error> {
    let mut salvage = Salvage::load(options)?;
    salvage.end = salvage.end.max(committed);
    if salvage.end > floor || salvage.is_end_unknown {
        let mut loss = Loss {
            damage: vec![format!(
                "no majority of the servers had an intact log: {why}"
            )],
            gaps: salvage.gaps(floor),
            is_end_unknown: salvage.is_end_unknown,
            ..Loss::default()
        };
        for (_, entry) in salvage.entries.range(floor + 1..) {
            if let EntryPayload::Normal(proposal) = &entry.payload {
                let transactions = proposal.transactions()?.into_iter();
                loss.withheld.extend(transactions.filter(loss::is_durable));
            }
        }
        loss.record(options, member, floor)?;
    }
    sqlite::remove(&salvage::path(options))
}

/// The entries that a member which is not running has only in its log.
pub struct UnappliedLog {
    options: SqliteOptions,
    salvage: Salvage,
}

impl UnappliedLog {
    /// `None` if `state` lacks nothing, is no member's, or belongs to a running member, which can flush it.
    pub fn read(options: &SqliteOptions, state: &Snapshot) -> Result<Option<Self>, Error> {
        if !state.is_replicated() || sqlite::is_in_use(options) {
            return Ok(None);
        }
        let position: wire::Position = wire::decode(state.position()?.into())?;
        let member = position.member;
        let Some(applied) = Position::try_from(position)?.last_log_id else {
            return Ok(None);
        };

        let salvage = Salvage::read(options, member, applied)?;
        let is_needed = !salvage.entries.is_empty() || salvage.has_loss(applied.index);
        Ok(is_needed.then(|| Self {
            options: options.clone(),
            salvage,
        }))
    }

    /// Copies the state into the existing directory of `target` and applies the entries there, as a reset would.
    /// Describes the loss if the log is damaged.
    pub fn apply_to_copy(&self, target: &SqliteOptions) -> Result<Option<String>, Error> {
        sqlite::copy_state(&self.options, target)?;
        let mut machine = Machine::open(target)?;
        let loss = replay(&mut machine, &self.salvage)?;
        machine.write_anyway(Durability::Deferred)?;
        Ok(loss.map(|loss| loss.summary()))
    }
}
