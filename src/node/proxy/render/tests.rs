//! Rule sets, and packets that follow them: the latter in network namespaces of the test's own
//! (needs root).
#![allow(clippy::unwrap_used)]

mod lab;

use std::io::ErrorKind;

use sampan_netlink::nft::build::{Field, TCP, UDP, in_network, invalid_connection};
use sampan_netlink::nft::set::Key;
use serde_json::{Value, json};

use super::*;
use crate::conntrack::{self, UdpServices};
use crate::model;
use crate::settings::{NodeTopology, Settings};
use lab::Lab;
use sampan_netlink::nft::{ElementData, Family, Rule, Verdict};

fn settings() -> Settings {
    let mut settings = Settings::new("here");
    settings.node_ips = vec!["192.0.2.1".parse().unwrap()];
    settings.cluster_cidrs = vec!["10.42.0.0/16".parse().unwrap()];
    settings.service_cidrs = vec!["10.43.0.0/16".parse().unwrap()];
    settings
}

fn node() -> Node {
    settings().node(Family::Ip, &NodeTopology::default())
}

fn service(mut spec: Value) -> Arc<Service> {
    spec["clusterIP"] = json!("10.43.0.10");
    let object = json!({"metadata": {"name": "web", "namespace": "default"}, "spec": spec});
    Arc::new(serde_json::from_value(object).unwrap())
}

/// Endpoints as `address` (ready), with `!` at its end for one on another node.
fn slices(protocol: &str, port: u16, addresses: &[&str]) -> Slices {
    let endpoint = |address: &&str| {
        let node = if address.ends_with('!') {
            "there"
        } else {
            "here"
        };
        json!({"addresses": [address.trim_end_matches('!')], "nodeName": node})
    };
    let slice = json!({
        "metadata": {"name": "web-1", "namespace": "default",
                     "labels": {"kubernetes.io/service-name": "web"}},
        "addressType": "IPv4",
        "ports": [{"name": "", "port": port, "protocol": protocol}],
        "endpoints": addresses.iter().map(endpoint).collect::<Vec<_>>()
    });
    let slice: EndpointSlice = serde_json::from_value(slice).unwrap();
    [(ServiceName::new("default", "web"), vec![Arc::new(slice)])].into()
}

fn tcp(addresses: &[&str]) -> Slices {
    slices("TCP", 8080, addresses)
}

fn names(rules: &Ruleset) -> Vec<&str> {
    let own = |name: &&str| name.contains('/');
    rules
        .chains
        .keys()
        .map(String::as_str)
        .filter(own)
        .collect()
}

fn count(rules: &Ruleset, set: &str) -> usize {
    rules.elements.get(set).map_or(0, BTreeMap::len)
}

/// The sizes of (service-ips, nodeports, no-endpoint-services, no-endpoint-nodeports).
fn check(spec: Value, endpoints: &[&str], chains: &[&str], sizes: [usize; 4]) {
    let rules = render(&[service(spec.clone())], &tcp(endpoints), &node());
    assert_eq!(names(&rules), chains, "{spec}");
    let found = [
        names::SERVICE_IPS,
        names::SERVICE_NODE_PORTS,
        names::NO_ENDPOINT_SERVICES,
        names::NO_ENDPOINT_NODE_PORTS,
    ]
    .map(|set| count(&rules, set));
    assert_eq!(found, sizes, "{spec}");
}

#[test]
fn chains_and_elements_follow_policies_and_endpoints() {
    let (cluster, local, external) = (
        "cluster-default/web/tcp/",
        "local-default/web/tcp/",
        "external-default/web/tcp/",
    );
    let ports = json!([{"port": 80}]);
    let node_port = json!([{"port": 80, "nodePort": 30080}]);
    check(
        json!({"ports": ports}),
        &["10.42.0.2"],
        &[cluster],
        [1, 0, 0, 0],
    );
    check(json!({"ports": ports}), &[], &[], [0, 0, 1, 0]);
    let np = json!({"ports": node_port, "type": "NodePort"});
    check(
        np.clone(),
        &["10.42.0.2"],
        &[cluster, external],
        [1, 1, 0, 0],
    );
    check(np, &[], &[], [0, 0, 1, 1]);
    let etp =
        json!({"ports": node_port, "externalTrafficPolicy": "Local", "externalIPs": ["192.0.2.9"]});
    check(
        etp.clone(),
        &["10.42.0.2"],
        &[cluster, external, local],
        [2, 1, 0, 0],
    );
    check(etp, &["10.42.1.2!"], &[cluster, external], [2, 1, 1, 1]);
    let itp = json!({"ports": ports, "internalTrafficPolicy": "Local"});
    check(
        itp.clone(),
        &["10.42.0.2", "10.42.1.2!"],
        &[local],
        [1, 0, 0, 0],
    );
    check(itp, &["10.42.1.2!"], &[], [0, 0, 1, 0]);
}

