#![allow(clippy::unwrap_used)]

use sampan_client::testing::FakeServer;
use sampan_types::keys::{LOAD_BALANCER_CONDITION, LOAD_BALANCER_POOL, LOAD_BALANCER_PORTS};
use serde_json::{Value, json};

use super::node_addresses::AddressRequest;
use super::*;
use crate::testing::object;

const INGRESS: &str = "ingress-ports";
const ENFORCE_TAINTS: &str = "sampan.io/enforce-load-balancer-taints";

fn node(name: &str, ip: &str, labels: Value, ingress: &str) -> Arc<Node> {
    let report = json!({"TCP/22": "the host's process sshd", "TCP/53": null, "UDP/53": null, "TCP/80": null});
    object(json!({
        "metadata": {"name": name, "labels": labels, "annotations": {LOAD_BALANCER_PORTS: report.to_string(), INGRESS: ingress}},
        "status": {"addresses": [{"type": "InternalIP", "address": ip}], "conditions": [{"type": "Ready", "status": "True"}]},
    }))
}

fn service(name: &str, port: &str, change: impl FnOnce(&mut Value)) -> Arc<Service> {
    let (protocol, port) = port.split_once('/').unwrap();
    let ports = json!([{"protocol": protocol, "port": port.parse::<i32>().unwrap()}]);
    let mut service = json!({
        "metadata": {"namespace": "ns", "name": name},
        "spec": {"type": "LoadBalancer", "ipFamilies": ["IPv4"], "ports": ports},
    });
    change(&mut service);
    object(service)
}

fn at(ip: &str) -> impl FnOnce(&mut Value) {
    move |service| {
        service["status"] = json!({
            "loadBalancer": {"ingress": [{"ip": ip, "ports": service["spec"]["ports"]}]},
            "conditions": [{"type": LOAD_BALANCER_CONDITION, "status": "True", "reason": FROM_NODES, "message": ip, "lastTransitionTime": "2020-01-01T00:00:00Z"}],
        });
    }
}

fn shown(assignments: Vec<Assignment>) -> Vec<String> {
    let show = |one: Assignment| {
        let warnings = one
            .warnings
            .into_iter()
            .map(|(_, message)| format!("[{message}]"));
        listed(&one.addresses) + &warnings.collect::<String>()
    };
    assignments.into_iter().map(show).collect()
}

fn on_nodes(services: &[Arc<Service>], nodes: &[Arc<Node>]) -> Vec<String> {
    let wish = |service: &Arc<Service>| AddressRequest {
        service: Arc::clone(service),
        endpoint_nodes: None,
    };
    let wishes: Vec<AddressRequest> = services.iter().map(wish).collect();
    shown(node_addresses::assign(&wishes, &[], nodes, INGRESS))
}

#[test]
fn a_port_has_one_holder_and_the_others_learn_its_name() {
    let services = [
        service("older", "UDP/53", |_| {}),
        service("established", "UDP/53", at("10.0.0.1")),
        service("tcp", "TCP/53", |_| {}),
        service("git", "TCP/22", |_| {}),
        service("web", "TCP/80", |_| {}),
        service("unchecked", "TCP/81", |_| {}),
    ];
    let expected = [
        "[port UDP/53 of node a is used by Service ns/established]",
        "10.0.0.1",
        "10.0.0.1",
        "[port TCP/22 of node a is used by the host's process sshd]",
        "[port TCP/80 of node a is used by the ingress controller (--disable=ingress frees it)]",
        "",
    ];
    assert_eq!(
        on_nodes(&services, &[node("a", "10.0.0.1", json!({}), "80,443")]),
        expected
    );
}

#[test]
fn labels_and_local_endpoints_choose_the_nodes() {
    let nodes = [
        node(
            "a",
            "10.0.0.1",
            json!({ENABLE_LABEL: "true", POOL_LABEL: "lan"}),
            "",
        ),
        node("b", "10.0.0.2", json!({ENABLE_LABEL: "true"}), ""),
        node("c", "10.0.0.3", json!({}), ""),
    ];
    let in_pool = service("lan", "TCP/53", |one| {
        one["metadata"]["labels"] = json!({POOL_LABEL: "lan"})
    });
    let any = service("any", "UDP/53", |_| {});
    assert_eq!(
        on_nodes(&[in_pool, any.clone()], &nodes),
        ["10.0.0.1", "10.0.0.1, 10.0.0.2"]
    );
    let local = AddressRequest {
        service: any,
        endpoint_nodes: Some(["b".to_owned()].into()),
    };
    assert_eq!(
        shown(node_addresses::assign(&[local], &[], &nodes, INGRESS)),
        ["10.0.0.2"]
    );
}

