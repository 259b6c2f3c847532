#![allow(clippy::unwrap_used)]

use std::cell::Cell;
use std::os::unix::fs::symlink;
use std::sync::Arc;

use super::*;
use crate::raft::{DirectoryContents, inspect};
use crate::{Change, Class, Expect, Mutation, NoSink, SqliteStore, Store};

const FILES: [&str; 5] = [
    "state.db",
    "state.db-wal",
    "state.db-shm",
    "state.db.good",
    "ballast",
];

/// The files of a server that was killed: one key is in the last good copy, and nine more only in the WAL.
struct Killed(SqliteOptions);

impl Killed {
    async fn new() -> Self {
        let scratch = || {
            let name = format!("sampan-damage-{:x}", rand::random::<u64>());
            Self(SqliteOptions {
                ballast: 0,
                ..SqliteOptions::new(std::env::temp_dir().join(name))
            })
        };
        let running = scratch();
        let store = SqliteStore::open(running.0.clone()).unwrap();
        store.start(Arc::new(NoSink)).unwrap();
        for number in 0..10 {
            let mutation = Mutation {
                key: format!("/{number}").as_str().into(),
                expect: Expect::Absent,
                change: Change::Put("value".into()),
                class: Class::Durable,
                attachment: None,
            };
            store.commit(mutation).await.unwrap();
            if number == 0 {
                store.renew_copy().await.unwrap();
            }
        }

        let killed = scratch();
        fs::create_dir(&killed.0.directory).unwrap();
        for name in FILES {
            fs::copy(running.path(name), killed.path(name)).unwrap();
        }
        store.close();
        killed
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.directory.join(name)
    }

    /// The number of keys after a start.
    fn start(&self) -> Result<u64, Error> {
        let store = SqliteStore::open(self.0.clone())?;
        store.start(Arc::new(NoSink))?;
        let keys = store.status().keys;
        store.close();
        Ok(keys)
    }

    fn losses(&self) -> Vec<LostWrites> {
        LostWrites::pending(&self.0).unwrap()
    }
}

impl Drop for Killed {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0.directory);
    }
}

#[tokio::test]
async fn a_file_that_cannot_be_examined_is_named_and_costs_nothing() {
    for name in ["state.db", "state.db-wal", "state.db.cut"] {
        let killed = Killed::new().await;
        let path = killed.path(name);
        let is_moved = fs::rename(&path, killed.path("away")).is_ok();
        // Every call on a link to itself fails, also for root.
        symlink(name, &path).unwrap();
        let error = killed.start().unwrap_err();
        assert!(matches!(error, Error::Io { .. }), "{error}");
        assert!(error.to_string().contains(name), "{error}");
        assert_ne!(inspect(&killed.0, false), Ok(DirectoryContents::Empty));

        fs::remove_file(&path).unwrap();
        if is_moved {
            fs::rename(killed.path("away"), &path).unwrap();
        }
        assert_eq!(killed.start(), Ok(10), "{name}");
        assert_eq!(killed.losses(), [], "{name}");
    }
}

#[tokio::test]
async fn damage_counts_only_if_it_lasts_and_the_file_can_be_read() {
    let killed = Killed::new().await;
    let has_failed = Cell::new(false);
    let fails_once = || {
        if has_failed.replace(true) {
            return Ok(());
        }
        Err(Error::damaged("a failed read"))
    };
    assert_eq!(confirm_damage(&killed.0.database(), fails_once), Ok(()));

    let fails = || Err::<(), _>(Error::damaged("a failed read"));
    assert_eq!(confirm_damage(&killed.0.database(), fails), fails());
    // A directory opens, but cannot be read.
    let unreadable = confirm_damage(&killed.0.directory, fails);
    assert!(matches!(unreadable, Err(Error::Io { .. })));
}

#[tokio::test]
async fn an_emptied_database_goes_back_to_its_copy_and_says_so() {
    let killed = Killed::new().await;
    fs::write(killed.path("state.db"), "").unwrap();
    assert!(killed.start().unwrap() >= 1);
    assert!(killed.losses()[0].summary.contains("last good copy"));
}

#[tokio::test]
async fn an_emptied_database_without_a_copy_founds_nothing() {
    for (emptied, removed) in [
        ("state.db", "state.db.good ballast"),
        ("state.db state.db-wal", "state.db.good"),
        ("state.db state.db.good", ""),
        ("state.db-wal", "state.db.good"),
        ("", "state.db state.db-wal state.db-shm state.db.good"),
    ] {
        let killed = Killed::new().await;
        for name in emptied.split_whitespace() {
            fs::write(killed.path(name), "").unwrap();
        }
        for name in removed.split_whitespace() {
            fs::remove_file(killed.path(name)).unwrap();
        }
        for _ in 0..2 {
            let error = killed.start().unwrap_err().to_string();
            assert!(error.contains("Restore a backup"), "{emptied}: {error}");
        }
        assert_eq!(inspect(&killed.0, false), Ok(DirectoryContents::Standalone));
    }
}

#[tokio::test]
async fn a_first_start_that_was_killed_goes_on() {
    let killed = Killed::new().await;
    for has_header in [false, true] {
        fs::remove_dir_all(&killed.0.directory).unwrap();
        fs::create_dir(&killed.0.directory).unwrap();
        fs::write(killed.path("state.db"), "").unwrap();
        if has_header {
            file::connect(&killed.0, &killed.0.database(), false).unwrap();
        }
        assert_eq!(killed.start(), Ok(0));
        assert_eq!(killed.losses(), []);
    }
}

#[tokio::test]
async fn a_wal_that_was_cut_is_reported() {
    let killed = Killed::new().await;
    let wal = fs::read(killed.path("state.db-wal")).unwrap();
    fs::write(killed.path("state.db-wal"), &wal[..wal.len() / 2]).unwrap();
    assert!(killed.start().unwrap() < 10);
    assert!(killed.losses()[0].summary.contains("state.db-wal"));
}

#[tokio::test]
async fn an_index_from_before_a_checkpoint_shows_no_loss() {
    let killed = Killed::new().await;
    let index = fs::read(killed.path("state.db-shm")).unwrap();
    let connection = file::connect(&killed.0, &killed.0.database(), false).unwrap();
    let checkpoint = "PRAGMA wal_checkpoint(TRUNCATE)";
    connection.query_row(checkpoint, [], |_| Ok(())).unwrap();
    connection.execute_batch("PRAGMA user_version=1").unwrap();
    drop(connection);

    fs::write(killed.path("state.db-shm"), index).unwrap();
    assert_eq!(killed.start(), Ok(10));
    assert_eq!(killed.losses(), []);
}
