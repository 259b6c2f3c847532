//! Applies a node's plan to the kernel: links, addresses and routes.

use std::net::IpAddr;

use ipnet::IpNet;
use sampan_host::change::current_namespace;
use sampan_host::{Change as HostChange, Journal, sysctl};
use sampan_netlink::Error as NetlinkError;
use sampan_netlink::error::allow_missing;
use sampan_netlink::route::{Address, Connection, Link, Route, Veth, VethPeer};

use crate::key::PrivateKey;
use crate::overlay::links::Overlay;
use crate::overlay::{self, LINKS};
use crate::plan::NodePlan;
use crate::settings::{NODE_LINK, NODE_LINK_PEER, ROUTE_PROTOCOL};

const FORWARDING_IPV6: &str = "net.ipv6.conf.all.forwarding";
/// The protocol of routes learned from router advertisements (`RTPROT_RA`).
const ROUTE_PROTOCOL_ADVERTISED: u8 = 9;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
    #[error(transparent)]
    Host(#[from] sampan_host::Error),
    #[error(
        "the kernel has no {0} module; install it (on Ubuntu it may be in linux-modules-extra), or choose another --flannel-backend"
    )]
    MissingModule(&'static str),
}

/// A route that the kernel rejected, such as one to a node in a network that this machine is not
/// attached to. The other routes work without it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RejectedRoute {
    pub route: Route,
    pub reason: String,
}

/// The node's links and routes.
#[derive(Debug)]
pub struct Links {
    kernel: Connection,
    journal: Journal,
    namespace: u64,
}

impl Links {
    pub fn open(journal: &Journal) -> Result<Self, Error> {
        Ok(Self {
            kernel: Connection::open()?,
            journal: journal.clone(),
            namespace: current_namespace(),
        })
    }

    /// Comes before [`Links::apply`], which routes through these links.
    pub fn apply_overlay(
        &mut self,
        plan: &NodePlan,
        key: Option<&PrivateKey>,
    ) -> Result<(), Error> {
        let (kernel, journal) = (&mut self.kernel, &self.journal);
        Overlay {
            kernel,
            journal,
            plan,
        }
        .apply(key)
    }

    /// Removes the overlay's links, whose routes would compete with those of another CNI plugin.
    pub fn remove_overlay(&mut self) -> Result<(), Error> {
        let remove = |name| overlay::links::remove(&mut self.kernel, &self.journal, name);
        LINKS.into_iter().try_for_each(remove)
    }

    /// Applies the plan; returns the routes that the kernel rejected.
    pub fn apply(&mut self, plan: &NodePlan) -> Result<Vec<RejectedRoute>, Error> {
        self.forwarding(plan)?;
        let link = self.node_link()?;
        self.node_addresses(&link, plan)?;
        let wanted = wanted_routes(plan, &link, &self.kernel.links()?);
        self.remove_stale_routes(&wanted)?;
        let mut refused = Vec::new();
        for (route, change) in self.describe(wanted) {
            self.journal.record(change)?;
            if let Err(error) = self.kernel.replace_route(&route) {
                let reason = error.to_string();
                refused.push(RejectedRoute { route, reason });
            }
        }
        Ok(refused)
    }

    /// Retries the routes; true if the kernel now accepts one.
    pub fn accepts_any(&mut self, refused: &[RejectedRoute]) -> bool {
        let mut routes = refused.iter().map(|refused| &refused.route);
        routes.any(|route| self.kernel.replace_route(route).is_ok())
    }

    /// Whether links, addresses and routes match the applied plan, apart from rejected routes.
    pub fn is_intact(&mut self, plan: &NodePlan, refused: &[RejectedRoute]) -> Result<bool, Error> {
        let of_overlay = plan.paths.hops.values().filter_map(|hop| hop.link());
        let names: std::collections::BTreeSet<_> = of_overlay.collect();
        for name in names.into_iter().chain([NODE_LINK_PEER, NODE_LINK]) {
            if !self.kernel.find_link(name)?.is_some_and(|link| link.up) {
                return Ok(false);
            }
        }
        let link = self.kernel.link(NODE_LINK)?;
        let addresses = self.kernel.addresses()?;
        let held = |gateway: &IpAddr| {
            let is_it = |a: &Address| a.link == link.index && a.network.addr() == *gateway;
            addresses.iter().any(is_it)
        };
        let routes = self.kernel.routes()?;
        let mut wanted = wanted_routes(plan, &link, &self.kernel.links()?);
        wanted.retain(|route| {
            !refused
                .iter()
                .any(|r| r.route.destination == route.destination)
        });
        Ok(plan.own_addresses().iter().all(held)
            && wanted.iter().all(|route| is_among(route, &routes)))
    }

    fn forwarding(&mut self, plan: &NodePlan) -> Result<(), Error> {
        let any = |ipv6: bool| plan.gateways.iter().any(|g| g.is_ipv6() == ipv6);
        if any(false) {
            sysctl::set(&self.journal, "net.ipv4.ip_forward", "1")?;
        }
        if any(true) {
            if sysctl::read(FORWARDING_IPV6).is_ok_and(|value| value == "0") {
                self.keep_routers()?;
            }
            sysctl::set(&self.journal, FORWARDING_IPV6, "1")?;
        }
        Ok(())
    }

    /// Sets `accept_ra=2`. A forwarding host otherwise ignores router advertisements, and would
    /// lose its default route when forwarding is enabled.
    fn keep_routers(&mut self) -> Result<(), Error> {
        let (links, routes) = (self.kernel.links()?, self.kernel.routes()?);
        for link in links.iter().filter(|link| may_have_routers(link, &routes)) {
            let key = format!("net.ipv6.conf.{}.accept_ra", link.name.replace('.', "/"));
            if sysctl::read(&key).is_ok_and(|value| value == "1") {
                sysctl::set(&self.journal, &key, "2")?;
            }
        }
        Ok(())
    }