#[test]
fn the_pool_keeps_then_grants_requests_then_fills() {
    let wants = |ip: &'static str| move |one: &mut Value| one["spec"]["loadBalancerIP"] = ip.into();
    let services = [
        service("new", "TCP/80", |_| {}),
        service("kept", "TCP/80", at("10.0.0.10")),
        service("udp", "UDP/53", wants("10.0.0.11")),
        service("tcp", "TCP/53", wants("10.0.0.11")),
        service("late", "TCP/80", wants("10.0.0.10")),
        service("outside", "TCP/80", wants("10.0.0.99")),
        service("last", "TCP/80", |_| {}),
    ];
    let range = "10.0.0.10".parse().unwrap()..="10.0.0.13".parse().unwrap();
    let expected = [
        "10.0.0.13",
        "10.0.0.10",
        "10.0.0.11",
        "10.0.0.11",
        "[10.0.0.10 is used by Service ns/kept]",
        "[10.0.0.99 is not in --lb-pool, or not of the Service's IP family]",
        "[--lb-pool has no free IPv4 address]",
    ];
    let nodes = [node("a", "10.0.0.12", json!({}), "")];
    assert_eq!(
        shown(pool::assign(&[range], &services, &[], &nodes)),
        expected
    );
}

#[tokio::test]
async fn another_controllers_services_and_addresses_are_left_alone() {
    let classed = service("classed", "TCP/80", |one| {
        one["spec"]["loadBalancerClass"] = "example.test/lb".into()
    });
    let ours = service("ours", "TCP/80", at("10.0.0.1"));
    let taken_over = service("taken", "TCP/81", |one| {
        at("10.0.0.1")(one);
        one["status"]["loadBalancer"]["ingress"][0]["ip"] = "10.0.0.200".into();
    });
    assert_eq!(
        [&classed, &ours, &taken_over].map(|one| is_managed(one)),
        [false, true, false]
    );
    let server = FakeServer::new();
    for service in [ours, taken_over] {
        server.client().create(&*service).await.unwrap();
        let status = sampan_client::Patch::Merge(json!({"status": service.status}));
        let name = service.metadata.name.as_deref().unwrap();
        server
            .client()
            .patch_status::<Service>(Some("ns"), name, &status)
            .await
            .unwrap();
    }
    controller::clean_up(&server.client()).await.unwrap();
    let left = server.all::<Service>();
    assert!(left.iter().all(|one| condition(one).is_none()));
    assert_eq!(
        left.iter()
            .map(|one| listed(&addresses(one)))
            .collect::<Vec<_>>(),
        ["", "10.0.0.200"]
    );
}

#[test]
fn a_listener_is_found_only_at_its_address() {
    let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap();
    let port = format!("TCP/{}", address.port());
    let inode = &listeners::sockets(&[address.ip()])[&port];
    assert_eq!(listeners::owner(inode).unwrap().0, std::process::id());
    assert!(!listeners::sockets(&["10.0.0.1".parse().unwrap()]).contains_key(&port));
}

#[test]
fn a_node_that_is_no_candidate_any_more_keeps_only_its_mac() {
    let parse = |report: Value| serde_json::from_value::<PoolReport>(report).unwrap();
    let earlier = json!({"10.0.0.8": {"mac": "A"}, "10.0.0.9": {"mac": "A", "holder": "X"}});
    let mut report = parse(json!({"10.0.0.8": {"mac": "B"}}));
    pool_health::keep_macs(&mut report, parse(earlier));
    assert_eq!(
        json!(report),
        json!({"10.0.0.8": {"mac": "B"}, "10.0.0.9": {"mac": "A"}})
    );
}

#[test]
fn a_pool_address_that_cannot_work_has_a_reason() {
    let problem = |carriers: &[&[&str]], reports: [Value; 2]| {
        let nodes = ["a", "b"].iter().zip(reports).map(|(name, status)| {
            let report = json!({"10.0.0.9": status}).to_string();
            object(json!({
                "metadata": {"name": name, "annotations": {LOAD_BALANCER_POOL: report}},
                "status": {"conditions": [{"type": "Ready", "status": "True"}]},
            }))
        });
        let user = |names: &&[&str]| {
            (
                String::new(),
                names.iter().map(ToString::to_string).collect(),
            )
        };
        let users: Vec<_> = carriers.iter().map(user).collect();
        let found = pool_health::problem(
            "10.0.0.9".parse().unwrap(),
            &users,
            &nodes.collect::<Vec<_>>(),
        );
        found.map_or("", |(reason, _)| reason)
    };
    let standby = |mac: &str, holder: &str| json!({"mac": mac, "holder": holder});
    let healthy = || [json!({"mac": "A"}), standby("B", "A")];
    let both: &[&[&str]] = &[&["a", "b"]];
    assert_eq!(problem(both, healthy()), "");
    assert_eq!(
        problem(both, [standby("A", "X"), standby("B", "X")]),
        "AddressInUse"
    );
    assert_eq!(problem(both, [Value::Null, standby("B", "X")]), "");
    let failed = || json!({"error": "no link"});
    assert_eq!(problem(both, [failed(), failed()]), "AnnounceFailed");
    assert_eq!(problem(both, [failed(), json!({"mac": "B"})]), "");
    assert_eq!(problem(&[&["a"], &["b"]], healthy()), "NoCommonNode");
    assert_eq!(problem(&[&["a"], &[]], healthy()), "");
}

