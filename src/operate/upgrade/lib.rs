//! `sampan upgrade`, of the [`local`] machine or the [`cluster`]: the health gate, the data after a rollback, and the [`worker`]
//! that carries out the orders of a cluster upgrade.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod attempt;
pub mod cluster;
pub mod command;
#[expect(
    clippy::disallowed_methods,
    reason = "what seems absent is downloaded again, or fails the upgrade"
)]
mod download;
pub mod local;
mod machines;
mod policy;
mod quorum;
mod runtime;
#[expect(
    clippy::disallowed_methods,
    reason = "what seems absent is downloaded again, or fails the upgrade"
)]
mod source;
#[expect(
    clippy::disallowed_methods,
    reason = "what seems absent is downloaded again, or fails the upgrade"
)]
mod staged;
pub mod unserved;
mod waiting;
pub mod worker;

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use sampan_backup::Restore;
use sampan_config::Settings;
use sampan_maintenance::gate;
use sampan_netlink::nft;
use sampan_network::policy::TABLE_NAME as POLICY_TABLE;
use sampan_store::raft::{self, DirectoryContents};
use sampan_store::sqlite::Snapshot;
use sampan_util::disk;
use serde::{Deserialize, Serialize};

/// Below the data directory, from the start of a trial until [`finish`].
pub const RECORD_FILE: &str = "upgrade.json";
/// The record's only format so far, which it does not state.
const FORMAT: u64 = 1;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    /// A file that exists as long as the new executable is on trial.
    trial_marker: PathBuf,
    backup: Option<PathBuf>,
}

pub fn begin(
    data_dir: &Path,
    trial_marker: PathBuf,
    backup: Option<PathBuf>,
) -> anyhow::Result<()> {
    let record = serde_json::to_vec(&Record {
        trial_marker,
        backup,
    })?;
    let path = data_dir.join(RECORD_FILE);
    Ok(sampan_pki::files::write_atomic(&path, &record, 0o600)?)
}

/// Whether NetworkPolicies are in force on this machine.
pub fn has_policy_rules() -> bool {
    let tables = nft::Connection::open().and_then(|mut kernel| kernel.tables());
    tables.is_ok_and(|tables| tables.iter().any(|table| table.name == POLICY_TABLE))
}

/// For a rollback to a version that had none: it would neither update nor remove them.
pub fn remove_policy_rules() -> anyhow::Result<()> {
    let mut kernel = nft::Connection::open()?;
    for family in [nft::Family::Ip, nft::Family::Ip6] {
        kernel.delete_table(&nft::Table::new(family, POLICY_TABLE))?;
    }
    Ok(())
}

/// Cleans up after a trial that has ended; every start calls this, in case of a power cut. If the trial left a single server's
/// datastore in a format that this executable cannot read, restores the backup and returns where the replaced data is. A Raft
/// member's data never goes back: it may hold votes and acknowledged entries.
pub fn finish(settings: &Settings) -> anyhow::Result<Option<PathBuf>> {
    let data_dir = &settings.data_dir;
    let path = data_dir.join(RECORD_FILE);
    let database = sampan_backup::database(&data_dir.join("server"));
    let must_go_back = || {
        raft::inspect(&database, false) == Ok(DirectoryContents::Standalone)
            && matches!(
                Snapshot::open(&database),
                Err(sampan_store::Error::Format { .. })
            )
    };
    let record = match ended_trial(&path) {
        Ok(Some(record)) => record,
        Ok(None) => return Ok(None),
        Err(error) if must_go_back() => {
            return Err(error).context("cannot roll the datastore back after an upgrade; use `sampan restore` with the backup from before it");
        }
        Err(error) => {
            tracing::warn!(%error, "ignoring the record of an upgrade, which this start does not need");
            return Ok(None);
        }
    };

    drop(std::fs::remove_file(gate::static_pod_path(settings)));
    let mut replaced = None;
    if let Some(file) = record.backup.filter(|_| must_go_back()) {
        let restored = Restore::prepare(&file, None, data_dir).and_then(|it| it.apply(false));
        let context = || format!("cannot roll the datastore back to {}", file.display());
        replaced = restored.with_context(context)?.replaced;
    }
    drop(std::fs::remove_file(path));
    Ok(replaced)
}

fn ended_trial(path: &Path) -> Result<Option<Record>, disk::Error> {
    match sampan_data_dir::unless_foreign(disk::read_record::<Record>(path, FORMAT))? {
        Some(record) if !disk::exists(&record.trial_marker)? => Ok(Some(record)),
        _ => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_damaged_record_stops_no_start_that_needs_no_rollback() {
        let scratch =
            sampan_data_dir::Scratch::create(&std::env::temp_dir(), "sampan-finish").unwrap();
        std::fs::write(scratch.path.join(RECORD_FILE), "{\"trialMar").unwrap();
        let settings = Settings {
            data_dir: scratch.path.clone(),
            ..Settings::default()
        };
        assert_eq!(finish(&settings).unwrap(), None);
    }
}
