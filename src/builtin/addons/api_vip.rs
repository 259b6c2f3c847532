//! One address for the API of several servers.
//!
//! Every server translates the address to its own, and the one that wins the election of [`crate::announce`] gets the packets.

use std::net::IpAddr;
use std::time::Duration;

use sampan_host::{Change, Journal};
use sampan_netlink::nft::build::{Field, in_network};
use sampan_netlink::nft::expr::{FIRST_REGISTER, NatKind};
use sampan_netlink::nft::set::Key;
use sampan_netlink::nft::{
    BaseChain, Chain, ChainType, Connection, Expr, Family, Hook, Rule, Ruleset, Table, priority,
};
use sampan_util::Shutdown;

pub const TABLE_NAME: &str = "sampan-api-vip";
/// How soon the table is back after a firewall has flushed the ruleset.
const RECHECK: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Netlink(#[from] sampan_netlink::Error),
    #[error(transparent)]
    Journal(#[from] sampan_host::Error),
}

/// `local` is where this server's API listens, in the family of `vip`.
pub async fn run(
    vip: IpAddr,
    local: IpAddr,
    journal: &Journal,
    stop: Shutdown,
) -> Result<(), Error> {
    let family = if vip.is_ipv4() {
        Family::Ip
    } else {
        Family::Ip6
    };
    journal.record(Change::NftTable {
        family: family.as_str().to_owned(),
        name: TABLE_NAME.to_owned(),
        namespace: sampan_host::change::current_namespace(),
    })?;
    let (table, rules) = (Table::new(family, TABLE_NAME), render(vip, local, family));
    let mut kernel = Connection::open()?;
    kernel.converge(&table, &rules)?;
    let maintain = async {
        loop {
            tokio::time::sleep(RECHECK).await;
            if !kernel.tables()?.contains(&table) {
                kernel.converge(&table, &rules)?;
            }
        }
    };
    let candidate = crate::announce::Candidate {
        address: vip,
        node_ips: vec![local],
        // A server without a quorum does not stand at all.
        offline: tokio::sync::watch::channel(false).1,
        leaving: tokio::sync::watch::channel(false).1,
        report: Box::new(drop),
    };
    tokio::select! {
        () = candidate.run(stop) => Ok(()),
        failed = maintain => failed,
    }
}

fn render(vip: IpAddr, local: IpAddr, family: Family) -> Ruleset {
    let translate = [
        Expr::Immediate {
            to: FIRST_REGISTER,
            data: Key::new().address(local).bytes(),
        },
        Expr::Nat {
            kind: NatKind::Destination,
            family,
            address: FIRST_REGISTER,
            port: None,
            flags: 0,
        },
    ];
    let rule = Rule::new()
        .with(in_network(
            Field::DestinationAddress(family),
            vip.into(),
            true,
        ))
        .with(translate);
    let mut rules = Ruleset::default();
    for (name, hook) in [
        ("nat-prerouting", Hook::Prerouting),
        ("nat-output", Hook::Output),
    ] {
        // Before the service proxy, so that no Service can take the address.
        let base = Some(BaseChain::new(ChainType::Nat, hook, priority::DSTNAT - 5));
        rules.chain(
            name,
            Chain {
                base,
                rules: vec![rule.clone()],
            },
        );
    }
    rules
}
