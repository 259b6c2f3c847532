//! Creates the overlay's links with their peers, and removes those that no path needs: they hold a UDP port open.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;
use sampan_host::change::current_namespace;
use sampan_host::{Change, Journal, sysctl};
use sampan_netlink::error::allow_missing;
use sampan_netlink::route::{Address, Connection, Link, LinkChange, Neighbour, Route, Vxlan};
use sampan_netlink::wireguard::{Device, Peer, PeerStatus};

use super::paths::Hop;
use super::{LINKS, VXLAN_PORT, WIREGUARD_LINK, WIREGUARD_PORT};
use crate::apply::Error;
use crate::key::PrivateKey;
use crate::names::{vxlan_mac, vxlan_next_hop};
use crate::plan::NodePlan;
use crate::settings::{NODE_LINK, ROUTE_PROTOCOL};

/// Not Flannel's 1, whose link may be left on a machine that ran k3s.
const VXLAN_ID: u32 = 83;
/// Keeps the mapping of a NAT router alive, so that the node behind it can be reached.
const KEEPALIVE_SECONDS: u16 = 25;
/// WireGuard gives up a session that it could not renew in this time.
const SESSION_LIFETIME: Duration = Duration::from_secs(180);

pub(crate) struct Overlay<'a> {
    pub(crate) kernel: &'a mut Connection,
    pub(crate) journal: &'a Journal,
    pub(crate) plan: &'a NodePlan,
}

impl Overlay<'_> {
    pub(crate) fn apply(&mut self, key: Option<&PrivateKey>) -> Result<(), Error> {
        for name in LINKS {
            let hops = self.plan.paths.hops.iter();
            let hops: Vec<_> = hops.filter(|(_, hop)| hop.link() == Some(name)).collect();
            match (key.filter(|_| name == WIREGUARD_LINK), hops.first()) {
                (Some(key), _) => self.wireguard(key)?,
                (None, Some((_, Hop::Vxlan { source, .. }))) => self.vxlan(name, *source, &hops)?,
                (None, _) => remove(self.kernel, self.journal, name)?,
            }
        }
        Ok(())
    }

    fn vxlan(&mut self, name: &str, source: IpAddr, hops: &[(&IpNet, &Hop)]) -> Result<(), Error> {
        let vxlan = Vxlan {
            name,
            id: VXLAN_ID,
            port: VXLAN_PORT,
            source,
        };
        let link = self.link(name, "vxlan", |kernel| kernel.create_vxlan(&vxlan))?;
        self.kernel.set_vxlan_source(link.index, source)?;
        let mac = self.plan.pod_cidrs.first().map(vxlan_mac);
        if mac != link.mac {
            let change = LinkChange {
                mac,
                ..LinkChange::default()
            };
            self.kernel.change_link(link.index, &change)?;
        }
        self.set_up(&link)?;
        for (cidr, hop) in hops {
            if let Hop::Vxlan { endpoint, mac, .. } = **hop {
                self.kernel.replace_fdb_entry(link.index, mac, endpoint)?;
                self.kernel.replace_neighbour(&Neighbour {
                    link: link.index,
                    address: vxlan_next_hop(cidr, mac),
                    mac,
                })?;
            }
        }
        Ok(())
    }

    fn wireguard(&mut self, key: &PrivateKey) -> Result<(), Error> {
        let create = |kernel: &mut Connection| kernel.create_wireguard(WIREGUARD_LINK);
        let link = self.link(WIREGUARD_LINK, "wireguard", create)?;
        let mut device = Device::open(link.index)?;
        device.listen(key.bytes(), WIREGUARD_PORT)?;
        self.set_up(&link)?;
        let (known, wanted) = (device.peers()?, &self.plan.paths.wireguard_peers);
        for gone in known.iter().filter(|p| !wanted.contains_key(&p.public_key)) {
            device.remove_peer(&gone.public_key)?;
        }
        for (public_key, peer) in wanted {
            let has_session = |status: &PeerStatus| {
                let age = status.last_handshake.elapsed().unwrap_or_default();
                status.public_key == *public_key && age < SESSION_LIFETIME
            };
            // Keep the endpoint that the kernel has learned: for a peer behind NAT, its Node does
            // not have it.
            let endpoint = peer.endpoint.filter(|_| !known.iter().any(has_session));
            device.set_peer(&Peer {
                public_key: *public_key,
                endpoint: endpoint.map(|address| SocketAddr::new(address, WIREGUARD_PORT)),
                allowed_ips: &peer.pod_cidrs,
                keepalive_seconds: if peer.has_keepalives {
                    KEEPALIVE_SECONDS
                } else {
                    0
                },
            })?;
        }
        Ok(())
    }

    fn link(
        &mut self,
        name: &str,
        module: &'static str,
        create: impl FnOnce(&mut Connection) -> Result<(), sampan_netlink::Error>,
    ) -> Result<Link, Error> {
        if let Some(link) = self.kernel.find_link(name)? {
            return Ok(link);
        }
        self.journal.record(change_of(name))?;
        create(self.kernel).map_err(|error| match error.errno() {
            Some(libc::EOPNOTSUPP) => Error::MissingModule(module),
            _ => error.into(),
        })?;
        Ok(self.kernel.link(name)?)
    }

    /// Masquerading takes the address of the outgoing link, and replies to the gateway address come
    /// back through the overlay.
    fn set_up(&mut self, link: &Link) -> Result<(), Error> {
        let key = format!("net.ipv6.conf.{}.addr_gen_mode", link.name);
        if let Err(error) = sysctl::write(&key, "1") {
            tracing::debug!(%key, %error, "cannot set");
        }
        let change = LinkChange {
            up: Some(true),
            mtu: self.plan.paths.mtu,
            ..LinkChange::default()
        };
        self.kernel.change_link(link.index, &change)?;
        let wanted: Vec<IpNet> = self.plan.gateways.iter().map(|g| (*g).into()).collect();
        for address in self.kernel.addresses()? {
            if address.link == link.index && !wanted.contains(&address.network) {
                allow_missing(self.kernel.delete_address(&address))?;
            }
        }
        for network in wanted {
            let link = link.index;
            self.kernel.add_address(&Address { link, network })?;
        }
        Ok(())
    }
}

pub(crate) fn remove(kernel: &mut Connection, journal: &Journal, name: &str) -> Result<(), Error> {
    if journal.contains(&change_of(name)) {
        allow_missing(kernel.delete_link(name))?;
        journal.forget(&change_of(name))?;
    }
    Ok(())
}

fn change_of(name: &str) -> Change {
    Change::Link {
        name: name.to_owned(),
        namespace: current_namespace(),
    }
}

/// `None` if a VXLAN hop's link is not among `links`. Without WireGuard's link the route leads
/// nowhere, as the default route would carry Pod traffic in the clear.
pub(crate) fn route(plan: &NodePlan, cidr: &IpNet, hop: &Hop, links: &[Link]) -> Option<Route> {
    let route = Route::to(*cidr).protocol(ROUTE_PROTOCOL);
    let route = match *hop {
        Hop::Direct(via) => return Some(route.via(via)),
        Hop::Vxlan { mac, .. } => route.via(vxlan_next_hop(cidr, mac)).onlink(),
        Hop::WireGuard => route,
    };
    let find = |name: &str| links.iter().find(|link| link.name == name);
    let dead_end = || find(NODE_LINK).filter(|_| *hop == Hop::WireGuard);
    let link = find(hop.link()?).or_else(dead_end)?;
    let source = plan.gateway(cidr.addr().is_ipv6())?;
    Some(route.on_link(link.index).from_source(source))
}
