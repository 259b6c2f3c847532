#![allow(clippy::unwrap_used)]

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use sampan_types::keys::{COMPOSE_PROJECT, DOCKER_NAMES};
use serde_json::{Value, from_value, json};

use super::*;

/// The projects `edge`, `wiki` and `blog` on the network `proxy`, and a namespace that is no project.
fn records() -> Records {
    let mut records = Records::new("cluster.local").unwrap();
    for project in ["edge", "wiki", "blog"] {
        let metadata = json!({"name": project, "labels": {COMPOSE_PROJECT: project}});
        records
            .docker
            .set_namespace(&from_value(metadata).unwrap(), true);
    }
    let services = [
        ("edge", "front", "proxy/front"),
        (
            "wiki",
            "app",
            "proxy/app,proxy/app.proxy,proxy/Wiki_App,wiki/app,linked",
        ),
        ("wiki", "db", "wiki/db,back/store"),
        (
            "blog",
            "app",
            "proxy/app,proxy/db,proxy/store,proxy/mine,proxy/mine.edge",
        ),
        ("other", "app", "proxy/app,proxy/stranger"),
        ("edge", "mine", ""),
    ];
    for (number, (namespace, name, names)) in (1..).zip(services) {
        let service = json!({
            "metadata": {"namespace": namespace, "name": name, "annotations": {DOCKER_NAMES: names}},
            "spec": {"clusterIP": format!("10.43.0.{number}")},
        });
        records.set_service(&from_value(service).unwrap());
    }
    records
}

fn set_pods(records: &mut Records, namespace: &str, addresses: &[&str]) {
    let endpoints = addresses.iter().map(|ip| json!({"addresses": [ip]}));
    let slice = json!({
        "metadata": {"namespace": namespace, "name": "app-1", "labels": {"kubernetes.io/service-name": "app"}},
        "addressType": "IPv4", "endpoints": Value::from_iter(endpoints),
    });
    records.set_slice(&from_value(slice).unwrap());
}

/// `client` is `NAMESPACE SERVICE NETWORK...`, at 10.42.0.9.
fn ask(records: &Records, client: &str, name: &str) -> String {
    let mut words = client.split(' ').map(str::to_owned);
    let client = DockerClient {
        address: [10, 42, 0, 9].into(),
        namespace: words.next().unwrap(),
        service: words.next().unwrap(),
        networks: words.collect(),
        outside_names: OutsideNames::Node,
    };
    let name = Name::from_ascii(format!("{name}.")).unwrap();
    match answer(&Query::query(name, RecordType::A), &client, records) {
        None => "usual".to_owned(),
        Some(reply) if reply.code == ResponseCode::NXDomain => "no name".to_owned(),
        Some(reply) => {
            let found = reply.answers.iter().map(|record| record.data.to_string());
            Vec::from_iter(found).join(" ")
        }
    }
}

#[test]
fn a_name_means_what_the_networks_of_the_client_say() {
    let records = records();
    for (client, name, expected) in [
        ("edge front proxy", "wiki_APP", "10.43.0.2"),
        ("edge front proxy", "app.proxy", "10.43.0.2"),
        ("edge front proxy", "app", "10.43.0.4 10.43.0.2"),
        ("edge front proxy", "db", "10.43.0.4"),
        ("wiki web wiki proxy", "db", "10.43.0.3"),
        ("wiki web wiki proxy", "app", "10.43.0.2"),
        ("wiki web wiki", "linked", "10.43.0.2"),
        ("edge front proxy", "linked", "usual"),
        ("wiki db wiki", "front", "usual"),
        ("edge front proxy", "stranger", "usual"),
        ("other web proxy", "front", "usual"),
        ("edge front proxy", "mine", "usual"),
        ("edge front proxy", "example.com", "usual"),
    ] {
        let namespace = client.split(' ').next().unwrap();
        for name in [name, &format!("{name}.{namespace}.svc.cluster.local")] {
            assert_eq!(ask(&records, client, name), expected, "{client}: {name}");
        }
    }
}

