//! What components need to know of [sites](sampan_api::site). See `docs/decisions/0380-sites.md`.

mod endpoints;
pub mod secrets;

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use sampan_api::link::{self, Link};
use sampan_api::site::{self, Location};

use crate::nodes;

pub use endpoints::{LocalNodes, cut_off_endpoints};
pub use sampan_api::site::Relation;

fn label<'a>(node: &'a Node, key: &str) -> Option<&'a str> {
    node.metadata.labels.as_ref()?.get(key).map(String::as_str)
}

pub fn location(node: &Node) -> Location<'_> {
    Location {
        site: nodes::annotation(&node.metadata, site::ANNOTATION),
        link: Link::from_label(label(node, link::LABEL)),
    }
}

/// Whether the node's link is `wan` or `metered`.
pub fn is_remote(node: &Node) -> bool {
    location(node).link.is_remote()
}

pub fn relation(first: &Node, second: &Node) -> Relation {
    if first.metadata.name == second.metadata.name {
        return Relation::Same;
    }
    location(first).relation(location(second))
}

/// Whether the node is known to reach every server through an uplink, with or without `--link`.
pub fn is_behind_uplink(node: &Node, all: &[Arc<Node>]) -> bool {
    let mut servers = all
        .iter()
        .filter(|other| nodes::is_server(other))
        .peekable();
    let has_servers = servers.peek().is_some();
    let is_apart = servers.all(|server| relation(node, server) == Relation::Different);
    is_remote(node) || (has_servers && is_apart)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_of_version_0_4_is_located() -> serde_json::Result<()> {
        let node = serde_json::from_str(
            r#"{"metadata": {"labels": {"sampan.io/link": "metered"}, "annotations": {"sampan.io/site": "van@02:00:00:00:00:66"}}}"#,
        )?;
        let expected = Location {
            site: Some("van@02:00:00:00:00:66"),
            link: Link::Metered,
        };
        assert_eq!(location(&node), expected);
        Ok(())
    }
}
