//! Storage and membership rules. Whole clusters are simulated in tests/it/raft.
#![allow(clippy::unwrap_used)]

use std::path::PathBuf;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};

use super::log::Log;
use super::machine::StateMachine;
use super::membership::{promotions, removal_refusal};
use super::worker::Worker;
use super::*;
use crate::{Error, SqliteStore};

struct Scratch(PathBuf);

impl Scratch {
    fn new() -> Self {
        Self(std::env::temp_dir().join(format!("sampan-raft-{:x}", rand::random::<u64>())))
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

struct EmptyMember;

impl StoreBuilder<Types, Log, StateMachine, Scratch> for EmptyMember {
    async fn build(&self) -> Result<(Scratch, Log, StateMachine), StorageError<Types>> {
        let scratch = Scratch::new();
        prepare_join(&scratch.options(), "cluster").unwrap();
        let (machine, log) = directory::open(&scratch.options(), &DiskIo::Threads).unwrap();
        let machine = Worker::spawn("state", machine, &DiskIo::Threads).unwrap();
        Ok((scratch, log, StateMachine(machine)))
    }
}

#[tokio::test]
async fn openrafts_storage_suite_passes() {
    Suite::test_all(EmptyMember).await.unwrap();
}

#[test]
fn a_member_is_no_standalone_store_until_it_is_reset() {
    let scratch = Scratch::new();
    let options = scratch.options();
    assert_eq!(inspect(&options, false), Contents::Empty);
    drop(SqliteStore::open(options.clone()).unwrap());
    assert_eq!(inspect(&options, false), Contents::Standalone);
    // A conversion that ends before its transaction.
    log_file::LogFile::create(&options, wire::LogHeader::default()).unwrap();
    assert_eq!(inspect(&options, false), Contents::Standalone);

    found(&options, &Server::default()).unwrap();
    assert_eq!(inspect(&options, false), Contents::Member);
    assert_eq!(
        SqliteStore::open(options.clone()).err(),
        Some(Error::Replicated)
    );
    assert!(prepare_join(&options, "other").is_err());

    reset(&options).unwrap();
    assert_eq!(inspect(&options, true), Contents::Standalone);
    SqliteStore::open(options).unwrap();
}

#[test]
fn a_member_with_a_missing_or_foreign_file_does_not_open() {
    for (file, is_replaced) in [("raft.db", false), ("state.db", false), ("raft.db", true)] {
        let (own, other) = (Scratch::new(), Scratch::new());
        found(&own.options(), &Server::default()).unwrap();
        found(&other.options(), &Server::default()).unwrap();
        crate::sqlite::remove(&own.0.join(file)).unwrap();
        if is_replaced {
            std::fs::copy(other.0.join(file), own.0.join(file)).unwrap();
        }
        assert_eq!(inspect(&own.options(), true), Contents::Member);
        let error = directory::open(&own.options(), &DiskIo::Threads).err();
        assert!(
            matches!(error, Some(Error::Corrupt { .. })),
            "{file}: {error:?}"
        );
    }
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
