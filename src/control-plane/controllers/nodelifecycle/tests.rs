#![allow(clippy::unwrap_used)]

use serde_json::json;

use super::*;
use crate::fixtures::{at, make_ready, object, pod};

fn node(ready: &str, taints: serde_json::Value) -> Node {
    object(json!({
        "metadata": {"name": "n1", "creationTimestamp": "1970-01-01T00:00:00Z"},
        "spec": {"taints": taints},
        "status": {"conditions": [{"type": "Ready", "status": ready}]},
    }))
}

fn observed(node: Node, last_beat: i64) -> Observed {
    Observed {
        presence: Presence::Known,
        node: Arc::new(node),
        last_beat: at(last_beat),
        grace: Duration::from_secs(40),
        is_lost: false,
        eviction_delay: None,
        is_refused: false,
        ready_pods: Vec::new(),
        disrupted: Disruption::None,
    }
}

fn plan(observed: &Observed) -> Plan {
    NodeLifecycleController::reconcile(observed, at(100))
}

#[test]
fn a_live_node_is_looked_at_when_its_grace_ends() {
    let plan = plan(&observed(node("True", json!(null)), 90));
    assert!(plan.is_nothing(), "{plan}");
    assert_eq!(plan.requeue_after, Some(Duration::from_secs(30)));
}

#[test]
fn a_silent_node_becomes_unknown_and_is_tainted() {
    let mut observed = observed(node("True", json!(null)), 60);
    let mut ready = pod("ns", "web");
    make_ready(&mut ready, at(0));
    observed.ready_pods = vec![Arc::new(ready)];
    let plan = plan(&observed);
    let lines = plan.lines();
    assert!(
        lines[0].contains("Kubelet stopped posting node status."),
        "{lines:?}"
    );
    assert!(
        lines[0].contains("Kubelet never posted node status."),
        "for pressures: {lines:?}"
    );
    assert!(
        lines[1].contains("unreachable") && lines[1].contains("NoExecute"),
        "{lines:?}"
    );
    assert!(
        lines[2].starts_with("write pods/status ns/web"),
        "{lines:?}"
    );
    assert_eq!(plan.events[0].reason, "NodeNotReady");
}

#[test]
fn a_lost_machine_does_not_wait_for_its_grace() {
    let mut observed = observed(node("True", json!(null)), 95);
    observed.is_lost = true;
    let lines = plan(&observed).lines();
    assert!(lines[0].contains("NodeStatusUnknown"), "{lines:?}");
    assert!(lines[1].contains("NoExecute"), "{lines:?}");
}

#[test]
fn a_delayed_eviction_leaves_only_the_scheduling_taint() {
    let mut observed = observed(node("True", json!(null)), 0);
    observed.eviction_delay = Some(Duration::from_secs(5));
    let plan = plan(&observed);
    let taints = &plan.lines()[1];
    assert!(
        taints.contains("NoSchedule") && !taints.contains("NoExecute"),
        "{taints}"
    );
    assert_eq!(plan.requeue_after, Some(Duration::from_secs(5)));
}

#[test]
fn a_refused_node_loses_the_eviction_taint_that_it_had() {
    let taints = json!([
        {"key": "node.kubernetes.io/unreachable", "effect": "NoExecute"},
        {"key": "node.kubernetes.io/unreachable", "effect": "NoSchedule"},
    ]);
    let mut observed = observed(node("Unknown", taints), 0);
    observed.is_refused = true;
    let lines = plan(&observed).lines().join("\n");
    assert!(
        lines.contains("NoSchedule") && !lines.contains("NoExecute"),
        "{lines}"
    );
}

#[test]
fn a_recovered_node_loses_only_our_taints() {
    let taints = json!([
        {"key": "node.kubernetes.io/unreachable", "effect": "NoExecute"},
        {"key": "node.kubernetes.io/unreachable", "effect": "NoSchedule"},
        {"key": "mine", "effect": "NoExecute"},
    ]);
    let plan = plan(&observed(node("True", taints), 90));
    let wanted =
        "write nodes n1 {\"spec\":{\"taints\":[{\"effect\":\"NoExecute\",\"key\":\"mine\"}]}}";
    assert_eq!(plan.lines(), [wanted]);
}

