//! The dashboard's host goes to no other route, unless that had it before.

use sampan_types::keys;

use super::gateway::{class, gateway};
use super::*;
use crate::compile::Compiled;
use crate::reservation::{INGRESS, named_by, next_shared_with};
use crate::virtual_hosts::Mode;

const HOST: &str = "sampan.local";
const RESERVED: &str = "the host sampan.local is reserved for the dashboard";

fn dashboard(shared_with: Option<&str>) -> Value {
    let mut annotations = vec![("kubernetes.io/ingress.allow-http", "false")];
    annotations.extend(shared_with.map(|list| (keys::HOST_SHARED_WITH, list)));
    let mut object = ingress(INGRESS, &annotations, &["sampan.local Prefix / page"]);
    object["metadata"]["namespace"] = "kube-system".into();
    object
}

fn traefiks(rule: &str) -> Value {
    let route = format!("{{match: '{rule}', priority: 9999, services: [{{name: app, port: 80}}]}}");
    custom("IngressRoute", "app", &format!("routes: [{route}]"))
}

/// With a Gateway that listens on port 80 and on `port`.
fn of_gateway(kind: &str, hostnames: &str, port: &str) -> Vec<Value> {
    let listeners =
        format!("listeners: [{{name: a, port: 80, protocol: HTTP}}, {{name: b, {port}}}]");
    let rules = "rules: [{backendRefs: [{name: app, port: 80}]}]";
    let spec = format!("{{parentRefs: [{{name: home}}], hostnames: [{hostnames}], {rules}}}");
    vec![
        class(),
        gateway("home", &listeners),
        custom(kind, "app", &spec),
    ]
}

/// Routes that get requests for the host unless it is reserved, each with whether it names the host.
fn http_rivals() -> Vec<(Vec<Value>, bool)> {
    let priority = [("traefik.ingress.kubernetes.io/router.priority", "9999")];
    let alias = [("server-alias", HOST)];
    let high = "port: 8080, protocol: HTTP";
    vec![
        (
            vec![ingress("app", &[], &["sampan.local Prefix / app"])],
            true,
        ),
        (
            vec![ingress("app", &[], &["sampan.local Prefix /x app"])],
            true,
        ),
        (
            vec![ingress("app", &alias, &["other.local Prefix /x app"])],
            true,
        ),
        (
            vec![ingress("app", &priority, &["*.local Prefix / app"])],
            false,
        ),
        (vec![ingress("app", &priority, &[" Prefix / app"])], false),
        (vec![traefiks("Host(`Sampan.LOCAL.`)")], true),
        (
            vec![traefiks("HostRegexp(`^(sampan|other)[.]local$`)")],
            true,
        ),
        (vec![traefiks("HostRegexp(`.+`)")], false),
        (vec![traefiks("!Host(`a.test`) && PathPrefix(`/x`)")], false),
        (of_gateway("HTTPRoute", "SAMPAN.local", high), true),
        (of_gateway("HTTPRoute", "'*.local'", high), false),
        (of_gateway("HTTPRoute", "", high), false),
    ]
}

fn compiled(cluster: &Cluster, objects: &[Value]) -> Compiled {
    let cluster = Cluster {
        objects: objects.to_vec(),
        ..cluster.clone()
    };
    compile(&cluster, &RetainedState::default(), &Default::default())
}

