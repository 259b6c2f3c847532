//! Pods that run, and whether their traffic arrives.

use super::*;

const PARTIAL: &str = "what could be checked";

fn with_condition(kind: &str, status: &str, message: &str) -> World {
    let conditions = json!([{"type": "Ready", "status": "True"}, {"type": kind, "status": status, "message": message}]);
    World::healthy().pi(json!({"status": {"conditions": conditions}}))
}

#[tokio::test(start_paused = true)]
async fn a_node_that_drops_pod_traffic_breaks_what_has_no_pod_elsewhere() {
    for (kind, message) in [
        ("PodNetworkObstructed", "the chain forward drops"),
        (
            "NodeCheckFailed",
            "warning: upstream DNS: none\nproblem: firewall: the chain forward drops",
        ),
    ] {
        let world = with_condition(kind, "True", message);
        let on_host = world.clone().pod(json!({"spec": {"hostNetwork": true}}));
        for object in ["pod/web", "svc/web", "ing/web"] {
            world.expect(object, Layer::Node, "forward drops").await;
            on_host.expect(object, Layer::None, "is healthy").await;
        }
        world
            .replica_on("far")
            .expect("svc/web", Layer::None, "is healthy")
            .await;
    }
    with_condition("NodeCheckFailed", "True", "problem: clock: behind")
        .expect(
            "pod/web",
            Layer::None,
            "leaves out the effect of the failed check of node pi (clock)",
        )
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_broken_path_breaks_a_service_whose_pods_are_all_behind_it() {
    let message = "warning: other nodes: cannot reach the Pods of far (10.42.1.0/24); port 8472/udp is blocked";
    let world = with_condition("NodeCheckFailed", "False", message).replica_on("far");
    world.expect("svc/web", Layer::None, "is healthy").await;
    let world = world.with(
        Kind::Pod,
        "far",
        json!({"metadata": {"labels": {"app": "other"}}}),
    );
    world.expect("svc/web", Layer::Node, "8472/udp").await;
    world.expect("ing/web", Layer::Node, "8472/udp").await;
}

#[tokio::test(start_paused = true)]
async fn a_missing_path_to_a_remote_site_is_only_a_remark() {
    let message = "warning: other nodes: cannot reach the Pods of far (10.42.1.0/24); port 8472/udp is blocked";
    let far = json!({"metadata": {"labels": {"sampan.io/link": "wan"}},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
    let world = with_condition("NodeCheckFailed", "False", message).with(Kind::Node, "far", far);
    world.expect_list(&[]).await;
    world.expect("svc/web", Layer::None, "is healthy").await;
    world.expect("node/pi", Layer::Node, "another site").await;
}

#[tokio::test(start_paused = true)]
async fn ports_that_cannot_be_probed_are_not_called_healthy() {
    let manual = World::healthy().service(json!({"spec": {"selector": null}}));
    for (name, layer, words) in [
        (
            "",
            Layer::None,
            "leaves out whether the manual endpoints of Service web (10.42.0.1)",
        ),
        ("http", Layer::Service, "port named"),
    ] {
        let ports = json!({"ports": [{"name": name, "port": 8080}]});
        manual
            .clone()
            .with(Kind::EndpointSlice, "web", ports)
            .expect("svc/web", layer, words)
            .await;
    }
    let udp = json!({"spec": {"ports": [{"port": 53, "targetPort": 53, "protocol": "UDP"}]}});
    let world = World::healthy()
        .service(udp)
        .pod(json!({"spec": {"containers": [{"name": "main"}]}}));
    world
        .expect(
            "svc/web",
            Layer::None,
            "leaves out whether Pod web listens on UDP port 53",
        )
        .await;
}

#[tokio::test(start_paused = true)]
async fn an_external_name_is_looked_up_only_in_the_cluster() {
    for (alias, layer, words) in [
        (
            "nope.default.svc.cluster.local",
            Layer::Dns,
            "no Service nope",
        ),
        (
            "db-0.nope.shop.svc.cluster.local.",
            Layer::Dns,
            "no Service nope",
        ),
        ("web.shop.svc.cluster.local", Layer::None, "is healthy"),
        ("alias.shop.svc.cluster.local", Layer::None, PARTIAL),
        ("db.example.com", Layer::None, PARTIAL),
    ] {
        let spec = json!({"spec": {"type": "ExternalName", "externalName": alias}});
        World::healthy()
            .with(Kind::Service, "alias", spec)
            .expect("svc/alias", layer, words)
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_pods_own_nameserver_is_wrong_if_it_is_an_unused_service_address() {
    let dns =
        json!({"metadata": {"namespace": "kube-system"}, "spec": {"clusterIPs": ["10.43.0.10"]}});
    let world = World::healthy().with(Kind::Service, "kube-dns", dns).with(
        Kind::ServiceCidr,
        "kubernetes",
        json!({"spec": {"cidrs": ["10.43.0.0/16"]}}),
    );
    for (servers, layer, words) in [
        (json!(["10.43.0.10"]), Layer::None, "is healthy"),
        (json!(["10.43.0.99"]), Layer::Dns, "10.43.0.99"),
        (json!(["10.96.0.10"]), Layer::Dns, "10.96.0.10"),
        (json!(["192.0.2.53"]), Layer::None, PARTIAL),
        (json!(["10.43.0.99", "192.0.2.53"]), Layer::None, PARTIAL),
    ] {
        let spec = json!({"spec": {"dnsPolicy": "None", "dnsConfig": {"nameservers": servers}}});
        world
            .clone()
            .pod(spec)
            .expect("pod/web", layer, words)
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_counts_only_if_its_egress_policies_let_it_connect() {
    let clients = json!({"matchLabels": {"role": "client"}});
    let world = with_policy("Ingress", json!({"from": [{"podSelector": clients}]}));
    let to_web = json!([{"podSelector": {"matchLabels": {"app": "web"}}}]);
    for (egress, layer, words) in [
        (json!([]), Layer::Policy, "egress policy shop/mute"),
        (
            json!([{"to": to_web, "ports": [{"port": 80}]}]),
            Layer::Policy,
            "port 8080",
        ),
        (
            json!([{"to": to_web, "ports": [{"port": "http"}]}]),
            Layer::None,
            "admits your client",
        ),
    ] {
        let spec =
            json!({"spec": {"podSelector": clients, "policyTypes": ["Egress"], "egress": egress}});
        world
            .clone()
            .with(Kind::NetworkPolicy, "mute", spec)
            .expect("svc/web", layer, words)
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_ingress_depends_only_on_the_ports_that_it_routes_to() {
    let ports = json!([{"port": 80, "targetPort": 8080}, {"port": 81, "targetPort": "admin"}]);
    let world = World::healthy().service(json!({"spec": {"ports": ports}}));
    world.expect("svc/web", Layer::Service, "port 81").await;
    world.expect("ing/web", Layer::None, "is healthy").await;
    let route = json!({"spec": {"defaultBackend": {"service": {"port": {"number": 81}}}}});
    world
        .with(Kind::Ingress, "web", route)
        .expect("ing/web", Layer::Service, "port 81")
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_service_that_publishes_unready_pods_only_needs_them_to_run() {
    let world = World::healthy().pod(json!({"status": {"conditions": []}}));
    world.expect("svc/web", Layer::Probe, "not ready").await;
    let world = world.service(json!({"spec": {"publishNotReadyAddresses": true}}));
    world.expect("svc/web", Layer::None, "is healthy").await;
    world
        .exited()
        .expect("svc/web", Layer::Container, "code 1")
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_declared_port_that_is_closed_hints_at_loopback() {
    World::healthy()
        .refusing()
        .expect("svc/web", Layer::Service, "127.0.0.1 only")
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_service_names_its_workload_that_is_scaled_to_zero() {
    let labels = json!({"app": "idle"});
    World::healthy()
        .with(
            Kind::Deployment,
            "idle",
            json!({"spec": {"replicas": 0, "template": {"metadata": {"labels": labels}}}}),
        )
        .service(json!({"spec": {"selector": labels}}))
        .expect("svc/web", Layer::Service, "Deployment idle is scaled to 0")
        .await;
}

#[tokio::test(start_paused = true)]
async fn an_httproute_is_followed_to_its_gateway_and_its_pods() {
    let condition = |name: &str, status: &str| json!([{"type": name, "status": status, "message": "its words"}]);
    let route = |conditions| {
        json!({
            "spec": {"parentRefs": [{"name": "home"}], "rules": [{"backendRefs": [{"name": "web", "port": 80}]}]},
            "status": {"parents": [{"controllerName": "sampan.io/gateway", "conditions": conditions}]},
        })
    };
    let world = World::healthy().with(Kind::HTTPRoute, "web", route(condition("Accepted", "True")));
    world
        .expect(
            "httproute/web",
            Layer::Ingress,
            "Gateway home, which does not exist",
        )
        .await;
    let gateway = json!({"spec": {"gatewayClassName": "sampan", "listeners": [{"name": "web", "port": 80, "protocol": "HTTP"}]}, "status": {"addresses": [{"value": "192.0.2.1"}], "conditions": condition("Programmed", "True")}});
    let world = world.with(Kind::Gateway, "home", gateway);
    world
        .expect("httproute/web", Layer::Ingress, "GatewayClass sampan")
        .await;
    let world = world.with(Kind::GatewayClass, "sampan", json!({}));
    world
        .expect("httproute/web", Layer::None, "is healthy")
        .await;
    let listener = |routes| json!({"status": {"listeners": [{"name": "tls", "attachedRoutes": routes, "conditions": condition("ResolvedRefs", "False")}]}});
    for (kind, name, patch, layer, words) in [
        (
            Kind::Gateway,
            "home",
            listener(0),
            Layer::None,
            "is healthy",
        ),
        (
            Kind::Gateway,
            "home",
            listener(1),
            Layer::Ingress,
            "listener tls as written: its words",
        ),
        (
            Kind::HTTPRoute,
            "web",
            route(condition("PartiallyInvalid", "True")),
            Layer::Ingress,
            "its words",
        ),
        (
            Kind::HTTPRoute,
            "web",
            json!({"metadata": {"generation": 2}}),
            Layer::Ingress,
            "No controller has reported",
        ),
        (
            Kind::Pod,
            "web",
            json!({"status": {"conditions": []}}),
            Layer::Probe,
            "not ready",
        ),
    ] {
        world
            .clone()
            .with(kind, name, patch)
            .expect("httproute/web", layer, words)
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_port_of_the_other_protocol_is_named() {
    let container = json!({"name": "main", "ports": [{"containerPort": 8080, "protocol": "UDP"}]});
    World::healthy()
        .running(container)
        .refusing()
        .expect("svc/web", Layer::Service, "only for another protocol")
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_route_to_the_target_port_is_named() {
    let route = json!({"match": "Host(`shop.lan`)", "services": [{"name": "web", "port": 8080}]});
    let spec = json!({"spec": {"routes": [route]}});
    let world = World::healthy().with(Kind::IngressRoute, "web", spec);
    world
        .expect("ingressroute/web", Layer::Ingress, "it has port 80")
        .await;
    // The built-in ingress does not check the routes of another controller.
    let class = json!({"metadata": {"annotations": {"kubernetes.io/ingress.class": "other"}}});
    let controller = json!({"spec": {"controller": "example.com/other"}});
    world
        .with(Kind::IngressClass, "other", controller)
        .with(Kind::IngressRoute, "web", class)
        .expect("ingressroute/web", Layer::Ingress, "must name its port 80")
        .await;
}

#[tokio::test(start_paused = true)]
async fn calicos_rule_for_dns_is_no_false_alarm() {
    let rule = json!({"to": [{"ipBlock": {"cidr": "192.0.2.0/24"}}], "ports": [{"protocol": "UDP", "port": 10053}]});
    let world = World::healthy().with(
        Kind::NetworkPolicy,
        "out",
        json!({"spec": {"podSelector": {}, "policyTypes": ["Egress"], "egress": [rule]}}),
    );
    world
        .expect("pod/web", Layer::Policy, "from cluster DNS")
        .await;
    let world = world
        .pod(json!({"metadata": {"annotations": {"cni.projectcalico.org/podIP": "10.42.0.5/32"}}}));
    world
        .expect("pod/web", Layer::None, "whether Calico lets")
        .await;
}
