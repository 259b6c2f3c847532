//! Lets only the peer reach a volume's port.

use std::net::IpAddr;

use sampan_netlink::Error;
use sampan_netlink::nft::build::{self, Field};
use sampan_netlink::nft::{
    BaseChain, Chain, ChainType, Connection, Family, Hook, Rule, Ruleset, Table, Verdict, priority,
};

fn table(family: Family, port: u16) -> Table {
    Table::new(family, format!("sampan-replica-{port}"))
}

fn family(is_ipv4: bool) -> Family {
    if is_ipv4 { Family::Ip } else { Family::Ip6 }
}

pub(super) fn restrict(port: u16, peer: IpAddr) -> Result<(), Error> {
    let family = family(peer.is_ipv4());
    let rule = Rule::new()
        .with(build::protocol(build::TCP))
        .with(build::destination_port(port))
        .with(build::in_network(
            Field::SourceAddress(family),
            peer.into(),
            false,
        ))
        .verdict(Verdict::Drop);
    install(&table(family, port), vec![rule])
}

/// Drops what the peer sends too, on the connections that either side has opened. [`restrict`] ends that.
pub(super) fn silence(port: u16, is_ipv4: bool) -> Result<(), Error> {
    let rules = [build::source_port(port), build::destination_port(port)].map(|port| {
        Rule::new()
            .with(build::protocol(build::TCP))
            .with(port)
            .verdict(Verdict::Drop)
    });
    install(&table(family(is_ipv4), port), rules.into())
}

fn install(table: &Table, input: Vec<Rule>) -> Result<(), Error> {
    let mut rules = Ruleset::default();
    rules.chain(
        "input",
        Chain {
            base: Some(BaseChain::new(
                ChainType::Filter,
                Hook::Input,
                priority::FILTER,
            )),
            rules: input,
        },
    );

    // The reload of a host firewall can flush all tables.
    let mut kernel = Connection::open()?;
    match kernel.holds(table, &rules) {
        Ok(true) => Ok(()),
        _ => kernel.commit(&rules.replace(table)),
    }
}

pub(super) fn remove(port: u16) -> Result<(), Error> {
    let mut kernel = Connection::open()?;
    let tables = kernel.tables()?;
    tables
        .iter()
        .filter(|one| **one == table(one.family, port))
        .try_for_each(|one| kernel.delete_table(one))
}
