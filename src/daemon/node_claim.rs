//! Keeps a second node out of this network namespace, in a way that no account without root can turn against the first.
//!
//! The nodes exclude each other by a lock file. Those of 0.8 bind an abstract socket name, which any account can do first.

use std::fs::TryLockError;

use sampan_lock::{TransientLock, socket};
use sampan_network::{ClaimError, NodeClaim};

/// The name that [`sampan_network::claim`] binds.
const SOCKET_NAME: &str = "sampan-node";

/// Released on drop.
pub(crate) struct Claim {
    _socket: Option<NodeClaim>,
    _file: TransientLock,
}

pub(crate) fn claim() -> Result<Claim, ClaimError> {
    let path = sampan_lock::node_lock_path().map_err(ClaimError::Socket)?;
    let file = TransientLock::take(path).map_err(|error| match error {
        TryLockError::WouldBlock => ClaimError::Taken,
        TryLockError::Error(error) => ClaimError::Socket(error),
    })?;
    Ok(Claim {
        _socket: claim_socket()?,
        _file: file,
    })
}

// Expires in 0.10: a node of 0.8 may hold only the name. It checks the file after binding it, so at most one node succeeds.
fn claim_socket() -> Result<Option<NodeClaim>, ClaimError> {
    match sampan_network::claim() {
        Err(ClaimError::Taken) => {}
        claimed => return claimed.map(Some),
    }
    if socket::has_trusted_listener(SOCKET_NAME).map_err(ClaimError::Socket)? {
        return Err(ClaimError::Taken);
    }
    tracing::warn!("another account has bound the abstract socket @{SOCKET_NAME}; starting anyway");
    Ok(None)
}
