//! How Pod traffic travels between nodes: by direct routes, in VXLAN or in WireGuard.
//!
//! Each node publishes an [`OverlayReport`] on its Node. [`paths`] decides from two reports how
//! their nodes reach each other, so both come to the same result; [`links`] sets up the links.

pub(crate) mod links;
pub mod paths;
pub mod probe;
pub(crate) mod resolver;
pub mod site;
pub mod uplink;

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

pub use uplink::Uplink;

pub const VXLAN_PORT: u16 = 8472;
pub const WIREGUARD_PORT: u16 = 51820;
pub const VXLAN4_LINK: &str = "sampan-vx4";
pub const VXLAN6_LINK: &str = "sampan-vx6";
pub const WIREGUARD_LINK: &str = "sampan-wg";
pub const LINKS: [&str; 3] = [VXLAN4_LINK, VXLAN6_LINK, WIREGUARD_LINK];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Backend {
    #[default]
    HostGw,
    Vxlan,
    WireguardNative,
}

impl Backend {
    /// A value of `--flannel-backend`.
    pub fn parse(name: &str) -> Option<Self> {
        serde_json::from_value(name.into()).ok()
    }
}

/// What other nodes need to know of a node, besides its addresses and Pod CIDRs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OverlayReport {
    pub backend: Backend,
    /// The addresses of `--flannel-iface`. In their families, Pod traffic goes to them instead of the node IPs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub interface_ips: Vec<IpAddr>,
    /// Of the interface that has the node's address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// The node's Ethernet subnets that contain cluster nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub segments: Vec<IpNet>,
    /// WireGuard's, in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_key: Option<String>,
    /// Older versions report none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<site::SiteReport>,
}
