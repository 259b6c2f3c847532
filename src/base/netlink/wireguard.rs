//! Keys and peers of a WireGuard link (generic netlink). Attribute numbers are those of `linux/wireguard.h`.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use ipnet::IpNet;

use crate::message::{Attributes, Writer};
use crate::route::encode::{family_of, put_address};
use crate::{Error, Protocol, Socket};

pub type Key = [u8; 32];

const CONTROL_FAMILY: u16 = 0x10;
const CONTROL_GET_FAMILY: u8 = 3;
const CONTROL_FAMILY_ID: u16 = 1;
const CONTROL_FAMILY_NAME: u16 = 2;
const HEADER_LEN: usize = 4;

const GET_DEVICE: u8 = 0;
const SET_DEVICE: u8 = 1;
const DEVICE_INDEX: u16 = 1;
const DEVICE_PRIVATE_KEY: u16 = 3;
const DEVICE_LISTEN_PORT: u16 = 6;
const DEVICE_PEERS: u16 = 8;
const PEER_PUBLIC_KEY: u16 = 1;
const PEER_FLAGS: u16 = 3;
const PEER_ENDPOINT: u16 = 4;
const PEER_KEEPALIVE: u16 = 5;
const PEER_LAST_HANDSHAKE: u16 = 6;
const PEER_ALLOWED_IPS: u16 = 9;
const FLAG_REMOVE_PEER: u32 = 1;
const FLAG_REPLACE_ALLOWED_IPS: u32 = 2;
const ALLOWED_FAMILY: u16 = 1;
const ALLOWED_ADDRESS: u16 = 2;
const ALLOWED_PREFIX: u16 = 3;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer<'a> {
    pub public_key: Key,
    /// `None` keeps the endpoint that the kernel has, which it may have learned from the peer's packets.
    pub endpoint: Option<SocketAddr>,
    pub allowed_ips: &'a [IpNet],
    pub keepalive_seconds: u16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerStatus {
    pub public_key: Key,
    /// 1970 if there has been none.
    pub last_handshake: SystemTime,
}

/// One WireGuard link.
#[derive(Debug)]
pub struct Device {
    socket: Socket,
    family: u16,
    link: u32,
}

impl Device {
    pub fn open(link: u32) -> Result<Self, Error> {
        let mut socket = Socket::open(Protocol::Generic)?;
        let family = socket.fetch(
            CONTROL_FAMILY,
            || "look up the netlink family wireguard".into(),
            |w| {
                w.raw(&[CONTROL_GET_FAMILY, 1, 0, 0]);
                w.string(CONTROL_FAMILY_NAME, "wireguard");
            },
            |message| {
                let id = message.attributes(HEADER_LEN).find(CONTROL_FAMILY_ID)?;
                Some(u16::from_ne_bytes(*id.first_chunk()?))
            },
        )?;
        let family = family.ok_or(Error::Malformed("a netlink family without an ID"))?;
        Ok(Self {
            socket,
            family,
            link,
        })
    }

    pub fn listen(&mut self, private_key: &Key, port: u16) -> Result<(), Error> {
        self.set(format!("listen for WireGuard on port {port}"), |w| {
            w.bytes(DEVICE_PRIVATE_KEY, private_key);
            w.bytes(DEVICE_LISTEN_PORT, &port.to_ne_bytes());
        })
    }

    pub fn peers(&mut self) -> Result<Vec<PeerStatus>, Error> {
        let mut all = Vec::new();
        self.socket.dump(
            self.family,
            || "list WireGuard peers".into(),
            |w| {
                w.raw(&[GET_DEVICE, 1, 0, 0]);
                w.u32(DEVICE_INDEX, self.link);
            },
            |message| {
                let peers = message.attributes(HEADER_LEN).nested(DEVICE_PEERS);
                all.extend(peers.filter_map(|(_, peer)| read_peer(Attributes(peer))));
            },
        )?;
        Ok(all)
    }

    /// Adds or updates a peer; a session with it goes on.
    pub fn set_peer(&mut self, peer: &Peer<'_>) -> Result<(), Error> {
        self.change_peer(&peer.public_key, FLAG_REPLACE_ALLOWED_IPS, |w| {
            if let Some(endpoint) = peer.endpoint {
                w.bytes(PEER_ENDPOINT, &socket_address(endpoint));
            }
            w.bytes(PEER_KEEPALIVE, &peer.keepalive_seconds.to_ne_bytes());
            w.nest(PEER_ALLOWED_IPS, |w| {
                for network in peer.allowed_ips {
                    w.nest(0, |w| {
                        let family = u16::from(family_of(network.addr()));
                        w.bytes(ALLOWED_FAMILY, &family.to_ne_bytes());
                        put_address(w, ALLOWED_ADDRESS, network.network());
                        w.u8(ALLOWED_PREFIX, network.prefix_len());
                    });
                }
            });
        })
    }

    pub fn remove_peer(&mut self, public_key: &Key) -> Result<(), Error> {
        self.change_peer(public_key, FLAG_REMOVE_PEER, |_| {})
    }

    fn change_peer(
        &mut self,
        public_key: &Key,
        flags: u32,
        body: impl FnOnce(&mut Writer),
    ) -> Result<(), Error> {
        self.set("change a WireGuard peer".into(), |w| {
            w.nest(DEVICE_PEERS, |w| {
                w.nest(0, |w| {
                    w.bytes(PEER_PUBLIC_KEY, public_key);
                    w.u32(PEER_FLAGS, flags);
                    body(w);
                });
            });
        })
    }

    fn set(&mut self, what: String, body: impl FnOnce(&mut Writer)) -> Result<(), Error> {
        self.socket.request(
            self.family,
            0,
            || what,
            |w| {
                w.raw(&[SET_DEVICE, 1, 0, 0]);
                w.u32(DEVICE_INDEX, self.link);
                body(w);
            },
        )
    }
}

/// `None` also for the continuation of a peer whose allowed IPs did not fit into one message.
fn read_peer(peer: Attributes<'_>) -> Option<PeerStatus> {
    let seconds = u64::from_ne_bytes(*peer.find(PEER_LAST_HANDSHAKE)?.first_chunk()?);
    Some(PeerStatus {
        public_key: peer.find(PEER_PUBLIC_KEY)?.try_into().ok()?,
        last_handshake: SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds))?,
    })
}

/// `sockaddr_in` or `sockaddr_in6`.
fn socket_address(address: SocketAddr) -> Vec<u8> {
    let family = u16::from(family_of(address.ip())).to_ne_bytes();
    let port = address.port().to_be_bytes();
    match address {
        SocketAddr::V4(v4) => [&family[..], &port, &v4.ip().octets(), &[0; 8]].concat(),
        SocketAddr::V6(v6) => [&family[..], &port, &[0; 4], &v6.ip().octets(), &[0; 4]].concat(),
    }
}
