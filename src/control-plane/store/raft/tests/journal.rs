//! Log format 2: what survives a kill, what counts as a loss, and the way back to format 1.

use std::fs;

use openraft::EntryPayload;

use super::Scratch;
use crate::raft::log_file::{self, LogFile};
use crate::raft::wire::{LogHeader, Proposal};
use crate::raft::{Entry, LeaderId, LogId, Vote, journal};
use crate::{Change, Class, Error, Expect, Mutation, Transaction};

fn entry(index: u64, bytes: usize) -> Entry {
    let transaction = Transaction::from(Mutation {
        key: format!("/key-{index}").into(),
        expect: Expect::Absent,
        change: Change::Put(vec![b'v'; bytes].into()),
        class: Class::Durable,
        attachment: None,
    });
    Entry {
        log_id: LogId::new(
            LeaderId {
                term: 1,
                node_id: 7,
            },
            index,
        ),
        payload: EntryPayload::Normal(Proposal::new(1, index, [transaction].iter())),
    }
}

fn open(scratch: &Scratch) -> LogFile {
    LogFile::open(&scratch.options()).unwrap().0
}

fn vote(log: &mut LogFile, term: u64) {
    let header = LogHeader {
        vote: Some(Vote::new(term, 7).into()),
        ..log.header()
    };
    log.update(header, &(0..0)).unwrap();
}

/// Entry 1 is in `raft.db`, and 2 to 4 are on a page of the journal each.
fn four_entries() -> (Scratch, LogFile) {
    let scratch = Scratch::new();
    fs::create_dir(&scratch.0).unwrap();
    LogFile::create(
        &scratch.options(),
        LogHeader {
            member: 7,
            ..LogHeader::default()
        },
    )
    .unwrap();
    let mut log = open(&scratch);
    vote(&mut log, 1);
    (1..=4).for_each(|index| log.append(&[entry(index, 700)], true).unwrap());
    (scratch, log)
}

fn indexes(log: &LogFile) -> Vec<u64> {
    let entries = log.read(&(0..u64::MAX), usize::MAX).unwrap();
    entries.iter().map(|entry| entry.log_id.index).collect()
}

fn format(scratch: &Scratch) -> i64 {
    let connection = rusqlite::Connection::open(log_file::path(&scratch.options())).unwrap();
    connection
        .query_row("PRAGMA user_version", [], |row| row.get(0))
        .unwrap()
}

#[test]
fn a_renewal_costs_one_page() {
    let (scratch, mut log) = four_entries();
    let size = || {
        ["raft.journal", "raft.db-wal"].map(|name| scratch.0.join(name).metadata().unwrap().len())
    };
    let [journal, wal] = size();
    log.append(&[entry(5, 700)], true).unwrap();
    assert_eq!(size(), [journal + 4_096, wal]);
}

#[test]
fn entries_survive_checkpoints_and_deleted_ones_stay_deleted() {
    let (scratch, mut log) = four_entries();
    // One is too large for a frame, and the others fill the journal.
    log.append(&[entry(5, 100_000)], true).unwrap();
    (6..=70).for_each(|index| log.append(&[entry(index, 60_000)], true).unwrap());
    assert!(journal::path(&scratch.options()).metadata().unwrap().len() < 65 * 60_000);
    drop(log);
    let mut log = open(&scratch);
    assert_eq!((indexes(&log), &log.loss), (Vec::from_iter(1..=70), &None));
    assert_eq!(log.read(&(6..71), 100_000).unwrap().len(), 2);

    log.update(log.header(), &(68..u64::MAX)).unwrap();
    drop(log);
    let log = open(&scratch);
    assert_eq!((indexes(&log), log.loss), (Vec::from_iter(1..68), None));
}

#[test]
fn damage_is_told_from_a_torn_last_frame() {
    for (page, byte) in (0..3).flat_map(|page| [0, 3, 20, 500].map(|byte| (page, byte))) {
        let (scratch, log) = four_entries();
        let path = journal::path(&scratch.options());
        let mut content = fs::read(&path).unwrap();
        content[page * 4_096 + byte] ^= 1;
        fs::write(path, content).unwrap();
        assert!(matches!(
            log.journal_index().scrub(),
            Err(Error::Corrupt { .. })
        ));

        drop(log);
        let log = open(&scratch);
        assert_eq!(
            (indexes(&log).len(), log.loss.is_some()),
            (page + 1, page < 2),
            "page {page}, byte {byte}"
        );
    }
}

#[test]
fn the_journal_shows_that_the_database_has_lost_a_vote_or_a_checkpoint() {
    let changes: [fn(&mut LogFile); 2] = [
        |log| vote(log, 2),
        |log| log.update(log.header(), &(9..u64::MAX)).unwrap(),
    ];
    for change in changes {
        let (scratch, mut log) = four_entries();
        let wal = scratch.0.join("raft.db-wal");
        let before = fs::read(&wal).unwrap();
        change(&mut log);
        log.append(&[entry(5, 700)], true).unwrap();
        drop(log);
        fs::write(wal, before).unwrap();
        assert!(
            open(&scratch)
                .loss
                .unwrap()
                .contains("is newer than raft.db")
        );
    }
}

#[test]
fn a_missing_journal_is_a_loss() {
    let (scratch, _) = four_entries();
    fs::remove_file(journal::path(&scratch.options())).unwrap();
    assert!(open(&scratch).loss.unwrap().contains("is missing"));
}

/// The fixtures are [`four_entries`] after a kill, and never change.
#[test]
fn format_2_opens_and_converts_to_format_1_with_its_current_vote() {
    let scratch = Scratch::new();
    fs::create_dir(&scratch.0).unwrap();
    fs::write(
        scratch.0.join("raft.db"),
        include_bytes!("../fixtures/format-2.db"),
    )
    .unwrap();
    fs::write(
        scratch.0.join("raft.journal"),
        include_bytes!("../fixtures/format-2.journal"),
    )
    .unwrap();
    assert_eq!(format(&scratch), 2);
    let mut log = open(&scratch);
    vote(&mut log, 5);
    let path = journal::path(&scratch.options());
    let frames = fs::read(&path).unwrap();
    log.close_journal().unwrap();
    assert!(!path.exists());

    // A power cut may bring the file back.
    fs::write(path, frames).unwrap();
    // An older version writes the header without the fields that it does not know.
    log.update(
        LogHeader {
            journal_generation: 0,
            ..log.header()
        },
        &(0..0),
    )
    .unwrap();
    drop(log);
    assert_eq!(format(&scratch), 1);
    let log = open(&scratch);
    assert_eq!(log.synced().vote.unwrap().term, 5);
    assert_eq!((indexes(&log), log.loss), (vec![1, 2, 3, 4], None));
}
