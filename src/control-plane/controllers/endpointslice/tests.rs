#![allow(clippy::unwrap_used)]

use sampan_client::testing::FakeServer;
use sampan_types::keys::CUT_OFF_PODS;

use super::*;
use crate::fixtures::{at, context, make_ready, object, pod};

fn service() -> Service {
    object(json!({
        "metadata": {"namespace": "ns", "name": "web", "uid": "uid-web", "labels": {"a": "b"}},
        "spec": {
            "clusterIP": "10.43.0.7", "ipFamilies": ["IPv4"], "selector": {"app": "web"},
            "ports": [{"port": 80, "targetPort": 8080}],
        },
    }))
}

fn backend(name: &str, ip: &str) -> Pod {
    let mut pod = pod("ns", name);
    make_ready(&mut pod, at(0));
    pod.spec.as_mut().unwrap().node_name = Some("n1".to_owned());
    let status = pod.status.as_mut().unwrap();
    status.pod_ips = Some(vec![object(json!({"ip": ip}))]);
    pod
}

fn observed(pods: Vec<Pod>, slices: Vec<EndpointSlice>) -> Observed {
    Observed {
        service: Arc::new(service()),
        pods: pods.into_iter().map(Arc::new).collect(),
        weights: None,
        zones: [("n1".to_owned(), Some("z".to_owned()))].into(),
        slices: slices.into_iter().map(Arc::new).collect(),
    }
}

fn plan(observed: &Observed) -> Plan {
    EndpointSliceController::reconcile(observed, at(0))
}

fn created(plan: &Plan) -> EndpointSlice {
    match &plan.actions[0].action {
        Action::Create { object, .. } => crate::fixtures::object(object.clone()),
        other => panic!("{other}"),
    }
}

#[test]
fn ready_pods_become_ready_endpoints() {
    let plan = plan(&observed(vec![backend("a", "10.42.0.2")], Vec::new()));
    let slice = created(&plan);
    let endpoint = &slice.endpoints.as_ref().unwrap()[0];
    assert_eq!(endpoint.addresses, ["10.42.0.2"]);
    assert_eq!(endpoint.conditions.as_ref().unwrap().ready, Some(true));
    assert_eq!(endpoint.zone.as_deref(), Some("z"));
    assert_eq!(slice.ports.unwrap()[0].port, Some(8080));
    let labels = slice.metadata.labels.unwrap();
    assert_eq!(labels[SERVICE_NAME], "web");
    assert_eq!(labels["a"], "b");
    assert!(!labels.contains_key(HEADLESS));
}

#[test]
fn a_terminating_pod_serves_but_is_not_ready() {
    let mut leaving = backend("a", "10.42.0.2");
    leaving.metadata.deletion_timestamp =
        Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(at(1)));
    let slice = created(&plan(&observed(vec![leaving], Vec::new())));
    let conditions = slice.endpoints.unwrap()[0].conditions.clone().unwrap();
    assert_eq!(conditions.ready, Some(false));
    assert_eq!(conditions.serving, Some(true));
    assert_eq!(conditions.terminating, Some(true));
}

#[test]
fn nothing_is_written_when_nothing_changed() {
    let first = observed(vec![backend("a", "10.42.0.2")], Vec::new());
    let mut slice = created(&plan(&first));
    slice.metadata.name = Some("web-1".to_owned());
    let again = observed(vec![backend("a", "10.42.0.2")], vec![slice.clone()]);
    assert!(plan(&again).is_nothing(), "{}", plan(&again));
    let moved = observed(vec![backend("a", "10.42.0.3")], vec![slice]);
    let lines = plan(&moved).lines();
    assert_eq!(lines.len(), 1);
    assert!(
        lines[0].starts_with("write endpointslices ns/web-1"),
        "{lines:?}"
    );
}

#[test]
fn without_pods_there_is_one_empty_slice() {
    let slice = created(&plan(&observed(Vec::new(), Vec::new())));
    assert!(slice.endpoints.unwrap().is_empty());
    let mut stranded = backend("a", "10.42.0.2");
    stranded.spec.as_mut().unwrap().node_name = Some("gone".to_owned());
    let slice = created(&plan(&observed(vec![stranded], Vec::new())));
    assert!(slice.endpoints.unwrap().is_empty());
}

#[test]
fn endpoints_are_shared_out_among_the_zones_of_ready_nodes() {
    let node = |(zone, ready): (&str, &str)| {
        Arc::new(object(json!({"metadata": {"labels": {ZONE: zone}},
            "status": {"allocatable": {"cpu": "2"}, "conditions": [{"type": "Ready", "status": ready}]}})))
    };
    let nodes = [("x", "False"), ("y", "True"), ("z", "True")].map(node);
    let mut seen = observed(
        vec![backend("a", "10.42.0.2"), backend("b", "10.42.0.3")],
        Vec::new(),
    );
    seen.weights = Some(zones::weights(&nodes));
    assert_eq!(plan(&seen).events[0].reason, "TopologyAwareHintsEnabled");
    let slice = created(&plan(&seen));
    let hints =
        |at: usize| json::to_value(&slice)["endpoints"][at]["hints"]["forZones"][0]["name"].clone();
    assert_eq!([hints(0), hints(1)], ["z", "y"]);
    seen.slices = vec![Arc::new(slice)];
    assert!(plan(&seen).is_nothing());
    seen.pods.pop();
    assert_eq!(
        plan(&seen).events[0].message,
        "Insufficient number of endpoints (1 endpoints, 2 zones), addressType: IPv4"
    );
    assert!(!plan(&seen).lines()[0].contains("hints"));
}

