//! Warnings about non-standard IP addresses and CIDRs.

use std::net::IpAddr;

use super::super::network::{network_of, parse_cidr};
use crate::field::{Path, go_quote};
use crate::names;

fn is_mapped(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(v6) if v6.to_ipv4_mapped().is_some())
}

/// Warns about an IP address; an empty string and `None` are ignored.
pub(super) fn ip(address: &str, path: &Path<'_>, said: &mut Vec<String>) {
    let Some(ip) = names::parse_legacy_ip(address) else {
        return;
    };
    let shown = go_quote(address);
    let strict = address.parse::<IpAddr>();
    if strict.is_err() || is_mapped(ip) {
        let better = go_quote(&ip.to_canonical().to_string());
        said.push(format!(
            "{path}: non-standard IP address {shown} is invalid: use {better}"
        ));
    } else if ip.is_ipv6() && ip.to_string() != address {
        let better = go_quote(&ip.to_string());
        said.push(format!(
            "{path}: IPv6 address {shown} should be in RFC 5952 canonical format ({better})"
        ));
    }
}

pub(super) fn cidr(range: &str, path: &Path<'_>, said: &mut Vec<String>) {
    let Some((address, length)) = parse_cidr(range) else {
        return;
    };
    let before = said.len();
    let shown = go_quote(range);
    let network = format!("{}/{length}", network_of(address, length));
    if network_of(address, length) != address {
        let most = if address.is_ipv4() { 32 } else { 128 };
        let single = go_quote(&format!("{address}/{most}"));
        said.push(format!(
            "{path}: CIDR value {shown} is ambiguous in this context (should be {} or {single}?)",
            go_quote(&network)
        ));
    }
    let (written, digits) = range.split_once('/').unwrap_or_default();
    let zeros = written.parse::<IpAddr>().is_err() || (digits.len() > 1 && digits.starts_with('0'));
    if zeros || is_mapped(address) {
        said.push(format!(
            "{path}: non-standard CIDR value {shown} is invalid: use {}",
            go_quote(&network)
        ));
    }
    let canonical = format!("{address}/{length}");
    if said.len() == before && address.is_ipv6() && canonical != range {
        let better = go_quote(&canonical);
        said.push(format!(
            "{path}: IPv6 CIDR value {shown} should be in RFC 5952 canonical format ({better})"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notations() {
        let path = Path::new("x");
        let said = |text: &str| {
            let mut said = Vec::new();
            if text.contains('/') {
                cidr(text, &path, &mut said);
            } else {
                ip(text, &path, &mut said);
            }
            said.join("; ")
        };
        assert_eq!(said("10.0.0.1"), "");
        assert_eq!(
            said("010.0.0.1"),
            "x: non-standard IP address \"010.0.0.1\" is invalid: use \"10.0.0.1\""
        );
        assert_eq!(
            said("FE80::1"),
            "x: IPv6 address \"FE80::1\" should be in RFC 5952 canonical format (\"fe80::1\")"
        );
        assert_eq!(said("10.0.0.0/8"), "");
        assert_eq!(
            said("10.0.0.1/8"),
            "x: CIDR value \"10.0.0.1/8\" is ambiguous in this context (should be \"10.0.0.0/8\" or \"10.0.0.1/32\"?)"
        );
    }
}