#[test]
fn another_project_takes_over_no_name() {
    let records = records();
    for (client, name, expected) in [
        ("wiki app proxy", "store", "usual"),
        ("wiki app proxy", "store.wiki.svc.cluster.local", "no name"),
        (
            "edge front proxy",
            "mine.edge.edge.svc.cluster.local",
            "usual",
        ),
        (
            "edge front proxy",
            "app.wiki.svc.cluster.local",
            "10.43.0.2",
        ),
        ("edge front proxy", "db.wiki.svc.cluster.local", "usual"),
    ] {
        assert_eq!(ask(&records, client, name), expected, "{client}: {name}");
    }
}

#[test]
fn a_name_prefers_the_services_that_run_and_ends_with_them() {
    let mut records = records();
    set_pods(&mut records, "wiki", &["10.42.0.5"]);
    assert_eq!(ask(&records, "edge front proxy", "app"), "10.43.0.2");
    records.remove_service(&ObjectKey::new("wiki", "app"));
    assert_eq!(ask(&records, "edge front proxy", "app"), "10.43.0.4");
}

#[test]
fn a_service_finds_its_own_pods_under_its_name() {
    let mut records = records();
    for (endpoints, expected) in [
        (&[][..], "10.42.0.9"),
        (&["10.42.0.5"], "10.42.0.9"),
        (&["10.42.0.5", "10.42.0.9"], "10.42.0.5 10.42.0.9"),
    ] {
        set_pods(&mut records, "wiki", endpoints);
        assert_eq!(ask(&records, "wiki app wiki", "app"), expected);
    }
}

#[test]
fn a_service_has_a_limited_number_of_names() {
    let names = "app,".repeat(2 * MAX_NAMES);
    let service = json!({"metadata": {"annotations": {DOCKER_NAMES: names}}});
    let mut docker = DockerNames::default();
    docker.add(
        &ObjectKey::new("other", "app"),
        &from_value(service).unwrap(),
    );
    assert_eq!(docker.holders("app").count(), MAX_NAMES);
}

#[test]
fn a_name_of_the_cluster_needs_no_search_domain() {
    let mut records = records();
    records.set_namespace("other");
    let service = json!({
        "metadata": {"namespace": "other", "name": "app"},
        "spec": {"clusterIP": "10.43.0.5", "ports": [{"port": 80, "protocol": "TCP"}]},
    });
    records.set_service(&from_value(service).unwrap());
    let client = DockerClient {
        address: [10, 42, 0, 9].into(),
        namespace: "edge".into(),
        service: "front".into(),
        networks: vec!["proxy".into()],
        outside_names: OutsideNames::Node,
    };
    for (name, kind, expected) in [
        ("app.other.", RecordType::A, Some("10.43.0.5")),
        ("App.other.svc.", RecordType::A, Some("10.43.0.5")),
        ("app.other.", RecordType::AAAA, Some("")),
        ("nothing.other.", RecordType::A, None),
        ("news.example.org.", RecordType::A, None),
        ("mine.", RecordType::A, None),
    ] {
        let query = Query::query(Name::from_ascii(name).unwrap(), kind);
        let found = complete(&query, &client, &records).map(|reply| {
            assert!(reply.answers.iter().all(|record| record.name == query.name));
            String::from_iter(reply.answers.iter().map(|record| record.data.to_string()))
        });
        assert_eq!(found.as_deref(), expected, "{name} {kind}");
    }
}

#[test]
fn a_fixed_address_leads_to_its_service_only_on_its_network() {
    let mut records = records();
    let [fixed, outside, cluster_ip] =
        ["172.20.0.53", "192.0.2.1", "10.43.0.53"].map(|text| text.parse::<IpAddr>().unwrap());
    let names = format!("proxy/{}", fixed_address_name(fixed));
    let service = json!({
        "metadata": {"namespace": "wiki", "name": "filter", "annotations": {DOCKER_NAMES: names}},
        "spec": {"clusterIP": cluster_ip},
    });
    records.set_service(&from_value(service).unwrap());

    for (network, expected) in [("proxy", cluster_ip), ("back", fixed)] {
        let client = DockerClient {
            address: [10, 42, 0, 9].into(),
            namespace: "edge".into(),
            service: "front".into(),
            networks: vec![network.into()],
            outside_names: OutsideNames::Node,
        };
        let found = locate(&[fixed, outside], &client, &records);
        assert_eq!(found, [expected, outside]);
    }
}
