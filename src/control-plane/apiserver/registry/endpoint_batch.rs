//! Holds back the changes to EndpointSlices that a metered node does not need at once, and sends only the last state of
//! each. No other resource ever waits. See `docs/decisions/0375-agent-traffic.md`.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use sampan_api::meta::{at, items, text};
use sampan_api::site;
use sampan_client::WatchEvent;
use sampan_types::keys;
use serde_json::Value;
use tokio::time::Instant;

/// Long enough for the steps of one rollout.
const SHORT_DELAY: Duration = Duration::from_secs(10);
/// Within the history's age, so that a node that reconnects can resume. A path may also have come up since its last probe.
const LONG_DELAY: Duration = Duration::from_secs(180);
/// Bounds the memory of a watch.
const MAX_HELD: usize = 256;

/// How soon a node needs a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Urgency {
    /// Endpoints at its own site, and the servers' addresses.
    Now,
    /// Pods elsewhere that it may reach.
    Soon,
    /// Addresses outside the cluster, of which nothing is known. Only a slice that keeps changing waits for long.
    Throttled,
    /// Pods that it cannot reach, and fields that it does not use.
    Unused,
}

/// Where an endpoint is, as seen from the metered node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    OwnSite,
    Elsewhere,
    Unreachable,
    Outside,
}

/// What routes depend on, besides the endpoints.
const SHARED_FIELDS: [&[&str]; 3] = [
    &["ports"],
    &["metadata", "labels"],
    &["metadata", "annotations", keys::CUT_OFF_PODS],
];

/// The urgency for the node `own` of a change to a slice. A slice or a Node that does not exist is `Null`.
pub(super) fn urgency(
    own: &str,
    [old, new]: [&Value; 2],
    get_node: impl Fn(&str) -> Value,
) -> Urgency {
    let is_of_servers = |slice| {
        text(slice, &["metadata", "namespace"]) == "default"
            && text(slice, &["metadata", "labels", "kubernetes.io/service-name"]) == "kubernetes"
    };
    if is_of_servers(old) || is_of_servers(new) {
        return Urgency::Now;
    }

    let [before, after] = [old, new].map(|slice| items(slice, &["endpoints"]));
    let are_all_changed = SHARED_FIELDS
        .iter()
        .any(|path| at(old, path) != at(new, path));
    let own_node = get_node(own);
    let mut nodes = BTreeMap::new();
    let mut all = Vec::new();
    let mut changed = Vec::new();
    for (endpoints, others) in [(before, after), (after, before)] {
        for endpoint in endpoints {
            let name = text(endpoint, &["nodeName"]);
            let node = nodes.entry(name).or_insert_with(|| get_node(name));
            let found = reach(endpoint, node, own, &own_node);
            all.push(found);
            if are_all_changed || !others.contains(endpoint) {
                changed.push(found);
            }
        }
    }

    // The loss of an unreachable endpoint matters as long as the Service has others.
    let is_useless = all.iter().all(|found| *found == Reach::Unreachable);
    if changed.contains(&Reach::OwnSite) {
        Urgency::Now
    } else if changed.is_empty() || is_useless {
        Urgency::Unused
    } else if changed.iter().all(|found| *found == Reach::Outside) {
        Urgency::Throttled
    } else {
        Urgency::Soon
    }
}

fn reach(endpoint: &Value, node: &Value, own: &str, own_node: &Value) -> Reach {
    let annotation = |node, key| text(node, &["metadata", "annotations", key]);
    let name = text(endpoint, &["nodeName"]);
    if name.is_empty() {
        return Reach::Outside;
    }
    let own_site = annotation(own_node, site::ANNOTATION);
    if name == own || (!own_site.is_empty() && own_site == annotation(node, site::ANNOTATION)) {
        return Reach::OwnSite;
    }

    // The probes say nothing about Pods on the host's network.
    let mut node_addresses = items(node, &["status", "addresses"]).iter();
    let addresses = items(endpoint, &["addresses"]);
    let is_of_host = node_addresses.any(|entry| addresses.contains(&entry["address"]));
    let mut unreachable = annotation(own_node, keys::UNREACHABLE_NODES).split(',');
    if !is_of_host && unreachable.any(|listed| listed == name) {
        Reach::Unreachable
    } else {
        Reach::Elsewhere
    }
}

/// The events that one watch holds back. They leave together, since a client resumes from the last revision that it got.
#[derive(Default)]
pub(super) struct Batch {
    /// The last event of each key, in the order of their revisions.
    held: Vec<(String, WatchEvent)>,
    due: Option<Instant>,
    /// When the last throttled change of a key was or is due.
    throttled: HashMap<String, Instant>,
}