/// An endpoint on the node of a remote pod would reply directly, not through the node that the pod
/// contacted.
#[test]
fn only_this_nodes_pods_are_spared_policy_local() {
    let from = |cidr: &str| {
        in_network(
            Field::SourceAddress(Family::Ip),
            cidr.parse().unwrap(),
            true,
        )
    };
    let spec =
        json!({"externalTrafficPolicy": "Local", "ports": [{"port": 80, "nodePort": 30080}]});
    let place = NodeTopology {
        pod_cidrs: vec![
            "10.42.0.0/24".parse().unwrap(),
            "fd00::/64".parse().unwrap(),
        ],
        ..NodeTopology::default()
    };
    let mut settings = settings();
    for (by_node, expected) in [(true, "10.42.0.0/24"), (false, "10.42.0.0/16")] {
        settings.pods_by_node = by_node;
        let node = settings.node(Family::Ip, &place);
        let rules = render(&[service(spec.clone())], &tcp(&["10.42.1.2!"]), &node);
        let first = &rules.chains["external-default/web/tcp/"].rules[0];
        assert!(first.expressions.starts_with(&from(expected)), "{first:?}");
    }
}

/// They would reach the client under the pod's own address, and it would end the connection.
#[test]
fn packets_that_are_not_translated_back_are_dropped() {
    let rules = render_base(&node());
    let [jump] = rules.chains["filter-forward-strays"].rules.as_slice() else {
        panic!("one rule")
    };
    assert!(jump.expressions.starts_with(&invalid_connection()));
    let source = Field::SourceAddress(Family::Ip);
    let from_pods = in_network(source, "10.42.0.0/16".parse().unwrap(), true);
    let drop = Rule::new().with(from_pods).verdict(Verdict::Drop);
    assert_eq!(rules.chains["strays-check"].rules, [drop]);
}

/// A Service may name any external address, also that of the cluster's DNS.
#[test]
fn cluster_ips_cannot_be_claimed_as_external_addresses() {
    let claimed = ["10.43.0.53", "192.0.2.9"].map(|ip| ip.parse::<std::net::IpAddr>().unwrap());
    let mut thief = (*service(json!({"ports": [{"port": 80}], "externalIPs": claimed,
                                     "loadBalancerSourceRanges": ["192.0.2.0/24"]})))
    .clone();
    let status = json!({"loadBalancer": {"ingress": [{"ip": "10.43.0.53"}]}});
    thief.status = serde_json::from_value(status).unwrap();
    let [dns, outside] = claimed.map(|ip| Key::new().address(ip).protocol(TCP).port(80).bytes());
    for endpoints in [&["10.42.0.2"][..], &[]] {
        let rules = render(&[Arc::new(thief.clone())], &tcp(endpoints), &node());
        let claims = |key| rules.elements.values().any(|set| set.contains_key(key));
        assert!(!claims(&dns), "{endpoints:?}");
        assert!(claims(&outside), "{endpoints:?}");
    }
}