/// The responses to a request for `host` on every listener.
async fn responses(proxy: &Arc<Proxy>, host: &str) -> String {
    let mut all = String::new();
    for listener in Vec::from_iter(proxy.table().listeners()) {
        let mut stream = connect_from(proxy, listener, CLIENT);
        let request = format!("GET /x HTTP/1.1\r\nConnection: close\r\nHost: {host}\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        all += &read_all(stream).await;
    }
    all
}

#[tokio::test]
async fn no_other_route_gets_the_host_whatever_its_age() {
    let cluster = Cluster::with(&["page", "app"]).await;
    for (rival, is_named) in http_rivals() {
        let what = json!(rival).to_string();
        let own = vec![dashboard(Some(""))];
        for objects in [[&own[..], &rival].concat(), [&rival[..], &own].concat()] {
            let (proxy, problems) = cluster.serve(&objects);
            for host in [HOST, "Sampan.Local.:443"] {
                check(&what, &responses(&proxy, host).await, "<page>|!<app>");
            }
            check_problems(&problems, &[RESERVED][..usize::from(is_named)]);
            if !is_named {
                check(&what, &responses(&proxy, "other.local").await, "<app>");
            }
            assert_eq!(next_shared_with(&proxy.table()), None);
        }
        let user = named_by(&compiled(&cluster, &rival).table, HOST);
        assert_eq!(user.is_some(), is_named, "{what}");
    }
}

#[tokio::test]
async fn a_route_that_had_the_host_keeps_it_and_is_named() {
    let cluster = Cluster::with(&["page", "app", "late"]).await;
    let late = ingress("late", &[], &["sampan.local Exact /x late"]);
    for (rival, _) in http_rivals() {
        let what = json!(rival).to_string();
        let (proxy, _) = cluster.serve(&[&rival[..], &[dashboard(None)]].concat());
        check(&what, &responses(&proxy, HOST).await, "<app>");
        let list = next_shared_with(&proxy.table()).unwrap();
        assert!(list.ends_with(" ns/app") && !list.contains(','), "{list}");

        let added = [dashboard(Some(&list)), late.clone()];
        let (proxy, problems) = cluster.serve(&[&rival[..], &added].concat());
        check(&what, &responses(&proxy, HOST).await, "<app>|!<late>");
        check(&what, &problems[0], &format!("{list} also serves"));
        assert_eq!(next_shared_with(&proxy.table()), None);

        let without = compiled(&cluster, &added).table;
        assert_eq!(next_shared_with(&without).as_deref(), Some(""));
    }

    // These never got a request of the dashboard's.
    let wildcard = ingress("app", &[], &["*.local Prefix /x app", " Default / app"]);
    let table = compiled(&cluster, &[wildcard, dashboard(None)]).table;
    assert_eq!(next_shared_with(&table).as_deref(), Some(""));
}

#[tokio::test]
async fn no_stream_route_gets_the_hosts_connections() {
    let cluster = Cluster::with(&["page", "app"]).await;
    let passthrough = "port: 8443, protocol: TLS, tls: {mode: Passthrough}";
    let tcp = "{tls: {passthrough: true}, routes: [{match: 'HostSNI(`Sampan.local`)', services: [{name: app, port: 80}]}]}";
    for (rival, port) in [
        (of_gateway("TLSRoute", HOST, passthrough), 8443),
        (of_gateway("TLSRoute", "'*.local'", passthrough), 8443),
        (vec![custom("IngressRouteTCP", "app", tcp)], 443),
    ] {
        let is_passed_on = |objects: &[Value]| {
            let table = compiled(&cluster, objects).table;
            let found = table.stream(Listener::tcp(port, true), HOST, CLIENT.parse().unwrap());
            found.is_some_and(|(mode, _)| mode == Mode::Passthrough)
        };
        assert!(is_passed_on(&rival), "{rival:?}");
        assert!(!is_passed_on(
            &[&rival[..], &[dashboard(Some(""))]].concat()
        ));
    }
    let table = compiled(&cluster, &[custom("IngressRouteTCP", "app", tcp)]).table;
    assert_eq!(named_by(&table, HOST).unwrap().kind, "IngressRouteTCP");
}

#[tokio::test]
async fn only_the_dashboard_gets_a_certificate_for_the_host() {
    let cluster = Cluster::with(&["page", "app"]).await;
    let mut rival = ingress("app", &[], &["other.local Prefix / app"]);
    rival["spec"]["tls"] = json!([{"hosts": [HOST, "other.local"], "secretName": "own"}]);
    let requests = compiled(&cluster, &[rival, dashboard(Some(""))])
        .hosts
        .requests;

    let users_of = |host: &str| {
        let all = requests.iter();
        let asking = all.filter(|request| request.hosts.iter().any(|other| other == host));
        Vec::from_iter(asking.map(|request| request.route.name.as_str()))
    };
    assert_eq!(users_of(HOST), [INGRESS]);
    assert_eq!(users_of("other.local"), ["app"]);

    let listener = "listeners: [{name: a, port: 443, protocol: HTTPS, hostname: sampan.local, tls: {certificateRefs: [{name: own}]}}]";
    let objects = [class(), gateway("home", listener), dashboard(Some(""))];
    let requests = compiled(&cluster, &objects).hosts.requests;
    assert!(requests.iter().all(|request| request.route.name == INGRESS));
}
