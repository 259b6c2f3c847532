//! Keeps a second node out of this network namespace, in a way that no account without root can turn against the first.
//!
//! [`sampan_network::claim`] binds an abstract socket name, which any account can do first. While one has, the nodes
//! exclude each other by a lock file instead.

use std::fs::{self, TryLockError};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use sampan_lock::{TransientLock, socket};
use sampan_network::{ClaimError, NodeClaim};

/// The name that every release binds.
const SOCKET_NAME: &str = "sampan-node";

/// Released on drop.
pub(crate) enum Claim {
    Socket { _held: NodeClaim },
    File { _held: TransientLock },
}

/// Each node takes one of the two locks before it checks the other, so at most one succeeds.
pub(crate) fn claim() -> Result<Claim, ClaimError> {
    let namespace = fs::metadata("/proc/thread-self/ns/net").map_err(ClaimError::Socket)?;
    let path = PathBuf::from(format!("/run/sampan-node-{}.lock", namespace.ino()));
    match sampan_network::claim() {
        Ok(_) if TransientLock::is_held(&path) => Err(ClaimError::Taken),
        Ok(socket) => Ok(Claim::Socket { _held: socket }),
        Err(ClaimError::Taken) => claim_file(path),
        Err(error) => Err(error),
    }
}

fn claim_file(path: PathBuf) -> Result<Claim, ClaimError> {
    let file = TransientLock::take(path).map_err(|error| match error {
        TryLockError::WouldBlock => ClaimError::Taken,
        TryLockError::Error(error) => ClaimError::Socket(error),
    })?;
    if socket::has_trusted_listener(SOCKET_NAME).map_err(ClaimError::Socket)? {
        return Err(ClaimError::Taken);
    }
    tracing::warn!("another account has bound the abstract socket @{SOCKET_NAME}; starting anyway");
    Ok(Claim::File { _held: file })
}