/// That would make the API or the node's kubelet unreachable.
#[test]
#[ignore = "needs root"]
fn no_service_leads_away_from_the_api_and_the_kubelet() {
    let table = sampan_netlink::nft::Table::new(Family::Ip, "t");
    let api: Vec<_> = slices("TCP", 6443, &["192.0.2.7"])
        .into_values()
        .flatten()
        .collect();
    let spec = json!({"externalIPs": ["192.0.2.1", "192.0.2.7", "192.0.2.8"],
                      "ports": [{"name": "a", "port": 6443}, {"name": "b", "port": 10250}]});
    let thief = render_service(&service(spec), &[], &node());
    let mut assembly = TableAssembly::default();
    assembly.change([(ServiceName::new("apps", "thief"), thief)].into(), &table);
    let neighbour = json!({"metadata": {"name": "there"}, "status": {
        "addresses": [{"type": "InternalIP", "address": "192.0.2.8"}, {"type": "Hostname", "address": "there"},
                      {"type": "InternalIP", "address": "10.43.0.10"}]}});
    let neighbour = model::node_addresses(&serde_json::from_value(neighbour).unwrap());
    let reserved = render_reserved(&api, &neighbour, &node());
    assembly.change([(ServiceName::reserved(), reserved)].into(), &table);
    let mut whole = render_base(&node());
    assembly.add_to(&mut whole);
    let refused = &whole.elements[names::NO_ENDPOINT_SERVICES];
    let pass = Some(ElementData::Verdict(Verdict::Return));
    for (ip, port, passes) in [
        ("192.0.2.7", 6443, true),
        ("192.0.2.1", 10250, true),
        ("192.0.2.8", 10250, true),
        ("192.0.2.1", 6443, false),
        ("192.0.2.8", 6443, false),
        ("10.43.0.10", 10250, false),
    ] {
        let ip: std::net::IpAddr = ip.parse().unwrap();
        let key = Key::new().address(ip).protocol(TCP).port(port).bytes();
        assert_eq!(refused[&key] == pass, passes, "{ip}:{port}");
    }
    let lab = Lab::new();
    lab.apply(&whole);
    let kubelet = std::net::SocketAddr::from(([192, 0, 2, 1], 10250));
    let _listener = lab
        .node
        .run(|| std::net::TcpListener::bind(kubelet).unwrap());
    let connected = lab.client.run(|| std::net::TcpStream::connect(kubelet));
    assert!(connected.unwrap().is_ok());
}

#[test]
#[ignore = "needs root"]
fn connections_reach_pods_from_everywhere() {
    let lab = Lab::new();
    let spec = json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 30080}]});
    lab.apply(&render(
        &[service(spec)],
        &tcp(&["10.42.0.2", "10.42.0.3"]),
        &node(),
    ));
    lab.serve_tcp(8080);
    for from in [&lab.node, &lab.pods[0], &lab.client] {
        let mut seen: Vec<_> = (0..40)
            .map(|_| lab.connect(from, "10.43.0.10:80").unwrap().0)
            .collect();
        seen.sort();
        seen.dedup();
        assert_eq!(seen, ["10.42.0.2", "10.42.0.3"]);
    }
    for address in ["192.0.2.1:30080", "10.42.0.1:30080"] {
        assert!(lab.connect(&lab.node, address).is_ok(), "{address}");
        assert!(lab.connect(&lab.pods[1], address).is_ok(), "{address}");
    }
    let (_, source) = lab.connect(&lab.client, "192.0.2.1:30080").unwrap();
    assert_ne!(
        source, "192.0.2.2",
        "an endpoint elsewhere could not answer the client itself"
    );
    let (_, source) = lab.connect(&lab.pods[0], "10.43.0.10:80").unwrap();
    assert!(source == "10.42.0.2" || source == "10.42.0.1", "{source}");
}

