//! A joining server fetches what all servers share: the CAs and the keys. This route requires the server token.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use http::Method;
use sampan_client::{Credentials, HttpsTransport};
use sampan_pki::JoinToken;
use sampan_pki::files::{self, PRIVATE, PUBLIC};
use sampan_pki::rotation::{self, Rotation};
use sampan_store::raft::MemberId;
use sampan_util::Backoff;
use serde::{Deserialize, Serialize};

use super::record::{Member, Record, WITNESS_MARKER};
use crate::join::WAITING_FILE;

pub(super) const PATH: &str = "/sampan/v1/join";
const USER_AGENT: &str = concat!("sampan-server/", env!("CARGO_PKG_VERSION"));
const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));

/// Below the server's directory. A joining server gets them, and never generates one.
const SHARED_FILES: &[&str] = &[
    "tls/server-ca.key",
    "tls/server-ca.crt",
    "tls/kubelet-ca.key",
    "tls/kubelet-ca.crt",
    "tls/client-ca.key",
    "tls/client-ca.crt",
    "tls/request-header-ca.key",
    "tls/request-header-ca.crt",
    "tls/peer-ca.key",
    "tls/peer-ca.crt",
    "tls/service.key",
    "cred/encryption-keys",
    "token",
    "agent-token",
];

/// A witness gets only what it needs to talk to its peers.
pub fn shared_files(is_witness: bool) -> &'static [&'static str] {
    match is_witness {
        true => &["tls/peer-ca.key", "tls/peer-ca.crt"],
        false => SHARED_FILES,
    }
}

/// The options that all servers must agree on, by name.
pub type SharedSettings = BTreeMap<String, String>;

