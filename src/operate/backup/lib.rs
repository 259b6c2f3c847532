//! Server backups: [`create`] takes them, [`schedule`] decides when, and [`restore`] restores them. The file format is
//! [`sampan_cluster::backup`].
//!
//! A backup reads the database or etcd beside the server, which therefore need not run. One that does is first asked to flush.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod create;
mod credentials;
mod database;
pub mod encryption;
mod keys;
pub mod replaced;
mod restore;
mod retention;
pub mod schedule;
mod sources;
mod stage;
#[cfg(test)]
mod tests;
pub mod trial;

use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::StatusCode;
use axum::routing::post;
use k8s_openapi::jiff::Timestamp;
use sampan_cluster::backup::Manifest;
use sampan_cluster::ha::record::{self, Record};
use sampan_config::Settings;
use sampan_data_dir::replaced::timestamp;
use sampan_store::{SqliteOptions, Store};
use serde::{Deserialize, Serialize};

pub use create::Capture;
pub use create::recorded_damage;
pub use credentials::RestoredRevocations;
pub use database::StoreCopy;
pub use keys::Damage;
pub use restore::{Restore, Restored, verify_checksums};
pub use retention::{Saved, kind_of, save};
pub use sampan_cluster::token::stored_password;
pub use sources::Sources;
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

pub fn database(server_dir: &Path) -> SqliteOptions {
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
    let own = sampan_network::host_facts::addresses().unwrap_or_default();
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

/// `KIND-SERVER-TIME.tar.gz` in the backup directory, which servers may share.
pub fn default_path(settings: &Settings, kind: &str, server: &str) -> PathBuf {
    let name = format!("{kind}-{server}-{}{SUFFIX}", timestamp(Timestamp::now()));
    settings.backup_dir().join(name)
}

/// Whether the data directory is a witness's.
pub fn is_witness(data_dir: &Path) -> bool {
    record::is_witness(&data_dir.join("server"))
}

/// For commands that need a server's keys.
pub fn refuse_witness(data_dir: &Path) -> anyhow::Result<()> {
    anyhow::ensure!(
        !is_witness(data_dir),
        "this machine is a witness, which has no API and no keys to read its data with: run this on a server"
    );
    Ok(())
}
