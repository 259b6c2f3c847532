//! The addresses at which a LoadBalancer Service answers without listing them: the internal ones of nodes that have an
//! external one.
//!
//! They are the message of the condition [`keys::LOAD_BALANCER_UNLISTED_CONDITION`]. A node cannot derive them from its own
//! external address, which other nodes behind the same router may share.

use std::fmt;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;

use crate::keys;

const SEPARATOR: &str = ", ";
const BEHIND: &str = " behind ";

/// A node's internal address, and the external one that the Service lists instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnlistedAddress {
    pub internal: IpAddr,
    pub external: IpAddr,
}

impl fmt::Display for UnlistedAddress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}{BEHIND}{}", self.internal, self.external)
    }
}

/// The condition's message.
pub fn message(addresses: &[UnlistedAddress]) -> String {
    Vec::from_iter(addresses.iter().map(ToString::to_string)).join(SEPARATOR)
}

/// The internal addresses in a message. Each counts only while its external one is `listed`, because another controller
/// that replaces the list leaves the condition.
pub fn parse_unlisted(message: &str, listed: &[IpAddr]) -> Vec<IpAddr> {
    let parse = |entry: &str| {
        let (internal, external) = entry.split_once(BEHIND)?;
        listed.contains(&external.parse().ok()?).then_some(())?;
        internal.parse().ok()
    };
    message.split(SEPARATOR).filter_map(parse).collect()
}

/// The Service's message; empty if it lists all of its addresses.
pub fn message_of(service: &Service) -> &str {
    let conditions = service.status.iter().flat_map(|status| &status.conditions);
    conditions
        .flatten()
        .find(|condition| condition.type_ == keys::LOAD_BALANCER_UNLISTED_CONDITION)
        .map_or("", |condition| &condition.message)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn an_internal_address_counts_while_its_external_one_is_listed() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let pairs = [("10.0.0.1", "203.0.113.1"), ("fd00::1", "2001:db8::1")];
        let text = message(&pairs.map(|(internal, external)| UnlistedAddress {
            internal: ip(internal),
            external: ip(external),
        }));
        assert_eq!(
            text,
            "10.0.0.1 behind 203.0.113.1, fd00::1 behind 2001:db8::1"
        );
        assert_eq!(parse_unlisted(&text, &[ip("2001:db8::1")]), [ip("fd00::1")]);
        assert!(parse_unlisted(&text, &[ip("203.0.113.9")]).is_empty());
    }
}
