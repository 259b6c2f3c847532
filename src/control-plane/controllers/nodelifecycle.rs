//! Node lifecycle controller: maintains the conditions and taints of unhealthy nodes, and their pods' readiness.
//!
//! A heartbeat is a renewal of the node's Lease or Ready condition. Heartbeats are timed by the local clock, so clock
//! skew does not matter. After the grace period without one, the node's conditions become Unknown, and conditions
//! become taints. While most of the cluster is down no pods are evicted, since the control plane is then the more
//! likely cause. A node whose machine is known to be down skips the grace period.

mod health;
mod heartbeats;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, NodeCondition, Pod};
use parking_lot::{Mutex, MutexGuard};
use sampan_client::runtime::{Controller, Plan, Watches};
use sampan_client::{Change, Lister, ObjectKey, site};
use sampan_util::{Clock, task};
use tokio::sync::watch;
use tokio::time::Instant;

use self::heartbeats::Heartbeats;
use crate::{Settings, owner, pods};

const LEASE_NAMESPACE: &str = "kube-node-lease";
/// Grace period of a node that has never reported its status.
const STARTUP_GRACE: Duration = Duration::from_secs(60);

/// When each lost machine was last heard from, by node name.
pub type LostNodes = watch::Receiver<BTreeMap<String, Instant>>;

/// Returns once the store has got through the writes that wait for it.
pub type StoreProbe = Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

/// For how long a node may be unready because its upgrade can still roll back.
pub type RollbackWindow = fn(&Node) -> Option<Duration>;

/// Total and unhealthy nodes per zone. Updated incrementally, since counting in every reconcile would be quadratic.
#[derive(Clone, Default)]
struct ZoneHealth(Arc<Mutex<Zones>>);

#[derive(Default)]
struct Zones {
    /// The zone of each node, and whether the node is unhealthy.
    nodes: HashMap<String, (String, bool)>,
    counts: BTreeMap<String, ZoneCount>,
}

#[derive(Debug, Clone, Copy, Default)]
struct ZoneCount {
    all: usize,
    down: usize,
}

impl ZoneHealth {
    fn zones(&self) -> MutexGuard<'_, Zones> {
        self.0.lock()
    }

    /// Returns whether the change alters any zone's disruption state.
    fn note(&self, change: &Change<Node>) -> bool {
        let node = change.object();
        let name = owner::name(&node.metadata).to_owned();
        let mut zones = self.zones();
        let before = zones.disruptions();
        zones.remove(&name);
        if matches!(change, Change::Applied { .. }) && !is_excluded(node) {
            zones.add(name, zone_of(node), !is_ready(node));
        }
        before != zones.disruptions()
    }

    fn disruption(&self, node: &Node) -> Disruption {
        let disruptions = self.zones().disruptions();
        let own = disruptions.get(&zone_of(node)).copied();
        own.unwrap_or(Disruption::None)
    }
}

impl Zones {
    fn add(&mut self, name: String, zone: String, is_down: bool) {
        let count = self.counts.entry(zone.clone()).or_default();
        count.all += 1;
        count.down += usize::from(is_down);
        self.nodes.insert(name, (zone, is_down));
    }

    fn remove(&mut self, name: &str) {
        let Some((zone, is_down)) = self.nodes.remove(name) else {
            return;
        };
        if let Some(count) = self.counts.get_mut(&zone) {
            count.all -= 1;
            count.down -= usize::from(is_down);
        }
        self.counts.retain(|_, count| count.all > 0);
    }

    /// Pods are evicted from a fully unhealthy zone, unless all other zones are down too.
    fn disruptions(&self) -> BTreeMap<String, Disruption> {
        let is_full = self.counts.values().all(|count| count.down == count.all);
        let of_zone = |count: &ZoneCount| match is_full {
            true => Disruption::Full,
            false => disruption(*count),
        };
        let zones = self.counts.iter();
        zones
            .map(|(zone, count)| (zone.clone(), of_zone(count)))
            .collect()
    }
}

/// Region and zone; the legacy labels take precedence. Remote nodes count apart, so that their outages do not suspend
/// evictions on the LAN.
fn zone_of(node: &Node) -> String {
    let label = |keys: [&str; 2]| {
        let labels = node.metadata.labels.as_ref()?;
        keys.iter().find_map(|key| labels.get(*key)).cloned()
    };
    let parts = ["region", "zone"].map(|part| {
        let older = format!("failure-domain.beta.kubernetes.io/{part}");
        let present = format!("topology.kubernetes.io/{part}");
        label([&older, &present]).unwrap_or_default()
    });
    format!("{}\0{}", parts.join("\0"), site::is_remote(node))
}

