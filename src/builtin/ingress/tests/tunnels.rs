//! A tunnel's visitors never count as LAN.

use sampan_types::keys;

use super::*;
use crate::controller::endpoints;

#[tokio::test]
async fn allow_lists_refuse_visitors_whatever_address_the_tunnel_has() {
    let cluster = Cluster::with(&["web"]).await;
    let lan = "10.0.0.0/8, 192.168.0.0/16, 127.0.0.0/8, fd00::/8";
    let by_rule = "routes: [{match: 'Host(`rule.test`) && ClientIP(`10.0.0.0/8`, `192.168.0.0/16`, `127.0.0.0/8`, `fd00::/8`)', services: [{name: web, port: 80}]}]";
    let mut routes = vec![
        ingress(
            "annotation",
            &[("allowlist-source-range", lan)],
            &["annotation.test Prefix / web"],
        ),
        custom("IngressRoute", "rule", by_rule),
    ];
    routes.extend(behind(
        "middleware",
        &format!("ipAllowList: {{sourceRange: '{lan}'}}"),
    ));
    let chart = chart("ports: {web: {forwardedHeaders: {trustedIPs: [10.42.0.0/16]}}}");

    for trust in [
        settings(json!({})),
        settings(json!({"trustedProxies": "10.42.0.0/16"})),
        chart,
    ] {
        let (proxy, problems) = cluster.serve(&[&routes[..], &[trust]].concat());
        check_problems(&problems, &[]);
        // A Pod, the same masqueraded as its node or running on it, and a process of this node.
        for peer in [
            "10.42.1.5",
            "fd42::5",
            "192.168.1.11",
            "10.42.0.1",
            "127.0.0.1",
        ] {
            for (header, expected) in [
                ("", "<web>"),
                ("X-Forwarded-For: 192.168.1.50", "<web>"),
                ("X-Forwarded-For: 203.0.113.9", "!<web>"),
                ("X-Forwarded-For: 2001:db8::9", "!<web>"),
                ("X-Forwarded-For: 192.168.1.50, 203.0.113.9", "!<web>"),
                ("X-Forwarded-For: 203.0.113.9, 10.42.0.7", "!<web>"),
                ("X-Real-Ip: 203.0.113.9", "!<web>"),
            ] {
                for host in ["annotation", "middleware", "rule"] {
                    let request = format!("{peer} {host}.test/\n{header}");
                    expect(&proxy, &[(&*request, expected)]).await;
                }
            }
        }
    }
}

#[tokio::test]
async fn a_list_can_still_name_a_proxy_or_its_visitors() {
    let listing = |name: &str, key, ranges| {
        ingress(
            name,
            &[(key, ranges)],
            &[&format!("{name}.test Prefix / web")],
        )
    };
    let (proxy, _) = Cluster::with(&["web"]).await.serve(&[
        listing("front", "allowlist-source-range", "192.168.1.2"),
        listing("cdn", "allowlist-source-range", "198.51.100.0/24"),
        listing(
            "friend",
            "allowlist-source-range",
            "10.0.0.0/8, 203.0.113.9",
        ),
        listing("foe", "denylist-source-range", "203.0.113.9"),
    ]);
    let rows = [
        (
            "192.168.1.2 front.test/\nX-Forwarded-For: 203.0.113.9",
            "<web>",
        ),
        (
            "198.51.100.1 cdn.test/\nX-Forwarded-For: 203.0.113.9",
            "<web>",
        ),
        (
            "10.42.0.5 friend.test/\nX-Forwarded-For: 203.0.113.9",
            "<web>",
        ),
        (
            "192.168.1.2 friend.test/\nX-Forwarded-For: 203.0.113.9",
            " 403 ",
        ),
        ("10.42.0.5 foe.test/\nX-Forwarded-For: 203.0.113.9", " 403 "),
        ("10.42.0.5 foe.test/\nX-Forwarded-For: 203.0.113.8", "<web>"),
    ];
    expect(&proxy, &rows).await;
}

#[test]
fn a_service_leads_pods_to_their_own_node_or_through_the_overlay() {
    let node = |number: u8, ports: &str| {
        let annotations = json!({keys::INGRESS_PORTS: ports, "sampan.io/pod-network": "{}"});
        object!({
            "metadata": {"name": format!("n{number}"), "annotations": annotations},
            "spec": {"podCIDRs": [format!("10.42.{number}.0/24")]},
            "status": {"addresses": [{"type": "InternalIP", "address": format!("192.168.{number}.1")}]},
        })
    };
    let nodes = [node(1, "80,443"), node(2, "443"), node(3, "80,443,53/udp")];
    // No node has opened the last two, which may belong to processes of the hosts.
    let wanted = [80, 443, 22, 53].map(|port| json!({"port": port, "protocol": "TCP"}));
    let (ports, endpoints) = endpoints::plan(&nodes, &json!(wanted), true);
    assert_eq!(ports, json!(wanted[..2]));
    let summary = |one: &Value| {
        format!(
            "{} {} {}",
            one["hints"]["forNodes"][0]["name"], one["addresses"][0], one["nodeName"]
        )
        .replace('"', "")
    };
    assert_eq!(
        Vec::from_iter(endpoints.as_array().unwrap().iter().map(summary)),
        [
            "n1 192.168.1.1 n1",
            "n3 192.168.3.1 n3",
            "n2 10.42.1.0 null"
        ]
    );
    let unopened = endpoints::plan(&nodes, &json!(wanted[2..]), true);
    assert_eq!(unopened, (json!([]), json!([])));
}

#[tokio::test]
async fn a_negated_client_rule_opens_nothing_to_a_forger_or_a_visitor() {
    let routes = "routes: [{match: 'Host(`a.test`) && !ClientIP(`10.0.0.0/8`)', services: [{name: outside, port: 80}]}, \
        {match: 'Host(`a.test`)', services: [{name: inside, port: 80}]}]";
    let cluster = Cluster::with(&["inside", "outside"]).await;
    let (proxy, _) = cluster.serve(&[custom("IngressRoute", "a", routes)]);
    let rows = [
        ("a.test/", "<outside>"),
        ("10.0.0.1 a.test/", "<inside>"),
        ("10.0.0.1 a.test/\nX-Forwarded-For: 203.0.113.9", " 403 "),
    ];
    expect(&proxy, &rows).await;
}
