//! Which remote nodes a node at home reaches on the pod network. The scheduler lets home's workloads go only to those.

use sampan_config::Settings;
use sampan_config::settings::NodeLink;
use sampan_network::overlay::Backend;
use sampan_network::plan::NodeFacts;

use super::facts;
use super::probes::PathProbe;

/// The names of the remote nodes that this node may be able to call. Empty unless it is at home.
pub(super) fn callable_nodes(settings: &Settings) -> Vec<String> {
    if settings.link != NodeLink::Lan {
        return Vec::new();
    }
    let callable = facts::other_nodes(settings).into_iter().filter(is_callable);
    let mut names = Vec::from_iter(callable.map(|node| node.name));
    names.sort();
    names
}

/// Without WireGuard's keepalives, a metered node behind NAT answers only shortly after it has sent something itself.
fn is_callable(node: &NodeFacts) -> bool {
    let Some(report) = node.report.as_ref() else {
        return false;
    };
    let relies_on_keepalives = report.backend == Backend::WireguardNative
        && report.interface_ips.is_empty()
        && node.external_addresses.is_empty();
    node.is_remote && !node.pod_cidrs.is_empty() && !(node.is_metered && relies_on_keepalives)
}

/// Which other nodes are probed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeScope {
    AllSites,
    /// Only paths between nodes at home. A site behind NAT has no path by default, which is no fault.
    Home,
}

impl ProbeScope {
    pub(super) fn includes(self, own: NodeLink, is_other_remote: bool) -> bool {
        self == Self::AllSites || (own == NodeLink::Lan && !is_other_remote)
    }
}

/// Those of the nodes that were probed, and answered in every address family.
pub(super) fn answering<'a>(names: &'a [String], probes: &[PathProbe]) -> Vec<&'a str> {
    let has_answered = |name: &&str| {
        let mut own = probes.iter().filter(|probe| probe.node == *name).peekable();
        own.peek().is_some() && own.all(|probe| probe.fault.is_none())
    };
    let names = names.iter().map(String::as_str);
    names.filter(has_answered).collect()
}