#[test]
fn a_udp_port_of_the_ingress_is_not_given_to_a_service() {
    let nodes = [node("a", "10.0.0.1", json!({}), "80,53/udp")];
    let services = [
        service("udp", "UDP/53", |_| {}),
        service("tcp", "TCP/53", |_| {}),
    ];
    let taken =
        "[port UDP/53 of node a is used by the ingress controller (--disable=ingress frees it)]";
    assert_eq!(on_nodes(&services, &nodes), [taken, "10.0.0.1"]);
}

#[test]
fn a_silent_node_keeps_its_address_only_behind_an_uplink() {
    let services = [service("dns", "UDP/53", at("10.0.0.1"))];
    for (labels, expected) in [
        (json!({}), ""),
        (json!({"sampan.io/link": "wan"}), "10.0.0.1"),
    ] {
        let mut silent = node("a", "10.0.0.1", labels, "");
        let status = Arc::make_mut(&mut silent).status.as_mut().unwrap();
        status.conditions.as_mut().unwrap()[0].status = "Unknown".to_owned();
        assert_eq!(on_nodes(&services, &[silent]), [expected]);
    }
}

#[test]
fn a_draining_endpoint_keeps_its_node_and_yields_a_pool_address_to_a_ready_one() {
    let nodes = |endpoints: &[(&str, &Value)]| {
        let endpoints = endpoints.iter().map(
            |(node, state)| json!({"addresses": ["10.42.0.2"], "nodeName": node, "conditions": state}),
        );
        let slice =
            json!({"metadata": {}, "addressType": "IPv4", "endpoints": Vec::from_iter(endpoints)});
        EndpointNodes::of(&[object(slice)])
    };
    let announcing = |services: &[EndpointNodes]| Vec::from_iter(announcers(services));
    let ready = json!({});
    let draining = json!({"ready": false, "serving": true, "terminating": true});
    let stopped = json!({"ready": false, "serving": false, "terminating": true});
    let starting = json!({"ready": false});

    let last = nodes(&[("a", &draining), ("b", &starting), ("c", &stopped)]);
    assert_eq!(Vec::from_iter(&last.serving), ["a"]);
    assert_eq!(announcing(std::slice::from_ref(&last)), ["a"]);

    let replaced = nodes(&[("a", &draining), ("b", &ready)]);
    assert_eq!(Vec::from_iter(&replaced.serving), ["a", "b"]);
    assert_eq!(announcing(&[replaced]), ["b"]);

    let sharing_the_address = nodes(&[("b", &ready)]);
    assert_eq!(announcing(&[last, sharing_the_address]), ["b"]);
}

#[test]
fn an_annotated_node_serves_despite_its_taint_and_a_warning_says_how_to_close_its_ports() {
    let outcome = |key: &str, effect: &str, tolerations: &str| {
        let mut tainted = node("a", "10.0.0.1", json!({}), "");
        let spec = json!({"taints": [{"key": key, "value": "true", "effect": effect}]});
        let edited = Arc::make_mut(&mut tainted);
        edited.spec = serde_json::from_value(spec).unwrap();
        let annotations = edited.metadata.annotations.get_or_insert_default();
        annotations.insert(ENFORCE_TAINTS.to_owned(), "false".to_owned());
        let web = service("web", "TCP/80", |service| {
            service["metadata"]["annotations"] =
                json!({"svccontroller.k3s.cattle.io/tolerations": tolerations});
        });
        on_nodes(&[web], &[tainted]).remove(0)
    };
    for (effect, tolerations) in [
        ("NoSchedule", "[]"),
        (
            "NoExecute",
            "[{key: edge, operator: Exists, effect: NoSchedule}]",
        ),
        ("NoSchedule", "[{key: edge, value: other}]"),
        ("NoSchedule", "[{"),
    ] {
        let found = outcome("edge", effect, tolerations);
        let start = format!("10.0.0.1[node a serves this Service despite its taint edge:{effect}.");
        assert!(
            found.starts_with(&start) && found.contains(&format!("node a {ENFORCE_TAINTS}=true")),
            "{found}"
        );
    }
    for (key, effect, tolerations) in [
        ("edge", "PreferNoSchedule", "[]"),
        (
            "edge",
            "NoSchedule",
            r#"[{"key": "edge", "value": "true"}]"#,
        ),
        ("edge", "NoExecute", "- operator: Exists"),
        ("CriticalAddonsOnly", "NoExecute", "[]"),
        ("node-role.kubernetes.io/control-plane", "NoSchedule", "[]"),
        ("node.kubernetes.io/unschedulable", "NoSchedule", "[]"),
    ] {
        assert_eq!(outcome(key, effect, tolerations), "10.0.0.1", "{key}");
    }
}

