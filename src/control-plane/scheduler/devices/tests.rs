#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};

use super::*;

const DRIVER: &str = "gpu.example";

fn applied<K: serde::de::DeserializeOwned>(object: Value) -> Change<K> {
    Change::Applied {
        old: None,
        new: Arc::new(serde_json::from_value(object).unwrap()),
    }
}

/// A cluster with one class of devices.
struct World {
    devices: Devices,
    pod: PodInfo,
}

impl World {
    fn new() -> Self {
        let mut world = Self {
            devices: Devices::default(),
            pod: pod("p"),
        };
        world.class(
            "gpu",
            json!({"selectors": [{"cel": {"expression": "device.driver == 'gpu.example'"}}]}),
        );
        world
    }

    fn class(&mut self, name: &str, spec: Value) {
        let class = json!({"metadata": {"name": name}, "spec": spec});
        self.devices.take_in(Event::Class(applied(class)));
    }

    /// Devices of a pool of the node's own.
    fn slice(&mut self, node: &str, devices: Value) {
        self.pool(
            node,
            json!({"nodeName": node, "pool": {"name": node, "generation": 1, "resourceSliceCount": 1}, "devices": devices}),
        );
    }

    fn pool(&mut self, name: &str, mut spec: Value) {
        spec["driver"] = json!(DRIVER);
        let slice = json!({"metadata": {"name": name}, "spec": spec});
        self.devices.take_in(Event::Slice(applied(slice)));
    }

    /// A claim that the pod uses.
    fn claim(&mut self, name: &str, devices: Value) {
        self.known_claim(name, devices, json!({}));
        self.pod.pending_mut().devices.push(ClaimRef {
            name: name.to_owned(),
            own: false,
        });
    }

    fn known_claim(&mut self, name: &str, devices: Value, status: Value) {
        let claim = json!({"metadata": {"namespace": "n", "name": name, "uid": format!("00000000-0000-4000-8000-{name:0>12}")},
            "spec": {"devices": devices}, "status": status});
        self.devices.take_in(Event::Claim(applied(claim)));
    }

    /// `REQUEST=DEVICE` for everything that the pod would get on the node, or why it gets nothing.
    fn on(&self, name: &str) -> Result<Vec<String>, String> {
        let needs = self
            .devices
            .needs(&self.pod)
            .map_err(|why| why.to_string())?;
        needs.check(&node(name)).map_err(|why| why.to_string())?;
        let choice = needs.choose(&node(name)).unwrap();
        Ok(results(&choice)
            .map(|result| format!("{}={}", result.request, result.device))
            .collect())
    }
}

fn results(choice: &DeviceAssignments) -> impl Iterator<Item = &DeviceRequestAllocationResult> {
    let allocations = choice
        .iter()
        .filter_map(|served| served.allocation.as_ref());
    allocations.flat_map(|allocation| {
        allocation
            .devices
            .as_ref()
            .unwrap()
            .results
            .as_ref()
            .unwrap()
    })
}

fn pod(name: &str) -> PodInfo {
    let pod = json!({"metadata": {"namespace": "n", "name": name, "uid": name}, "spec": {"containers": []}});
    PodInfo::new(&serde_json::from_value(pod).unwrap())
}

fn node(name: &str) -> NodeInfo {
    let node = json!({"metadata": {"name": name, "labels": {"name": name}}});
    NodeInfo::new(&serde_json::from_value(node).unwrap())
}