#[derive(Serialize, Deserialize)]
pub struct JoinRequest {
    pub settings: SharedSettings,
    pub joiner: Joiner,
    /// The cluster that the joining server has found in its etcd.
    #[serde(default, rename = "etcdCluster")]
    pub etcd_cluster: Option<String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Joiner {
    pub name: String,
    pub address: String,
    /// The id that it had before it lost its store.
    pub replaces: Option<MemberId>,
    /// Hash of the key that is to own the node's name; `None` without a node.
    pub node_key_hash: Option<String>,
    pub witness: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Bootstrap {
    pub cluster_id: String,
    pub(super) members: Vec<Member>,
    pub(super) files: BTreeMap<String, String>,
    /// Echoes the request's flag.
    #[serde(default)]
    pub(super) witness: bool,
    /// The record of the latest CA rotation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) rotation: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error(
        "joining as a server needs --token or --token-file, with the content of <data-dir>/server/token of a server"
    )]
    NoToken,
    #[error(
        "this server has lost its store and knows no other server to get it from. Pass --server, or run `sampan restore \
         FILE`. To begin with an empty cluster, run `sampan uninstall` and move the data directory aside"
    )]
    NoServer,
    #[error(
        "the server {server} is not the one the token was made for: check --server, or copy the token again from \
         <data-dir>/server/token"
    )]
    WrongCluster { server: String },
    #[error(
        "the server {server} does not accept the token; copy it from <data-dir>/server/token on that server"
    )]
    TokenRefused { server: String },
    #[error("the server {server} refuses this one: {message}")]
    Refused { server: String, message: String },
    #[error("{server}: {reason}")]
    Unavailable { server: String, reason: String },
    #[error("the response to the join request lacks {0}")]
    Incomplete(&'static str),
    #[error(transparent)]
    Pki(#[from] sampan_pki::Error),
}

/// Tries each server with each token until one responds, since machines boot in any order. Meanwhile
/// [`why_waiting`](crate::join::why_waiting) finds the reason in `server_dir`.
pub async fn fetch(
    servers: &[String],
    tokens: &[JoinToken],
    request: &JoinRequest,
    server_dir: &Path,
) -> Result<Bootstrap, JoinError> {
    if servers.is_empty() {
        return Err(JoinError::NoServer);
    }
    let mut failures: u32 = 0;
    loop {
        let mut refusal = None;
        for server in servers {
            for token in tokens {
                match fetch_once(server, token, request).await {
                    Ok(bootstrap) => return Ok(bootstrap),
                    Err(error @ JoinError::Unavailable { .. }) if failures.is_multiple_of(10) => {
                        tracing::info!(%error, "waiting for a server to join");
                        record_waiting(server_dir, &format!("waiting for the server {error}"));
                    }
                    Err(JoinError::Unavailable { .. }) => {}
                    Err(error) => drop(refusal.get_or_insert(error)),
                }
            }
        }
        if let Some(error) = refusal.or_else(|| tokens.is_empty().then_some(JoinError::NoToken)) {
            return Err(error);
        }
        tokio::time::sleep(RETRY.delay(failures)).await;
        failures = failures.saturating_add(1);
    }
}

async fn fetch_once(
    server: &str,
    token: &JoinToken,
    request: &JoinRequest,
) -> Result<Bootstrap, JoinError> {
    let failed = |error: sampan_client::Error| {
        let server = server.to_owned();
        match error.status() {
            Some(status) if status.code == 401 => JoinError::TokenRefused { server },
            Some(status) if matches!(status.code, 400..=428) => JoinError::Refused {
                server,
                message: status.message.clone(),
            },
            _ => JoinError::Unavailable {
                server,
                reason: error.to_string(),
            },
        }
    };
    let unverified =
        HttpsTransport::new(server, None, &Credentials::Anonymous, USER_AGENT).map_err(failed)?;
    let authority = unverified.get_path("/cacerts").await.map_err(failed)?;
    let authority = String::from_utf8_lossy(&authority);
    if !token.trusts(&authority) {
        return Err(JoinError::WrongCluster {
            server: server.to_owned(),
        });
    }
    if token.authority_hash.is_none() {
        tracing::warn!(
            "the token carries no hash of the cluster's CA, so the server cannot be verified on this first contact"
        );
    }
    let credentials = Credentials::Token(token.password.clone());
    let transport =
        HttpsTransport::new(server, Some(&authority), &credentials, USER_AGENT).map_err(failed)?;
    // A server that has just started, or is joining itself, has no role for these requests yet.
    transport
        .get_path("/readyz")
        .await
        .map_err(|error| match error.status() {
            Some(status) if status.code != 401 => JoinError::Unavailable {
                server: server.to_owned(),
                reason: "it is not ready; see `sampan status` there".to_owned(),
            },
            _ => failed(error),
        })?;
    let body = serde_json::to_vec(request).unwrap_or_default();
    let response = transport
        .raw(Method::POST, PATH, "application/json", body.into())
        .await;
    serde_json::from_slice(&response.map_err(failed)?)
        .map_err(|_| JoinError::Incomplete("a valid body"))
}

/// Records why this server is waiting, for `sampan status`.
pub fn record_waiting(server_dir: &Path, why: &str) {
    let path = server_dir.join(WAITING_FILE);
    let _ = files::create_private_dir(server_dir)
        .and_then(|()| files::write_atomic(&path, why.as_bytes(), PUBLIC));
}

/// A new path in the server's directory for files that a join replaces.
pub fn aside(server_dir: &Path, name: &str) -> PathBuf {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    server_dir.join(format!("{name}.replaced-{}", now.as_millis()))
}

/// There is no such file unless this server had to wait.
pub fn stop_waiting(server_dir: &Path) {
    let _ = std::fs::remove_file(server_dir.join(WAITING_FILE));
}

impl Bootstrap {
    /// The record comes first: with it, a server that is interrupted here can only go on joining.
    pub fn install(
        &self,
        server_dir: &Path,
        previous: Option<&Record>,
    ) -> Result<Record, JoinError> {
        let record = Record {
            id: previous.and_then(|record| record.id),
            members: self.members.clone(),
        };
        files::create_private_dir(server_dir)?;
        if self.witness {
            files::write_atomic(&server_dir.join(WITNESS_MARKER), b"", PUBLIC)?;
        }
        record.write(server_dir)?;
        stop_waiting(server_dir);
        let replaced = aside(server_dir, "keys");
        // This server's own record would restore its own CAs, which may predate a restore.
        let rotation_file = Path::new("tls").join(rotation::FILE);
        let path = server_dir.join(&rotation_file);
        if let Some(old) = files::read_optional(&path)? {
            files::write_atomic(&replaced.join(rotation_file), old.as_bytes(), PRIVATE)?;
            std::fs::remove_file(&path)
                .map_err(|source| sampan_pki::Error::Write { path, source })?;
        }
        for name in shared_files(self.witness) {
            let text = self.files.get(*name).ok_or(JoinError::Incomplete(name))?;
            let path = server_dir.join(name);
            files::create_private_dir(path.parent().unwrap_or(server_dir))?;
            let mode = if name.ends_with(".crt") {
                PUBLIC
            } else {
                PRIVATE
            };
            // The store that is moved aside can be read only with the keys that it had.
            if let Some(old) = files::read_optional(&path)?.filter(|old| old != text) {
                files::write_atomic(&replaced.join(name), old.as_bytes(), PRIVATE)?;
            }
            files::write_atomic(&path, text.as_bytes(), mode)?;
        }
        if let Some(text) = &self.rotation {
            Rotation::decode(text)?.adopt(&server_dir.join("tls"))?;
        }
        Ok(record)
    }
}