/// The proxy syncs its whole table at every start, while clients keep connecting.
#[test]
#[ignore = "needs root"]
fn a_full_sync_refuses_no_connection() {
    let lab = Lab::new();
    let spec = json!({"ports": [{"port": 80}]});
    let rules = render(&[service(spec)], &tcp(&["10.42.0.2", "10.42.0.3"]), &node());
    lab.apply(&rules);
    lab.serve_tcp(8080);

    std::thread::scope(|scope| {
        let syncs = scope.spawn(|| (0..100).for_each(|_| lab.apply(&rules)));
        let connect = || {
            while !syncs.is_finished() {
                let stream = std::net::TcpStream::connect("10.43.0.10:80").unwrap();
                assert!(
                    std::io::read_to_string(stream)
                        .unwrap()
                        .starts_with("10.42.0.")
                );
            }
        };
        lab.node.run(connect).unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn a_pod_reaches_itself_and_only_then_under_another_name() {
    let lab = Lab::new();
    let spec = json!({"ports": [{"port": 80}]});
    lab.apply(&render(&[service(spec)], &tcp(&["10.42.0.2"]), &node()));
    lab.serve_tcp(8080);
    let (served, source) = lab.connect(&lab.pods[0], "10.43.0.10:80").unwrap();
    assert_eq!(served, "10.42.0.2");
    assert_ne!(source, "10.42.0.2");
    let (_, source) = lab.connect(&lab.pods[1], "10.43.0.10:80").unwrap();
    assert_eq!(source, "10.42.0.3");
}

#[test]
#[ignore = "needs root"]
fn local_policy_keeps_the_clients_address_and_pods_may_go_on() {
    let lab = Lab::new();
    let spec = json!({"type": "NodePort", "externalTrafficPolicy": "Local",
                      "ports": [{"port": 80, "nodePort": 30080}]});
    let service = service(spec);
    lab.apply(&render(
        &[Arc::clone(&service)],
        &tcp(&["10.42.0.2", "10.42.0.3!"]),
        &node(),
    ));
    lab.serve_tcp(8080);
    for _ in 0..10 {
        let (served, source) = lab.connect(&lab.client, "192.0.2.1:30080").unwrap();
        assert_eq!(
            (served.as_str(), source.as_str()),
            ("10.42.0.2", "192.0.2.2")
        );
    }
    // No endpoint here: silence for the client, but pods and the node itself are served.
    lab.apply(&render(&[service], &tcp(&["10.42.0.3!"]), &node()));
    let error = lab.connect(&lab.client, "192.0.2.1:30080").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut);
    assert_eq!(
        lab.connect(&lab.pods[0], "192.0.2.1:30080").unwrap().0,
        "10.42.0.3"
    );
    assert_eq!(
        lab.connect(&lab.node, "192.0.2.1:30080").unwrap().0,
        "10.42.0.3"
    );
}

#[test]
#[ignore = "needs root"]
fn what_nobody_serves_is_refused_at_once() {
    let lab = Lab::new();
    let spec = json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 30080}]});
    lab.apply(&render(&[service(spec)], &tcp(&[]), &node()));
    for from in [&lab.node, &lab.pods[0], &lab.client] {
        for address in ["10.43.0.10:80", "10.43.0.10:81", "192.0.2.1:30080"] {
            let error = lab.connect(from, address).unwrap_err();
            assert_eq!(
                error.kind(),
                ErrorKind::ConnectionRefused,
                "{address} {from:?}"
            );
        }
    }
}