#[test]
fn a_node_serves_only_the_services_that_tolerate_its_taints() {
    let mut tainted = node("a", "10.0.0.1", json!({}), "");
    let edited = Arc::make_mut(&mut tainted);
    let spec = json!({"taints": [{"key": "edge", "effect": "NoSchedule"}]});
    edited.spec = serde_json::from_value(spec).unwrap();

    for (tolerations, expected) in [("[]", ""), ("[{key: edge}]", "10.0.0.1")] {
        let web = service("web", "TCP/80", |service| {
            service["metadata"]["annotations"] =
                json!({"svccontroller.k3s.cattle.io/tolerations": tolerations});
        });
        assert_eq!(on_nodes(&[web], &[Arc::clone(&tainted)]), [expected]);
    }
}

#[test]
fn an_upgraded_node_ignores_its_taints_only_if_they_would_close_a_port() {
    let tainted = |release: &str, annotations: Value| -> Arc<Node> {
        object(json!({
            "metadata": {"name": "a", "annotations": annotations},
            "spec": {"taints": [{"key": "edge", "effect": "NoSchedule"}]},
            "status": {"nodeInfo": {"kubeletVersion": format!("v1.37.2+{release}")}},
        }))
    };
    let old = tainted("sampan0.8.0", json!({}));
    assert!(exposure::needs_annotation(&old));
    for decided in [
        tainted("sampan0.8.0", json!({ENFORCE_TAINTS: "true"})),
        tainted("sampan0.9.0", json!({})),
        tainted("k3s1", json!({})),
    ] {
        assert!(!exposure::needs_annotation(&decided));
    }

    let can_enforce = |change: fn(&mut Value)| {
        let web = Arc::unwrap_or_clone(service("web", "TCP/80", change));
        exposure::can_enforce_taints(&old, &[web])
    };
    assert!(!can_enforce(|_| {}));
    assert!(can_enforce(|web| web["spec"]["type"] = json!("ClusterIP")));
    assert!(can_enforce(|web| {
        web["metadata"]["annotations"] =
            json!({"svccontroller.k3s.cattle.io/tolerations": "[{key: edge}]"});
    }));
}

#[test]
fn an_external_address_is_listed_instead_of_the_internal_one_of_its_family() {
    let behind_router = |name: &str, internal: &str, release: &str| {
        let mut node = node(name, internal, json!({}), "");
        let mut status = json!(node.status);
        status["nodeInfo"] = json!({"kubeletVersion": format!("v1.37.2+sampan{release}")});
        status["addresses"] = json!([
            {"type": "InternalIP", "address": internal},
            {"type": "InternalIP", "address": format!("fd00::{name}")},
            {"type": "ExternalIP", "address": "203.0.113.1"},
        ]);
        Arc::make_mut(&mut node).status = serde_json::from_value(status).unwrap();
        node
    };
    let nodes = [
        behind_router("a", "10.0.0.1", "0.9.0"),
        behind_router("b", "10.0.0.2", "0.9.0"),
        behind_router("c", "10.0.0.3", "0.8.0"),
        node("d", "10.0.0.4", json!({}), ""),
    ];
    let request = AddressRequest {
        service: service("web", "TCP/80", |web| {
            web["spec"]["ipFamilies"] = json!(["IPv4", "IPv6"]);
        }),
        endpoint_nodes: None,
    };
    let assignment = node_addresses::assign(&[request], &[], &nodes, INGRESS).remove(0);
    assert_eq!(
        listed(&assignment.addresses),
        "203.0.113.1, fd00::a, fd00::b, 10.0.0.3, fd00::c, 10.0.0.4"
    );
    assert_eq!(
        load_balancer::message(&assignment.unlisted),
        "10.0.0.1 behind 203.0.113.1, 10.0.0.2 behind 203.0.113.1"
    );
}
