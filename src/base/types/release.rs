//! The version floor: the members of a cluster may be one release apart, and no more.
//!
//! Every decision that depends on another member's release is made here. A feature that the previous release lacks calls
//! [`require`]; it gets no fallback and no probe of its own.

use std::fmt;

use k8s_openapi::api::core::v1::Node;

/// A release without its patch number, which changes no protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release {
    major: u32,
    minor: u32,
}

impl Release {
    /// The release of this executable.
    pub const CURRENT: Self = Self::new(0, 9);
    /// The oldest release that may run beside this one.
    pub const PREVIOUS: Self = Self::new(0, 8);

    pub const fn new(major: u32, minor: u32) -> Self {
        Self { major, minor }
    }

    /// Reads `0.8`, `0.8.1` or `0.9.0-rc.1`.
    pub fn parse(version: &str) -> Option<Self> {
        let mut numbers = version.split('.');
        let major = numbers.next()?.parse().ok()?;
        let minor = numbers.next()?.parse().ok()?;
        Some(Self { major, minor })
    }

    /// Reads a `kubeletVersion` or a `gitVersion`, such as `v1.37.2+sampan0.8.0`. `None` for another distribution's.
    pub fn in_kubernetes_version(version: &str) -> Option<Self> {
        Self::parse(version.split_once("+sampan")?.1)
    }

    /// The release that the node's kubelet has last reported.
    pub fn of_node(node: &Node) -> Option<Self> {
        let info = node.status.as_ref()?.node_info.as_ref()?;
        Self::in_kubernetes_version(&info.kubelet_version)
    }

    /// Whether this executable refuses to run beside a member of that release.
    pub fn is_too_old(self) -> bool {
        self < Self::PREVIOUS
    }
}

impl fmt::Display for Release {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}.{}", self.major, self.minor)
    }
}

/// Why a member cannot join or reconnect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "Sampan {0} is too old for this cluster, which needs {floor} or newer. Copy the executable of {current} to that \
     machine, and run `sudo ./sampan install` there; its containers keep running",
    floor = Release::PREVIOUS,
    current = Release::CURRENT
)]
pub struct TooOld(pub Release);

/// Refuses a member that is below the floor.
pub fn admit(release: Release) -> Result<(), TooOld> {
    if release.is_too_old() {
        return Err(TooOld(release));
    }
    Ok(())
}

/// Whether the servers refuse this node's agent. Its silence then says nothing about its Pods.
pub fn is_refused(node: &Node) -> bool {
    Release::of_node(node).is_some_and(Release::is_too_old)
}

/// Why a node cannot take part in something.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NodeLacks {
    #[error(
        "{node} runs Sampan {found}, and this needs {needed} or newer: upgrade that node first"
    )]
    Upgrade {
        node: String,
        found: Release,
        needed: Release,
    },
    #[error("{node} does not report a release of Sampan, and this needs {needed} or newer")]
    Sampan { node: String, needed: Release },
}

/// Fails unless the node runs `needed` or a later release.
pub fn require(node: &Node, needed: Release) -> Result<(), NodeLacks> {
    let found = Release::of_node(node);
    let node = node.metadata.name.clone().unwrap_or_default();
    match found {
        Some(found) if found >= needed => Ok(()),
        Some(found) => Err(NodeLacks::Upgrade {
            node,
            found,
            needed,
        }),
        None => Err(NodeLacks::Sampan { node, needed }),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    fn node(version: &str) -> Node {
        let status = json!({"nodeInfo": {"kubeletVersion": version}});
        serde_json::from_value(json!({"metadata": {"name": "pi"}, "status": status})).unwrap()
    }

    #[test]
    fn the_floor_is_one_release_below_the_version_of_the_workspace() {
        let current = Release::parse(env!("CARGO_PKG_VERSION")).unwrap();
        assert_eq!(Release::CURRENT, current);
        if current.minor > 0 {
            let previous = Release::new(current.major, current.minor - 1);
            assert_eq!(Release::PREVIOUS, previous);
        }
    }

    #[test]
    fn releases_compare_as_numbers() {
        let releases =
            ["0.7.12", "0.9.0-rc.1", "0.10.0", "1.0"].map(|text| Release::parse(text).unwrap());
        assert!(releases.is_sorted());
        for text in ["", "0", "v0.8.0", "0.x.1", "0.99999999999.0"] {
            assert_eq!(Release::parse(text), None, "{text}");
        }
    }

    #[test]
    fn only_an_agent_of_sampan_below_the_floor_is_refused() {
        assert!(is_refused(&node("v1.37.2+sampan0.7.3")));
        let previous = format!("v1.37.2+sampan{}.0", Release::PREVIOUS);
        for version in [previous.as_str(), "v1.38.0+sampan7.0.0", "v1.34.3+k3s1", ""] {
            assert!(!is_refused(&node(version)), "{version}");
        }
    }

    #[test]
    fn a_requirement_names_the_node_to_upgrade() {
        let needed = Release::new(0, 9);
        assert_eq!(require(&node("v1.37.2+sampan0.10.0"), needed), Ok(()));
        let older = require(&node("v1.37.2+sampan0.8.4"), needed).unwrap_err();
        assert_eq!(
            older.to_string(),
            "pi runs Sampan 0.8, and this needs 0.9 or newer: upgrade that node first"
        );
        let foreign = require(&node("v1.34.3"), needed);
        assert!(matches!(foreign, Err(NodeLacks::Sampan { .. })));
    }
}