#[test]
#[ignore = "needs root"]
fn udp_to_a_service_without_endpoints_gets_port_unreachable() {
    let lab = Lab::new();
    let spec = json!({"ports": [{"port": 53, "protocol": "UDP"}]});
    lab.apply(&render(&[service(spec)], &slices("UDP", 53, &[]), &node()));
    let socket = lab.udp_client("10.43.0.10:53");
    socket.send(b"?").unwrap();
    let error = socket.recv(&mut [0; 8]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
}

fn all_ports_service() -> Arc<Service> {
    let mut service = service(json!({"ports": [{"port": 9, "protocol": "UDP"}]}));
    let annotation = ("docker.sampan.io/all-ports".to_owned(), "true".to_owned());
    Arc::make_mut(&mut service).metadata.annotations = Some([annotation].into());
    service
}

#[test]
#[ignore = "needs root"]
fn a_cluster_ip_with_all_ports_stands_for_its_pods_in_both_directions() {
    let lab = Lab::new();
    lab.serve_tcp(8080);
    let apply = |pods| {
        let rules = render(&[all_ports_service()], &slices("UDP", 9, pods), &node());
        lab.apply(&rules);
    };

    apply(&["10.42.0.2"]);
    let (server, client) = lab.connect(&lab.pods[1], "10.43.0.10:8080").unwrap();
    assert_eq!([server, client], ["10.42.0.2", "10.42.0.3"]);
    let (_, client) = lab.connect(&lab.pods[0], "10.42.0.3:8080").unwrap();
    assert_eq!(client, "10.42.0.2", "other Pods see its own address");

    apply(&["10.42.0.2", "10.42.0.3"]);
    let mut servers = std::collections::BTreeSet::new();
    for _ in 0..40 {
        let (server, client) = lab.connect(&lab.pods[0], "10.43.0.10:8080").unwrap();
        assert_eq!(client, "10.43.0.10");
        servers.insert(server);
    }
    assert_eq!(servers.len(), 2);

    apply(&[]);
    let error = lab.connect(&lab.pods[0], "10.43.0.10:8080").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
}

#[test]
#[ignore = "needs root"]
fn a_udp_flow_to_any_port_follows_the_pod_that_replaces_another() {
    let lab = Lab::new();
    let services = [all_ports_service()];
    lab.apply(&render(
        &services,
        &slices("UDP", 9, &["10.42.0.2"]),
        &node(),
    ));
    lab.serve_udp(5353);
    let socket = lab.udp_client("10.43.0.10:5353");
    assert_eq!(lab::ask(&socket), "10.42.0.2");

    let mut both = slices("UDP", 9, &["10.42.0.2", "10.42.0.3"]);
    let own = both.values_mut().next().unwrap();
    let replaced = &mut Arc::make_mut(&mut own[0]).endpoints.as_mut().unwrap()[0];
    replaced.conditions = serde_json::from_value(json!({"terminating": true})).unwrap();
    let ports = model::port_endpoints(&services[0], own, &node());
    lab.apply(&render(&services, &both, &node()));

    let mut changed = UdpServices::default();
    changed.add(&ports[0].port, &ports[0].endpoints);
    for stale in [1, 0] {
        let cleaned = conntrack::clean(&mut lab.conntrack(), Family::Ip, &changed, &[]);
        assert_eq!(cleaned.unwrap(), stale);
        assert_eq!(lab::ask(&socket), "10.42.0.3");
    }
}

#[test]
#[ignore = "needs root"]
fn load_balancer_addresses_admit_only_the_listed() {
    let lab = Lab::new();
    let object = |range: &str| {
        let mut service = service(json!({"type": "LoadBalancer", "ports": [{"port": 80}],
                                         "loadBalancerSourceRanges": [range]}));
        let status = json!({"loadBalancer": {"ingress": [{"ip": "198.51.100.7"}]}});
        Arc::make_mut(&mut service).status = serde_json::from_value(status).unwrap();
        service
    };
    lab.serve_tcp(8080);
    let endpoints = tcp(&["10.42.0.2"]);
    lab.apply(&render(&[object("192.0.2.0/24")], &endpoints, &node()));
    assert!(lab.connect(&lab.client, "198.51.100.7:80").is_ok());
    lab.apply(&render(&[object("203.0.113.0/24")], &endpoints, &node()));
    let error = lab.connect(&lab.client, "198.51.100.7:80").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut);
    lab.apply(&render(&[object("unreadable")], &endpoints, &node()));
    let error = lab.connect(&lab.client, "198.51.100.7:80").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut);
}

#[test]
#[ignore = "needs root"]
fn a_client_stays_with_its_endpoint_while_that_exists() {
    let lab = Lab::new();
    let spec = json!({"sessionAffinity": "ClientIP", "ports": [{"port": 80}]});
    let service = service(spec);
    let both = render(
        &[Arc::clone(&service)],
        &tcp(&["10.42.0.2", "10.42.0.3"]),
        &node(),
    );
    lab.apply(&both);
    lab.serve_tcp(8080);
    let ask = || lab.connect(&lab.client, "10.43.0.10:80").unwrap().0;
    let first = ask();
    assert!((0..20).all(|_| ask() == first));
    // Its endpoint goes: the client moves, and stays moved when the old one returns.
    let other = if first == "10.42.0.2" {
        "10.42.0.3"
    } else {
        "10.42.0.2"
    };
    let without = render(&[service], &tcp(&[other]), &node());
    lab.change(&both, &without);
    assert_eq!(ask(), other);
    lab.change(&without, &both);
    assert!((0..20).all(|_| ask() == other));
}