/// Whether the node is labelled to be excluded from the disruption counts.
fn is_excluded(node: &Node) -> bool {
    let labels = node.metadata.labels.as_ref();
    labels.is_some_and(|labels| labels.contains_key("node.kubernetes.io/exclude-disruption"))
}

pub struct NodeLifecycleController {
    nodes: Lister<Node>,
    pods: Lister<Pod>,
    heartbeats: Heartbeats,
    fleet: ZoneHealth,
    /// The UID of each node, as of its last reconcile.
    known: Mutex<HashMap<String, Option<String>>>,
    clock: Clock,
    grace: Duration,
    lost: Option<LostNodes>,
    replaces_pods_early: bool,
    rollback_window: RollbackWindow,
    reboot_window: RollbackWindow,
    is_refused: fn(&Node) -> bool,
}

/// Whether a node is seen for the first or for the last time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Presence {
    New,
    Known,
    Gone,
}

pub struct Observed {
    pub(crate) presence: Presence,
    pub(crate) node: Arc<Node>,
    pub(crate) last_beat: Timestamp,
    pub(crate) grace: Duration,
    /// Its machine is known to be down.
    pub(crate) is_lost: bool,
    /// It stopped reporting together with most other nodes, or is being upgraded or rebooted, so evictions are delayed by this long.
    pub(crate) eviction_delay: Option<Duration>,
    /// The servers turn its agent away, so its silence says nothing about its Pods.
    pub(crate) is_refused: bool,
    /// Pods on an unreachable node that are still marked ready.
    pub(crate) ready_pods: Vec<Arc<Pod>>,
    /// Whether so many nodes are unhealthy that evictions are suspended.
    pub(crate) disrupted: Disruption,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Disruption {
    None,
    /// Existing `NoExecute` taints stay; no new ones are added.
    Partial,
    /// `NoExecute` taints are removed.
    Full,
}

impl Controller<Settings> for NodeLifecycleController {
    const NAME: &'static str = "node-lifecycle-controller";
    const IDENTITY: &'static str = "node-controller";
    const COMPONENT: &'static str = "node-controller";

    type Observed = Observed;

    fn new(watches: &mut Watches<'_>, settings: &Settings) -> Self {
        let heartbeats = Heartbeats::default();
        let clock = settings.clock.clone();
        let nodes = watches.reads::<Node>();
        let fleet = ZoneHealth::default();
        let (all, beats) = (nodes.clone(), heartbeats.clone());
        let noted = fleet.clone();
        watches.mapped::<Node>(move |change| {
            note_beat(change, &beats);
            // A change of disruption state affects all nodes.
            match noted.note(change) {
                true => keys_of_all(&all),
                false => vec![ObjectKey::of(&change.object().metadata)],
            }
        });
        let (all, beats) = (nodes.clone(), heartbeats.clone());
        watches.mapped::<Lease>(move |change| keys_of_lease(change, &all, &beats));
        if let Some(probe) = settings.store_probe.clone() {
            drop(task::spawn("stalls", heartbeats.watch_stalls(probe)));
        }
        if let Some(mut lost) = settings.lost_nodes.clone() {
            let queue = watches.queue();
            drop(task::spawn("lost-nodes", async move {
                while lost.changed().await.is_ok() {
                    for node in lost.borrow().keys() {
                        queue.add(ObjectKey::cluster(node.clone()));
                    }
                }
            }));
        }
        Self {
            lost: settings.lost_nodes.clone(),
            rollback_window: settings.rollback_window,
            reboot_window: settings.reboot_window,
            is_refused: settings.is_refused,
            replaces_pods_early: settings.replaces_pods_early,
            pods: watches.reads::<Pod>(),
            nodes,
            heartbeats,
            fleet,
            known: Mutex::default(),
            clock,
            grace: settings.node_grace_period,
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Observed> {
        let (node, presence) = self.meet(key)?;
        let now = now(&self.clock);
        let last_beat = self.heartbeats.last(&key.name, now);
        let ready_pods = if ready(&node).is_some_and(|ready| ready.status == "Unknown") {
            self.ready_pods(&key.name)
        } else {
            Vec::new()
        };
        let last_heard = self.lost.as_ref();
        let last_heard = last_heard.and_then(|lost| lost.borrow().get(&key.name).copied());
        let is_lost = last_heard.is_some_and(|at| !self.heartbeats.contradict(&key.name, at));
        let may_delay = self.replaces_pods_early && !is_lost;
        let window = (self.rollback_window)(&node).filter(|_| !is_lost);
        let window = window.max((self.reboot_window)(&node));
        Some(Observed {
            is_lost,
            eviction_delay: may_delay
                .then(|| self.heartbeats.eviction_delay(&key.name))
                .flatten()
                .max(window.and_then(|window| rest_of_window(&node, window, now))),
            is_refused: (self.is_refused)(&node),
            presence,
            grace: self.grace_of(&node),
            last_beat,
            ready_pods,
            disrupted: self.fleet.disruption(&node),
            node,
        })
    }

    fn reconcile(observed: &Observed, now: Timestamp) -> Plan {
        health::plan(observed, now)
    }
}

impl NodeLifecycleController {
    /// The node, or only its name and UID if it was deleted.
    fn meet(&self, key: &ObjectKey) -> Option<(Arc<Node>, Presence)> {
        let mut known = self.known.lock();
        let Some(node) = self.nodes.get_key(key) else {
            let mut gone = Node::default();
            gone.metadata.uid = known.remove(&key.name)?;
            gone.metadata.name = Some(key.name.clone());
            return Some((Arc::new(gone), Presence::Gone));
        };
        let before = known.insert(key.name.clone(), node.metadata.uid.clone());
        let presence = before.map_or(Presence::New, |_| Presence::Known);
        Some((node, presence))
    }

    fn grace_of(&self, node: &Node) -> Duration {
        let grace = self.grace.max(site::location(node).link.min_grace_period());
        if ready(node).is_some() {
            grace
        } else {
            grace.max(STARTUP_GRACE)
        }
    }

    fn ready_pods(&self, node: &str) -> Vec<Arc<Pod>> {
        let mut pods = self.pods.on_node(node);
        pods.retain(|pod| pods::is_ready(pod));
        pods
    }
}

/// What is left of a window that opens when the node stops being ready.
fn rest_of_window(node: &Node, window: Duration, now: Timestamp) -> Option<Duration> {
    let unready = ready(node).filter(|ready| ready.status != "True");
    let since = unready.and_then(|ready| ready.last_transition_time.as_ref());
    window.checked_sub(since.map_or(Duration::ZERO, |since| pods::until(since.0, now)))
}

fn now(clock: &Clock) -> Timestamp {
    Timestamp::try_from(clock.now()).unwrap_or(Timestamp::UNIX_EPOCH)
}

pub(crate) fn condition<'a>(node: &'a Node, kind: &str) -> Option<&'a NodeCondition> {
    let conditions = node.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == kind)
}

