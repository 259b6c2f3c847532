//! Links, addresses, routes and neighbours (`NETLINK_ROUTE`).

mod address;
pub(crate) mod encode;
mod event;
mod link;
mod neighbour;
mod routes;
mod tunnel;

pub use address::Address;
pub use event::Event;
pub use link::{Link, LinkChange, MacAddress, Veth, VethPeer};
pub use neighbour::Neighbour;
pub use routes::{Route, Scope};
pub use tunnel::Vxlan;

use crate::{Error, Namespace, Protocol, Socket};

/// An rtnetlink socket. Its methods are defined in the submodules.
#[derive(Debug)]
pub struct Connection {
    pub(crate) socket: Socket,
}

impl Connection {
    pub fn open() -> Result<Self, Error> {
        Socket::open(Protocol::Route).map(|socket| Self { socket })
    }

    pub fn open_in(namespace: &Namespace) -> Result<Self, Error> {
        Socket::open_in(namespace, Protocol::Route).map(|socket| Self { socket })
    }
}

#[cfg(test)]
mod tests;
