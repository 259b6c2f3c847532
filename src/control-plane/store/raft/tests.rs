//! Storage and membership rules. Whole clusters are simulated in tests/it/cluster/ha.
#![allow(clippy::unwrap_used)]

mod damage;
mod journal;

use std::path::PathBuf;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};

use super::log::Log;
use super::machine::StateMachine;
use super::membership::{promotions, removal_refusal};
use super::worker::Worker;
use super::*;
use crate::{Change, Class, Error, Expect, Mutation, RangeQuery, SqliteStore, Transaction};

struct Scratch(PathBuf);

impl Scratch {
    fn new() -> Self {
        Self(std::env::temp_dir().join(format!("sampan-raft-{:x}", rand::random::<u64>())))
    }

    /// For tests that sync thousands of times.
    fn in_memory() -> Self {
        Self(format!("/dev/shm/sampan-raft-{:x}", rand::random::<u64>()).into())
    }

    fn options(&self) -> SqliteOptions {
        SqliteOptions {
            ballast: 0,
            ..SqliteOptions::new(&self.0)
        }
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

struct EmptyMember {
    uses_journal: bool,
}

impl StoreBuilder<Types, Log, StateMachine, Scratch> for EmptyMember {
    async fn build(&self) -> Result<(Scratch, Log, StateMachine), StorageError<Types>> {
        let scratch = Scratch::new();
        prepare_join(&scratch.options(), "cluster").unwrap();
        let (machine, log) = directory::open(&scratch.options(), &DiskIo::Threads).unwrap();
        if self.uses_journal {
            log.allow_journal();
        }
        let machine = Worker::spawn("state", machine, &DiskIo::Threads).unwrap();
        Ok((scratch, log, StateMachine(machine)))
    }
}

#[tokio::test]
async fn openrafts_storage_suite_passes() {
    for uses_journal in [false, true] {
        Suite::test_all(EmptyMember { uses_journal }).await.unwrap();
    }
}

#[test]
fn a_member_is_no_standalone_store_until_it_is_reset() {
    let scratch = Scratch::new();
    let options = scratch.options();
    assert_eq!(inspect(&options, false).unwrap(), DirectoryContents::Empty);
    drop(SqliteStore::open(options.clone()).unwrap());
    assert_eq!(
        inspect(&options, false).unwrap(),
        DirectoryContents::Standalone
    );
    // A conversion that ends before its transaction.
    log_file::LogFile::create(&options, wire::LogHeader::default()).unwrap();
    assert_eq!(
        inspect(&options, false).unwrap(),
        DirectoryContents::Standalone
    );

    bootstrap(&options, &Server::default()).unwrap();
    assert_eq!(inspect(&options, false).unwrap(), DirectoryContents::Member);
    assert_eq!(
        SqliteStore::open(options.clone()).err(),
        Some(Error::Replicated)
    );
    assert!(prepare_join(&options, "other").is_err());

    reset(&options).unwrap();
    assert_eq!(
        inspect(&options, true).unwrap(),
        DirectoryContents::Standalone
    );
    SqliteStore::open(options).unwrap();
}

#[test]
fn a_members_file_that_cannot_be_read_is_no_reason_to_replace_it() {
    for name in ["state.db", "raft.db", "raft.progress"] {
        let scratch = Scratch::new();
        let options = scratch.options();
        bootstrap(&options, &Server::default()).unwrap();
        drop(directory::open(&options, &DiskIo::Threads).unwrap());
        let path = scratch.0.join(name);
        std::fs::rename(&path, scratch.0.join("away")).unwrap();
        std::os::unix::fs::symlink(name, &path).unwrap();

        let error = directory::open(&options, &DiskIo::Threads).err();
        assert!(
            matches!(&error, Some(Error::Io { what }) if what.contains(name)),
            "{name}: {error:?}"
        );
        assert_ne!(inspect(&options, false), Ok(DirectoryContents::Empty));
    }
}

#[test]
fn a_reset_keeps_a_log_that_it_cannot_read() {
    let scratch = Scratch::new();
    bootstrap(&scratch.options(), &Server::default()).unwrap();
    let damaged = [7; 8192];
    crate::sqlite::remove(&scratch.0.join("raft.db")).unwrap();
    std::fs::write(scratch.0.join("raft.db"), damaged).unwrap();

    reset(&scratch.options()).unwrap();
    let mut files = std::fs::read_dir(&scratch.0).unwrap().flatten();
    assert!(files.any(|file| std::fs::read(file.path()).unwrap() == damaged));
}

#[test]
fn a_member_with_a_missing_or_foreign_file_does_not_open() {
    for (file, is_replaced) in [("raft.db", false), ("state.db", false), ("raft.db", true)] {
        let (own, other) = (Scratch::new(), Scratch::new());
        bootstrap(&own.options(), &Server::default()).unwrap();
        bootstrap(&other.options(), &Server::default()).unwrap();
        crate::sqlite::remove(&own.0.join(file)).unwrap();
        if is_replaced {
            std::fs::copy(other.0.join(file), own.0.join(file)).unwrap();
        }
        assert_eq!(
            inspect(&own.options(), true).unwrap(),
            DirectoryContents::Member
        );
        let error = directory::open(&own.options(), &DiskIo::Threads).err();
        assert!(
            matches!(error, Some(Error::Corrupt { .. })),
            "{file}: {error:?}"
        );
    }
}

#[test]
fn renewals_alone_do_not_write_the_state_and_their_history_lasts_one_period() {
    let scratch = Scratch::new();
    bootstrap(&scratch.options(), &Server::default()).unwrap();
    let mut machine = machine::Machine::open(&scratch.options()).unwrap();
    let wal_bytes = || scratch.0.join("state.db-wal").metadata().unwrap().len();
    let mut period = |class, value: &'static str| {
        let change = Change::Put(value.into());
        let transaction = Transaction::from(Mutation {
            key: "/lease".into(),
            expect: Expect::Any,
            change,
            class,
            attachment: None,
        });
        let last = machine.position.last_log_id.unwrap();
        let entry = Entry {
            log_id: LogId::new(last.leader_id, last.index + 1),
            payload: openraft::EntryPayload::Normal(wire::Proposal::new(
                0,
                0,
                [transaction].iter(),
            )),
        };
        machine.apply(vec![entry]).unwrap();
        machine.write_periodically();
        machine.replica.revision()
    };

    period(Class::Durable, "created");
    let before = wal_bytes();
    let [expired, retained] = ["first", "second"].map(|value| period(Class::Volatile, value));
    assert_eq!(wal_bytes(), before);
    period(Class::Durable, "taken over");
    assert!(wal_bytes() > before);

    drop(machine);
    let machine = machine::Machine::open(&scratch.options()).unwrap();
    let at = |revision| {
        machine.replica.range(&RangeQuery {
            prefix: "/".into(),
            revision: Some(revision),
            after: None,
            limit: None,
        })
    };
    assert_eq!(at(retained).unwrap().records[0].value, "second");
    assert_eq!(
        at(expired).err(),
        Some(Error::Compacted { oldest: retained })
    );
}

/// The fixtures are of format 1 and never change.
#[test]
fn progress_files_open_and_a_damaged_one_knows_nothing() {
    let scratch = Scratch::new();
    std::fs::create_dir(&scratch.0).unwrap();
    let read = |content: &[u8], member| {
        std::fs::write(progress_file::path(&scratch.options()), content).unwrap();
        progress_file::read(&scratch.options(), member).unwrap()
    };
    let (follower, member) = (
        include_bytes!("fixtures/follower.progress"),
        0x67c5_821e_758b_4840,
    );
    let (synced, knowledge) = read(follower, member);
    let index = |id: Option<LogId>| id.unwrap().index;
    assert_eq!((synced.vote.unwrap().term, index(synced.last)), (2, 70));
    let peer = knowledge.marks.of(0x1932_c3b5_8398_27e4);
    assert_eq!((index(peer.log), index(peer.membership)), (70, 53));
    assert_eq!((knowledge.rollback, knowledge.superseded), (None, None));
    assert_eq!(read(follower, member + 1), Default::default());
    for at in 0..follower.len() {
        let mut damaged = follower.to_vec();
        damaged[at] ^= 1;
        assert_eq!(read(&damaged, member), Default::default(), "byte {at}");
    }

    let (_, knowledge) = read(
        include_bytes!("fixtures/superseded.progress"),
        0x2d9e_b79c_588f_06b3,
    );
    let verdict = knowledge.superseded.unwrap();
    assert!(knowledge.rollback.is_some() && verdict.has_lost_writes);
    assert_eq!(verdict.servers, ["10.77.0.2:6443", "10.77.0.3:6443"]);
}

/// `V` is a voter and `L` a learner; lower case is down.
fn members(kinds: &str) -> Vec<MemberStatus> {
    let member = |(id, kind): (u64, char)| MemberStatus {
        id,
        server: Server::default(),
        is_voter: kind.eq_ignore_ascii_case(&'v'),
        is_leader: id == 0,
        is_responsive: Some(kind.is_uppercase()),
        lag: Some(0),
        has_disk_fault: false,
    };
    (0..).zip(kinds.chars()).map(member).collect()
}

#[test]
fn voters_stay_odd_in_number() {
    for (kinds, promoted) in [
        ("VL", 0),
        ("VLL", 2),
        ("VLl", 0),
        ("VLLL", 2),
        ("VV", 0),
        ("VVL", 1),
        ("VVVL", 0),
        ("VVVVVVVLL", 0),
    ] {
        assert_eq!(promotions(&members(kinds)).len(), promoted, "{kinds}");
    }
}

#[test]
fn a_removal_must_leave_a_quorum() {
    for (kinds, removed, is_refused) in [
        ("VVv", 2, false),
        ("VVv", 1, true),
        ("VVV", 0, false),
        ("VL", 0, true),
        ("VL", 1, false),
        ("VV", 1, false),
    ] {
        assert_eq!(
            removal_refusal(&members(kinds), removed).is_some(),
            is_refused,
            "{kinds} {removed}"
        );
    }
}
