//! Server backups: [`create`] takes them, [`schedule`] decides when, and [`restore`] restores them. The file format is
//! [`sampan_cluster::backup`].
//!
//! A backup reads the database or etcd beside the server, which therefore need not run. One that does is first asked to flush.

mod create;
mod credentials;
mod database;
mod restore;
pub mod schedule;
mod sources;
mod stage;

use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::StatusCode;
use axum::routing::post;
use k8s_openapi::jiff::Timestamp;
use sampan_cluster::backup::Manifest;
use sampan_cluster::ha::record::Record;
use sampan_config::Settings;
use sampan_store::{SqliteOptions, Store};
use serde::{Deserialize, Serialize};

pub use create::Capture;
pub use credentials::RestoredRevocations;
pub(crate) use database::StoreCopy;
pub use restore::{Restore, Restored, verify_checksums};
pub use sources::Sources;
pub use stage::Scratch;
pub use stage::{Verified, objects, rehearse};

pub const FLUSH_PATH: &str = "/sampan/v1/backup/flush";
const SUFFIX: &str = ".tar.gz";

#[derive(Serialize, Deserialize)]
pub struct Flushed {
    pub sources: Sources,
    /// Why the database may lack acknowledged writes.
    pub problem: Option<String>,
}

/// Mounted behind authentication and authorization. The response holds paths, never content.
pub fn router(settings: &Settings, store: Arc<dyn Store>) -> Router {
    let settings = Arc::new(settings.clone());
    let handler = move || async move {
        let sources = Sources::of(&settings);
        let problem = flush(&*store).await.err().map(|error| error.to_string());
        serde_json::to_vec(&Flushed { sources, problem })
            .map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
    };
    Router::new().route(FLUSH_PATH, post(handler))
}

/// Brings the database file up to date with every acknowledged write. Without a quorum it gets what this server has.
pub async fn flush(store: &dyn Store) -> Result<(), sampan_store::Error> {
    let caught_up = match store.barrier() {
        Some(barrier) => barrier.await,
        None => Ok(()),
    };
    store.flush().await.and(caught_up)
}

pub(crate) fn database(server_dir: &Path) -> SqliteOptions {
    SqliteOptions::new(server_dir.join("db"))
}

fn member_addresses(server_dir: &Path) -> Vec<String> {
    let members = Record::read(server_dir).unwrap_or_default().members;
    members.into_iter().map(|member| member.address).collect()
}

/// The other servers that accept connections, of this machine's cluster or else of the backup's. A restored server beside them
/// would be a second cluster with the same keys.
pub fn running_peers(settings: &Settings, manifest: &Manifest) -> Vec<SocketAddr> {
    let server_dir = settings.server_dir();
    let addresses = match Record::read(&server_dir) {
        Some(record) => record
            .others()
            .map(|member| member.address.clone())
            .collect(),
        None => manifest.members.clone(),
    };
    let own = crate::host_facts::addresses().unwrap_or_default();
    let is_own = |address: &SocketAddr| {
        own.contains(&address.ip()) && address.port() == settings.https_listen_port
    };
    let addresses = addresses.iter().filter_map(|address| address.parse().ok());
    let answers =
        |address: &SocketAddr| TcpStream::connect_timeout(address, Duration::from_secs(2)).is_ok();
    addresses
        .filter(|address| !is_own(address))
        .filter(answers)
        .collect()
}

/// Where this server listens, if it is a Raft member.
pub fn member_address(server_dir: &Path) -> Option<String> {
    let Record { id, members } = Record::read(server_dir)?;
    let own = members.into_iter().find(|member| Some(member.id) == id);
    own.map(|member| member.address)
}

/// Sorts by time.
pub fn timestamp(at: Timestamp) -> String {
    at.strftime("%Y%m%dT%H%M%SZ").to_string()
}

/// `KIND-SERVER-TIME.tar.gz` in the backup directory, which servers may share.
pub fn default_path(settings: &Settings, kind: &str, server: &str) -> PathBuf {
    let name = format!("{kind}-{server}-{}{SUFFIX}", timestamp(Timestamp::now()));
    settings.backup_dir().join(name)
}

/// Deletes all but the newest `retention` backups of a kind, and never `latest`: the clock may have been wrong.
pub fn prune(latest: &Path, kind: &str, server: &str, retention: usize) -> std::io::Result<()> {
    let mut others = of_kind(latest.parent().unwrap_or(latest), kind, server);
    others.retain(|path| path != latest);
    let Some(retained) = retention.checked_sub(1) else {
        return Ok(());
    };
    let mut expired = others.iter().rev().skip(retained);
    expired.try_for_each(std::fs::remove_file)
}

/// The files that [`default_path`] has named, oldest first.
fn of_kind(directory: &Path, kind: &str, server: &str) -> Vec<PathBuf> {
    let prefix = format!("{kind}-{server}-");
    let is_ours = |name: &str| {
        let time = name.strip_prefix(&prefix)?.strip_suffix(SUFFIX)?;
        let shape = time.replace(|letter: char| letter.is_ascii_digit(), "0");
        (shape == "00000000T000000Z").then_some(())
    };
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let ours = entries.filter(|entry| entry.file_name().to_str().and_then(is_ours).is_some());
    let mut paths: Vec<PathBuf> = ours.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn pruning_spares_the_latest_and_the_files_of_others() {
        let directory = std::env::temp_dir().join(format!("sampan-prune-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        let names = [
            "scheduled-pi-19700101T000000Z.tar.gz",
            "scheduled-pi-20260701T000000Z.tar.gz",
            "scheduled-pi-20260702T000000Z.tar.gz",
            "scheduled-pi-2-20260101T000000Z.tar.gz",
            "scheduled-pi-mine.tar.gz",
            "manual-pi-20260101T000000Z.tar.gz",
            "etcd-snapshot-pi-1700000000",
        ];
        let paths = names.map(|name| directory.join(name));
        for path in &paths {
            std::fs::write(path, "").unwrap();
        }
        let gone = || Vec::from_iter(paths.iter().filter(|path| !path.exists()));
        prune(&paths[0], "scheduled", "pi", 0).unwrap();
        assert!(gone().is_empty());
        prune(&paths[0], "scheduled", "pi", 2).unwrap();
        assert_eq!(gone(), [&paths[1]]);
        std::fs::remove_dir_all(directory).unwrap();
    }
}
