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

pub(super) fn restrict(port: u16, peer: IpAddr) -> Result<(), Error> {
    let family = if peer.is_ipv4() {
        Family::Ip
    } else {
        Family::Ip6
    };
    let rule = Rule::new()
        .with(build::protocol(build::TCP))
        .with(build::destination_port(port))
        .with(build::in_network(
            Field::SourceAddress(family),
            peer.into(),
            false,
        ))
        .verdict(Verdict::Drop);
    let mut rules = Ruleset::default();
    rules.chain(
        "input",
        Chain {
            base: Some(BaseChain::new(
                ChainType::Filter,
                Hook::Input,
                priority::FILTER,
            )),
            rules: vec![rule],
        },
    );

    // The reload of a host firewall can flush all tables.
    let (mut kernel, table) = (Connection::open()?, table(family, port));
    match kernel.holds(&table, &rules) {
        Ok(true) => Ok(()),
        _ => kernel.commit(&rules.replace(&table)),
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