pub(crate) fn ready(node: &Node) -> Option<&NodeCondition> {
    condition(node, "Ready")
}

fn is_ready(node: &Node) -> bool {
    ready(node).is_some_and(|ready| ready.status == "True")
}

/// A node that is new, or has renewed its Ready condition itself, is alive.
fn note_beat(change: &Change<Node>, heartbeats: &Heartbeats) {
    let name = owner::name(&change.object().metadata);
    let beat = |node: &Node| ready(node).and_then(|ready| ready.last_heartbeat_time.clone());
    match change {
        Change::Deleted(_) => heartbeats.forget(name),
        Change::Applied { old: None, .. } => heartbeats.first_seen(name),
        Change::Applied {
            old: Some(old),
            new,
        } => {
            let vouches = ready(new).is_some_and(|ready| ready.status != "Unknown");
            if vouches && beat(old) != beat(new) {
                heartbeats.beat(name);
            }
        }
    }
    heartbeats.set_link(name, site::location(change.object()).link);
}

fn keys_of_all(nodes: &Lister<Node>) -> Vec<ObjectKey> {
    let nodes = nodes.list(None);
    let nodes = nodes.iter();
    nodes.map(|node| ObjectKey::of(&node.metadata)).collect()
}

/// A renewed Lease is a heartbeat; it triggers a reconcile only if the node is not ready.
fn keys_of_lease(
    change: &Change<Lease>,
    nodes: &Lister<Node>,
    heartbeats: &Heartbeats,
) -> Vec<ObjectKey> {
    let Change::Applied { old, new } = change else {
        return Vec::new();
    };
    if new.metadata.namespace.as_deref() != Some(LEASE_NAMESPACE) {
        return Vec::new();
    }
    let name = new.metadata.name.clone().unwrap_or_default();
    match old {
        Some(old) if old.spec != new.spec => heartbeats.beat(&name),
        _ => heartbeats.first_seen(&name),
    }
    match nodes.get(None, &name) {
        Some(node) if !is_ready(&node) => vec![ObjectKey::cluster(name)],
        _ => Vec::new(),
    }
}

/// A zone is partially disrupted if more than two and at least 55% of its nodes are down, but not all.
fn disruption(ZoneCount { all, down }: ZoneCount) -> Disruption {
    if down < all && down > 2 && down * 100 >= all * 55 {
        Disruption::Partial
    } else {
        Disruption::None
    }
}

#[cfg(test)]
mod tests;
