//! Watches netlink events for changes that other programs make to the pod network.

use sampan_netlink::route::Event;
use sampan_netlink::{Group, Monitor, Protocol, nft};

use crate::forwarding::is_ours;
use crate::names::is_host_link;
use crate::overlay::LINKS;
use crate::overlay::uplink::is_connected;
use crate::plan::NodePlan;
use crate::run::WakeReason;
use crate::settings::{NODE_LINK, NODE_LINK_PEER, ROUTE_PROTOCOL, TABLE_NAME};

const LINK_GROUPS: &[Group] = &[
    Group::Link,
    Group::Ipv4Address,
    Group::Ipv4Route,
    Group::Ipv6Address,
    Group::Ipv6Route,
];

/// The netlink subscriptions. Without them, changes by other programs go unrepaired.
pub(crate) struct NetlinkWatch {
    links: Option<Monitor>,
    tables: Option<Monitor>,
}

impl NetlinkWatch {
    pub(crate) fn open() -> Self {
        let open = |protocol, groups: &[Group]| {
            Monitor::open(protocol, groups)
                .inspect_err(|error| {
                    tracing::warn!(%error, "failed to subscribe to netlink events");
                })
                .ok()
        };
        Self {
            links: open(Protocol::Route, LINK_GROUPS),
            tables: open(Protocol::Netfilter, &[Group::Nftables]),
        }
    }

    /// Waits for a change that affects the applied plan.
    pub(crate) async fn changed(&mut self, plan: Option<&NodePlan>) -> WakeReason {
        loop {
            let (failed, wake) = tokio::select! {
                failed = changed(&mut self.links, plan, true) => (failed, WakeReason::Links),
                failed = changed(&mut self.tables, plan, false) => (failed, WakeReason::Tables),
            };
            if !failed {
                return wake;
            }
            match wake {
                WakeReason::Tables => self.tables = None,
                _ => self.links = None,
            }
        }
    }
}

/// Waits for a relevant event; true if the subscription failed instead.
async fn changed(monitor: &mut Option<Monitor>, plan: Option<&NodePlan>, links: bool) -> bool {
    let Some(open) = monitor else {
        return std::future::pending().await;
    };
    let interesting = |message: &sampan_netlink::Message<'_>| {
        let Some(plan) = plan else { return false };
        match links {
            true => Event::of(message).is_some_and(|event| matters(&event, plan)),
            false => {
                nft::mentions(message, TABLE_NAME)
                    || nft::table_of_rules(message).is_some_and(|table| !is_ours(&table))
            }
        }
    };
    open.changed(interesting).await.is_err()
}

/// Ignores pod links, which change constantly and belong to the CNI server. Other links matter when
/// they come up, because routes through them were silently removed.
fn matters(event: &Event, plan: &NodePlan) -> bool {
    let ours = |name: &str| name == NODE_LINK || name == NODE_LINK_PEER || LINKS.contains(&name);
    match event {
        Event::LinkGone(link) => ours(&link.name),
        Event::Link(link) if ours(&link.name) => !link.up,
        Event::Link(link) => link.up && !link.loopback && !is_host_link(&link.name),
        Event::AddressGone(address) => plan.own_addresses().contains(&address.network.addr()),
        Event::RouteGone(route) => {
            let wanted = plan.paths.hops.contains_key(&route.destination);
            let services = plan.service_cidrs.contains(&route.destination);
            let pod = plan
                .pod_cidrs
                .iter()
                .any(|c| c.contains(&route.destination));
            (route.protocol == ROUTE_PROTOCOL && (wanted || services || pod)) || is_connected(route)
        }
        Event::Route(route) => is_connected(route),
        Event::Address(_) => false,
    }
}