#[test]
fn only_a_pod_that_lacks_nothing_but_its_node_is_listed_as_cut_off() {
    let marked = |name: &str, host: u8, reason: &str, containers: &str, gate: &str| {
        let mut pod = backend(name, &format!("10.42.0.{host}"));
        pod.metadata.uid = Some(name.to_owned());
        pod.spec.as_mut().unwrap().readiness_gates = object(json!([{"conditionType": "gate"}]));
        pod.status.as_mut().unwrap().conditions = object(json!([
            {"type": "Ready", "status": "False", "reason": reason},
            {"type": "ContainersReady", "status": containers},
            {"type": "gate", "status": gate},
        ]));
        pod
    };
    let mut deleted = marked("deleted", 6, "NodeNotReady", "True", "True");
    deleted.metadata.deletion_timestamp = object(json!("1970-01-01T00:00:00Z"));
    let pods = vec![
        marked("healthy", 2, "NodeNotReady", "True", "True"),
        marked("failing", 3, "NodeNotReady", "False", "True"),
        marked("gated", 4, "NodeNotReady", "True", "False"),
        marked("other", 5, "Other", "True", "True"),
        deleted,
    ];
    let mut slice = created(&plan(&observed(pods, Vec::new())));
    let listed = sampan_client::nodes::annotation(&slice.metadata, CUT_OFF_PODS);
    assert_eq!(listed, Some("healthy"));
    let mut endpoints = slice.endpoints.iter().flatten();
    assert!(endpoints.all(|endpoint| endpoint.conditions.as_ref().unwrap().ready == Some(false)));

    slice.metadata.name = Some("web-1".to_owned());
    let gated = marked("healthy", 2, "NodeNotReady", "True", "False");
    let lines = plan(&observed(vec![gated], vec![slice])).lines();
    let removal = format!("\"{CUT_OFF_PODS}\":null");
    assert!(lines[0].contains(&removal), "{lines:?}");
}

#[test]
fn orphaned_slices_stay_until_a_new_service_has_the_name() {
    let pods = vec![backend("a", "10.42.0.2")];
    let mut slice = created(&plan(&observed(pods.clone(), Vec::new())));
    slice.metadata.name = Some("web-1".to_owned());
    slice.metadata.owner_references = None;
    let mut observed = observed(pods, vec![slice]);
    assert_eq!(
        plan(&observed).lines(),
        [
            "create endpointslices ns/web-",
            "delete endpointslices ns/web-1"
        ]
    );

    let service = Arc::make_mut(&mut observed.service);
    service.metadata.deletion_timestamp = object(json!(at(1).to_string()));
    assert!(plan(&observed).is_nothing());
}

#[test]
fn an_empty_zone_label_is_no_zone() {
    let node = |zone: &str| object::<Node>(json!({"metadata": {"labels": {ZONE: zone}}}));
    assert_eq!(zone_of(&node("attic")), Some("attic"));
    assert_eq!(zone_of(&node("")), None);
}

#[tokio::test]
async fn a_node_concerns_the_services_of_its_pods_and_those_with_topology_aware_routing() {
    let server = FakeServer::new();
    for (name, node, mode) in [
        ("here", "n1", ""),
        ("far", "n2", ""),
        ("aware", "n2", "Auto"),
    ] {
        let labels = json!({"app": name});
        let annotations = json!({"service.kubernetes.io/topology-mode": mode});
        let metadata =
            json!({"namespace": "ns", "name": name, "labels": labels, "annotations": annotations});
        let service: Service = object(json!({"metadata": metadata, "spec": {"selector": labels}}));
        let spec = json!({"nodeName": node, "containers": []});
        let pod: Pod = object(json!({"metadata": metadata, "spec": spec}));
        server.client().create(&service).await.unwrap();
        server.client().create(&pod).await.unwrap();
    }
    let informers = &context(&server).informers;
    let (services, pods) = (informers.lister::<Service>(), informers.lister::<Pod>());
    tokio::join!(services.synced(), pods.synced());
    let dependents = NodeDependents::new(services, pods);

    let node = |zone: &str, cpu: &str| {
        let ready = json!({"type": "Ready", "status": "True"});
        Arc::new(object::<Node>(json!({
            "metadata": {"name": "n1", "labels": {ZONE: zone}},
            "status": {"allocatable": {"cpu": cpu}, "conditions": [ready]},
        })))
    };
    let applied = |old| Change::Applied {
        old,
        new: node("a", "1"),
    };
    for (change, expected) in [
        (applied(None), &["aware", "here"][..]),
        (Change::Deleted(node("a", "1")), &["aware", "here"]),
        (applied(Some(node("b", "1"))), &["aware", "here"]),
        (applied(Some(node("a", "2"))), &["aware"]),
        (applied(Some(node("a", "1"))), &[]),
    ] {
        let names = dependents.of(&change).into_iter().map(|key| key.name);
        assert_eq!(Vec::from_iter(names), expected);
    }
}