    fn node_link(&mut self) -> Result<Link, Error> {
        if self.kernel.find_link(NODE_LINK)?.is_none() {
            self.journal.record(HostChange::Link {
                name: NODE_LINK.to_owned(),
                namespace: self.namespace,
            })?;
            self.kernel.create_veth(&Veth {
                name: NODE_LINK,
                mac: None,
                mtu: None,
                peer: VethPeer {
                    name: NODE_LINK_PEER,
                    mac: None,
                    namespace: None,
                },
            })?;
        }
        for name in [NODE_LINK_PEER, NODE_LINK] {
            let link = self.kernel.link(name)?;
            // Nothing ever arrives on these: no link-local addresses, no neighbour discovery.
            let key = format!("net.ipv6.conf.{name}.addr_gen_mode");
            if let Err(error) = sysctl::write(&key, "1") {
                tracing::debug!(%key, %error, "cannot set");
            }
            if !link.up {
                self.kernel.set_up(link.index)?;
            }
        }
        Ok(self.kernel.link(NODE_LINK)?)
    }

    fn node_addresses(&mut self, link: &Link, plan: &NodePlan) -> Result<(), Error> {
        let wanted: Vec<_> = plan.own_addresses().into_iter().map(IpNet::from).collect();
        for address in self.kernel.addresses()? {
            let stale = address.link == link.index && !wanted.contains(&address.network);
            if stale && !is_link_local(address.network.addr()) {
                allow_missing(self.kernel.delete_address(&address))?;
            }
        }
        for network in wanted {
            let index = link.index;
            self.kernel.add_address(&Address {
                link: index,
                network,
            })?;
        }
        Ok(())
    }

    /// Removes our routes that are no longer wanted, except those on pod links, which the CNI
    /// server owns.
    fn remove_stale_routes(&mut self, wanted: &[Route]) -> Result<(), Error> {
        let links = self.kernel.links()?;
        let is_shared = |link: &&Link| link.name == NODE_LINK || LINKS.contains(&&*link.name);
        let shared: Vec<_> = links
            .iter()
            .filter(is_shared)
            .map(|l| Some(l.index))
            .collect();
        for route in self.kernel.routes()? {
            let judged = route.gateway.is_some() || shared.contains(&route.link);
            if route.protocol != ROUTE_PROTOCOL || !judged {
                continue;
            }
            let same =
                |w: &&Route| w.destination == route.destination && w.gateway == route.gateway;
            if wanted.iter().any(|w| same(&w)) {
                continue;
            }
            allow_missing(self.kernel.delete_route(&route))?;
            self.journal.forget(&self.route_change(&route))?;
        }
        Ok(())
    }

    fn describe(&self, routes: Vec<Route>) -> Vec<(Route, HostChange)> {
        let with_change = |route: Route| (route, self.route_change(&route));
        routes.into_iter().map(with_change).collect()
    }

    fn route_change(&self, route: &Route) -> HostChange {
        HostChange::Route {
            destination: route.destination.to_string(),
            gateway: route.gateway.map(|g| g.to_string()),
            link: route.gateway.is_none().then(|| NODE_LINK.to_owned()),
            namespace: self.namespace,
        }
    }
}

/// Physical interfaces, and any link with a route from a router advertisement.
fn may_have_routers(link: &Link, routes: &[Route]) -> bool {
    let heard = |route: &Route| {
        route.link == Some(link.index) && route.protocol == ROUTE_PROTOCOL_ADVERTISED
    };
    (link.kind.is_none() && !link.loopback) || routes.iter().any(heard)
}

/// Ignores fields that the kernel fills in, such as the link to a gateway.
fn is_among(wanted: &Route, routes: &[Route]) -> bool {
    let same = |route: &Route| {
        let link = wanted.link.is_none() || wanted.link == route.link;
        let source = wanted.source.is_none() || wanted.source == route.source;
        wanted.destination == route.destination && wanted.gateway == route.gateway && link && source
    };
    routes.iter().any(same)
}

fn is_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local())
}

fn wanted_routes(plan: &NodePlan, link: &Link, links: &[Link]) -> Vec<Route> {
    let to_peer = |(cidr, hop)| overlay::links::route(plan, cidr, hop, links);
    let to_services = |cidr: &IpNet| {
        let source = plan.gateway(cidr.addr().is_ipv6())?;
        let route = Route::to(*cidr).on_link(link.index).from_source(source);
        Some(route.protocol(ROUTE_PROTOCOL))
    };
    let services = plan.service_cidrs.iter().filter_map(to_services);
    services
        .chain(plan.paths.hops.iter().filter_map(to_peer))
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn routers_are_heard_on_cards_and_where_they_were_heard_before() {
        let link = |index, kind: Option<&str>| Link {
            index,
            name: "x".into(),
            up: true,
            mtu: 1500,
            mac: None,
            loopback: index == 1,
            kind: kind.map(str::to_owned),
            master: None,
        };
        let default = Route::to("::/0".parse().unwrap()).on_link(4);
        let routes = [default.protocol(ROUTE_PROTOCOL_ADVERTISED)];
        let links = [
            link(1, None),
            link(2, None),
            link(3, Some("veth")),
            link(4, Some("bridge")),
        ];
        let found = links.map(|link| may_have_routers(&link, &routes));
        assert_eq!(found, [false, true, false, true]);
    }
}
