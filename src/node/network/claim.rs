//! One node per machine: two would replace each other's links, routes and rules.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};

/// An abstract socket name is scoped to the network namespace, like links and rules, and is
/// released however its process exits.
const NAME: &str = "sampan-node";

/// An exclusive lock on this network namespace; released on drop.
#[derive(Debug)]
pub struct NodeClaim(#[expect(dead_code, reason = "held, not used")] UnixListener);

#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    #[error(
        "another sampan already runs a node on this machine; stop that one, or start this server with --disable-agent"
    )]
    Taken,
    #[error("cannot check whether another sampan runs a node on this machine: {0}")]
    Socket(io::Error),
}

/// Takes the lock. Call it before the node changes anything, and hold it while the node runs.
pub fn claim() -> Result<NodeClaim, ClaimError> {
    let address = SocketAddr::from_abstract_name(NAME).map_err(ClaimError::Socket)?;
    match UnixListener::bind_addr(&address) {
        Ok(listener) => Ok(NodeClaim(listener)),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Err(ClaimError::Taken),
        Err(error) => Err(ClaimError::Socket(error)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_netlink::Namespace;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn one_node_has_a_machine_until_it_ends() {
        let [here, there] = [(); 2].map(|()| Namespace::create().expect("this test needs root"));
        let first = here.run(claim).unwrap().unwrap();
        assert!(matches!(here.run(claim).unwrap(), Err(ClaimError::Taken)));
        there.run(claim).unwrap().unwrap();
        drop(first);
        here.run(claim).unwrap().unwrap();
    }
}
