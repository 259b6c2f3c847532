//! VXLAN and WireGuard links.

use std::net::IpAddr;

use super::encode::{NEW_LINK, NEW_NEIGHBOUR, link_header, put_address};
use super::link::{INFO_DATA, INFO_KIND, LINK_INFO, NAME, check_name};
use super::neighbour::{DESTINATION, LINK_ADDRESS, STATE_PERMANENT};
use super::{Connection, MacAddress};
use crate::error::Error;
use crate::message::Writer;
use crate::socket::{CREATE, EXCLUSIVE, REPLACE};

const VXLAN_ID: u16 = 1;
const VXLAN_LOCAL: u16 = 4;
const VXLAN_LEARNING: u16 = 7;
const VXLAN_PORT: u16 = 15;
const VXLAN_LOCAL6: u16 = 17;
/// `NTF_SELF`: the entry is for the link's own forwarding database, not for a bridge's.
const FLAG_SELF: u8 = 2;

/// A VXLAN link without address learning: only its forwarding database decides where frames go.
#[derive(Debug, Clone, Copy)]
pub struct Vxlan<'a> {
    pub name: &'a str,
    pub id: u32,
    pub port: u16,
    /// The source of the outer packets, which also decides their address family.
    pub source: IpAddr,
}

impl Connection {
    pub fn create_vxlan(&mut self, vxlan: &Vxlan<'_>) -> Result<(), Error> {
        self.create_link(vxlan.name, "vxlan", |w| {
            w.nest(INFO_DATA, |w| {
                w.u32(VXLAN_ID, vxlan.id);
                w.be16(VXLAN_PORT, vxlan.port);
                w.u8(VXLAN_LEARNING, 0);
                put_source(w, vxlan.source);
            });
        })
    }

    pub fn set_vxlan_source(&mut self, link: u32, source: IpAddr) -> Result<(), Error> {
        self.socket.request(
            NEW_LINK,
            0,
            || format!("set the source address of link {link} to {source}"),
            |w| {
                w.raw(&link_header(link, 0, 0));
                w.nest(LINK_INFO, |w| {
                    w.string(INFO_KIND, "vxlan");
                    w.nest(INFO_DATA, |w| put_source(w, source));
                });
            },
        )
    }

    /// Makes a VXLAN link send the frames for `mac` to `remote`.
    pub fn replace_fdb_entry(
        &mut self,
        link: u32,
        mac: MacAddress,
        remote: IpAddr,
    ) -> Result<(), Error> {
        self.socket.request(
            NEW_NEIGHBOUR,
            CREATE | REPLACE,
            || format!("forward {mac} to {remote}"),
            |w| {
                let mut header = [0; 12];
                header[0] = libc::AF_BRIDGE as u8;
                header[4..8].copy_from_slice(&link.to_ne_bytes());
                header[8..10].copy_from_slice(&STATE_PERMANENT.to_ne_bytes());
                header[10] = FLAG_SELF;
                w.raw(&header);
                put_address(w, DESTINATION, remote);
                w.bytes(LINK_ADDRESS, &mac.0);
            },
        )
    }

    /// Keys and peers are set through [`crate::wireguard`].
    pub fn create_wireguard(&mut self, name: &str) -> Result<(), Error> {
        self.create_link(name, "wireguard", |_| {})
    }

    fn create_link(
        &mut self,
        name: &str,
        kind: &str,
        data: impl FnOnce(&mut Writer),
    ) -> Result<(), Error> {
        check_name(name)?;
        self.socket.request(
            NEW_LINK,
            CREATE | EXCLUSIVE,
            || format!("create {kind} link {name}"),
            |w| {
                w.raw(&link_header(0, 0, 0));
                w.string(NAME, name);
                w.nest(LINK_INFO, |w| {
                    w.string(INFO_KIND, kind);
                    data(w);
                });
            },
        )
    }
}

fn put_source(w: &mut Writer, source: IpAddr) {
    let kind = match source {
        IpAddr::V4(_) => VXLAN_LOCAL,
        IpAddr::V6(_) => VXLAN_LOCAL6,
    };
    put_address(w, kind, source);
}
