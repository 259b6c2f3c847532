//! Tries the kernel's nftables NAT, which some vendors' kernels lack.

use sampan_netlink::nft::build::{masquerade, to_local_address};
use sampan_netlink::nft::{
    BaseChain, ChainType, Connection, Family, Hook, Rule, Ruleset, Table, priority,
};
use sampan_netlink::{Error, Namespace};

use crate::rules::chain;

/// Loads NAT rules into a network namespace of their own, which then ends.
pub fn try_nat(family: Family) -> Result<(), Error> {
    let mut rules = Ruleset::default();
    let base = BaseChain::new(ChainType::Nat, Hook::Prerouting, priority::DSTNAT);
    rules.chain(
        "in",
        chain(base, vec![Rule::new().with(to_local_address())]),
    );
    let base = BaseChain::new(ChainType::Nat, Hook::Postrouting, priority::SRCNAT);
    rules.chain("out", chain(base, vec![Rule::new().with([masquerade()])]));
    Connection::open_in(&Namespace::create()?)?
        .commit(&rules.replace(&Table::new(family, "sampan-trial")))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_kernel_that_runs_pods_passes() {
        try_nat(Family::Ip).unwrap();
        try_nat(Family::Ip6).unwrap();
    }
}
