//! Joining nodes and servers, node identity and certificate life cycle.

pub mod bootstrap_token;
pub mod ha;
pub mod identity;
pub mod info;
pub mod join;
pub mod node_name;
pub mod release;
pub mod renew;
pub mod servers;
pub mod token;
