//! The kind of network link between a node and the servers, as `--link` states it.

use std::time::Duration;

/// The Node label that holds the link. A node on the LAN has none.
pub const LABEL: &str = "sampan.io/link";

/// How often a metered node renews its Lease.
pub const METERED_LEASE_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Link {
    #[default]
    Lan,
    /// Slower than a LAN, and with outages.
    Wan,
    /// Like [`Link::Wan`], and every byte is paid for.
    Metered,
}

impl Link {
    /// An unknown value counts as `wan`, so that a misspelt label lifts no restriction.
    pub fn from_label(value: Option<&str>) -> Self {
        match value {
            None => Self::Lan,
            Some(value) if value.eq_ignore_ascii_case("lan") => Self::Lan,
            Some(value) if value.eq_ignore_ascii_case("metered") => Self::Metered,
            Some(_) => Self::Wan,
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Lan => "lan",
            Self::Wan => "wan",
            Self::Metered => "metered",
        }
    }

    pub fn is_remote(self) -> bool {
        self != Self::Lan
    }

    /// The shortest time without a Lease renewal after which such a node may count as not ready.
    pub fn min_grace_period(self) -> Duration {
        match self {
            Self::Lan | Self::Wan => Duration::ZERO,
            Self::Metered => 4 * METERED_LEASE_INTERVAL,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_that_is_not_understood_keeps_the_node_remote() {
        for link in [Link::Lan, Link::Wan, Link::Metered] {
            assert_eq!(Link::from_label(Some(link.as_str())), link);
        }
        assert_eq!(Link::from_label(None), Link::Lan);
        assert_eq!(Link::from_label(Some("Metered")), Link::Metered);
        assert_eq!(Link::from_label(Some("lte")), Link::Wan);
    }
}
