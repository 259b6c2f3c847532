//! Neighbour entries (ARP and NDP).

use std::net::IpAddr;

use super::encode::{
    DEL_NEIGHBOUR, GET_NEIGHBOUR, NEW_NEIGHBOUR, family_of, put_address, read_address,
};
use super::{Connection, MacAddress};
use crate::error::Error;
use crate::message::{Message, Writer, u32_of};
use crate::socket::{CREATE, REPLACE};

pub(super) const DESTINATION: u16 = 1;
pub(super) const LINK_ADDRESS: u16 = 2;
pub(super) const STATE_PERMANENT: u16 = 0x80;
/// Reachable, stale, delay, probe and permanent: the states in which an entry has a link address.
const STATES_RESOLVED: u16 = 0x02 | 0x04 | 0x08 | 0x10 | STATE_PERMANENT;
/// `NTF_USE`: treats the entry as if a packet were waiting for it.
const FLAG_USE: u8 = 0x01;

/// An entry with a link address. Those that we add are permanent: the kernel never resolves or expires them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Neighbour {
    pub link: u32,
    pub address: IpAddr,
    pub mac: MacAddress,
}

impl Connection {
    /// The permanent entries of both families.
    pub fn neighbours(&mut self) -> Result<Vec<Neighbour>, Error> {
        self.neighbours_in(STATE_PERMANENT)
    }

    /// The permanent entries, and those that the kernel has learned.
    pub fn resolved_neighbours(&mut self) -> Result<Vec<Neighbour>, Error> {
        self.neighbours_in(STATES_RESOLVED)
    }

    /// Makes the kernel resolve or confirm an address, without waiting for the answer. A permanent entry would become
    /// a dynamic one.
    pub fn resolve_neighbour(&mut self, link: u32, address: IpAddr) -> Result<(), Error> {
        let mut header = [0; 12];
        header[0] = family_of(address);
        header[4..8].copy_from_slice(&link.to_ne_bytes());
        header[10] = FLAG_USE;
        self.socket.request(
            NEW_NEIGHBOUR,
            CREATE,
            || format!("resolve neighbour {address}"),
            |w| {
                w.raw(&header);
                put_address(w, DESTINATION, address);
            },
        )
    }

    fn neighbours_in(&mut self, states: u16) -> Result<Vec<Neighbour>, Error> {
        let mut all = Vec::new();
        self.socket.dump(
            GET_NEIGHBOUR,
            || "list neighbours".into(),
            |w| w.raw(&[0; 12]),
            |message| all.extend(read(message, states)),
        )?;
        Ok(all)
    }

    pub fn replace_neighbour(&mut self, neighbour: &Neighbour) -> Result<(), Error> {
        self.socket.request(
            NEW_NEIGHBOUR,
            CREATE | REPLACE,
            || format!("neighbour {}", neighbour.address),
            |w| encode(w, neighbour),
        )
    }

    pub fn delete_neighbour(&mut self, neighbour: &Neighbour) -> Result<(), Error> {
        self.socket.request(
            DEL_NEIGHBOUR,
            0,
            || format!("delete neighbour {}", neighbour.address),
            |w| encode(w, neighbour),
        )
    }
}

fn encode(w: &mut Writer, neighbour: &Neighbour) {
    let mut header = [0; 12];
    header[0] = family_of(neighbour.address);
    header[4..8].copy_from_slice(&neighbour.link.to_ne_bytes());
    header[8..10].copy_from_slice(&STATE_PERMANENT.to_ne_bytes());
    w.raw(&header);
    put_address(w, DESTINATION, neighbour.address);
    w.bytes(LINK_ADDRESS, &neighbour.mac.0);
}

fn read(message: &Message<'_>, states: u16) -> Option<Neighbour> {
    let fixed = message.payload.get(..12)?;
    let state = u16::from_ne_bytes([fixed[8], fixed[9]]);
    if message.kind != NEW_NEIGHBOUR || state & states == 0 {
        return None;
    }
    let attributes = message.attributes(12);
    Some(Neighbour {
        link: u32_of(&fixed[4..8]),
        address: attributes.find(DESTINATION).and_then(read_address)?,
        mac: MacAddress(attributes.find(LINK_ADDRESS)?.try_into().ok()?),
    })
}