#[test]
#[ignore = "needs root"]
fn clients_are_served_even_when_no_more_can_be_remembered() {
    let lab = Lab::new();
    let spec = json!({"sessionAffinity": "ClientIP", "ports": [{"port": 80}]});
    let endpoints = tcp(&["10.42.0.2", "10.42.0.3"]);
    let mut rules = render(&[service(spec)], &endpoints, &node());
    for set in rules.sets.values_mut().filter(|set| set.dynamic) {
        set.size = Some(1);
    }
    lab.apply(&rules);
    lab.serve_tcp(8080);
    for from in [&lab.client, &lab.node, &lab.pods[0], &lab.pods[1]] {
        assert!(lab.connect(from, "10.43.0.10:80").is_ok(), "{from:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn udp_flows_to_a_vanished_endpoint_are_forgotten() {
    let lab = Lab::new();
    let spec = json!({"ports": [{"port": 53, "protocol": "UDP"}]});
    let service = service(spec);
    let before = render(
        &[Arc::clone(&service)],
        &slices("UDP", 5353, &["10.42.0.2"]),
        &node(),
    );
    lab.apply(&before);
    lab.serve_udp(5353);
    let socket = lab.udp_client("10.43.0.10:53");
    assert_eq!(lab::ask(&socket), "10.42.0.2");

    let endpoints = slices("UDP", 5353, &["10.42.0.3"]);
    lab.change(
        &before,
        &render(&[Arc::clone(&service)], &endpoints, &node()),
    );
    assert_eq!(
        lab::ask(&socket),
        "10.42.0.2",
        "the kernel remembers the flow"
    );
    let mut services = UdpServices::default();
    for port in model::service_ports(&service, Family::Ip) {
        assert_eq!(port.protocol, UDP);
        let slices = &endpoints[&port.service];
        services.add(&port, &model::endpoints(slices, &port, Family::Ip, "here"));
    }
    let mut kernel = lab.conntrack();
    assert_eq!(
        conntrack::clean(&mut kernel, Family::Ip, &services, &[]).unwrap(),
        1
    );
    assert_eq!(lab::ask(&socket), "10.42.0.3");
    assert_eq!(
        conntrack::clean(&mut kernel, Family::Ip, &services, &[]).unwrap(),
        0
    );
}

#[test]
#[ignore = "needs root"]
fn few_and_many_endpoints_get_equal_shares() {
    for count in [3, 9] {
        let lab = Lab::new();
        let addresses: Vec<String> = (0..count)
            .map(|host| format!("192.0.2.{}!", 100 + host))
            .collect();
        let endpoints = slices(
            "UDP",
            5353,
            &Vec::from_iter(addresses.iter().map(String::as_str)),
        );
        let service = service(json!({"ports": [{"port": 53, "protocol": "UDP"}]}));
        lab.apply(&render(&[service], &endpoints, &node()));
        let send = || {
            for port in 0..600 * count {
                let socket = std::net::UdpSocket::bind(("0.0.0.0", 20_000 + port)).unwrap();
                socket.send_to(&[], "10.43.0.10:53").unwrap();
            }
        };
        lab.node.run(send).unwrap();
        let mut shares = BTreeMap::<_, usize>::new();
        for flow in lab
            .conntrack()
            .flows(false, |flow| flow.original.destination_port == 53)
            .unwrap()
        {
            *shares.entry(flow.reply.source).or_default() += 1;
        }
        // Over six standard deviations.
        let is_even = shares.values().all(|share| (450..750).contains(share));
        assert!(shares.len() == addresses.len() && is_even, "{shares:?}");
    }
}

/// Prints how long the kernel takes; the bound is generous.
#[test]
#[ignore = "needs root"]
fn a_thousand_services_are_committed_quickly() {
    let lab = Lab::new();
    let mut services = Vec::new();
    let mut all = Slices::new();
    for i in 0..1000u32 {
        let name = format!("web{i}");
        let ip = format!("10.43.{}.{}", 1 + i / 250, 1 + i % 250);
        let mut service = service(json!({"ports": [{"port": 80}]}));
        let object = Arc::make_mut(&mut service);
        object.metadata.name = Some(name.clone());
        object.spec.as_mut().unwrap().cluster_ip = Some(ip);
        services.push(service);
        let slices = tcp(&["10.42.0.2", "10.42.0.3"])
            .into_values()
            .next()
            .unwrap();
        all.insert(ServiceName::new("default", name), slices);
    }
    let start = std::time::Instant::now();
    let rules = render(&services, &all, &node());
    let rendered = start.elapsed();
    lab.apply(&rules);
    let committed = start.elapsed();
    let fewer = render(&services[1..], &all, &node());
    let diffing = std::time::Instant::now();
    lab.change(&rules, &fewer);
    eprintln!(
        "1000 services: rendered in {rendered:?}, in place after {committed:?}, one removed in {:?}",
        diffing.elapsed()
    );
    assert!(committed.as_secs() < 10);
}
