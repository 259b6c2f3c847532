//! Keeps a witness's upgrade and a reboot apart. A witness has no API, so it and the leader ask each other as peers.
//!
//! Each side records its own work before it asks for the other's, so at least one of them sees the other.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sampan_client::{Client, Error, HttpsTransport};
use sampan_cluster::ha::peer::{PeerNetwork, Service};
use sampan_lock::DirectoryLock;
use sampan_store::raft::{CallError, MemberStatus};
use serde::{Deserialize, Serialize};

/// On a witness: the leader's [`Activity`].
pub const PATH: &str = "/sampan/v1/maintenance";
const TIMEOUT: Duration = Duration::from_secs(5);

/// A member's response to [`Service::Maintenance`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Activity {
    /// From a server: the node whose turn it is.
    rebooting: Option<String>,
    /// From a witness.
    pub is_upgrading: bool,
}

/// Where a member finds its [`Activity`].
#[derive(Clone)]
pub enum Source {
    Server(Client),
    Witness { data_dir: PathBuf },
}

impl Source {
    pub async fn read(&self) -> Result<Activity, Error> {
        let mut activity = Activity::default();
        match self {
            Self::Server(client) => {
                activity.rebooting = crate::running::rebooting_node(client).await?;
            }
            Self::Witness { data_dir } => {
                activity.is_upgrading = sampan_lock::is_directory_locked(data_dir).unwrap_or(true);
            }
        }
        Ok(activity)
    }
}

/// Asks another member what it is doing.
pub async fn ask(network: &PeerNetwork, member: &MemberStatus) -> Result<Activity, CallError> {
    let to = (member.id, member.server.address.as_str());
    let response = network
        .request(Service::Maintenance, to, Vec::new().into(), TIMEOUT)
        .await?;
    serde_json::from_slice(&response).map_err(|error| CallError::Failed(error.to_string()))
}

/// Reboots wait while the result is open. An upgrade that dies leaves no lock behind.
pub fn lock_for_upgrade(data_dir: &Path) -> io::Result<DirectoryLock> {
    Ok(sampan_lock::lock_directory(data_dir)?)
}

/// Asks the leader through the witness on this machine.
pub async fn rebooting_node(witness: &HttpsTransport) -> Result<Option<String>, Error> {
    let body = witness.get_path(PATH).await?;
    let activity: Activity =
        serde_json::from_slice(&body).map_err(|error| Error::Malformed(error.to_string()))?;
    Ok(activity.rebooting)
}
