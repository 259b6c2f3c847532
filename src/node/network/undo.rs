//! Reverts the network changes recorded in the host journal.

use sampan_host::{Change, NetworkUndo};
use sampan_netlink::error::allow_missing;
use sampan_netlink::nft::{self, ChainInfo, Family, RuleInfo, Table};
use sampan_netlink::route::{Address, Connection, Link, Route};
use sampan_netlink::{Error, IpNet};

use crate::forwarding::{HOOK_FORWARD, accept, is_ours};
use crate::overlay::WIREGUARD_LINK;
use crate::settings::ROUTE_PROTOCOL;

/// The calling thread's network namespace.
#[derive(Debug, Clone, Copy, Default)]
pub struct HostNetwork;

impl NetworkUndo for HostNetwork {
    fn undo(&self, change: &Change) -> Result<(), String> {
        undo(change).map_err(|error| error.to_string())
    }

    fn forwards_for(&self) -> Option<String> {
        let links = Connection::open().and_then(|mut kernel| kernel.links());
        let rules = nft::Connection::open().and_then(|mut kernel| {
            let (chains, rules) = (kernel.chains()?, kernel.rules()?);
            Ok((chains, rules))
        });
        let (chains, rules) = rules.unwrap_or_default();
        carrier(&links.unwrap_or_default()).or_else(|| forwarding_chain(&chains, &rules))
    }
}

/// Link types that imply forwarding for others: containers, virtual machines, tunnels. Ours do not
/// count.
const CARRIERS: &[&str] = &["bridge", "ppp", "tun", "wireguard", "xfrm"];

fn carrier(links: &[Link]) -> Option<String> {
    let found = links.iter().find_map(|link| {
        let kind = link.kind.as_deref()?;
        (CARRIERS.contains(&kind) && link.name != WIREGUARD_LINK).then_some((kind, &link.name))
    });
    found.map(|(kind, name)| format!("the {kind} link {name}"))
}

/// Another program's rules on the forward hook imply that it needs forwarding.
fn forwarding_chain(chains: &[ChainInfo], rules: &[RuleInfo]) -> Option<String> {
    let of_others = chains.iter().filter(|chain| !is_ours(&chain.table));
    let mut forwarding = of_others.filter(|chain| chain.hook == Some(HOOK_FORWARD));
    let foreign = || rules.iter().filter(|rule| !accept::is_ours(rule));
    let found = forwarding.find(|chain| foreign().any(|rule| rule.is_of(chain)))?;
    Some(format!("the chain {} {}", found.table, found.name))
}

fn undo(change: &Change) -> Result<(), Error> {
    match change {
        Change::Link { name, .. } => allow_missing(Connection::open()?.delete_link(name)),
        Change::Address { link, address, .. } => undo_address(link, address),
        Change::Route {
            destination,
            gateway,
            ..
        } => undo_route(destination, gateway.as_deref()),
        Change::NftTable { family, name, .. } => {
            nft::Connection::open()?.delete_table(&parse_table(family, name)?)
        }
        Change::NftRules {
            family,
            table,
            comment,
            ..
        } => accept::remove(&parse_table(family, table)?, comment),
        other => Err(Error::Invalid(format!("{other} is no network change"))),
    }
}

fn parse_table(family: &str, name: &str) -> Result<Table, Error> {
    let family = Family::parse(family)
        .ok_or_else(|| Error::Invalid(format!("unknown address family {family:?}")))?;
    Ok(Table::new(family, name))
}

fn undo_address(link: &str, address: &str) -> Result<(), Error> {
    let network = parse(address)?;
    let mut kernel = Connection::open()?;
    match kernel.find_link(link)? {
        Some(link) => allow_missing(kernel.delete_address(&Address {
            link: link.index,
            network,
        })),
        None => Ok(()),
    }
}

/// Deletes the route only if it still has our gateway and protocol number.
fn undo_route(destination: &str, gateway: Option<&str>) -> Result<(), Error> {
    let destination = parse(destination)?;
    let mut kernel = Connection::open()?;
    let ours = |route: &Route| {
        route.protocol == ROUTE_PROTOCOL
            && route.destination == destination
            && route.gateway.map(|g| g.to_string()).as_deref() == gateway
    };
    let found = kernel.routes()?.into_iter().find(ours);
    found.map_or(Ok(()), |route| allow_missing(kernel.delete_route(&route)))
}

fn parse(text: &str) -> Result<IpNet, Error> {
    text.parse()
        .map_err(|_| Error::Invalid(format!("{text:?} is no network")))
}
