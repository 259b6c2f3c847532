//! NetworkPolicy, enforced in the nftables table `sampan-policy`, which exists while any policy
//! does.
//!
//! [`model`] holds the API state, [`render`] turns it into rules, and [`run`] keeps the kernel up
//! to date. The CNI plugin replies only once the [`Enforcer`] has loaded the new Pod's rules, so no
//! container runs without them.

mod internal;
#[cfg(test)]
mod lab;
mod model;
#[cfg(test)]
mod oracle;
mod render;
mod run;
#[cfg(test)]
mod tests;
mod verdict;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use sampan_client::ObjectKey;
use sampan_netlink::nft::{Connection, Family, Table};
use tokio::sync::{Mutex, mpsc, oneshot, watch};

pub use model::Direction;
pub use verdict::{Destination, Isolation, LabelMap, Party};

use self::internal::InternalNetworks;
use crate::ipam::Allocation;

pub const TABLE_NAME: &str = "sampan-policy";
pub const DROPS_METRIC: &str = "sampan_network_policy_drops_total";
/// After this the sandbox fails, and the kubelet retries.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(20);
const ADMISSION_QUEUE: usize = 64;

#[derive(Debug, Clone, Default)]
pub struct Settings {
    pub node_name: String,
    pub families: Vec<Family>,
    /// The addresses of the `kube-dns` Service, if the built-in DNS serves it.
    pub cluster_dns: Vec<IpAddr>,
    /// Watch all Pods only once a namespace has both a policy and a Pod on this node.
    pub is_metered: bool,
}

/// A sandbox on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Sandbox {
    pod: ObjectKey,
    link: String,
    addresses: Vec<IpAddr>,
}

struct Admission {
    pod: ObjectKey,
    uid: String,
    enforced: oneshot::Sender<()>,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "NetworkPolicies are not in force on this node yet; `sampan status` shows the component network-policy"
)]
pub(crate) struct NotEnforced;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Drops {
    pub pod: ObjectKey,
    pub direction: Direction,
    pub packets: u64,
}

/// Connects the CNI server with the loop that enforces policies. Clones share their state.
#[derive(Clone)]
pub struct Enforcer(Arc<Shared>);

struct Shared {
    /// `None` until the pod network has read its allocations.
    sandboxes: watch::Sender<Option<Vec<Sandbox>>>,
    admit: mpsc::Sender<Admission>,
    admissions: Mutex<mpsc::Receiver<Admission>>,
    /// Why the kernel refused the last change.
    error: watch::Sender<Option<String>>,
    internal_networks: parking_lot::RwLock<InternalNetworks>,
}

impl Default for Enforcer {
    fn default() -> Self {
        let (admit, admissions) = mpsc::channel(ADMISSION_QUEUE);
        Self(Arc::new(Shared {
            sandboxes: watch::Sender::new(None),
            admit,
            admissions: Mutex::new(admissions),
            error: watch::Sender::new(None),
            internal_networks: parking_lot::RwLock::default(),
        }))
    }
}

impl Enforcer {
    pub fn errors(&self) -> watch::Receiver<Option<String>> {
        self.0.error.subscribe()
    }

    /// The kernel's counters of the Pods that a policy isolates.
    pub fn drops(&self) -> Result<Vec<Drops>, sampan_netlink::Error> {
        let mut kernel = Connection::open()?;
        let mut rules = Vec::new();
        for family in [Family::Ip, Family::Ip6] {
            rules.extend(kernel.rules_of(&Table::new(family, TABLE_NAME))?);
        }
        let mut all: Vec<Drops> = Vec::new();
        for sandbox in self.0.sandboxes.borrow().iter().flatten() {
            for direction in Direction::BOTH {
                let chain = render::drop_chain(direction, &sandbox.link);
                for rule in rules.iter().filter(|rule| rule.chain == chain) {
                    let is_it =
                        |one: &&mut Drops| one.pod == sandbox.pod && one.direction == direction;
                    match all.iter_mut().find(is_it) {
                        Some(drops) => drops.packets += rule.packets,
                        None => all.push(Drops {
                            pod: sandbox.pod.clone(),
                            direction,
                            packets: rule.packets,
                        }),
                    }
                }
            }
        }
        Ok(all)
    }

    /// Whether all of a Pod's Docker networks are internal.
    pub(crate) fn encloses(&self, namespace: &str, networks: &[String]) -> bool {
        self.0.internal_networks.read().enclose(namespace, networks)
    }

    pub(crate) fn set_allocations<'a>(&self, allocations: impl Iterator<Item = &'a Allocation>) {
        let sandbox = |allocation: &Allocation| {
            let (namespace, name) = allocation.pod.split_once('/').unwrap_or_default();
            Sandbox {
                pod: ObjectKey::new(namespace, name),
                link: allocation.host_link.clone(),
                addresses: allocation.addresses.clone(),
            }
        };
        let sandboxes = allocations.map(sandbox).collect();
        self.0.sandboxes.send_replace(Some(sandboxes));
    }

    /// Returns once the policies that exist by now apply to the Pod, whose allocation must have been set.
    pub(crate) async fn admit(&self, pod: ObjectKey, uid: String) -> Result<(), NotEnforced> {
        let (enforced, done) = oneshot::channel();
        let admitted = async {
            let admission = Admission { pod, uid, enforced };
            self.0.admit.send(admission).await.ok()?;
            done.await.ok()
        };
        let admitted = tokio::time::timeout(ADMISSION_TIMEOUT, admitted).await;
        admitted.ok().flatten().ok_or(NotEnforced)
    }
}
