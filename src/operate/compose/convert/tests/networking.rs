//! Ports, policies and names.

use serde_json::json;

use super::{Case, container, object, template};

#[test]
fn a_loopback_port_is_open_to_nobody_else() {
    let mut case = Case::web("ports: ['127.0.0.1:8080:80']").replicated();
    case.cluster().has_address_pool = true;
    let plan = case.plan();
    assert_eq!(container(&plan, "web")["ports"][0]["hostIP"], "127.0.0.1");
    assert!(object(&plan, "Service", "web--ports").is_null());
    assert!(object(&plan, "NetworkPolicy", "ports-web").is_null());
}

#[test]
fn system_ports_and_repeated_targets_go_to_the_load_balancer() {
    let plan = Case::web("ports: ['22:22', '8080:80', '8081:80']").plan();
    let ports = plan.workloads[0]
        .ports
        .iter()
        .map(|port| (port.published, port.load_balancer.is_some()));
    assert_eq!(
        Vec::from_iter(ports),
        [(22, true), (8080, false), (8081, true)]
    );
    Case::web("ports: ['8080:80', '8080:81']").assert_refused("already published");
}

#[test]
fn port_80_needs_a_pool_or_a_host() {
    let mut case = Case::web("ports: ['80:3000']");
    case.assert_refused("--host web=NAME");
    case.cluster().has_address_pool = true;
    assert_eq!(
        object(&case.plan(), "Service", "web--ports")["spec"]["ports"][0]["port"],
        80
    );

    let plan = case.host("web=a.local").plan();
    assert!(plan.workloads[0].ports.is_empty());
    assert_eq!(
        object(&plan, "Service", "web--routes")["spec"]["ports"][0]["port"],
        3000
    );
    assert_eq!(
        object(&plan, "Ingress", "a.local")["spec"]["tls"],
        json!([{"hosts": ["a.local"]}])
    );
}

#[test]
fn an_internal_network_leads_nowhere() {
    let text = "services:
  db: {image: a, networks: [back], ports: ['5432:5432']}
  web: {image: a}
networks: {back: {internal: true}}";
    let plan = Case::new(text).plan();
    let back = object(&plan, "NetworkPolicy", "network-back")["spec"].take();
    assert!(
        back["egress"]
            .as_array()
            .expect("rules")
            .iter()
            .all(|rule| rule["to"].is_array())
    );
    assert_eq!(
        object(&plan, "NetworkPolicy", "network-default")["spec"]["egress"],
        json!([{}])
    );
    assert!(plan.workloads[0].ports.is_empty());

    let label = back["podSelector"]["matchLabels"]
        .as_object()
        .and_then(|labels| labels.keys().next())
        .expect("a label");
    assert_eq!(
        ["db", "web"].map(|name| template(&plan, name)["metadata"]["labels"][label] == "true"),
        [true, false]
    );
}

#[test]
fn networks_that_cannot_be_enforced_are_refused() {
    for keys in [
        "driver: macvlan",
        "driver_opts: {com.docker.network.bridge.enable_icc: 'false'}",
    ] {
        Case::new(&format!(
            "services: {{web: {{image: a}}}}\nnetworks: {{default: {{{keys}}}}}"
        ))
        .assert_refused(":2: networks.default.driver");
    }
}

#[test]
fn all_of_dockers_names_are_aliases() {
    let plan =
        Case::web("container_name: My_Web, hostname: box, networks: {default: {aliases: [a.b]}}")
            .plan();
    assert_eq!(
        object(&plan, "Service", "web")["metadata"]["annotations"]["sampan.io/dns-aliases"],
        "a.b,box,my_web"
    );
}

#[test]
fn each_network_has_its_own_names_and_links_stay_in_the_project() {
    let text = "services:
  db: {image: a, container_name: pg, networks: {proxy: {}, back: {aliases: [sql]}}}
  web: {image: a, links: ['db:store'], network_mode: host}
networks: {back: {name: back}, proxy: {external: true}}";
    let plan = Case::new(text).plan();
    assert!(object(&plan, "Service", "web--address").is_null());
    let address = object(&plan, "Service", "db--address");
    assert_eq!(
        address["metadata"]["annotations"]["docker.sampan.io/names"],
        "back/db,back/db.back,back/pg,back/pg.back,back/sql,back/sql.back,\
         proxy/db,proxy/db.proxy,proxy/pg,proxy/pg.proxy,store"
    );
    let annotations = &template(&plan, "db")["metadata"]["annotations"];
    assert_eq!(annotations["docker.sampan.io/networks"], "back,proxy");
    assert_eq!(
        annotations["docker.sampan.io/service"],
        address["metadata"]["name"]
    );
}

#[test]
fn a_network_that_another_project_made_internal_leads_nowhere() {
    let mut case = Case::new(
        "services: {web: {image: a, ports: ['8080:80']}}\nnetworks: {default: {name: vault, external: true}}",
    );
    let label = "network.compose.sampan.io/vault".to_owned();
    case.cluster().internal_networks = [(label, "edge".to_owned())].into();
    case.assert_warned("edge has made it internal");
    let plan = case.plan();
    assert!(plan.workloads[0].ports.is_empty());
    assert!(
        object(&plan, "NetworkPolicy", "network-default")["spec"]["egress"][0]["to"].is_array()
    );
}

#[test]
fn the_firewall_of_a_vpn_is_named_with_the_lines_that_it_lacks() {
    let vpn = |image: &str, variables: &str| {
        let mut case = Case::new(&format!(
            "services:\n  vpn: {{image: {image}, cap_add: [NET_ADMIN], ports: ['8085:8080'], environment: [{variables}]}}\n"
        ));
        case.cluster().address_ranges = Some(vec!["10.8.0.0/16".into()]);
        case
    };
    let plain = vpn("qmcgaw/gluetun", "");
    plain.assert_warned("add `FIREWALL_INPUT_PORTS=8080`");
    plain.assert_warned("add `FIREWALL_OUTBOUND_SUBNETS=10.8.0.0/16`");
    assert!(
        plain
            .plan()
            .objects()
            .all(|object| !object.to_string().contains("FIREWALL"))
    );
    vpn("qmcgaw/gluetun", "FIREWALL_OUTBOUND_SUBNETS=192.168.1.0/24")
        .assert_warned("append `,10.8.0.0/16`");
    vpn("binhex/arch-delugevpn", "").assert_warned("if this VPN has a firewall");

    let open = vpn(
        "qmcgaw/gluetun",
        "FIREWALL_INPUT_PORTS=8080, FIREWALL_OUTBOUND_SUBNETS=10.8.0.0/16",
    );
    for quiet in [open, vpn("pihole/pihole", "")] {
        assert!(
            quiet
                .plan()
                .warnings
                .iter()
                .all(|warning| !warning.message.contains("firewall"))
        );
    }
}
