//! Watches the node's addresses at run time: a DHCP lease may bring a new one, or the machine may change networks.

use std::net::IpAddr;
use std::time::Duration;

use sampan_netlink::{Group, Monitor, Protocol};
use sampan_network::host_facts;

/// Changes come in bursts: the old address is removed, then the new one and its routes are added.
const SETTLE: Duration = Duration::from_millis(500);

/// Watches this machine's addresses.
pub(crate) struct AddressWatcher(Option<Monitor>);

impl AddressWatcher {
    /// Explicitly configured addresses are not watched.
    pub(crate) fn follow(are_given: bool) -> Self {
        if are_given {
            return Self(None);
        }
        let groups = [
            Group::Link,
            Group::Ipv4Address,
            Group::Ipv4Route,
            Group::Ipv6Address,
        ];
        match Monitor::open(Protocol::Route, &groups) {
            Ok(monitor) => Self(Some(monitor)),
            Err(error) => {
                tracing::warn!(%error, "a change of this machine's address will not be noticed");
                Self(None)
            }
        }
    }

    /// Returns the new addresses once the known ones are no longer this machine's, or were a placeholder.
    pub(crate) async fn changed(&mut self, known: &[IpAddr]) -> Vec<IpAddr> {
        let Some(monitor) = &mut self.0 else {
            return std::future::pending().await;
        };
        loop {
            // Check before the first event too: the address may have changed before the monitor was opened.
            if let Some(address) = host_facts::moved_address(known) {
                return vec![address];
            }
            if let Err(error) = monitor.changed(|_| true).await {
                tracing::warn!(%error, "cannot watch for address changes");
                return std::future::pending().await;
            }
            tokio::time::sleep(SETTLE).await;
        }
    }
}
