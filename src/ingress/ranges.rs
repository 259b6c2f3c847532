//! Lists of addresses and CIDRs.

use std::net::IpAddr;

use ipnet::IpNet;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Ranges(pub(crate) Vec<IpNet>);

impl Ranges {
    pub(crate) fn parse_one(text: &str) -> Option<IpNet> {
        let single = || Some(text.parse::<IpAddr>().ok()?.to_canonical().into());
        text.parse().ok().or_else(single)
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|range| range.contains(&address))
    }
}
