//! A damaged log: what a start, a reset and a backup recover, and what they report.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use openraft::EntryPayload;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::Scratch;
use crate::raft::log_file::LogFile;
use crate::raft::machine::Machine;
use crate::raft::progress_file::IntegrityState;
use crate::raft::rebase::Rebase;
use crate::raft::salvage::{self, Salvage};
use crate::raft::wire::Proposal;
use crate::raft::*;
use crate::sqlite::{Durability, RESTORE_SKIP, Snapshot};
use crate::{Change, Class, Error, Expect, Guard, Mutation, NoSink, Revision, Store, Transaction};

const SEEDS: u64 = 8;

type State = BTreeMap<String, Bytes>;

fn mutation(key: &str, expect: Expect, value: Option<&str>) -> Mutation {
    Mutation {
        key: key.into(),
        expect,
        change: value.map_or(Change::Delete, |value| Change::Put(value.to_owned().into())),
        class: Class::Durable,
        attachment: None,
    }
}

fn value(number: usize) -> String {
    format!("value-{number:03}")
}

fn creations(count: usize) -> Vec<Mutation> {
    let create = |at| mutation(&format!("/key-{at}"), Expect::Absent, Some(&value(at)));
    (0..count).map(create).collect()
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Location {
    Journal,
    Wal,
    Database,
}

/// A sole voter that was killed with each of its writes in an entry of its own, none of which is in `state.db`.
struct Crashed(Scratch);

impl Crashed {
    fn new(writes: &[Mutation], location: Location) -> Self {
        Self::with_others(writes, location, &[], false)
    }

    fn with_others(
        writes: &[Mutation],
        location: Location,
        others: &[Server],
        do_others_vote: bool,
    ) -> Self {
        let scratch = Scratch::in_memory();
        bootstrap(&scratch.options(), &Server::default()).unwrap();
        let (mut log, tail) = LogFile::open(&scratch.options()).unwrap();
        let member = log.header().member;
        let mut nodes = BTreeMap::from([(member, Server::default())]);
        nodes.extend((1..).zip(others.iter().cloned()));
        let voters = nodes.keys().filter(|id| do_others_vote || **id == member);
        let voters: BTreeSet<MemberId> = voters.copied().collect();

        let mut payloads = vec![EntryPayload::Membership(
            Membership::new(vec![voters], nodes).unwrap(),
        )];
        for write in writes {
            let batch = [Transaction::from(write.clone())];
            payloads.push(EntryPayload::Normal(Proposal::new(1, 1, batch.iter())));
        }
        for (index, payload) in (2..).zip(payloads) {
            let log_id = LogId::new(tail.last.unwrap().leader_id, index);
            let entry = Entry { log_id, payload };
            log.append(&[entry], location == Location::Journal).unwrap();
        }
        log.record_progress(IntegrityState::default());
        drop(log);

        if location == Location::Database {
            let database = rusqlite::Connection::open(scratch.0.join("raft.db")).unwrap();
            let checkpoint = "PRAGMA wal_checkpoint(TRUNCATE)";
            database.query_row(checkpoint, [], |_| Ok(())).unwrap();
        }
        Self(scratch)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.0.join(name)
    }

    fn copy(&self) -> Self {
        let copy = Scratch::in_memory();
        fs::create_dir(&copy.0).unwrap();
        for file in fs::read_dir(&self.0.0).unwrap().flatten() {
            fs::copy(file.path(), copy.0.join(file.file_name())).unwrap();
        }
        Self(copy)
    }

    fn edit(&self, name: &str, edit: impl FnOnce(&mut Vec<u8>)) {
        let mut content = fs::read(self.path(name)).unwrap();
        edit(&mut content);
        fs::write(self.path(name), content).unwrap();
    }

    /// Flips a bit of the write with this number.
    fn rot(&self, name: &str, number: usize) {
        let needle = value(number);
        self.edit(name, |content| {
            let at = find(content, needle.as_bytes()).unwrap();
            content[at] ^= 1;
        });
    }

    fn losses(&self) -> Vec<LostWrites> {
        LostWrites::pending(&self.0.options()).unwrap()
    }

    /// Opens the files as a start does, and returns why the member may not serve.
    async fn start(&self) -> Result<Option<String>, Error> {
        let (_, log) = directory::open(&self.0.options(), &DiskIo::Threads)?;
        log.close().await;
        Ok(log.rollback())
    }

    /// The recovered state and its revision, and what is reported as lost.
    async fn recover(&self, way: Way) -> (State, Revision, Option<String>) {
        let options = self.0.options();
        match way {
            Way::Start => {
                assert_eq!(self.start().await, Ok(None));
                // A log that had nothing wrong is applied only after an election.
                let before = self.losses();
                reset(&options).unwrap();
                assert_eq!(self.losses(), before);
            }
            Way::Reset => reset(&options).unwrap(),
            Way::Backup => {
                let target = Scratch::in_memory();
                fs::create_dir(&target.0).unwrap();
                let log = UnappliedLog::read(&options, &Snapshot::open(&options).unwrap());
                let loss = log.unwrap().unwrap().apply_to_copy(&target.options());
                assert_eq!(self.losses(), []);
                let (state, revision) = read_state(&target);
                return (state, revision, loss.unwrap());
            }
        }
        let (state, revision) = read_state(&self.0);
        let loss = self.losses().pop().map(|loss| loss.summary);
        (state, revision - RESTORE_SKIP, loss)
    }
}

#[derive(Debug, Clone, Copy)]
enum Way {
    Start,
    Reset,
    Backup,
}

const WAYS: [Way; 3] = [Way::Start, Way::Reset, Way::Backup];

fn find(content: &[u8], needle: &[u8]) -> Option<usize> {
    let mut windows = content.windows(needle.len());
    windows.position(|window| window == needle)
}

fn read_state(scratch: &Scratch) -> (State, Revision) {
    let snapshot = Snapshot::open(&scratch.options()).unwrap();
    let mut state = State::new();
    let scanned = snapshot.scan(|record| {
        state.insert(record.key.to_string(), record.value);
        Ok::<_, Error>(())
    });
    scanned.unwrap();
    (state, snapshot.check().unwrap())
}

/// Random writes to a few keys, some of which the store refuses.
#[derive(Default)]
struct History {
    writes: Vec<Mutation>,
    state: State,
    refused: BTreeSet<Bytes>,
}

impl History {
    fn draw(random: &mut StdRng, first_revision: Revision) -> Self {
        let mut history = Self::default();
        let mut revision = first_revision;
        let mut versions: BTreeMap<String, Vec<Revision>> = BTreeMap::new();
        for number in 0..24 {
            let key = format!("/key-{}", random.random_range(0..4));
            let versions = versions.entry(key.clone()).or_default();
            let is_live = history.state.contains_key(&key);
            let current = versions.last().copied().unwrap_or_default();
            let (expect, is_put, is_accepted) = match random.random_range(0..6) {
                0 if versions.len() > 1 => (Expect::At(versions[versions.len() - 2]), true, false),
                _ if !is_live => (Expect::Absent, true, true),
                1 => (Expect::Absent, true, false),
                2 => (Expect::At(current), false, true),
                _ => (Expect::At(current), true, true),
            };
            let value = value(number);
            let write = mutation(&key, expect, is_put.then_some(&value));
            history.writes.push(write);
            if !is_accepted {
                history.refused.insert(value.into());
                continue;
            }
            revision += 1;
            versions.push(revision);
            match is_put {
                true => history.state.insert(key, value.into()),
                false => history.state.remove(&key),
            };
        }
        history
    }
}

#[tokio::test]
async fn a_bad_frame_costs_only_its_own_key_and_is_reported() {
    let empty = Crashed::new(&[], Location::Journal);
    let first_revision = read_state(&empty.0).1;
    for seed in 0..SEEDS {
        let random = &mut StdRng::seed_from_u64(seed);
        let history = History::draw(random, first_revision);
        let intact = Crashed::new(&history.writes, Location::Journal);
        for (page, lost) in history.writes.iter().enumerate() {
            let crashed = intact.copy();
            let mut is_key_legible = false;
            crashed.edit("raft.journal", |content| {
                let frame = &mut content[page * 4_096..][..4_096];
                let length = 4 + usize::from(frame[0]);
                match random.random_range(0..4) {
                    0 => frame.fill(0),
                    1 => frame[random.random_range(0..4)] ^= 1 << random.random_range(0..8),
                    _ => frame[random.random_range(4..length)] ^= 1 << random.random_range(0..8),
                }
                let key = [&[lost.key.len() as u8], lost.key.as_bytes()].concat();
                is_key_legible = find(frame, &key).is_some();
            });
            let way = WAYS[random.random_range(0..3)];
            let case = format!("seed {seed}, page {page}, {way:?}");

            let (mut state, revision, loss) = crashed.recover(way).await;
            let loss = loss.expect(&case);
            let entry = format!("lost log entries: {}", page + 3);
            assert!(loss.contains(&entry), "{case}: {loss}");
            assert!(revision >= RESTORE_SKIP, "{case}");
            let affected = state.remove(&*lost.key).filter(|_| is_key_legible);
            assert!(
                affected.is_none_or(|value| !history.refused.contains(&value)),
                "{case}"
            );
            let mut expected = history.state.clone();
            expected.remove(&*lost.key);
            assert_eq!(state, expected, "{case}");
        }
    }
}

#[tokio::test]
async fn a_bad_frame_of_the_wal_costs_at_most_its_own_write() {
    const FRAME_BYTES: usize = 24 + 4_096;
    let random = &mut StdRng::seed_from_u64(0);
    for location in [Location::Wal, Location::Journal] {
        let intact = Crashed::new(&creations(8), location);
        let size = intact.path("raft.db-wal").metadata().unwrap().len() as usize;
        let mut losses = 0;
        for start in [0].into_iter().chain((32..size).step_by(FRAME_BYTES)) {
            // In the frame's header, and where its page has the rows.
            for offsets in [0..24, FRAME_BYTES - 300..FRAME_BYTES] {
                let crashed = intact.copy();
                let at = start + random.random_range(offsets);
                crashed.edit("raft.db-wal", |content| content[at] ^= 4);
                let way = WAYS[random.random_range(0..3)];
                let (state, _, loss) = crashed.recover(way).await;
                let case = format!("{location:?}, byte {at}, {way:?}: {loss:?}");
                assert!(state.len() + usize::from(loss.is_some()) >= 8, "{case}");
                losses += usize::from(loss.is_some());
            }
        }
        // Most pages are written again by a later transaction.
        assert!(losses <= 2, "{location:?}: {losses}");
    }
}

#[tokio::test]
async fn a_bad_row_costs_one_write_and_nothing_if_the_state_has_it() {
    for (location, file) in [
        (Location::Database, "raft.db"),
        (Location::Journal, "raft.journal"),
    ] {
        let intact = Crashed::new(&creations(5), location);
        for (number, way) in [0, 2, 4].into_iter().zip(WAYS) {
            let crashed = intact.copy();
            crashed.rot(file, number);
            let (state, _, loss) = crashed.recover(way).await;
            assert_eq!(state.len(), 4, "{file}, {way:?}");
            assert!(loss.unwrap().contains(file), "{file}, {way:?}");
        }

        let (log, _) = LogFile::open(&intact.0.options()).unwrap();
        let mut machine = Machine::open(&intact.0.options()).unwrap();
        machine
            .apply(log.read(&(2..6), usize::MAX).unwrap())
            .unwrap();
        machine.write(Durability::Synced).unwrap();
        drop((log, machine));
        intact.rot(file, 1);
        for way in WAYS {
            let (state, revision, loss) = intact.copy().recover(way).await;
            assert_eq!((state.len(), loss), (5, None), "{file}, {way:?}");
            assert!(revision < RESTORE_SKIP);
        }
    }
}

#[tokio::test]
async fn a_lost_file_is_reported_and_the_other_still_counts() {
    let intact = Crashed::new(&creations(3), Location::Journal);
    let crashed = intact.copy();
    fs::remove_file(crashed.path("raft.journal")).unwrap();
    fs::remove_file(crashed.path("raft.progress")).unwrap();
    let loss = crashed.recover(Way::Start).await.2.unwrap();
    assert!(loss.contains("raft.journal is missing"), "{loss}");

    crate::sqlite::remove(&intact.path("raft.db")).unwrap();
    assert!(matches!(intact.start().await, Err(Error::Corrupt { .. })));
    let (state, _, loss) = intact.recover(Way::Reset).await;
    assert_eq!(state.len(), 3);
    assert!(loss.unwrap().contains("lost log entries: 2;"));
}

#[tokio::test]
async fn a_member_with_peers_saves_the_intact_entries_for_a_reset() {
    let server = |is_witness| Server {
        name: "other".to_owned(),
        is_witness,
        ..Server::default()
    };
    for (others, do_others_vote, advice) in [
        (vec![server(false), server(true)], true, Some("byte 4096")),
        (vec![server(false)], false, Some("The server other may")),
        (vec![server(true)], false, None),
    ] {
        let crashed =
            Crashed::with_others(&creations(6), Location::Journal, &others, do_others_vote);
        crashed.rot("raft.journal", 1);
        // Each stop empties the journal.
        for _ in 0..2 {
            let why = crashed.start().await.unwrap();
            assert_eq!(why.is_some(), advice.is_some(), "{why:?}");
            assert!(why.unwrap_or_default().contains(advice.unwrap_or_default()));
        }
        assert_eq!(crashed.losses().len(), usize::from(advice.is_none()));
        let (state, _, loss) = crashed.recover(Way::Reset).await;
        assert_eq!(state.len(), 5);
        assert!(loss.unwrap().contains("4 applied, 0 not applied"));
    }
}

#[tokio::test]
async fn a_write_that_depends_on_a_lost_one_is_saved_and_not_applied() {
    let mut writes = creations(1);
    writes.push(mutation("/key-0", Expect::At(1), Some("update")));
    let crashed = Crashed::new(&writes, Location::Journal);
    crashed.rot("raft.journal", 0);
    assert_eq!(crashed.recover(Way::Start).await.0, State::new());

    let loss = crashed.losses().remove(0);
    let withheld = WithheldWrite {
        key: "/key-0".to_owned(),
        value: Some("update".into()),
    };
    assert_eq!(loss.withheld, [withheld]);
    loss.mark_reported().unwrap();
    assert_eq!(crashed.losses(), []);
}

#[test]
fn a_guard_on_a_recovered_key_holds_only_if_its_writer_saw_that_key() {
    let mut rebase = Rebase::new(10, &[]);
    rebase.applied(&mutation("/namespace", Expect::At(14), Some("")).into());
    for (unchanged_since, holds) in [(14, false), (15, true)] {
        let transaction = Transaction {
            guards: vec![Guard {
                key: "/namespace".into(),
                unchanged_since,
                must_exist: true,
            }],
            ..mutation("/object", Expect::Absent, Some("")).into()
        };
        assert_eq!(rebase.translate(&transaction, |_| None).is_some(), holds);
    }
}

#[tokio::test]
async fn a_journal_that_cannot_be_written_blocks_neither_a_start_nor_a_reset() {
    for way in WAYS {
        let crashed = Crashed::new(&creations(3), Location::Journal);
        // SQLite refuses to open a link for writing, even for root.
        fs::rename(crashed.path("raft.journal"), crashed.path("elsewhere")).unwrap();
        std::os::unix::fs::symlink("elsewhere", crashed.path("raft.journal")).unwrap();
        let options = crashed.0.options();
        assert!(crate::sqlite::SyncedFile::open(&options, &crashed.path("raft.journal")).is_err());
        let (state, _, loss) = crashed.recover(way).await;
        assert_eq!((state.len(), loss), (3, None), "{way:?}");
    }
}

/// The fixtures are of format 1 and never change.
#[test]
fn salvage_and_loss_files_open_and_a_damaged_one_still_reports_a_loss() {
    let crashed = Crashed(Scratch::in_memory());
    let options = crashed.0.options();
    fs::create_dir(&options.directory).unwrap();
    let pending = "lost-writes-1.pending";
    let salvage = include_bytes!("../fixtures/format-1.salvage");
    fs::write(salvage::path(&options), salvage).unwrap();
    let loss = include_bytes!("../fixtures/format-1.pending");
    fs::write(crashed.path(pending), loss).unwrap();

    let salvage = Salvage::load(&options).unwrap();
    let gap = 3..=3;
    assert_eq!((salvage.gaps(1), salvage.end), (vec![gap], 4));
    assert!(!salvage.is_end_unknown && find(&salvage.remains, b"/key-0").is_some());
    let loss = crashed.losses().remove(0);
    assert!(loss.summary.ends_with("0 applied, 1 not applied"));
    assert_eq!(loss.withheld[0].value.as_deref(), Some(&b"update"[..]));

    for file in ["raft.salvage", pending] {
        crashed.edit(file, |content| content[9] ^= 1);
    }
    assert!(Salvage::load(&options).unwrap().is_end_unknown);
    assert!(crashed.losses()[0].summary.contains("cannot be read"));
}

struct NoPeers;

impl Transport for NoPeers {
    fn call(
        &self,
        _: MemberId,
        _: &str,
        _: Bytes,
        _: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        Box::pin(async { Err(CallError::NotSent("there is no peer".to_owned())) })
    }
}

#[tokio::test]
async fn on_a_full_disk_a_rebuilt_member_serves_and_an_existing_key_exists() {
    let crashed = Crashed::new(&creations(3), Location::Journal);
    crashed.rot("raft.journal", 1);
    // No disk has the space for this ballast.
    let files = crate::SqliteOptions {
        ballast: 1 << 60,
        ..crashed.0.options()
    };
    let options = RaftOptions::new(files.clone(), Server::default());
    let store = RaftStore::open(options, Arc::new(NoPeers)).await.unwrap();
    store.start(Arc::new(NoSink)).unwrap();

    let create = |key| store.commit(mutation(key, Expect::Absent, Some("")));
    assert_eq!(create("/key-1").await, Err(Error::NoSpace));
    let Err(Error::KeyExists { revision }) = create("/key-2").await else {
        panic!("the key exists");
    };
    let deleted = store.commit(mutation("/key-2", Expect::At(revision), None));
    deleted.await.unwrap();
    // A running member flushes its state for a backup.
    let log = UnappliedLog::read(&files, &Snapshot::open(&files).unwrap());
    assert!(log.unwrap().is_none());
    store.shutdown().await;
}

#[tokio::test]
async fn the_only_voter_serves_right_after_a_stall() {
    let scratch = Scratch::new();
    bootstrap(&scratch.options(), &Server::default()).unwrap();
    let options = RaftOptions::new(scratch.options(), Server::default());
    let store = RaftStore::open(options, Arc::new(NoPeers)).await.unwrap();
    store.start(Arc::new(NoSink)).unwrap();
    let create = |key| store.commit(mutation(key, Expect::Absent, Some("")));
    create("/before").await.unwrap();

    // This stalls the runtime's only thread, and all of the member's tasks with it.
    std::thread::sleep(crate::raft::node::QUORUM_TIMEOUT);
    create("/after").await.unwrap();
    store.shutdown().await;
}
