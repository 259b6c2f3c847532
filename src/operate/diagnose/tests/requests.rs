//! Real requests, and URLs.

use sampan_types::keys;

use super::*;
use crate::probe::Certificate;

/// This machine is the node, and the Ingress serves `/app` of `shop.test`.
fn routed(server: fn(&Probe) -> Exchange) -> World {
    let path = json!({"path": "/app", "pathType": "Prefix", "backend": {"service": {"name": "web", "port": {"number": 80}}}});
    let spec = json!({"defaultBackend": null, "rules": [{"host": "shop.test", "http": {"paths": [path]}}]});
    let world = World::healthy()
        .with(Kind::Ingress, "web", json!({"spec": spec}))
        .pi(json!({"status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}}))
        .responding(Query::Resolve("shop.test".into()), Ok(json!(["192.0.2.1"])));
    World {
        server: Some(server),
        local: Some(LocalNode::default()),
        ..world
    }
}

fn redirect(location: &str) -> Exchange {
    let response = Response {
        status: 302,
        location: Some(location.to_owned()),
        ..Response::default()
    };
    Exchange {
        reply: Reply::Response(response),
        ..Exchange::default()
    }
}

fn root_query(is_tls: bool) -> Query {
    Query::PodRoot {
        namespace: "shop".into(),
        pod: "web".into(),
        port: 8080,
        is_tls,
    }
}

fn refused(_: &Probe) -> Exchange {
    Exchange {
        reply: Reply::Refused,
        ..Exchange::default()
    }
}

/// Redirects to HTTPS, which has this certificate.
fn secure(probe: &Probe, change: fn(&mut Certificate)) -> Exchange {
    let mut certificate = Certificate {
        names: vec!["*.test".into()],
        not_after: 9 * NOW,
        is_trusted: true,
        ..Certificate::default()
    };
    change(&mut certificate);
    match probe.url.is_tls {
        true => Exchange {
            certificate: Some(certificate),
            ..response(200, "")
        },
        false => redirect("https://shop.test/app"),
    }
}

type Row = (fn(&Probe) -> Exchange, Layer, &'static str);

#[tokio::test(start_paused = true)]
async fn an_ingress_is_healthy_only_if_a_browser_could_use_it() {
    let rows: [Row; 18] = [
        (
            |probe| {
                secure(probe, |one| {
                    (one.issuer, one.lacks_chain) = ("O=Let's Encrypt, CN=R11".into(), true)
                })
            },
            Layer::Config,
            "fullchain.pem",
        ),
        (|_| response(401, ""), Layer::None, "is healthy"),
        (
            |_| redirect("https://login.test/"),
            Layer::None,
            "is healthy",
        ),
        (|probe| secure(probe, |_| {}), Layer::None, "is healthy"),
        (
            |probe| secure(probe, |one| one.is_trusted = false),
            Layer::None,
            "whether browsers trust",
        ),
        (
            |probe| secure(probe, |one| one.not_after = NOW - 1),
            Layer::Config,
            "has expired",
        ),
        (
            |probe| secure(probe, |one| one.names = vec!["a.b".into()]),
            Layer::Config,
            "but for: a.b",
        ),
        (
            |probe| secure(probe, |one| one.issuer = "CN=(STAGING) R1".into()),
            Layer::Config,
            "staging",
        ),
        (
            |probe| {
                secure(probe, |one| {
                    one.common_name = sampan_ingress::FALLBACK_CERTIFICATE.into()
                })
            },
            Layer::Config,
            "default certificate",
        ),
        (refused, Layer::Ingress, "cannot be reached at 192.0.2.1:80"),
        (
            |_| redirect("https://shop.test/app"),
            Layer::Ingress,
            "redirect loop",
        ),
        (
            |_| redirect("http://localhost:3000/"),
            Layer::Ingress,
            "external URL",
        ),
        (
            |_| redirect("http://shop.test:8080/"),
            Layer::Ingress,
            "external URL",
        ),
        (
            |_| response(404, "no such page"),
            Layer::Ingress,
            "strip the prefix",
        ),
        (
            |_| response(404, "404 Not Found"),
            Layer::Ingress,
            "no route",
        ),
        (
            |_| response(403, "403 Forbidden"),
            Layer::Ingress,
            "allow-list",
        ),
        (
            |_| response(400, "Access through untrusted domain"),
            Layer::Ingress,
            "allowed hosts",
        ),
        (
            |_| response(500, "oops"),
            Layer::Ingress,
            "application itself",
        ),
    ];
    for (server, layer, words) in rows {
        routed(server).expect("ing/web", layer, words).await;
    }
    let guarded = routed(|_| response(403, "403 Forbidden"));
    guarded.expect_list(&[]).await;
    let away = World {
        local: None,
        ..routed(refused)
    };
    away.expect("ing/web", Layer::None, "cannot be tried from here")
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_bad_gateway_is_explained_by_the_protocol_of_the_pod() {
    for (is_tls, words) in [(false, "speaks only TLS"), (true, "speaks plain HTTP")] {
        let query = root_query(is_tls);
        let failure = Failure::Status(
            503,
            "error trying to reach service: connection closed".into(),
        );
        routed(|_| response(502, "502 Bad Gateway"))
            .responding(query, Err(failure))
            .expect("ing/web", Layer::Ingress, words)
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn requests_go_only_to_published_addresses_of_other_machines() {
    let world = routed(|probe| {
        assert_eq!(
            (probe.address.to_string(), &*probe.url.host),
            ("192.0.2.1".to_owned(), "shop.test")
        );
        redirect("http://other.test/")
    });
    let elsewhere = world
        .clone()
        .responding(Query::Resolve("shop.test".into()), Ok(json!(["10.0.0.7"])));
    elsewhere
        .expect("http://shop.test/app", Layer::Dns, "resolves to 10.0.0.7")
        .await;
    for address in ["127.0.0.1", "169.254.0.1", "::ffff:127.0.0.1"] {
        let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": address}]}}});
        world
            .clone()
            .with(Kind::Ingress, "web", status)
            .expect("ing/web", Layer::None, "the local address")
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_url_is_followed_from_its_name_to_its_pod() {
    let world = routed(|_| response(200, ""));
    for (url, layer, words) in [
        (
            "shop.test:80/app/cart",
            Layer::None,
            "http://shop.test/app/cart is healthy",
        ),
        (
            "http://shop.test/apple",
            Layer::Ingress,
            "only /app on port 80 (Ingress web)",
        ),
        (
            "http://shpo.test/app",
            Layer::Ingress,
            "their hosts are: shop.test",
        ),
        ("http://192.0.2.1:8080", Layer::Service, "type ClusterIP"),
        ("http://192.0.2.1:9", Layer::Ingress, "exposed on port 9"),
        ("http://10.43.0.9", Layer::Service, "cluster-internal"),
        ("http://192.0.2.99", Layer::Dns, "no address of a node"),
    ] {
        world.expect(url, layer, words).await;
    }
    let nameless = world
        .clone()
        .responding(Query::Resolve("shop.test".into()), Ok(json!([])));
    nameless
        .expect("http://shop.test/app", Layer::Dns, "does not resolve")
        .await;
    let ports = json!({"spec": {"type": "NodePort", "ports": [{"port": 80, "targetPort": 8080, "nodePort": 30080}]}});
    let world = world.service(ports);
    world
        .expect("192.0.2.1:30080", Layer::None, "is healthy")
        .await;
    world
        .expect("192.0.2.1:8080", Layer::Service, "nodePort 30080")
        .await;
    world
        .expect("pi.test:30080", Layer::Dns, "does not resolve")
        .await;
    world.expect("pi.local:30080", Layer::Dns, "mDNS").await;
    let crashed = world.exited();
    let text = crashed.why("http://shop.test/app").await.to_string();
    assert!(
        text.starts_with("http://shop.test/app → ingress/web → service/web → pod/web\n"),
        "{text}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_pool_address_is_not_trusted_because_a_node_reaches_it() {
    let status = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.240"}]}, "conditions": [{"reason": "AddressPool"}]});
    let balanced = |server| {
        routed(server).service(json!({"spec": {"type": "LoadBalancer"}, "status": status}))
    };
    let rows: [Row; 3] = [
        (
            |_| response(200, ""),
            Layer::None,
            "whether other machines reach 192.0.2.240",
        ),
        (
            |_| Exchange {
                is_routed: true,
                ..response(200, "")
            },
            Layer::Service,
            "outside of the nodes' network",
        ),
        (
            refused,
            Layer::Service,
            "cannot be reached at 192.0.2.240:80",
        ),
    ];
    for (server, layer, words) in rows {
        balanced(server).expect("svc/web", layer, words).await;
    }
    for (address, layer) in [("192.0.2.240", Layer::Service), ("192.0.2.24", Layer::None)] {
        let message = format!("another machine (02:00) answers for {address}; free it");
        balanced(rows[0].0)
            .event("Service-web", 60, "AddressInUse", &message)
            .expect("svc/web", layer, "")
            .await;
    }
}

/// A LoadBalancer on the node's port 8081, with these source ranges.
fn restricted(server: fn(&Probe) -> Exchange, ranges: &[&str]) -> World {
    let ports = json!([{"port": 8081, "targetPort": 8080}]);
    let spec = json!({"type": "LoadBalancer", "ports": ports, "loadBalancerSourceRanges": ranges});
    let status = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
    routed(server).service(json!({"spec": spec, "status": status}))
}

#[tokio::test(start_paused = true)]
async fn source_ranges_that_leave_this_machine_out_are_no_outage() {
    let dropped = |probe: &Probe| Exchange {
        source: "192.0.2.1".parse().ok(),
        ..refused(probe)
    };
    let closed = restricted(dropped, &["192.0.2.9/32"]);
    let words = "admits only 192.0.2.9/32";
    closed.expect("svc/web", Layer::None, words).await;
    closed
        .expect("http://192.0.2.1:8081", Layer::Service, words)
        .await;
    restricted(dropped, &["192.0.2.0/24"])
        .expect("svc/web", Layer::Service, "cannot be reached")
        .await;
}

#[tokio::test(start_paused = true)]
async fn source_ranges_of_another_ip_family_close_this_one() {
    let dropped = |probe: &Probe| Exchange {
        source: "192.0.2.1".parse().ok(),
        ..refused(probe)
    };
    restricted(dropped, &["fd00::/8"])
        .expect("svc/web", Layer::None, "admits only fd00::/8")
        .await;
}

#[tokio::test(start_paused = true)]
async fn source_ranges_are_not_blamed_for_a_node_port() {
    let ports = json!([{"port": 8081, "nodePort": 30081, "targetPort": 8080}]);
    let spec =
        json!({"type": "LoadBalancer", "ports": ports, "loadBalancerSourceRanges": ["10.0.0.0/8"]});
    let status = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
    let dropped = |probe: &Probe| match probe.url.port {
        30081 => Exchange {
            source: "192.0.2.1".parse().ok(),
            ..refused(probe)
        },
        _ => response(200, ""),
    };
    routed(dropped)
        .service(json!({"spec": spec, "status": status}))
        .expect(
            "http://192.0.2.1:30081",
            Layer::Service,
            "nothing listens there",
        )
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_load_balancer_is_known_to_answer_on_loopback() {
    let url = "http://127.0.0.1:8081";
    let answers = |_: &Probe| response(200, "");
    restricted(answers, &[]).expect(url, Layer::None, "").await;
    restricted(answers, &["192.0.2.0/24"])
        .expect(url, Layer::Service, "is closed at 127.0.0.1:8081")
        .await;
}

#[tokio::test(start_paused = true)]
async fn an_ingress_route_is_compiled_followed_and_tried() {
    let route = |service: &str| json!({"spec": {"routes": [{"match": "Host(`a.test`) && PathPrefix(`/x`)", "services": [{"name": service, "port": 80}]}]}});
    let world = routed(|probe| {
        response(
            if probe.url.to_string() == "http://a.test/x" {
                200
            } else {
                500
            },
            "",
        )
    })
    .with(Kind::IngressRoute, "web", route("web"));
    world
        .expect("ingressroute/web", Layer::Ingress, "listens on no node")
        .await;
    let world = world.pi(json!({"metadata": {"annotations": {keys::INGRESS_PORTS: "80,443"}}}));
    world
        .expect("ingressroute/web", Layer::None, "is healthy")
        .await;
    world
        .with(Kind::IngressRoute, "web", route("db"))
        .with(
            Kind::Service,
            "db",
            json!({"metadata": {"namespace": "data"}}),
        )
        .expect(
            "ingressroute/web",
            Layer::Ingress,
            "there is one in namespace data",
        )
        .await;
}

#[tokio::test(start_paused = true)]
async fn an_error_status_comes_with_the_applications_log_line() {
    let log = log_query("web");
    for (line, words) in [
        (
            "HTTP integration is not set-up for reverse proxies",
            "rejects the request; it does not trust the ingress",
        ),
        (
            "ERROR no tenant\nGET /app 400",
            "its log has \"ERROR no tenant\"",
        ),
    ] {
        let world =
            routed(|_| response(400, "400: Bad Request")).responding(log.clone(), Ok(line.into()));
        world.expect("ing/web", Layer::Ingress, words).await;
        let text = world.why("ing/web").await.to_string();
        assert!(text.contains(":80: 400 Bad Request"), "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_redirect_loop_is_blamed_on_a_pod_that_redirects() {
    let query = root_query(false);
    let failure = Failure::Status(307, "the server responded with 307: moved".into());
    routed(|_| redirect("https://shop.test/app"))
        .responding(query, Err(failure))
        .expect("ing/web", Layer::Ingress, "which itself redirects")
        .await;
}

#[tokio::test(start_paused = true)]
async fn an_issued_certificate_does_not_hide_a_secret_in_another_namespace() {
    use base64::prelude::{BASE64_STANDARD, Engine as _};
    use sampan_ingress::issuing::{NAME, NAMESPACE, STATUS};
    use sampan_pki::{Authority, LeafSpec};

    let now = std::time::SystemTime::now();
    let authority = Authority::create("test", now).unwrap();
    let route = json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "namespace": "shop", "name": "web"});
    let status = json!([{"host": "shop.test", "state": "Valid", "issuer": "home CA", "secret": "shop/tls", "routes": [route]}]);
    let map = json!({"metadata": {"namespace": NAMESPACE}, "data": {STATUS: status.to_string()}});
    for (host, layer, words) in [
        (
            "shop.test",
            Layer::Config,
            "is in namespace default, but it must be in shop",
        ),
        ("blog.test", Layer::None, "is healthy"),
    ] {
        let spec = LeafSpec::server(host, vec![host.to_owned()], Vec::new());
        let pem = authority.issue(&spec, now).unwrap().certificate_pem;
        let secret = json!({"metadata": {"namespace": "default"}, "data": {"tls.crt": BASE64_STANDARD.encode(pem)}});
        routed(|_| response(200, ""))
            .with(Kind::ConfigMap, NAME, map.clone())
            .with(Kind::Secret, "tls", secret)
            .expect("ing/web", layer, words)
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_route_is_tried_on_the_port_of_its_entry_point() {
    let settings = json!({"metadata": {"namespace": "kube-system"}, "data": {"entryPoints": "public: {http: 8080, classes: [external]}"}});
    let world = routed(|probe| match probe.url.port {
        8080 => response(200, ""),
        _ => response(404, "404 Not Found"),
    })
    .with(Kind::ConfigMap, "sampan-ingress", settings)
    .with(
        Kind::Ingress,
        "web",
        json!({"spec": {"ingressClassName": "external"}}),
    )
    .pi(json!({"metadata": {"annotations": {"sampan.io/ingress-ports": "8080"}}}));
    for subject in ["ingress/web", "http://shop.test:8080/app"] {
        world.expect(subject, Layer::None, "is healthy").await;
    }
    world
        .expect(
            "http://shop.test/app",
            Layer::Ingress,
            "only /app on port 8080",
        )
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_bad_gateway_from_the_pod_itself_is_not_blamed_on_the_protocol() {
    let own = Failure::Status(502, "the server responded with 502: no upstream".into());
    let closed = Failure::Status(
        503,
        "error trying to reach service: connection closed".into(),
    );
    routed(|_| response(502, "no upstream"))
        .responding(root_query(false), Err(own))
        .responding(root_query(true), Err(closed))
        .expect("ing/web", Layer::Ingress, "application itself")
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_route_is_judged_at_another_site_only_from_there() {
    let metadata = json!({"labels": {"sampan.io/link": "wan"}});
    let shed = json!({"metadata": metadata, "status": {"addresses": [{"address": "192.0.2.9"}]}});
    let status = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}, {"ip": "192.0.2.9"}]}});
    let mut world = routed(|probe| match probe.address.to_string().as_str() {
        "192.0.2.1" => response(200, ""),
        _ => secure(probe, |served| {
            served.common_name = sampan_ingress::FALLBACK_CERTIFICATE.into()
        }),
    })
    .with(Kind::Node, "shed", shed)
    .with(Kind::Ingress, "web", json!({"status": status}));
    world.expect("ing/web", Layer::None, "is healthy").await;

    world.local.as_mut().unwrap().name = Some("shed".to_owned());
    world.expect("ing/web", Layer::None, "serve-on").await;
}