#[test]
fn nobody_is_evicted_when_everything_is_down() {
    let mut full = observed(node("False", json!(null)), 90);
    full.disrupted = Disruption::Full;
    let line = plan(&full).lines().remove(0);
    assert!(
        line.contains("NoSchedule") && !line.contains("NoExecute"),
        "{line}"
    );

    // For each change: whether it affects the other nodes, and the resulting state.
    let fleet = ZoneHealth::default();
    let change = |name: &str, ready: &str| {
        let mut node = node(ready, json!(null));
        node.metadata.name = Some(name.to_owned());
        let (old, new) = (None, Arc::new(node.clone()));
        let matters = fleet.note(&Change::Applied { old, new });
        (matters, fleet.disruption(&node))
    };
    assert_eq!(change("a", "False"), (true, Disruption::Full));
    assert_eq!(change("b", "True"), (true, Disruption::None));
    assert_eq!(change("c", "Unknown"), (false, Disruption::None));
    assert_eq!(change("d", "False"), (true, Disruption::Partial));
    assert_eq!(change("d", "True"), (true, Disruption::None));
}

#[test]
fn cordoned_and_pressed_nodes_take_no_pods() {
    let mut node = node("True", json!(null));
    node.spec.as_mut().unwrap().unschedulable = Some(true);
    let conditions = node.status.as_mut().unwrap().conditions.as_mut().unwrap();
    conditions.push(object(json!({"type": "DiskPressure", "status": "True"})));
    let line = plan(&observed(node, 90)).lines().remove(0);
    assert!(
        line.contains("disk-pressure") && line.contains("unschedulable"),
        "{line}"
    );
}

#[test]
fn the_taint_of_registration_stays_until_the_node_reports() {
    let mut node = node(
        "True",
        json!([{"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"}]),
    );
    node.status = None;
    let plan = plan(&observed(node, 90));
    assert!(plan.is_nothing(), "{plan}");
}

#[test]
fn a_zone_that_is_down_loses_its_pods_to_the_others() {
    let fleet = ZoneHealth::default();
    let note = |name: &str, ready: &str, zone: &str, labels: serde_json::Value| {
        let mut node = node(ready, json!(null));
        let mut all = json!({"topology.kubernetes.io/zone": zone});
        sampan_client::json::merge(&mut all, &labels);
        node.metadata.name = Some(name.to_owned());
        node.metadata.labels = object(all);
        let new = Arc::new(node.clone());
        fleet.note(&Change::Applied { old: None, new });
        fleet.disruption(&node)
    };
    let none = json!({});
    note("b1", "True", "b", none.clone());
    for name in ["a1", "a2", "a3"] {
        assert_eq!(note(name, "Unknown", "a", none.clone()), Disruption::None);
    }
    assert_eq!(note("a4", "True", "a", none.clone()), Disruption::Partial);
    assert_eq!(note("b1", "Unknown", "b", none.clone()), Disruption::None);
    assert_eq!(note("a4", "Unknown", "a", none), Disruption::Full);
    // An excluded node is not counted.
    let out = json!({"node.kubernetes.io/exclude-disruption": ""});
    assert_eq!(note("a5", "True", "a", out), Disruption::Full);
}

#[test]
fn nodes_are_greeted_and_taken_leave_of() {
    let mut observed = observed(node("True", json!(null)), 90);
    let events = |observed: &Observed| {
        let events = plan(observed).events;
        events
            .into_iter()
            .map(|event| event.message)
            .collect::<Vec<_>>()
    };
    assert!(events(&observed).is_empty());
    observed.presence = Presence::New;
    assert_eq!(
        events(&observed),
        ["Node n1 event: Registered Node n1 in Controller"]
    );
    observed.presence = Presence::Gone;
    assert_eq!(
        events(&observed),
        ["Node n1 event: Removing Node n1 from Controller"]
    );
    assert!(plan(&observed).actions.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_clock_that_jumps_silences_nobody() {
    let heartbeats = Heartbeats::default();
    heartbeats.beat("n1");
    tokio::time::advance(Duration::from_secs(3)).await;
    assert_eq!(heartbeats.last("n1", at(100)), at(97));
    assert_eq!(heartbeats.last("n1", at(90_000)), at(89_997));
}
