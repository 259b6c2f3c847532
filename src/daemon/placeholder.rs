//! The node address of a machine that has only loopback, such as one that boots without its cable.
//!
//! 127.0.0.1 would not do: endpoints cannot have it, and Pods could not reach the API server by it.

use std::net::IpAddr;

use anyhow::Context;
use sampan_host::undo::NetworkUndo as _;
use sampan_host::{Change, Journal};
use sampan_netlink::route::{Address, Connection};

pub(crate) use sampan_network::host_facts::PLACEHOLDER as ADDRESS;

/// Puts the address on the loopback interface while the node uses it, and removes it afterwards.
pub(crate) fn follow(node_ips: &[IpAddr], journal: &Journal) -> anyhow::Result<()> {
    let network = ipnet::IpNet::from(ADDRESS);
    if !node_ips.contains(&ADDRESS) {
        for entry in journal.entries() {
            if matches!(&entry.change, Change::Address { address, .. } if *address == network.to_string())
            {
                sampan_network::HostNetwork
                    .undo(&entry.change)
                    .map_err(anyhow::Error::msg)?;
                journal.forget(&entry.change)?;
            }
        }
        return Ok(());
    }
    tracing::warn!(address = %ADDRESS, "this machine has no address; using a placeholder until it gets one");
    let mut kernel = Connection::open()?;
    let loopback = kernel.links()?.into_iter().find(|link| link.loopback);
    let loopback = loopback.context("this machine has no loopback interface")?;
    journal.record(Change::Address {
        link: loopback.name,
        address: network.to_string(),
        namespace: sampan_host::change::current_namespace(),
    })?;
    Ok(kernel.add_address(&Address {
        link: loopback.index,
        network,
    })?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::datastore::peer_address;
    use crate::node::NodeIdentity;

    #[test]
    fn an_ha_server_does_not_announce_it() {
        let announced = |ip| {
            let (name, ips) = ("a".to_owned(), vec![ip]);
            peer_address(&Default::default(), Some(&NodeIdentity { name, ips })).ok()
        };
        assert_eq!(announced(ADDRESS), None);
        assert!(announced([10, 0, 0, 1].into()).is_some_and(|at| at.starts_with("10.0.0.1:")));
    }
}
