//! A consistent copy of a server's store, from SQLite or etcd.

use std::path::Path;

use sampan_data_dir::Scratch;
use sampan_etcd::{Marker, transfer};
use sampan_store::SqliteOptions;
use sampan_store::raft::UnappliedLog;
use sampan_store::sqlite::Snapshot;

pub struct StoreCopy {
    pub snapshot: Snapshot,
    /// Why the copy lacks some of what a stopped member has in its Raft log.
    pub omission: Option<String>,
    is_from_etcd: bool,
    /// Holds what was read from etcd, or a member's state with its log applied.
    scratch: Option<Scratch>,
}

impl StoreCopy {
    pub fn open(data_dir: &Path) -> anyhow::Result<Self> {
        let mut database = super::database(&data_dir.join("server"));
        let mut export = None;
        if let Some(marker) = Marker::read_established(&database.directory)? {
            let scratch = export.insert(Scratch::create(data_dir, "etcd-export")?);
            database = super::database(&scratch.path);
            transfer::export(&marker.endpoints, &marker.cluster_id, &database)?;
        }
        let mut copy = Self {
            snapshot: Snapshot::open(&database)?,
            omission: None,
            is_from_etcd: export.is_some(),
            scratch: export,
        };

        // The state alone is still worth a backup.
        if let Err(error) = copy.apply_log(data_dir, &database) {
            copy.omission = Some(sampan_util::chain(&*error));
        }
        Ok(copy)
    }

    pub fn is_from_etcd(&self) -> bool {
        self.is_from_etcd
    }

    /// Adds the entries that a crashed member has not written to its state. Its own files stay as they are.
    fn apply_log(&mut self, data_dir: &Path, database: &SqliteOptions) -> anyhow::Result<()> {
        let Some(log) = UnappliedLog::read(database, &self.snapshot)? else {
            return Ok(());
        };
        let mut apply_below = |parent: &Path| {
            let scratch = Scratch::create(parent, "sampan-raft-export")?;
            let target = SqliteOptions::new(&scratch.path);
            self.omission = log.apply_to_copy(&target)?;
            self.snapshot = Snapshot::open(&target)?;
            self.scratch = Some(scratch);
            anyhow::Ok(())
        };
        // A full or read-only disk may be why the server is down.
        apply_below(data_dir).or_else(|_| apply_below(&std::env::temp_dir()))
    }
}