fn request(name: &str, rest: Value) -> Value {
    let mut exactly = json!({"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 1});
    let more = rest.as_object().cloned().unwrap_or_default();
    exactly.as_object_mut().unwrap().extend(more);
    json!({"name": name, "exactly": exactly})
}

fn wants(expression: &str) -> Value {
    json!({"selectors": [{"cel": {"expression": expression}}]})
}

fn with_model(name: &str, model: &str) -> Value {
    json!({"name": name, "attributes": {"model": {"string": model}}})
}

fn texts(all: &[&str]) -> Result<Vec<String>, String> {
    Ok(all.iter().map(|text| (*text).to_owned()).collect())
}

fn refused(why: &str) -> Result<Vec<String>, String> {
    Err(why.to_owned())
}

#[test]
fn a_claim_gets_a_device_of_the_node_that_suits_it() {
    let mut world = World::new();
    world.slice(
        "a",
        json!([with_model("old", "k80"), with_model("new", "a100")]),
    );
    world.slice("b", json!([with_model("old", "k80")]));
    let expression = "device.attributes['gpu.example'].model == 'a100'";
    world.claim(
        "1",
        json!({"requests": [request("gpu", wants(expression))]}),
    );
    assert_eq!(world.on("a"), texts(&["gpu=new"]));
    assert_eq!(world.on("b"), refused(NOT_ENOUGH));
    assert_eq!(world.on("c"), refused(NOT_ENOUGH));
    let choice = world
        .devices
        .needs(&world.pod)
        .unwrap()
        .choose(&node("a"))
        .unwrap();
    let selector = choice[0]
        .allocation
        .as_ref()
        .unwrap()
        .node_selector
        .as_ref()
        .unwrap();
    let fields = selector.node_selector_terms[0]
        .match_fields
        .as_ref()
        .unwrap();
    assert_eq!(fields[0].values.as_deref().unwrap(), ["a"]);
}

#[test]
fn nobody_gets_what_others_have() {
    let mut world = World::new();
    world.slice("a", json!([{"name": "0"}, {"name": "1"}, {"name": "2"}]));
    let result =
        |device| json!({"request": "gpu", "driver": DRIVER, "pool": "a", "device": device});
    let one = json!({"requests": [request("gpu", json!({}))]});
    let status = json!({"allocation": {"devices": {"results": [result("0")]}}});
    world.known_claim("7", one.clone(), status);
    let mut other = pod("other");
    world.claim("8", one.clone());
    std::mem::swap(&mut other.pending, &mut world.pod.pending);
    let choice = world
        .devices
        .needs(&other)
        .unwrap()
        .choose(&node("a"))
        .unwrap();
    assert_eq!(results(&choice).next().unwrap().device, "1");
    world.devices.reserve(other.uid.clone(), choice);
    world.claim("1", one);
    assert_eq!(world.on("a"), texts(&["gpu=2"]));
    std::mem::swap(&mut other.pending, &mut world.pod.pending);
    let pending = "resource claim n/8 is in the process of being allocated";
    assert_eq!(world.on("a"), refused(pending));
    assert!(world.devices.release(&other.uid));
    assert_eq!(world.on("a"), texts(&["gpu=1"]));
}

#[test]
fn all_claims_of_a_pod_are_served_or_none() {
    let mut world = World::new();
    world.slice("a", json!([with_model("0", "x"), with_model("1", "y")]));
    let any = json!({"requests": [request("any", json!({}))]});
    let x =
        json!({"requests": [request("x", wants("device.attributes['gpu.example'].model == 'x'"))]});
    world.claim("1", any.clone());
    world.claim("2", x);
    assert_eq!(
        world.on("a"),
        texts(&["any=1", "x=0"]),
        "the first steps back"
    );
    world.claim("3", any);
    assert_eq!(world.on("a"), refused(NOT_ENOUGH));
}

#[test]
fn the_first_choice_that_can_be_had_counts() {
    let mut world = World::new();
    world.slice(
        "a",
        json!([with_model("0", "small"), with_model("1", "small")]),
    );
    world.slice("b", json!([with_model("0", "large")]));
    let choice = |name: &str, count: i64| {
        let expression = format!("device.attributes['gpu.example'].model == '{name}'");
        let mut choice = wants(&expression);
        choice["name"] = json!(name);
        choice["deviceClassName"] = json!("gpu");
        choice["count"] = json!(count);
        choice
    };
    let request =
        json!({"name": "gpu", "firstAvailable": [choice("large", 1), choice("small", 2)]});
    world.claim("1", json!({"requests": [request]}));
    assert_eq!(world.on("a"), texts(&["gpu/small=0", "gpu/small=1"]));
    assert_eq!(world.on("b"), texts(&["gpu/large=0"]));
    let needs = world.devices.needs(&world.pod).unwrap();
    assert!(needs.has_preferences());
    assert!(needs.preference(&node("b")) > needs.preference(&node("a")));
}

#[test]
fn all_means_all_and_at_least_one() {
    let mut world = World::new();
    let all = json!({"allocationMode": "All", "count": null});
    world.slice("a", json!([{"name": "0"}, {"name": "1"}]));
    world.slice("b", json!([]));
    world.claim("1", json!({"requests": [request("gpu", all)]}));
    assert_eq!(world.on("a"), texts(&["gpu=0", "gpu=1"]));
    assert_eq!(world.on("b"), refused(NOT_ENOUGH));
    let status = json!({"allocation": {"devices": {"results": [
        {"request": "gpu", "driver": DRIVER, "pool": "a", "device": "1"}]}}});
    world.known_claim("7", json!({}), status);
    assert_eq!(world.on("a"), refused(NOT_ENOUGH));
}

#[test]
fn constraints_hold_among_the_devices_of_a_claim() {
    let device = |name: &str, board: i64| json!({"name": name, "attributes": {"board": {"int": board}, "other.example/none": {"bool": true}}});
    let chosen = |constraint: Value| {
        let mut world = World::new();
        world.slice("a", json!([device("0", 1), device("1", 2), device("2", 2)]));
        let requests = [request("x", json!({})), request("y", json!({}))];
        world.claim(
            "1",
            json!({"requests": requests, "constraints": [constraint]}),
        );
        world.on("a")
    };
    let matched = json!({"matchAttribute": "gpu.example/board"});
    assert_eq!(chosen(matched), texts(&["x=1", "y=2"]));
    let distinct = json!({"distinctAttribute": "gpu.example/board"});
    assert_eq!(chosen(distinct), texts(&["x=0", "y=1"]));
    let of_one = json!({"matchAttribute": "gpu.example/board", "requests": ["x"]});
    assert_eq!(chosen(of_one), texts(&["x=0", "y=1"]));
    let missing = json!({"matchAttribute": "gpu.example/unknown"});
    assert_eq!(chosen(missing), refused(NOT_ENOUGH));
}

#[test]
fn administrators_see_devices_that_others_have() {
    let mut world = World::new();
    world.slice("a", json!([{"name": "0"}]));
    let status = json!({"allocation": {"devices": {"results": [
        {"request": "gpu", "driver": DRIVER, "pool": "a", "device": "0"}]}}});
    world.known_claim("7", json!({}), status);
    world.claim(
        "1",
        json!({"requests": [request("gpu", json!({"adminAccess": true}))]}),
    );
    assert_eq!(world.on("a"), texts(&["gpu=0"]));
    let choice = world
        .devices
        .needs(&world.pod)
        .unwrap()
        .choose(&node("a"))
        .unwrap();
    assert_eq!(results(&choice).next().unwrap().admin_access, Some(true));
}

#[test]
fn tainted_devices_are_for_those_who_tolerate_them() {
    let mut world = World::new();
    world.slice(
        "a",
        json!([{"name": "0", "taints": [{"key": "broken", "effect": "NoSchedule"}]}]),
    );
    world.claim("1", json!({"requests": [request("gpu", json!({}))]}));
    assert_eq!(world.on("a"), refused(NOT_ENOUGH));
    world.pod.pending_mut().devices.clear();
    let tolerates = json!({"tolerations": [{"key": "broken", "operator": "Exists"}]});
    world.claim("2", json!({"requests": [request("gpu", tolerates)]}));
    assert_eq!(world.on("a"), texts(&["gpu=0"]));
}

#[test]
fn parts_of_one_piece_are_not_given_twice() {
    let mut world = World::new();
    let part = |name: &str, memory: &str| json!({"name": name, "consumesCounters": [{"counterSet": "card", "counters": {"memory": {"value": memory}}}]});
    let pool = json!({"name": "a", "generation": 1, "resourceSliceCount": 2});
    world.pool(
        "a-1",
        json!({"nodeName": "a", "pool": pool, "devices": [part("whole", "10Gi"), part("half", "5Gi"), part("other", "5Gi")]}),
    );
    world.claim(
        "1",
        json!({"requests": [request("gpu", json!({"count": 2}))]}),
    );
    assert_eq!(world.on("a"), refused(NOT_ENOUGH), "a slice is missing");
    let counters = json!([{"name": "card", "counters": {"memory": {"value": "10Gi"}}}]);
    world.pool(
        "a-2",
        json!({"nodeName": "a", "pool": pool, "sharedCounters": counters}),
    );
    assert_eq!(world.on("a"), texts(&["gpu=half", "gpu=other"]));
}

#[test]
fn a_device_may_serve_several_as_far_as_it_reaches() {
    let mut world = World::new();
    world.slice(
        "a",
        json!([{"name": "nic", "allowMultipleAllocations": true, "capacity": {"bandwidth": {"value": "10"}}}]),
    );
    let asks = |amount: &str| json!({"requests": [request("nic", json!({"capacity": {"requests": {"bandwidth": amount}}}))]});
    world.claim("1", asks("6"));
    assert_eq!(world.on("a"), texts(&["nic=nic"]));
    let choice = world
        .devices
        .needs(&world.pod)
        .unwrap()
        .choose(&node("a"))
        .unwrap();
    let result = results(&choice).next().unwrap();
    assert_eq!(
        result.consumed_capacity.as_ref().unwrap()["bandwidth"].0,
        "6"
    );
    assert_eq!(
        result.share_id.as_deref(),
        Some("00000000-0000-4000-8000-000000000002")
    );
    world.devices.reserve(Arc::from("other"), choice);
    world.pod.pending_mut().devices.clear();
    world.claim("2", asks("5"));
    assert_eq!(world.on("a"), refused(NOT_ENOUGH));
    world.pod.pending_mut().devices.clear();
    world.claim("3", asks("4"));
    assert_eq!(world.on("a"), texts(&["nic=nic"]));
}

#[test]
fn a_claim_that_has_devices_binds_its_pods_to_them() {
    let mut world = World::new();
    let terms = json!([{"matchExpressions": [{"key": "name", "operator": "In", "values": ["a"]}]}]);
    let status = json!({"allocation": {"nodeSelector": {"nodeSelectorTerms": terms}}});
    world.claim("1", json!({}));
    world.known_claim("1", json!({}), status.clone());
    assert_eq!(world.on("a"), texts(&[]));
    assert_eq!(world.on("b"), refused(ELSEWHERE));
    let choice = world
        .devices
        .needs(&world.pod)
        .unwrap()
        .choose(&node("a"))
        .unwrap();
    assert!(
        choice.len() == 1 && choice[0].allocation.is_none(),
        "to be reserved"
    );
    let (a, b) = (node("a"), node("b"));
    let idle = |world: &World, nodes: &[&NodeInfo]| {
        world.devices.blocking_claim(&world.pod, nodes).is_some()
    };
    assert!(idle(&world, &[&b]) && !idle(&world, &[&a]) && !idle(&world, &[]));
    let mut used = status;
    used["reservedFor"] = json!([{"resource": "pods", "name": "x", "uid": "x"}]);
    world.known_claim("1", json!({}), used);
    assert!(!idle(&world, &[&b]));
}

#[test]
fn what_is_missing_is_named() {
    let mut world = World::new();
    world.pod.pending_mut().devices.push(ClaimRef {
        name: "gone".to_owned(),
        own: false,
    });
    assert_eq!(
        world.on("a"),
        refused("could not find ResourceClaim \"n/gone\"")
    );
    world.pod.pending_mut().devices.clear();
    let other = json!({"name": "r", "exactly": {"deviceClassName": "unknown"}});
    world.claim("1", json!({"requests": [other]}));
    assert_eq!(
        world.on("a"),
        refused("request r: device class unknown does not exist")
    );
    world.pod.pending_mut().devices.clear();
    world.slice("a", json!([{"name": "0"}]));
    world.claim(
        "2",
        json!({"requests": [request("r", wants("device.attributes['x.example'].y"))]}),
    );
    let failed = world.on("a").unwrap_err();
    assert!(
        failed.starts_with("claim n/2: selector #0: CEL runtime error"),
        "{failed}"
    );
}

#[test]
fn a_served_claim_helps_only_its_users_and_one_that_gives_back_everybody() {
    let mut devices = Devices::default();
    let mut change = |status: Value| {
        let claim = json!({"metadata": {"namespace": "n", "name": "c", "uid": "u"}, "spec": {}, "status": status});
        devices.take_in(Event::Claim(applied(claim)))
    };
    let users = || WakeScope::Users(ObjectKey::new("n", "c"));
    let allocation = |device: &str| json!({"devices": {"results": [{"request": "r", "driver": DRIVER, "pool": "p", "device": device}]}});
    assert_eq!(change(json!({})), users());
    let served = json!({"allocation": allocation("a")});
    assert_eq!(change(served.clone()), users());
    assert_eq!(change(served), WakeScope::Nobody);
    assert_eq!(
        change(json!({"allocation": allocation("b")})),
        WakeScope::Everybody
    );
    assert_eq!(change(json!({})), WakeScope::Everybody);
}

#[test]
fn a_choice_of_a_few_too_many_leaves_time_for_the_next() {
    let mut world = World::new();
    world.slice(
        "a",
        (10..32)
            .map(|name| with_model(&name.to_string(), "x"))
            .collect(),
    );
    let choice =
        |name: &str, count: i64| json!({"name": name, "deviceClassName": "gpu", "count": count});
    let request = json!({"name": "gpu", "firstAvailable": [choice("many", 24), choice("one", 1)]});
    world.claim("1", json!({"requests": [request]}));
    assert_eq!(world.on("a"), texts(&["gpu/one=10"]));
}

#[test]
fn very_many_claims_do_not_use_up_the_stack() {
    let mut world = World::new();
    for name in 0..20_000 {
        world.claim(&name.to_string(), json!({}));
    }
    assert!(world.on("a").unwrap_err().contains("claims and devices"));
}

#[test]
fn a_rule_taints_the_devices_that_it_selects() {
    let mut world = World::new();
    world.slice("a", json!([{"name": "x"}, {"name": "y"}]));
    let tolerant = json!({"tolerations": [{"key": "warm", "operator": "Exists"}]});
    world.claim("1", json!({"requests": [request("gpu", tolerant)]}));

    for (selector, key, effect, expected) in [
        (
            json!({"device": "x"}),
            "hot",
            "NoSchedule",
            texts(&["gpu=y"]),
        ),
        (json!({"pool": "b"}), "hot", "NoSchedule", texts(&["gpu=x"])),
        (json!({}), "hot", "NoExecute", refused(NOT_ENOUGH)),
        (json!({}), "warm", "NoExecute", texts(&["gpu=x"])),
        (json!({}), "hot", "None", texts(&["gpu=x"])),
        (Value::Null, "hot", "NoExecute", texts(&["gpu=x"])),
    ] {
        let rule = json!({"metadata": {"name": "r"}, "spec": {"deviceSelector": selector, "taint": {"key": key, "effect": effect}}});
        world
            .devices
            .take_in(Event::TaintRule(applied(rule.clone())));
        assert_eq!(world.on("a"), expected, "{rule}");
    }
}
