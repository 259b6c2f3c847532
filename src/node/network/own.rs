//! The node's own ports, which pods may not use as host ports: that would make the API server and
//! the kubelet unreachable, even for administrators.

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;
use std::path::Path;

use sampan_util::listeners;

use crate::ipam::PortMapping;

/// The first host port on which this process listens for external connections.
pub(crate) fn taken(mappings: &[PortMapping], node_addresses: &BTreeSet<IpAddr>) -> Option<u16> {
    let tcp = mappings
        .iter()
        .filter(|mapping| mapping.protocol.eq_ignore_ascii_case("tcp"));
    let wanted: HashSet<u16> = tcp.map(|mapping| mapping.host_port).collect();
    if wanted.is_empty() {
        return None;
    }
    let is_open = |ip: IpAddr| ip.is_unspecified() || node_addresses.contains(&ip);
    let fits = |ip, port| wanted.contains(&port) && is_open(ip);
    // Only this thread may have entered the node's network namespace.
    let (process, network) = (Path::new("/proc/self"), Path::new("/proc/thread-self"));
    listeners::port_of(process, network, fits)
}
