//! The nftables table that redirects ports of 127.0.0.1 to the listeners of their relays.
//!
//! The table belongs to our netlink socket, so the kernel deletes it when the process ends in any way. A redirect never
//! outlives its relay, and nothing needs to be journaled.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use sampan_netlink::Error;
use sampan_netlink::nft::build::{Field, TCP, dnat, value_map};
use sampan_netlink::nft::expr::FIRST_REGISTER;
use sampan_netlink::nft::set::Key;
use sampan_netlink::nft::{
    BaseChain, Chain, ChainType, Command, Connection, ElementData, Family, Hook, KeyType, Rule,
    Ruleset, Set, SetData, Table, priority,
};
use tokio::net::TcpSocket;

pub(super) const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const TABLE_NAME: &str = "sampan-localhost";
const RELAYS: &str = "relays";
/// Host ports and the ports that Docker publishes come first.
const AFTER_HOST_PORTS: i32 = priority::DSTNAT + 10;
/// How long a port stays a program's after it was last seen in use. Otherwise the clients of a program that restarts
/// could reconnect to the Service, and stay there.
pub(super) const RESTART_GRACE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Redirects {
    /// The port of each relay's listener, by the port that it serves.
    pub(super) relays: BTreeMap<u16, u16>,
    /// When a program of the host was last seen on each port.
    pub(super) last_used: BTreeMap<u16, Instant>,
    /// The socket that owns the table, and the table's content.
    loaded: Option<(Connection, Ruleset)>,
}

impl Redirects {
    /// Redirects the ports that no program of the host uses, and returns whether those are all. After an error, no
    /// port is redirected. Blocks.
    pub(super) fn sync(&mut self) -> Result<bool, Error> {
        let loaded = self.loaded.take();
        if self.relays.is_empty() {
            return Ok(true);
        }
        self.last_used
            .retain(|_, seen| seen.elapsed() < RESTART_GRACE);
        for &port in self.relays.keys().filter(|port| !is_free(**port)) {
            self.last_used.insert(port, Instant::now());
        }
        let mut free = self.relays.clone();
        free.retain(|port, _| !self.last_used.contains_key(port));

        let (mut kernel, before) = match loaded {
            Some(loaded) => loaded,
            None => (Connection::open()?, Ruleset::default()),
        };
        let rules = render(&free);
        let mut batch = before
            .diff(&rules, &Table::new(Family::Ip, TABLE_NAME))
            .main;
        if before.chains.is_empty() {
            batch.commands.insert(0, Command::AddOwnedTable);
        }
        kernel.commit(&batch)?;
        self.loaded = Some((kernel, rules));
        Ok(free.len() == self.relays.len())
    }
}

/// Whether no program listens on the port at 127.0.0.1. The test socket never listens, so it is not in the way of a
/// server that starts at the same moment.
pub(super) fn is_free(port: u16) -> bool {
    let bound = TcpSocket::new_v4().and_then(|socket| {
        socket.set_reuseaddr(true)?;
        socket.bind((LOCALHOST, port).into())
    });
    bound.is_ok()
}

fn render(relays: &BTreeMap<u16, u16>) -> Ruleset {
    let mut rules = Ruleset::default();
    let address = KeyType::address(false);
    let map = Set::new([address, KeyType::Protocol, KeyType::Port]);
    rules.set(
        RELAYS,
        map.mapping_to(SetData::Value(vec![address, KeyType::Port])),
    );
    for (port, relay) in relays {
        let key = Key::new().address(LOCALHOST).protocol(TCP).port(*port);
        let target = Key::new().address(LOCALHOST).port(*relay);
        rules.element(
            RELAYS,
            key.bytes(),
            Some(ElementData::Value(target.bytes())),
        );
    }

    let destination = [
        Field::DestinationAddress(Family::Ip),
        Field::Protocol,
        Field::DestinationPort,
    ];
    let redirect = Rule::new()
        .with(value_map(&destination, RELAYS))
        .with([dnat(Family::Ip, FIRST_REGISTER)]);
    let chain = Chain {
        base: Some(BaseChain::new(
            ChainType::Nat,
            Hook::Output,
            AFTER_HOST_PORTS,
        )),
        rules: vec![redirect],
    };
    rules.chain("nat-output", chain);
    rules
}
