//! Joining nodes and servers, node identity, certificate life cycle, the tunnel and the backup file.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod backup;
pub mod bootstrap_token;
pub mod ca_rotation;
pub mod ha;
pub mod identity;
pub mod info;
pub mod join;
pub mod lost_nodes;
pub mod node_name;
pub mod release;
pub mod renew;
pub mod revoke;
pub mod servers;
pub mod token;
pub mod tunnel;