impl Batch {
    pub(super) fn push(&mut self, key: &str, event: WatchEvent, urgency: Urgency, now: Instant) {
        self.held.retain(|(held, _)| held != key);
        self.held.push((key.to_owned(), event));
        let due = match urgency {
            _ if self.held.len() >= MAX_HELD => now,
            Urgency::Now => now,
            Urgency::Soon => now + SHORT_DELAY,
            Urgency::Throttled => self.throttle(key, now),
            Urgency::Unused => now + LONG_DELAY,
        };
        self.due = Some(self.due.map_or(due, |earlier| earlier.min(due)));
    }

    fn throttle(&mut self, key: &str, now: Instant) -> Instant {
        self.throttled.retain(|_, due| now < *due + LONG_DELAY);
        let due = match self.throttled.get(key) {
            Some(pending) if now < *pending => *pending,
            Some(past) => *past + LONG_DELAY,
            None => now + SHORT_DELAY,
        };
        self.throttled.insert(key.to_owned(), due);
        due
    }

    /// When the held events must leave; `None` if there are none.
    pub(super) fn due(&self) -> Option<Instant> {
        self.due
    }

    pub(super) fn take(&mut self) -> impl Iterator<Item = WatchEvent> + use<> {
        self.due = None;
        let held = std::mem::take(&mut self.held);
        held.into_iter().map(|(_, event)| event)
    }
}

#[cfg(test)]
mod tests {
    use sampan_client::EventKind;
    use serde_json::json;

    use super::*;

    fn get_node(name: &str) -> Value {
        let site = if name.starts_with("shed") { "a" } else { "b" };
        let annotations = json!({site::ANNOTATION: site, keys::UNREACHABLE_NODES: "pi,van"});
        json!({"metadata": {"annotations": annotations}, "status": {"addresses": [{"address": "host"}]}})
    }

    /// `NODE/ADDRESS` for each endpoint, or `-` for no slice.
    fn slice(endpoints: &str) -> Value {
        if endpoints == "-" {
            return Value::Null;
        }
        let endpoints = endpoints.split(' ').filter_map(|text| text.split_once('/'));
        let endpoints =
            endpoints.map(|(node, address)| json!({"nodeName": node, "addresses": [address]}));
        json!({"ports": [{"port": 80}], "endpoints": Value::from_iter(endpoints)})
    }

    #[test]
    fn a_change_is_as_urgent_as_the_site_can_use_it() {
        for (old, new, expected) in [
            ("shed/1", "", Urgency::Now),
            ("-", "shed-2/1", Urgency::Now),
            ("shed/1 pi/2", "-", Urgency::Now),
            ("nas/1", "nas/2", Urgency::Soon),
            ("pi/1", "pi/host", Urgency::Soon),
            ("shed/1 pi/2", "shed/1", Urgency::Soon),
            ("/1", "/2", Urgency::Throttled),
            ("pi/1", "pi/2 van/3", Urgency::Unused),
            ("pi/1", "-", Urgency::Unused),
            ("shed/1 nas/2", "nas/2 shed/1", Urgency::Unused),
        ] {
            let found = urgency("shed", [&slice(old), &slice(new)], get_node);
            assert_eq!(found, expected, "{old} to {new}");
        }
    }

    #[test]
    fn new_ports_and_the_servers_addresses_do_not_wait() {
        let mut moved = slice("shed/1");
        moved["ports"][0]["port"] = 81.into();
        let found = urgency("shed", [&slice("shed/1"), &moved], get_node);
        assert_eq!(found, Urgency::Now);

        let mut servers = slice("/2");
        let labels = json!({"kubernetes.io/service-name": "kubernetes"});
        servers["metadata"] = json!({"namespace": "default", "labels": labels});
        let found = urgency("shed", [&slice("/1"), &servers], get_node);
        assert_eq!(found, Urgency::Now);
    }

    #[test]
    fn without_a_probe_every_node_counts_as_reachable() {
        let found = urgency("shed", [&slice("pi/1"), &slice("pi/2")], |_| Value::Null);
        assert_eq!(found, Urgency::Soon);
    }

    #[test]
    fn only_a_slice_that_keeps_changing_is_throttled() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut batch = Batch::default();
        for (key, now, expected) in [
            ("a", 0, 10),
            ("a", 60, 190),
            ("a", 120, 190),
            ("b", 130, 140),
            ("a", 900, 910),
        ] {
            let event = WatchEvent {
                kind: EventKind::Modified,
                object: key.into(),
            };
            batch.push(key, event, Urgency::Throttled, at(now));
            assert_eq!(batch.due(), Some(at(expected)), "{key} at {now}");
            assert_eq!(batch.take().count(), 1);
        }
    }
}
